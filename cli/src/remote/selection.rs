//! Chooses the host on which a command runs, from flags, variables and the current context.

use super::context::{DEFAULT, Store};
use super::endpoint::{self, Endpoint};
use crate::error::Error;
use builder::host::environment::variable;
use std::ffi::OsString;
use std::path::Path;

/// A host, as a flag, a variable or the current context names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Selection {
    /// A URL.
    Host(String),
    /// The name of a context.
    Context(String),
    /// The member of a context's mesh that has just answered.
    Member { context: String, url: String },
}

impl Selection {
    /// Removes `--host` or `--context` from the flags before the command's name. As in docker, they
    /// are not global flags, because commands use `-H` and `-c` for other purposes.
    pub(crate) fn take(words: &mut Vec<OsString>) -> Result<Option<Self>, Error> {
        let mut found = None;
        let mut at = 0;
        while let Some(word) = words.get(at).and_then(|word| word.to_str()).filter(|word| word.starts_with('-')) {
            let (flag, attached) = split_flag(word);
            let make = match flag {
                "-H" | "--host" => Self::Host,
                "-c" | "--context" => Self::Context,
                _ => {
                    at += 1 + usize::from(crate::argv::GLOBAL.contains(&word));
                    continue;
                }
            };
            let value = attached.or_else(|| words.get(at + 1)?.to_str()).filter(|value| !value.is_empty());
            let value = value.ok_or_else(|| Error::new(format!("{flag} needs a value")).code(2))?;
            if found.replace(make(value.to_owned())).is_some() {
                return Err(Error::new("give only one --host or --context").code(2));
            }
            let count = if attached.is_some() { 1 } else { 2 };
            words.drain(at..at + count);
        }
        Ok(found)
    }

    /// Returns the selection for a command without flags: `SHOAL_HOST`, `SHOAL_CONTEXT`, or else
    /// the current context. `SHOAL_ROOT` disables the current context.
    pub(crate) fn implied() -> Result<Self, Error> {
        if let Some(url) = variable("SHOAL_HOST") {
            return Ok(Self::Host(url));
        }
        Ok(Self::Context(match (variable("SHOAL_CONTEXT"), variable("SHOAL_ROOT"), Store::of_user()) {
            (Some(name), _, _) => name,
            (None, None, Ok(store)) => store.current()?,
            (None, _, _) => DEFAULT.to_owned(),
        }))
    }

    /// Returns true if the selection means this host.
    pub(crate) fn is_local(&self) -> bool {
        match self {
            Self::Host(url) => url.starts_with("unix://"),
            Self::Context(name) => name == DEFAULT,
            Self::Member { .. } => false,
        }
    }

    /// Returns the selection for a command that any member of the mesh can serve.
    pub(crate) fn any_member(&self) -> Result<Self, Error> {
        match self {
            Self::Context(name) if name != DEFAULT => {
                Ok(Self::Member { url: Store::of_user()?.reach(name)?, context: name.clone() })
            }
            Self::Host(_) | Self::Context(_) | Self::Member { .. } => Ok(self.clone()),
        }
    }

    /// Says so if a command is about to go to another member than the host of its context.
    pub(crate) fn report_failover(&self) -> Result<(), Error> {
        if let Self::Member { context, url } = self {
            let host = Store::of_user()?.load(context)?.host;
            if host != *url {
                eprintln!("shoal: {host} does not answer; using the member at {url}");
            }
        }
        Ok(())
    }

    /// Returns the URL and the endpoint of a selection that is not local.
    pub(crate) fn endpoint(&self) -> Result<(String, Endpoint), Error> {
        match self {
            Self::Host(url) => Ok((url.clone(), Endpoint::new(url, variable("SHOAL_TOKEN"), trust_of_environment()?)?)),
            Self::Context(name) => {
                let context = Store::of_user()?.load(name)?;
                Ok((context.host.clone(), context.endpoint()?))
            }
            Self::Member { context, url } => Ok((url.clone(), Store::of_user()?.load(context)?.endpoint_at(url)?)),
        }
    }

    /// Returns the selected node's TLS listener, without a token.
    pub(crate) fn anonymous(&self) -> Result<client::remote::Target, Error> {
        let missing = || Error::new("this command needs a node's API").hint("set SHOAL_HOST=https://NODE:PORT").code(2);
        let (url, trust) = match self {
            _ if self.is_local() => return Err(missing()),
            Self::Host(url) => (url.clone(), trust_of_environment()?),
            Self::Context(name) | Self::Member { context: name, .. } => {
                let store = Store::of_user()?;
                (store.reach(name)?, store.load(name)?.keys())
            }
        };
        match Endpoint::new(&url, Some(String::new()), trust)? {
            Endpoint::Https(target) => Ok(target),
            Endpoint::Ssh(_) => Err(missing()),
        }
    }
}

fn trust_of_environment() -> Result<Option<client::remote::Trust>, Error> {
    endpoint::trust(variable("SHOAL_TLS_PIN"), variable("SHOAL_TLS_CA").as_deref().map(Path::new))
}

/// Splits `--flag=VALUE`, `-f=VALUE` and `-fVALUE`.
pub(crate) fn split_flag(word: &str) -> (&str, Option<&str>) {
    if word.starts_with("--") {
        return word.split_once('=').map_or((word, None), |(flag, value)| (flag, Some(value)));
    }
    match word.split_at_checked(2) {
        Some((flag, value)) if !value.is_empty() => (flag, Some(value.strip_prefix('=').unwrap_or(value))),
        _ => (word, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(line: &str) -> Result<(Option<Selection>, String), Error> {
        let mut words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        Ok((Selection::take(&mut words)?, words.join(" ".as_ref()).into_string().unwrap()))
    }

    #[test]
    fn flags_are_taken_only_before_the_command() {
        for flag in ["-H ssh://a", "-Hssh://a", "-H=ssh://a", "--host ssh://a", "--host=ssh://a"] {
            let expected = (Some(Selection::Host("ssh://a".to_owned())), "--root -c history -H x".to_owned());
            assert_eq!(take(&format!("--root -c {flag} history -H x")).unwrap(), expected);
        }
        assert_eq!(take("-c a ps").unwrap(), (Some(Selection::Context("a".to_owned())), "ps".to_owned()));
        assert_eq!(take("run -c 2 x").unwrap(), (None, "run -c 2 x".to_owned()));
        for line in ["-H", "--context= ps", "-H ssh://a -c b ps"] {
            assert!(take(line).is_err(), "{line}");
        }
    }
}
