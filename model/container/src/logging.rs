//! Log driver configuration and its validation.

mod gelf;

pub use gelf::{GelfCompression, GelfOptions, GelfTransport};

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use text::boolean;
use text::quantity::parse_bytes;

/// Log driver of a container, with its options.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(extend("x-public" = false))]
pub struct LogConfig {
    /// `json-file` (also when empty), `local`, `k8s-file`, `syslog`, `journald`, `gelf` or `none`.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schemars(extend("x-public" = true))]
    pub driver: String,
    /// The driver's options, such as `max-size`; [`LogConfig::check`] checks them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("x-public" = "names"))]
    pub options: BTreeMap<String, String>,
}

/// An invalid log configuration.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// No such driver.
    #[error("unknown log driver {driver:?}: use json-file, local, k8s-file, syslog, journald, gelf or none")]
    Driver { driver: String },
    /// An unknown option or an invalid option value.
    #[error("log driver {driver}: option {option}={value}: {reason}")]
    Option {
        /// Name of the driver.
        driver: &'static str,
        /// Name of the option.
        option: String,
        value: String,
        /// Expected value.
        reason: &'static str,
    },
}

impl LogConfig {
    /// Returns the driver name, which defaults to `json-file`.
    pub fn driver(&self) -> &str {
        if self.driver.is_empty() { "json-file" } else { &self.driver }
    }

    /// Adds the default `max-size` and `max-file` options to a `json-file` or `k8s-file` log,
    /// unless the user has set `max-size`. Users can opt out with `max-size=-1`.
    ///
    /// This is only called when a container is created, so existing containers are not affected.
    pub fn limit(&mut self) {
        if matches!(self.driver(), "json-file" | "k8s-file") && !self.options.contains_key("max-size") {
            self.options.insert("max-size".to_owned(), DEFAULT_SIZE.to_owned());
            self.options.entry("max-file".to_owned()).or_insert_with(|| DEFAULT_FILES.to_owned());
        }
    }

    /// Rejects unknown drivers, unknown options and invalid values.
    pub fn check(&self) -> Result<(), LogError> {
        let (driver, known): (&'static str, &[&str]) = match self.driver() {
            "json-file" => ("json-file", &["max-size", "max-file", "tag", "labels", "env", "compress"]),
            "local" => ("local", &["max-size", "max-file", "tag", "labels", "env", "compress"]),
            "k8s-file" => ("k8s-file", &["max-size", "max-file", "path"]),
            "syslog" => ("syslog", &["syslog-address", "syslog-facility", "tag"]),
            "journald" => ("journald", &["tag", "labels", "env"]),
            "gelf" => ("gelf", gelf::OPTIONS),
            "none" => ("none", &[]),
            other => return Err(LogError::Driver { driver: other.to_owned() }),
        };
        for (option, value) in &self.options {
            let refuse = |reason| LogError::Option { driver, option: option.clone(), value: value.clone(), reason };
            if !known.contains(&option.as_str()) && !matches!(option.as_str(), "mode" | "max-buffer-size") {
                return Err(refuse("this driver has no such option"));
            }
            match option.as_str() {
                "max-size" | "cache-max-size" if value != "-1" && parse_bytes(value).is_err() => {
                    return Err(refuse("expected a size such as 10m, or -1"));
                }
                "max-file" | "cache-max-file" if value.parse::<u32>().map_or(true, |count| count == 0) => {
                    return Err(refuse("expected a number of files, at least 1"));
                }
                "tag" if expand(value, &LogNames::default()).is_none() => {
                    return Err(refuse(
                        "expected {{.ID}}, {{.FullID}}, {{.Name}}, {{.ImageID}}, {{.ImageFullID}} or {{.ImageName}}",
                    ));
                }
                "compress" | "cache-disabled" if boolean(value).is_none() => {
                    return Err(refuse("expected true or false"));
                }
                "mode" if !matches!(value.as_str(), "" | "blocking" | "non-blocking") => {
                    return Err(refuse("expected blocking or non-blocking"));
                }
                "max-buffer-size" if parse_bytes(value).is_err() => return Err(refuse("expected a size such as 1m")),
                "syslog-address" if !value.starts_with("unix") && !value.starts_with("udp://") => {
                    return Err(refuse("expected unixgram:///PATH or udp://HOST:PORT"));
                }
                "syslog-facility" if facility(value).is_none() => {
                    return Err(refuse("expected a syslog(3) facility"));
                }
                _ => {}
            }
        }
        if driver == "gelf" { self.gelf().map(drop) } else { Ok(()) }
    }

    /// Returns a warning for each of docker's options that shoal accepts but does not apply.
    pub fn warnings(&self) -> Vec<String> {
        let warning = |(option, value): (&String, &String)| {
            let reason = match (option.as_str(), value.as_str()) {
                ("compress", _) if boolean(value) == Some(true) => "rotated log files stay uncompressed",
                ("mode", "blocking") if self.driver() == "gelf" => "a slow server never blocks the container",
                _ if self.driver() == "gelf" => return None,
                ("mode", "non-blocking") | ("max-buffer-size", _) => "log lines are written without a buffer",
                _ => return None,
            };
            Some(format!("log option {option}={value} has no effect: {reason}"))
        };
        self.options.iter().filter_map(warning).collect()
    }

    /// Returns the attributes attached to each log line: the tag, and the labels and environment
    /// variables selected by the options.
    pub fn attributes(
        &self,
        named: &LogNames<'_>,
        labels: &BTreeMap<String, String>,
        env: &[String],
    ) -> BTreeMap<String, String> {
        let mut attributes = BTreeMap::new();
        let wanted = |option: &str| {
            let list = self.options.get(option).map_or("", String::as_str);
            list.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect::<Vec<_>>()
        };
        for name in wanted("labels") {
            attributes.extend(labels.get(&name).map(|value| (name, value.clone())));
        }
        for name in wanted("env") {
            let value = env.iter().rev().find_map(|entry| entry.strip_prefix(name.as_str())?.strip_prefix('='));
            attributes.extend(value.map(|value| (name, value.to_owned())));
        }
        if let Some(tag) = self.options.get("tag") {
            attributes.extend(expand(tag, named).map(|tag| (LOG_TAG.to_owned(), tag)));
        }
        attributes
    }

    /// Returns the size in bytes at which a log file is rotated; 0 for no limit.
    pub fn max_size(&self) -> u64 {
        let default = if self.driver() == "local" || self.has_cache() { LOCAL_BYTES } else { 0 };
        self.file_option("max-size").map_or(default, |text| parse_bytes(text).unwrap_or(0))
    }

    /// Returns the maximum number of log files.
    pub fn max_file(&self) -> u32 {
        let default = if self.driver() == "local" || self.has_cache() { LOCAL_FILES } else { 1 };
        self.file_option("max-file").and_then(|text| text.parse().ok()).unwrap_or(default)
    }

    fn file_option(&self, name: &str) -> Option<&String> {
        if self.has_cache() { self.options.get(&format!("cache-{name}")) } else { self.options.get(name) }
    }
}

/// Default file size and count for the `local` driver and a cache: docker's 5 files of 20 MB.
const LOCAL_BYTES: u64 = 20 << 20;
const LOCAL_FILES: u32 = 5;

/// Default log limits for new containers without `max-size`: 5 files of 50 MB.
const DEFAULT_SIZE: &str = "50m";
const DEFAULT_FILES: &str = "5";

/// Name of the log line attribute that holds the value of `--log-opt tag`.
pub const LOG_TAG: &str = "tag";

/// Values available in a log tag template.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogNames<'a> {
    /// The container's id.
    pub id: &'a str,
    pub name: &'a str,
    /// The image reference as the user wrote it.
    pub image: &'a str,
    /// Digest of the image configuration.
    pub image_id: &'a str,
}

/// Expands fields such as `{{.Name}}` in a `--log-opt tag` template. Returns `None` if a field is
/// unknown or its braces are not closed.
fn expand(template: &str, named: &LogNames<'_>) -> Option<String> {
    let short = |id: &str| id.trim_start_matches("sha256:").chars().take(12).collect::<String>();
    let mut text = String::new();
    let mut rest = template;
    while let Some((before, after)) = rest.split_once("{{") {
        let (field, behind) = after.split_once("}}")?;
        text.push_str(before);
        text.push_str(&match field.trim() {
            ".ID" => short(named.id),
            ".FullID" => named.id.to_owned(),
            ".Name" => named.name.to_owned(),
            ".ImageID" => short(named.image_id),
            ".ImageFullID" => named.image_id.to_owned(),
            ".ImageName" => named.image.to_owned(),
            _ => return None,
        });
        rest = behind;
    }
    text.push_str(rest);
    Some(text)
}

/// Returns the numeric code of a syslog facility name such as `daemon`. See `syslog(3)`.
pub fn facility(name: &str) -> Option<u8> {
    const NAMES: [&str; 24] = [
        "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp", "ntp",
        "security", "console", "clock", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
    ];
    NAMES.iter().position(|known| *known == name).and_then(|at| u8::try_from(at).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(driver: &str, options: &[(&str, &str)]) -> LogConfig {
        let options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        LogConfig { driver: driver.to_owned(), options }
    }

    #[test]
    fn unknown_drivers_and_options_are_refused() {
        assert!(config("fluentd", &[]).check().is_err());
        assert!(config("json-file", &[("max-size", "big")]).check().is_err());
        assert!(config("json-file", &[("max-file", "0")]).check().is_err());
        assert!(config("none", &[("tag", "x")]).check().is_err());
        assert!(config("json-file", &[("tag", "{{.Colour}}")]).check().is_err());
        assert!(config("json-file", &[("tag", "{{.Name}}/{{.ID}}"), ("labels", "a,b")]).check().is_ok());
        assert!(config("k8s-file", &[("max-size", "10m"), ("max-file", "2")]).check().is_ok());
    }

    #[test]
    fn new_logs_are_limited_unless_the_options_say_otherwise() {
        let limits = |driver: &str, options: &[(&str, &str)]| {
            let mut config = config(driver, options);
            config.limit();
            config.check().unwrap();
            (config.max_size(), config.max_file())
        };
        assert_eq!(limits("", &[]), (50 << 20, 5));
        assert_eq!(limits("k8s-file", &[("max-file", "2")]), (50 << 20, 2));
        assert_eq!(limits("json-file", &[("max-size", "1m")]), (1 << 20, 1), "max-file defaults to 1, as in docker");
        assert_eq!(limits("json-file", &[("max-size", "-1")]), (0, 1));
        assert_eq!(limits("local", &[]), (20 << 20, 5));
        assert_eq!(config("", &[]).max_size(), 0, "existing containers stay unlimited");
    }
}
