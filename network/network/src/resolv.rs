//! Generates a container's `resolv.conf` from the host's file, the networks' resolvers and the
//! user's options.

use super::Attachment;
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr};

/// The address of Docker's embedded DNS server, which many images have in their configuration.
pub const EMBEDDED: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The addresses with which a container's queries to [`EMBEDDED`] leave the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Redirect {
    pub source: Ipv4Addr,
    pub resolver: Ipv4Addr,
}

impl Redirect {
    /// Selects the first network that resolves names over IPv4. Its resolver also knows the names
    /// on the container's other networks.
    pub fn of(attachments: &[Attachment]) -> Option<Self> {
        attachments.iter().filter(|attachment| attachment.has_names()).find_map(|attachment| {
            let subnet = attachment.addresses.first()?;
            match (subnet.addr(), attachment.nameservers.iter().find(|server| subnet.contains(*server))?) {
                (IpAddr::V4(source), IpAddr::V4(resolver)) => Some(Self { source, resolver: *resolver }),
                _ => None,
            }
        })
    }
}

/// DNS settings from `--dns`, `--dns-search` and `--dns-option`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    pub servers: Vec<IpAddr>,
    /// Search domains. A single `.` disables searching.
    pub search: Vec<String>,
    pub options: Vec<String>,
}

/// The parsed settings of a `resolv.conf`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Conf {
    /// The `nameserver` addresses in order, without zone suffixes such as `%eth0`.
    pub servers: Vec<IpAddr>,
    /// The last `search` or `domain` line.
    pub search: Vec<String>,
    /// Every `options` line.
    pub options: Vec<String>,
}

/// Parses a `resolv.conf`, ignoring unknown lines as resolvers do.
pub fn parse(text: &str) -> Conf {
    let mut conf = Conf::default();
    for line in text.lines() {
        let line = line.split(['#', ';']).next().unwrap_or_default();
        let mut words = line.split_whitespace();
        match words.next() {
            Some("nameserver") => {
                let address: Option<IpAddr> =
                    words.next().and_then(|word| word.split('%').next()).and_then(|word| word.parse().ok());
                conf.servers.extend(address);
            }
            Some("search" | "domain") => conf.search = words.map(str::to_owned).collect(),
            Some("options") => conf.options.extend(words.map(str::to_owned)),
            _ => {}
        }
    }
    conf
}

/// Returns the contents of a container's `resolv.conf`.
///
/// The name servers are the networks' `resolvers` if there are any, otherwise the `--dns` servers,
/// otherwise the host's. The host's loopback servers are kept only if the container uses the host's
/// network (`on_host`).
pub fn conf(host: &str, resolvers: &[IpAddr], wanted: &Wanted, on_host: bool) -> String {
    let host = parse(host);
    let servers: Vec<IpAddr> = match () {
        () if !resolvers.is_empty() => resolvers.to_vec(),
        () if !wanted.servers.is_empty() => wanted.servers.clone(),
        () => host.servers.into_iter().filter(|address| on_host || !address.is_loopback()).collect(),
    };
    let search = match wanted.search.as_slice() {
        [] => host.search,
        [only] if only == "." => Vec::new(),
        some => some.to_vec(),
    };
    let mut options = if wanted.options.is_empty() { host.options } else { wanted.options.clone() };
    if !resolvers.is_empty() && !options.iter().any(|option| option.starts_with("ndots")) {
        options.push("ndots:0".to_owned());
    }
    let mut text = String::new();
    for server in servers {
        let _ = writeln!(text, "nameserver {server}");
    }
    for (word, values) in [("search", search), ("options", options)] {
        if !values.is_empty() {
            let _ = writeln!(text, "{word} {}", values.join(" "));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "# by hand\nnameserver 127.0.0.53\nnameserver 192.0.2.53 # office\nnameserver fe80::1%eth0\nsearch a.example b.example\noptions edns0 trust-ad\n";

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn loopback_servers_of_the_host_are_omitted() {
        assert_eq!(
            conf(HOST, &[], &Wanted::default(), false),
            "nameserver 192.0.2.53\nnameserver fe80::1\nsearch a.example b.example\noptions edns0 trust-ad\n"
        );
    }

    #[test]
    fn network_resolver_replaces_other_servers_and_sets_ndots() {
        let wanted = Wanted {
            servers: vec![ip("9.9.9.9")],
            search: vec![".".to_owned()],
            options: vec!["timeout:1".to_owned()],
        };
        assert_eq!(conf(HOST, &[ip("10.93.0.1")], &wanted, false), "nameserver 10.93.0.1\noptions timeout:1 ndots:0\n");
        assert!(
            conf(HOST, &[], &Wanted::default(), true).starts_with("nameserver 127.0.0.53\n"),
            "the host's own network"
        );
        assert_eq!(conf(HOST, &[], &wanted, false), "nameserver 9.9.9.9\noptions timeout:1\n");
    }

    #[test]
    fn invalid_lines_are_ignored() {
        assert_eq!(parse("nameserver\nnameserver x\nfoo bar\n\u{0}"), Conf::default());
    }
}
