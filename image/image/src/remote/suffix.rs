//! Finds the registered domain of a host name using the Public Suffix List.

/// The rules of the Public Suffix List, one per line.
const RULES: &str = include_str!("suffixes.txt");

/// Returns the registered domain of `host`, such as `example.co.uk` for `a.example.co.uk`. Returns
/// `None` if `host` is an IP address, has no dots, or is itself a public suffix such as `co.uk`.
pub(super) fn registered_domain(host: &str) -> Option<&str> {
    let host = host.trim_end_matches('.');
    if host.starts_with('[') || host.parse::<std::net::IpAddr>().is_ok() {
        return None;
    }
    let mut starts: Vec<usize> = host.match_indices('.').map(|(at, _)| at + 1).collect();
    starts.insert(0, 0);
    let start = starts.len().checked_sub(public_labels(host) + 1)?;
    Some(&host[starts[start]..])
}

/// Returns the number of DNS labels in the public suffix of `host`, such as 2 for `example.co.uk`.
/// The longest matching rule of the Public Suffix List applies, unless an exception rule (one
/// starting with `!`) matches. Returns 1 if no rule matches.
fn public_labels(host: &str) -> usize {
    let below = |name: &str| host.strip_suffix(name).is_some_and(|rest| rest.ends_with('.'));
    let labels = |name: &str| name.split('.').count();
    let mut longest = 1;
    for rule in RULES.lines() {
        if let Some(name) = rule.strip_prefix('!') {
            if host == name || below(name) {
                return labels(name) - 1;
            }
        } else if let Some(name) = rule.strip_prefix("*.") {
            if below(name) {
                longest = longest.max(labels(name) + 1);
            }
        } else if host == rule || below(rule) {
            longest = longest.max(labels(rule));
        }
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registered_domain_is_the_public_suffix_and_one_label() {
        // These cases come from the Public Suffix List's official tests, plus IP addresses and an
        // empty host.
        for (host, domain) in [
            ("com", None),
            ("example.com", Some("example.com")),
            ("a.b.example.com.", Some("example.com")),
            ("uk.com", None),
            ("b.example.uk.com", Some("example.uk.com")),
            ("kyoto.jp", None),
            ("a.b.ide.kyoto.jp", Some("b.ide.kyoto.jp")),
            ("c.kobe.jp", None),
            ("a.b.c.kobe.jp", Some("b.c.kobe.jp")),
            ("www.city.kobe.jp", Some("city.kobe.jp")),
            ("b.test.ck", Some("b.test.ck")),
            ("www.www.ck", Some("www.ck")),
            ("www.xn--85x722f.xn--55qx5d.cn", Some("xn--85x722f.xn--55qx5d.cn")),
            ("registry.corp.internal", Some("corp.internal")),
            ("localhost", None),
            ("192.0.2.1", None),
            ("[2001:db8::1]", None),
            ("", None),
        ] {
            assert_eq!(registered_domain(host), domain, "{host}");
        }
    }
}
