//! Checks the `Host` and `Origin` headers, which tell where a browser thinks a request goes and
//! which page sent it.

use http::header::{self, HeaderMap};
use std::net::IpAddr;
use thiserror::Error;

/// The reason for refusing a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Foreign {
    /// The name may belong to another site that points its DNS record at this server.
    #[error("the `Host` header does not name this server")]
    Host,
    /// A page of another site, or of another port of this host, sent the request.
    #[error("the request comes from a page of another origin")]
    Origin,
}

/// The kind of listener that received a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Site {
    /// Plain HTTP on a loopback address. Any port is accepted, because `ssh -L` may change it.
    Loopback,
    /// HTTPS under any IP address, `localhost` or one of these names.
    Tls(Vec<String>),
    /// HTTPS through the proxy, whose route has already matched the name.
    Routed,
}

impl Site {
    /// Checks that the `Host` header names this server.
    ///
    /// # Errors
    /// [`Foreign::Host`], also if the header is missing or repeated.
    pub fn check_host(&self, headers: &HeaderMap) -> Result<(), Foreign> {
        let (name, _) = host(headers).and_then(split).ok_or(Foreign::Host)?;
        let address = name.parse::<IpAddr>().ok();
        let is_known = match self {
            Self::Loopback => address.is_some_and(|address| address.is_loopback()),
            Self::Routed => true,
            Self::Tls(names) => address.is_some() || names.iter().any(|known| known.eq_ignore_ascii_case(name)),
        };
        if is_known || name.eq_ignore_ascii_case("localhost") { Ok(()) } else { Err(Foreign::Host) }
    }

    /// Checks that no page of another origin sent the request. Clients other than browsers send
    /// neither of the headers that tell this, and pass.
    ///
    /// # Errors
    /// [`Foreign::Origin`].
    pub fn check_origin(&self, headers: &HeaderMap) -> Result<(), Foreign> {
        let scheme = if self.is_tls() { "https" } else { "http" };
        let own = host(headers).map(|host| format!("{scheme}://{host}"));
        let is_own = |origin: &[u8]| own.as_ref().is_some_and(|own| own.as_bytes().eq_ignore_ascii_case(origin));
        let has_own_origin = headers.get_all(header::ORIGIN).iter().all(|origin| is_own(origin.as_bytes()));
        // Requests for images and scripts have no `Origin`. A link from another site is harmless,
        // because following it sends no session proof.
        let is_embedded = headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none")
            && headers.get("sec-fetch-dest").is_none_or(|destination| destination != "document");
        if has_own_origin && !is_embedded { Ok(()) } else { Err(Foreign::Origin) }
    }

    pub(crate) fn is_tls(&self) -> bool {
        *self != Self::Loopback
    }
}

/// Returns the port that the browser connected to, or 0 for the default port.
pub(crate) fn port(headers: &HeaderMap) -> u16 {
    host(headers).and_then(split).map_or(0, |(_, port)| port)
}

fn host(headers: &HeaderMap) -> Option<&str> {
    let mut values = headers.get_all(header::HOST).iter();
    values.next().filter(|_| values.next().is_none())?.to_str().ok()
}

/// Splits `NAME[:PORT]` or `[IPV6][:PORT]`.
fn split(host: &str) -> Option<(&str, u16)> {
    let (name, rest) = match host.strip_prefix('[') {
        Some(rest) => rest.split_once(']')?,
        None => host.split_at(host.find(':').unwrap_or(host.len())),
    };
    Some((name, if rest.is_empty() { 0 } else { rest.strip_prefix(':')?.parse().ok()? }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn only_names_of_this_server_are_accepted() {
        let accepts = |site: &Site, host| site.check_host(&headers(&[("host", host)])).is_ok();
        let tls = Site::Tls(vec!["n1".to_owned()]);
        for host in ["127.0.0.1:4780", "localhost:9", "LOCALHOST", "[::1]:80", "127.0.0.2"] {
            assert!(accepts(&Site::Loopback, host) && accepts(&tls, host), "{host}");
        }
        for host in ["192.0.2.1:4780", "N1:443"] {
            assert!(!accepts(&Site::Loopback, host) && accepts(&tls, host), "{host}");
        }
        for host in ["", "a.example", "127.0.0.1.a.example", "localhost:1@a.example", "n1.a.example", "[::1]a"] {
            assert!(!accepts(&Site::Loopback, host) && !accepts(&tls, host), "{host}");
        }
        assert!(Site::Loopback.check_host(&HeaderMap::new()).is_err());
        assert!(Site::Loopback.check_host(&headers(&[("host", "localhost"), ("host", "a.example")])).is_err());
    }

    #[test]
    fn another_port_is_another_origin() {
        let accepts = |more: &[(&'static str, &str)]| {
            Site::Loopback.check_origin(&headers(&[&[("host", "127.0.0.1:4780")], more].concat())).is_ok()
        };
        assert!(accepts(&[]) && accepts(&[("origin", "http://127.0.0.1:4780"), ("sec-fetch-site", "same-origin")]));
        for origin in ["http://127.0.0.1:8080", "http://127.0.0.1", "https://127.0.0.1:4780", "null", ""] {
            assert!(!accepts(&[("origin", origin)]), "{origin}");
        }
        assert!(!accepts(&[("sec-fetch-site", "same-site"), ("sec-fetch-dest", "script")]));
        assert!(accepts(&[("sec-fetch-site", "cross-site"), ("sec-fetch-dest", "document")]));
    }
}
