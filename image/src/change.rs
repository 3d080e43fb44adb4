//! Applies Dockerfile instructions such as `ENV A=b` or `CMD ["sh"]` to an image config.
//!
//! Implements the `--change` option of `import` and `commit`.

use oci::config::{ExecutionConfig, Healthcheck};
use oci::quantity::parse_duration_nanos;
use serde_json::Value;

/// An invalid or unsupported instruction.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("instruction \"{text}\": {reason}")]
pub struct ChangeError {
    text: String,
    reason: String,
}

/// Applies the Dockerfile instruction `text` to `config`.
pub fn apply(config: &mut ExecutionConfig, text: &str) -> Result<(), ChangeError> {
    let refused = |reason: &str| ChangeError { text: text.to_owned(), reason: reason.to_owned() };
    let (name, rest) = text.trim().split_once(char::is_whitespace).unwrap_or_else(|| (text.trim(), ""));
    let rest = rest.trim();
    if rest.is_empty() {
        return Err(refused("it has no argument"));
    }
    let empty = || Value::Object(serde_json::Map::new());
    match name.to_ascii_uppercase().as_str() {
        "CMD" => {
            config.cmd =
                Some(command(rest, config.shell.as_deref()).ok_or_else(|| refused("expected a list of strings"))?)
        }
        "ENTRYPOINT" => {
            let words = command(rest, config.shell.as_deref()).ok_or_else(|| refused("expected a list of strings"))?;
            config.entrypoint = Some(words);
        }
        "SHELL" => config.shell = Some(list(rest).ok_or_else(|| refused("expected a JSON list of strings"))?),
        "ENV" => {
            for (key, value) in pairs(rest).map_err(refused)? {
                let prefix = format!("{key}=");
                config.env.retain(|entry| !entry.starts_with(&prefix));
                config.env.push(format!("{key}={value}"));
            }
        }
        "LABEL" => config.labels.extend(pairs(rest).map_err(refused)?),
        "EXPOSE" => {
            for port in rest.split_whitespace() {
                config.exposed_ports.insert(self::port(port).ok_or_else(|| refused("invalid port"))?, empty());
            }
        }
        "VOLUME" => {
            let paths = list(rest).unwrap_or_else(|| rest.split_whitespace().map(str::to_owned).collect());
            for path in paths {
                config.volumes.insert(path, empty());
            }
        }
        "USER" => config.user = rest.to_owned(),
        "WORKDIR" => {
            config.working_dir = if rest.starts_with('/') {
                rest.to_owned()
            } else {
                format!("{}/{rest}", config.working_dir.trim_end_matches('/'))
            };
        }
        "STOPSIGNAL" => config.stop_signal = Some(rest.to_owned()),
        "HEALTHCHECK" => config.healthcheck = Some(check(rest).map_err(refused)?),
        "ONBUILD" => config.on_build.push(rest.to_owned()),
        other => {
            return Err(refused(&format!(
                "{other} is not one of CMD, ENTRYPOINT, ENV, EXPOSE, HEALTHCHECK, LABEL, ONBUILD, SHELL, STOPSIGNAL, USER, VOLUME, WORKDIR"
            )));
        }
    }
    Ok(())
}

/// Parses the arguments of `HEALTHCHECK`: `NONE` or `--interval=5s … CMD command`.
fn check(text: &str) -> Result<Healthcheck, &'static str> {
    if text.eq_ignore_ascii_case("none") {
        return Ok(Healthcheck { test: vec!["NONE".to_owned()], ..Healthcheck::default() });
    }
    let (mut check, mut rest) = (Healthcheck::default(), text);
    while let Some(option) = rest.strip_prefix("--") {
        let (option, after) = option.split_once(char::is_whitespace).ok_or("it has no CMD")?;
        rest = after.trim_start();
        let (name, value) = option.split_once('=').ok_or("options must have the form --NAME=VALUE")?;
        let nanos = || {
            let nanos = parse_duration_nanos(value).ok().and_then(|nanos| i64::try_from(nanos).ok());
            nanos.ok_or("expected a duration such as 30s or 1m30s")
        };
        match name {
            "interval" => check.interval = nanos()?,
            "timeout" => check.timeout = nanos()?,
            "start-period" => check.start_period = nanos()?,
            "start-interval" => check.start_interval = nanos()?,
            "retries" => check.retries = value.parse().map_err(|_| "--retries must be a number")?,
            _ => return Err("valid options are --interval, --timeout, --start-period, --start-interval and --retries"),
        }
    }
    let command = match rest.split_once(char::is_whitespace) {
        Some((word, command)) if word.eq_ignore_ascii_case("cmd") => command.trim(),
        _ => return Err("write HEALTHCHECK NONE or HEALTHCHECK CMD command"),
    };
    check.test = match list(command) {
        Some(words) => [vec!["CMD".to_owned()], words].concat(),
        None => vec!["CMD-SHELL".to_owned(), command.to_owned()],
    };
    Ok(check)
}

/// Parses a JSON list or a shell command line. As in docker, invalid JSON counts as a command line.
fn command(text: &str, shell: Option<&[String]>) -> Option<Vec<String>> {
    if let Some(list) = list(text) {
        return Some(list);
    }
    let shell = shell.map_or_else(|| vec!["/bin/sh".to_owned(), "-c".to_owned()], <[String]>::to_vec);
    Some([shell, vec![text.to_owned()]].concat())
}

fn list(text: &str) -> Option<Vec<String>> {
    text.starts_with('[').then(|| serde_json::from_str(text).ok()).flatten()
}

/// Normalizes a port such as `80`, `80/tcp` or `8000-8010/udp`. Returns `None` if it is invalid.
fn port(text: &str) -> Option<String> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol.to_ascii_lowercase();
    let numbers: Option<Vec<u16>> = range.split('-').map(|number| number.parse().ok()).collect();
    let valid = numbers.is_some_and(|numbers| numbers.len() <= 2 && numbers.is_sorted());
    (valid && matches!(protocol.as_str(), "tcp" | "udp" | "sctp")).then(|| format!("{range}/{protocol}"))
}

/// Parses `KEY=value KEY2="two words"` or the legacy form `KEY value with spaces`.
fn pairs(text: &str) -> Result<Vec<(String, String)>, &'static str> {
    let words = words(text)?;
    let Some(first) = words.first() else { return Err("expected KEY=VALUE") };
    if !first.contains('=') {
        let (key, value) = text.split_once(char::is_whitespace).ok_or("it has no value: write KEY=VALUE")?;
        return Ok(vec![(key.to_owned(), value.trim().to_owned())]);
    }
    words
        .into_iter()
        .map(|word| match word.split_once('=') {
            Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
            _ => Err("each argument must be KEY=VALUE"),
        })
        .collect()
}

/// Splits `text` on whitespace like a shell, honouring quotes and backslash escapes.
fn words(text: &str) -> Result<Vec<String>, &'static str> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (c, quote) {
            ('\\', None | Some('"')) => {
                let next = chars.next().ok_or("it ends in a backslash")?;
                word.get_or_insert_default().push(next);
            }
            ('"' | '\'', None) => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (c, Some(open)) if c == open => quote = None,
            (c, None) if c.is_whitespace() => words.extend(word.take()),
            (c, _) => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        return Err("a quote is not closed");
    }
    words.extend(word);
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_instruction_changes_its_field() {
        let mut config = ExecutionConfig { env: vec!["A=old".into(), "AB=kept".into()], ..Default::default() };
        for text in [
            "CMD [\"a\", \"b\"]",
            "entrypoint exec it",
            "ENV A=1 B=\"two words\"",
            "ENV C three words",
            "LABEL x=y",
            "EXPOSE 80 53/udp 8000-8010",
            "VOLUME [\"/data\"]",
            "VOLUME /more",
            "USER 1000:1000",
            "WORKDIR /srv",
            "WORKDIR app",
            "STOPSIGNAL SIGINT",
            "ONBUILD RUN true",
            "HEALTHCHECK --interval=1m30s --retries=2 CMD curl -f localhost",
        ] {
            apply(&mut config, text).unwrap_or_else(|error| panic!("{error}"));
        }
        assert_eq!(config.cmd.unwrap(), ["a", "b"]);
        assert_eq!(config.entrypoint.unwrap(), ["/bin/sh", "-c", "exec it"]);
        assert_eq!(config.env, ["AB=kept", "A=1", "B=two words", "C=three words"]);
        assert_eq!(config.exposed_ports.keys().collect::<Vec<_>>(), ["53/udp", "80/tcp", "8000-8010/tcp"]);
        assert_eq!(config.volumes.len(), 2);
        assert_eq!(config.working_dir, "/srv/app");
        assert_eq!(config.on_build, ["RUN true"]);
        let check = config.healthcheck.unwrap();
        assert_eq!((check.interval, check.retries), (90_000_000_000, 2));
        assert_eq!(check.test, ["CMD-SHELL", "curl -f localhost"]);
    }

    #[test]
    fn invalid_instructions_are_rejected() {
        let mut config = ExecutionConfig::default();
        for text in [
            "",
            "CMD",
            "RUN x",
            "EXPOSE x",
            "EXPOSE 9-8",
            "HEALTHCHECK true",
            "HEALTHCHECK --interval=5 CMD x",
            "ENV A=\"x",
            "ENV A",
            "LABEL =x",
        ] {
            assert!(apply(&mut config, text).is_err(), "{text}");
        }
    }
}
