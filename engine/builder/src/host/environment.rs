//! The parts of a request that come from the user's variables and files instead of from flags.

use crate::error::BuildError;
use crate::graph::Network;
use crate::request::{Request, Source};
use serde_json::Value;
use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};

/// The largest Dockerfile or bake file that is read. BuildKit has the same limit.
const TEXT_BYTES_MAX: u64 = 16 << 20;

/// The proxy variables, and their keys in docker's `config.json`.
const PROXIES: [(&str, &str); 5] = [
    ("HTTP_PROXY", "httpProxy"),
    ("HTTPS_PROXY", "httpsProxy"),
    ("FTP_PROXY", "ftpProxy"),
    ("ALL_PROXY", "allProxy"),
    ("NO_PROXY", "noProxy"),
];

/// Adds proxies and `SOURCE_DATE_EPOCH`. Refuses outputs that stdout cannot take.
pub fn complete(request: &mut Request) -> Result<(), BuildError> {
    if variable("EXPERIMENTAL_BUILDKIT_SOURCE_POLICY").is_some() {
        return Err(BuildError::invalid("source policies are not supported")
            .with_hint("unset EXPERIMENTAL_BUILDKIT_SOURCE_POLICY"));
    }
    add_proxies(request, &docker_config()["proxies"], variable);
    if let Some(time) = variable("SOURCE_DATE_EPOCH") {
        request.args.entry("SOURCE_DATE_EPOCH".to_owned()).or_insert(time);
    }
    match request.outputs.iter().filter(|output| output.is_stdout()).count() {
        0 => Ok(()),
        1 if !std::io::stdout().is_terminal() => Ok(()),
        1 => Err(BuildError::invalid("refusing to write an archive to a terminal")
            .with_hint("add dest=FILE, or redirect stdout")),
        _ => Err(BuildError::invalid("only one output can go to stdout").with_hint("add dest=FILE to the others")),
    }
}

/// Parses the location of a context. A path may name a directory or an archive.
pub fn source(text: &str) -> Source {
    match Source::parse(text) {
        Source::Directory(path) if path.is_file() => Source::Archive(path),
        Source::Git(_) if Path::new(text).is_dir() => Source::Directory(text.into()),
        source => source,
    }
}

/// Returns true if the user has this environment variable.
pub fn is_set(name: &str) -> bool {
    std::env::var(name).is_ok()
}

/// Returns one of the user's environment variables, unless it is empty.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Reads a text file, or stdin for the path `-`.
pub fn read_text(path: &Path) -> Result<String, BuildError> {
    let is_stdin = path == Path::new("-");
    let read = || {
        let file: Box<dyn Read + Send> =
            if is_stdin { Box::new(std::io::stdin()) } else { Box::new(std::fs::File::open(path)?) };
        let mut text = String::new();
        match file.take(TEXT_BYTES_MAX + 1).read_to_string(&mut text)? as u64 > TEXT_BYTES_MAX {
            true => Err(std::io::Error::other("it is larger than 16 MiB")),
            false => Ok(text),
        }
    };
    let name = if is_stdin { Path::new("stdin") } else { path };
    read().map_err(BuildError::failed(format!("read {}", name.display())))
}

/// Returns docker's configuration directory.
pub fn docker_directory() -> Option<PathBuf> {
    variable("DOCKER_CONFIG").map(PathBuf::from).or_else(|| Some(Path::new(&variable("HOME")?).join(".docker")))
}

/// Returns the content of docker's `config.json`, or null if there is no valid one.
fn docker_config() -> Value {
    let bytes = docker_directory().and_then(|directory| std::fs::read(directory.join("config.json")).ok());
    bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// Sets each proxy argument that the request lacks, from docker's settings or else from the
/// environment. A proxy on the host's loopback address is out of a step's reach, and is left out.
fn add_proxies(request: &mut Request, configured: &Value, variable: impl Fn(&str) -> Option<String>) {
    let configured =
        variable("DOCKER_HOST").and_then(|host| configured.get(host)).unwrap_or_else(|| &configured["default"]);
    let is_reachable = |url: &String| {
        let host = url.rsplit(['/', '@']).find(|part| !part.is_empty()).unwrap_or_default();
        request.run.network == Network::Host || !["localhost", "127.", "[::1]"].iter().any(|own| host.starts_with(own))
    };
    for (upper, key) in PROXIES {
        let lower = upper.to_lowercase();
        if request.args.contains_key(upper) || request.args.contains_key(&lower) {
            continue;
        }
        let inherited =
            variable(upper).or_else(|| variable(&lower)).filter(|url| key == "noProxy" || is_reachable(url));
        if let Some(value) = configured[key].as_str().filter(|url| !url.is_empty()).map(str::to_owned).or(inherited) {
            request.args.extend([(upper.to_owned(), value.clone()), (lower, value)]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxies_come_from_arguments_then_from_docker_then_from_the_environment() {
        let mut request = Request::default();
        request.args.insert("ftp_proxy".into(), "given".into());
        let configured = serde_json::json!({"default": {"httpProxy": "http://a", "ftpProxy": "http://b"}});
        add_proxies(&mut request, &configured, |name| match name {
            "HTTP_PROXY" | "https_proxy" => Some("http://c".into()),
            "ALL_PROXY" => Some("socks5://user@127.0.0.1:1080/".into()),
            _ => None,
        });
        let args: Vec<String> = request.args.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let expected =
            "HTTPS_PROXY=http://c HTTP_PROXY=http://a ftp_proxy=given http_proxy=http://a https_proxy=http://c";
        assert_eq!(args.join(" "), expected);
    }
}
