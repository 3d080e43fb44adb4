//! The address of a remote host, and the credentials for it.

use crate::error::Error;
use client::remote::protocol::SERVE_COMMAND;
use client::remote::{PIN_PREFIX, Target, Trust};
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

/// The port of `https://NODE`, if none is given.
const HTTPS_PORT: u16 = 443;
/// Maximum size of a file of CA certificates. The bundle of a distribution has about 200 KiB.
const CA_BYTES_MAX: u64 = 1 << 20;

/// A host that can run commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Ssh(Ssh),
    Https(Target),
}

/// The parts of `ssh://[USER@]HOST[:PORT]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ssh {
    user: Option<String>,
    host: String,
    port: Option<u16>,
}

/// Returns true if `url` names a remote host, and not a node's local socket.
pub(crate) fn is_remote(url: &str) -> bool {
    url.starts_with("ssh://") || url.starts_with("https://")
}

impl Endpoint {
    /// Parses a URL. `https://` needs `token`, and with an IP address also `trust`. `ssh://` does
    /// not use them.
    pub(crate) fn new(url: &str, token: Option<String>, trust: Option<Trust>) -> Result<Self, Error> {
        let invalid = || {
            let hint = "use ssh://[USER@]HOST[:PORT] or https://HOST[:PORT]";
            Error::new(format!("invalid host {url:?}")).hint(hint).code(2)
        };
        if let Some(rest) = url.strip_prefix("ssh://") {
            let (user, rest) = rest.rsplit_once('@').map_or((None, rest), |(user, rest)| (Some(user), rest));
            let (host, port) = host_and_port(rest).filter(|_| user.is_none_or(is_name)).ok_or_else(invalid)?;
            return Ok(Self::Ssh(Ssh { user: user.map(str::to_owned), host, port }));
        }
        let (host, port) = url.strip_prefix("https://").and_then(host_and_port).ok_or_else(invalid)?;
        let token = token.ok_or_else(|| {
            Error::new(format!("{url} needs an API token"))
                .hint("a user gets one with `shoal user token create`, and a program with `shoal robot create`")
                .hint("set SHOAL_TOKEN for --host, or use --token-file or --user for a context")
                .code(2)
        })?;
        let by_name = host.parse::<IpAddr>().is_err().then_some(Trust::System);
        let trust = trust.or(by_name).ok_or_else(|| {
            Error::new(format!("{url} needs the node's public key pin or a CA certificate"))
                .hint("`shoal mesh status` on the node shows the pin, which begins with sha256//")
                .hint("set SHOAL_TLS_PIN or SHOAL_TLS_CA for --host, or use --tls-pin or --tls-ca for a context")
                .code(2)
        })?;
        Ok(Self::Https(Target { host, port: port.unwrap_or(HTTPS_PORT), trust, token }))
    }
}

impl Ssh {
    /// Returns the arguments of `ssh`. The server gets neither the agent nor forwarded ports.
    pub(super) fn arguments(&self) -> Vec<String> {
        [self.login(), vec!["shoal".to_owned(), SERVE_COMMAND.to_owned()]].concat()
    }

    /// Returns the arguments of `ssh` up to the host's name.
    pub(super) fn login(&self) -> Vec<String> {
        let options = ["-T", "-a", "-x", "-oClearAllForwardings=yes", "-oRemoteCommand=none"];
        let mut arguments = options.map(str::to_owned).to_vec();
        arguments.extend(self.user.iter().flat_map(|user| ["-l".to_owned(), user.clone()]));
        arguments.extend(self.port.iter().flat_map(|port| ["-p".to_owned(), port.to_string()]));
        arguments.extend(["--", &self.host].map(str::to_owned));
        arguments
    }
}

/// Returns the trust that a pin or a file of CA certificates gives, if there is one of them.
pub(crate) fn trust(pin: Option<String>, ca: Option<&Path>) -> Result<Option<Trust>, Error> {
    match (pin, ca) {
        (Some(_), Some(_)) => Err(Error::new("a public key pin and a CA file exclude each other").code(2)),
        (Some(pin), None) if pin.starts_with(PIN_PREFIX) => Ok(Some(Trust::Pin(pin))),
        (Some(_), None) => Err(Error::new(format!("a public key pin starts with {PIN_PREFIX}")).code(2)),
        (None, Some(path)) => Ok(Some(Trust::Ca(String::from_utf8(kernel::file::read(path, CA_BYTES_MAX)?)?))),
        (None, None) => Ok(None),
    }
}

/// Parses `HOST[:PORT]`, in which an IPv6 address has brackets.
fn host_and_port(text: &str) -> Option<(String, Option<u16>)> {
    let text = text.strip_suffix('/').unwrap_or(text);
    let (host, rest) = match text.strip_prefix('[') {
        Some(rest) => rest.split_once(']').filter(|(address, _)| address.parse::<Ipv6Addr>().is_ok())?,
        None => Some(text.split_at(text.find(':').unwrap_or(text.len()))).filter(|(host, _)| is_name(host))?,
    };
    let port = if rest.is_empty() { None } else { Some(rest.strip_prefix(':')?.parse().ok()?) };
    Some((host.to_owned(), port))
}

/// Returns true for a host or user name that neither `ssh` nor the shell of a `ProxyCommand` can
/// take for anything else.
fn is_name(text: &str) -> bool {
    text.starts_with(|letter: char| letter.is_ascii_alphanumeric() || letter == '_')
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ssh(url: &str) -> Option<String> {
        let Ok(Endpoint::Ssh(ssh)) = Endpoint::new(url, None, None) else { return None };
        Some(ssh.arguments()[5..].join(" "))
    }

    #[test]
    fn ssh_urls_become_arguments() {
        assert_eq!(ssh("ssh://a.example").unwrap(), "-- a.example shoal __serve-remote");
        assert_eq!(ssh("ssh://me@[::1]:2222/").unwrap(), "-l me -p 2222 -- ::1 shoal __serve-remote");
    }

    #[test]
    fn options_and_shell_syntax_are_refused_in_ssh_urls() {
        for rest in ["", "-V", "-l@a", "a@-b", "a b", "$(a)", "`a`@b", "a:22x", "a:99999", "a/b", "u:pw@a", "[-a]"] {
            assert_eq!(ssh(&format!("ssh://{rest}")), None, "{rest}");
        }
    }

    #[test]
    fn https_needs_a_token_and_a_way_to_verify_the_node() {
        let token = Some("t".to_owned());
        let pin = Some(Trust::Pin("sha256//x".to_owned()));
        assert!(Endpoint::new("https://a:1", token.clone(), pin.clone()).is_ok());
        assert!(Endpoint::new("https://10.0.0.1:1", token.clone(), None).is_err());
        let by_name = Endpoint::new("https://a", token.clone(), None);
        assert!(matches!(by_name, Ok(Endpoint::Https(Target { trust: Trust::System, port: 443, .. }))));
        assert!(Endpoint::new("https://a:1", None, pin.clone()).is_err());
        assert!(Endpoint::new("http://a:1", token, pin).is_err());
    }
}
