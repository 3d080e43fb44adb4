//! The cookie that keeps a client on one backend.
//!
//! Its value is `1`, the version, followed by the hashes of the target's name and the backend's
//! name in hexadecimal. Every node can read it, and it contains no address.

use super::hash;
use http::{HeaderMap, HeaderValue};
use routes::upstream::Sticky;

const VERSION: &str = "1";

/// The target and backend that a cookie names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pin {
    pub(super) target: u64,
    pub(super) backend: u64,
}

impl Pin {
    pub(super) fn parse(value: &[u8]) -> Option<Self> {
        let (target, backend) = str::from_utf8(value).ok()?.strip_prefix(VERSION)?.split_at_checked(16)?;
        Some(Self { target: u64::from_str_radix(target, 16).ok()?, backend: u64::from_str_radix(backend, 16).ok()? })
    }

    /// Returns the value of `Set-Cookie` (RFC 6265, section 4.1).
    pub(super) fn set_cookie(self, route: &str, sticky: &Sticky) -> Option<HeaderValue> {
        let Sticky { name: _, secure, http_only, same_site, max_age_s, path, domain } = sticky;
        let same_site = ["None", "Lax", "Strict"]
            .into_iter()
            .find(|known| same_site.as_ref().is_some_and(|value| value.eq_ignore_ascii_case(known)));
        let parts = [
            Some(format!("{}={VERSION}{:016x}{:016x}", name(route, sticky), self.target, self.backend)),
            Some(format!("Path={}", path.as_deref().unwrap_or("/"))),
            domain.as_ref().map(|domain| format!("Domain={domain}")),
            max_age_s.filter(|&age| age != 0).map(|age| format!("Max-Age={}", age.max(0))),
            http_only.then(|| "HttpOnly".to_owned()),
            secure.then(|| "Secure".to_owned()),
            same_site.map(|value| format!("SameSite={value}")),
        ];
        HeaderValue::try_from(parts.into_iter().flatten().collect::<Vec<_>>().join("; ")).ok()
    }
}

/// Returns the name of the route's cookie.
pub(super) fn name(route: &str, sticky: &Sticky) -> String {
    sticky.name.clone().unwrap_or_else(|| format!("_shoal_{:06x}", hash::of(route.as_bytes()) >> 40))
}

/// Returns the value of the request's first cookie with this name.
pub(super) fn find<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    let lines = headers.get_all(http::header::COOKIE).into_iter();
    let mut pairs = lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b';'));
    pairs.find_map(|pair| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}
