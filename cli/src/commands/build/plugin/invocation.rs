//! Reads the flags that docker passes to a plugin, and finds the server that they select.

use crate::error::Error;
use serde_json::Value;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The server of docker's default context.
const DEFAULT_HOST: &str = "unix:///var/run/docker.sock";

/// A command line of the form `[DOCKER'S FLAGS] [buildx] [BUILDX'S FLAGS] COMMAND…`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Invocation {
    /// The directory of `--config`.
    pub(super) config: Option<PathBuf>,
    host: Option<String>,
    context: Option<String>,
    /// The command and its arguments.
    pub(super) words: Vec<OsString>,
}

impl Invocation {
    pub(super) fn parse(given: &[OsString]) -> Result<Self, Error> {
        let mut own = Self::default();
        let mut builder = None;
        let mut rest = given.iter().peekable();
        let is_leading = |word: &str| word == "buildx" || word.starts_with('-') && !["--help", "-h"].contains(&word);
        while let Some(word) = rest.next_if(|word| word.to_str().is_some_and(is_leading)).and_then(|word| word.to_str())
        {
            let (flag, attached) = crate::remote::selection::split_flag(word);
            let mut value = || {
                let value = attached.or_else(|| rest.next()?.to_str()).map(str::to_owned);
                value.ok_or_else(|| Error::new(format!("{flag} needs a value")).code(2))
            };
            match flag {
                _ if word == "buildx" => {}
                "--config" => own.config = Some(value()?.into()),
                "-H" | "--host" => own.host = Some(value()?),
                "-c" | "--context" => own.context = Some(value()?),
                "--builder" => builder = Some(value()?),
                // These concern docker's own messages and its connections over TCP.
                "-l" | "--log-level" | "--tlscacert" | "--tlscert" | "--tlskey" => _ = value()?,
                "-D" | "--debug" | "--tls" | "--tlsverify" => {}
                _ => return Err(Error::new(format!("unexpected argument '{word}' before the command")).code(2)),
            }
        }
        own.words.extend(rest.next().cloned());
        own.words.extend(builder.map(|name| format!("--builder={name}").into()));
        own.words.extend(rest.cloned());
        Ok(own)
    }

    /// Returns the address of the server, by docker's rules. `directory` has docker's settings.
    pub(super) fn host(&self, directory: &Path, variable: impl Fn(&str) -> Option<String>) -> Result<String, Error> {
        let read = |path: PathBuf| -> Option<Value> { serde_json::from_slice(&std::fs::read(path).ok()?).ok() };
        let host = self.host.clone().or_else(|| variable("DOCKER_HOST"));
        let current = || Some(read(directory.join("config.json"))?["currentContext"].as_str()?.to_owned());
        let implied = || variable("DOCKER_CONTEXT").or_else(current).filter(|_| host.is_none());
        let Some(name) = self.context.clone().or_else(implied).filter(|name| !["", "default"].contains(&name.as_str()))
        else {
            return Ok(host.unwrap_or_else(|| DEFAULT_HOST.to_owned()));
        };
        let id = oci::Digest::sha256(name.as_bytes()).hex();
        let context = read(directory.join("contexts/meta").join(id).join("meta.json")).unwrap_or_default();
        let host = context["Endpoints"]["docker"]["Host"].as_str().map(str::to_owned);
        host.ok_or_else(|| Error::new(format!("docker has no context {name:?}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_before_the_command_belong_to_docker() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        let own = Invocation::parse(&words("-D -l debug -Hunix:///a buildx --builder b build -c 2 buildx")).unwrap();
        assert_eq!(own.words, words("build --builder=b -c 2 buildx"));
        assert_eq!(own.host(Path::new("/no"), |_| Some("other".into())).unwrap(), "unix:///a");
        let own = Invocation::parse(&words("bake --file -")).unwrap();
        assert_eq!(own.host(Path::new("/no"), |_| None).unwrap(), DEFAULT_HOST);
        assert!(own.host(Path::new("/no"), |name| (name == "DOCKER_CONTEXT").then(|| "gone".into())).is_err());
    }
}
