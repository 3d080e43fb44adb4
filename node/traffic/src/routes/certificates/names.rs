//! Decides which names need a certificate, and which authority can issue it. The module is pure.

use cluster::acme::{Acme, ChallengeKind};
use routes::route::{Route, Source, Tls, TlsMode};
use std::collections::BTreeSet;

/// The domains of the internal authority.
pub(super) const INTERNAL: [&str; 2] = ["mesh", "localhost"];
/// Domains that are reserved (RFC 2606, 6761, 6762, 7686, 8375, 9476) or used in private networks.
const PRIVATE: [&str; 17] = [
    "alt",
    "arpa",
    "corp",
    "docker",
    "example",
    "example.com",
    "example.net",
    "example.org",
    "home",
    "internal",
    "invalid",
    "lan",
    "local",
    "localdomain",
    "onion",
    "private",
    "test",
];
/// Maximum number of names that get a certificate. It keeps the snapshot below about 50 MB.
pub(super) const NAMES_MAX: usize = 10_000;
/// Maximum lengths of a DNS name and of one of its labels (RFC 1035, section 2.3.4).
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// Returns the names for which `routes` need a certificate from shoal.
pub(super) fn wanted(routes: &[Route]) -> BTreeSet<String> {
    let names =
        Vec::from_iter(routes.iter().flat_map(|route| of_route(route).into_iter().map(move |name| (route, name))));
    scheduler::fair::take(names, NAMES_MAX, |(route, _)| route.name.clone()).into_iter().map(|(_, name)| name).collect()
}

fn of_route(route: &Route) -> Vec<String> {
    let Tls { mode, own_certificate, domains, client_ca: _ } = &route.tls;
    let mut names = match mode {
        TlsMode::Off | TlsMode::Passthrough => return Vec::new(),
        TlsMode::Auto | TlsMode::Optional | TlsMode::Required if domains.is_empty() => route.rule.hosts(),
        TlsMode::Auto | TlsMode::Optional | TlsMode::Required => {
            domains.iter().map(|name| name.to_ascii_lowercase()).collect()
        }
    };
    // Traefik serves a router without a `certresolver` with a self-signed certificate. For internal
    // names, the internal authority takes that place.
    let is_traefik = matches!(route.source, Source::Traefik(_));
    names.retain(|name| is_dns_name(name) && (!own_certificate || (is_traefik && is_internal(name))));
    names
}

/// Returns true for a DNS name in lower case, which may start with `*.`. An IP address is not one.
pub(super) fn is_dns_name(name: &str) -> bool {
    let is_label = |label: &str| {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
        (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.bytes().all(is_allowed) && !label.starts_with('-')
    };
    let is_numeric = name.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    name.len() <= NAME_BYTES_MAX && !is_numeric && without_wildcard(name).split('.').all(is_label)
}

/// Returns true if the internal authority issues the certificate for `name`.
pub(super) fn is_internal(name: &str) -> bool {
    INTERNAL.iter().any(|domain| is_in(name, domain))
}

/// Returns the reason why this node does not order a certificate for `name`, if there is one.
pub(super) fn obstacle(name: &str, acme: Option<&Acme>) -> Option<&'static str> {
    let is_public = without_wildcard(name).contains('.')
        && !name.contains('_')
        && !PRIVATE.iter().any(|domain| is_in(name, domain));
    if !is_public && acme.is_none_or(|acme| acme.ca_file.is_none()) {
        return Some("public authorities do not certify this name; add a certificate with `shoal route cert create`");
    }
    let Some(acme) = acme else {
        return Some("ACME is off on this node; turn it on with `shoal mesh up --acme-email ADDRESS`");
    };
    let lacks_hook = acme.challenge_for(name) == ChallengeKind::Dns && acme.dns_hook.is_none();
    lacks_hook.then_some("this name needs the challenge dns-01; set `shoal mesh up --acme-dns-hook PROGRAM`")
}

/// Returns the wildcard name that also matches `name` (RFC 9525, section 6.3).
pub(super) fn wildcard_of(name: &str) -> Option<String> {
    name.split_once('.').filter(|(first, _)| *first != "*").map(|(_, rest)| format!("*.{rest}"))
}

/// Returns `name` without a leading `*.`.
pub(super) fn without_wildcard(name: &str) -> &str {
    name.strip_prefix("*.").unwrap_or(name)
}

fn is_in(name: &str, domain: &str) -> bool {
    name.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_malformed_names_are_not_dns_names() {
        for name in ["localhost", "a.b.shop_api.mesh", "*.shop.org", "xn--bcher-kva.de"] {
            assert!(is_dns_name(name), "{name}");
        }
        for name in ["", "*", "10.0.0.1", "::1", "a..org", "a.*.org", "-a.org", "a/b.org", "a b.org", "shop.org."] {
            assert!(!is_dns_name(name), "{name}");
        }
    }

    #[test]
    fn internal_names_have_any_depth() {
        assert!(["localhost", "shop.localhost", "a.b.c.mesh", "*.shop.mesh"].into_iter().all(is_internal));
        assert!(!["notlocalhost", "mesh.org", "shop.xmesh"].into_iter().any(is_internal));
    }
}
