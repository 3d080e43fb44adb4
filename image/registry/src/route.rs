//! Parses a request's method and path into a [`Route`].
//!
//! Covers distribution-spec endpoints end-1 to end-13, docker's catalog and our deltas. Paths are
//! parsed from the end, because repository names may contain `blobs` or `tags`.

use super::error::{Code, Refusal};
use http::Method;
use oci::digest::Digest;

/// Maximum length of a repository name in bytes, as in docker.
const NAME_MAX: usize = 255;
/// Maximum length of a tag in bytes (distribution-spec "Pulling manifests").
const TAG_MAX: usize = 128;
/// Maximum length of a path or query string in bytes.
const PATH_MAX: usize = 4096;

/// A tag or a digest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Name {
    Tag(String),
    Digest(Digest),
}

/// The API resource that a request addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// `/v2/`
    Base,
    /// `/v2/_catalog`
    Catalog,
    /// `/v2/token`, the realm of the bearer challenge
    Token,
    /// `/v1/_ping`, which `docker search` requests first
    Ping,
    /// `/v1/search`
    Search,
    /// `/v2/NAME/tags/list`
    Tags { repository: String },
    /// `/v2/NAME/manifests/REFERENCE`
    Manifest { repository: String, name: Name },
    /// `/v2/NAME/blobs/DIGEST`
    Blob { repository: String, digest: Digest },
    /// `/v2/NAME/blobs/uploads/`
    Uploads { repository: String },
    /// `/v2/NAME/blobs/uploads/ID`
    Upload {
        repository: String,
        /// The upload session id.
        id: String,
    },
    /// `/v2/NAME/referrers/DIGEST`
    Referrers {
        repository: String,
        /// Digest of the manifest whose referrers are listed.
        digest: Digest,
    },
    /// `/v2/NAME/_shoal/deltas/bases`
    Bases { repository: String },
    /// `/v2/NAME/_shoal/deltas/DIGEST`
    Delta { repository: String, digest: Digest },
}

impl Route {
    /// Returns the repository to which the resource belongs.
    pub fn repository(&self) -> Option<&str> {
        match self {
            Self::Base | Self::Catalog | Self::Token | Self::Ping | Self::Search => None,
            Self::Tags { repository }
            | Self::Manifest { repository, .. }
            | Self::Blob { repository, .. }
            | Self::Uploads { repository }
            | Self::Upload { repository, .. }
            | Self::Referrers { repository, .. }
            | Self::Bases { repository }
            | Self::Delta { repository, .. } => Some(repository),
        }
    }

    /// Returns true if the request needs the right to push. Every request to an upload does.
    pub fn writes(&self, method: &Method) -> bool {
        !matches!(*method, Method::GET | Method::HEAD) || matches!(self, Self::Upload { .. })
    }

    /// Returns the HTTP methods allowed on this resource.
    #[must_use]
    pub fn methods(&self) -> &'static [Method] {
        match self {
            Self::Base | Self::Catalog | Self::Tags { .. } | Self::Referrers { .. } => &[Method::GET, Method::HEAD],
            Self::Ping | Self::Search | Self::Bases { .. } | Self::Delta { .. } => &[Method::GET, Method::HEAD],
            Self::Token => &[Method::GET, Method::POST],
            Self::Manifest { .. } => &[Method::GET, Method::HEAD, Method::PUT, Method::DELETE],
            Self::Blob { .. } => &[Method::GET, Method::HEAD, Method::DELETE],
            Self::Uploads { .. } => &[Method::POST],
            Self::Upload { .. } => &[Method::GET, Method::HEAD, Method::PATCH, Method::PUT, Method::DELETE],
        }
    }
}

/// Parses a percent-encoded path without its query, and checks that `method` is allowed on it.
pub fn parse(method: &Method, path: &str) -> Result<Route, Refusal> {
    let route = resource(path).map_err(|refusal| match *method {
        // When a client reads or deletes a manifest by a malformed tag, respond with 404 rather
        // than 400. Distribution-spec "Pulling manifests" requires 404 whenever the manifest is not
        // found.
        Method::GET | Method::HEAD | Method::DELETE if refusal.code == Code::TagInvalid => {
            Refusal::new(Code::ManifestUnknown, "no such manifest: the tag is invalid")
        }
        _ => refusal,
    })?;
    if route.methods().contains(method) {
        return Ok(route);
    }
    let allow = route.methods().iter().map(Method::as_str).collect::<Vec<_>>().join(", ");
    Err(Refusal::new(Code::Unsupported, format!("{method} is not allowed on this endpoint"))
        .header(http::header::ALLOW, allow))
}

fn resource(path: &str) -> Result<Route, Refusal> {
    let nowhere = || Refusal::new(Code::Unsupported, "no such endpoint").status(http::StatusCode::NOT_FOUND);
    if path.len() > PATH_MAX {
        return Err(Refusal::new(Code::NameInvalid, "the path is too long"));
    }
    let decoded = percent_encoding::percent_decode_str(path).decode_utf8();
    let decoded = decoded.map_err(|_| Refusal::new(Code::NameInvalid, "the path is not UTF-8"))?;
    match decoded.as_ref() {
        "/v2" | "/v2/" => return Ok(Route::Base),
        "/v2/_catalog" => return Ok(Route::Catalog),
        "/v2/token" => return Ok(Route::Token),
        "/v1/_ping" => return Ok(Route::Ping),
        "/v1/search" => return Ok(Route::Search),
        _ => {}
    }
    let rest = decoded.strip_prefix("/v2/").ok_or_else(nowhere)?;
    let (front, last) = rest.rsplit_once('/').ok_or_else(nowhere)?;
    let (before, kind) = front.rsplit_once('/').unwrap_or(("", front));
    match kind {
        // The path is `NAME/blobs/uploads/ID`. An empty `ID` addresses the endpoint that starts a
        // new upload.
        "uploads" if before.ends_with("/blobs") => {
            let repository = name(&before[..before.len() - "/blobs".len()])?;
            Ok(match last {
                "" => Route::Uploads { repository },
                id => Route::Upload { repository, id: id.to_owned() },
            })
        }
        "deltas" => {
            let repository = name(before.strip_suffix("/_shoal").ok_or_else(nowhere)?)?;
            Ok(match last {
                "bases" => Route::Bases { repository },
                _ => Route::Delta { repository, digest: digest(last)? },
            })
        }
        "tags" if last == "list" => Ok(Route::Tags { repository: name(before)? }),
        "manifests" => {
            let repository = name(before)?;
            Ok(Route::Manifest { repository, name: reference(last)? })
        }
        // Some clients omit the trailing slash of `POST NAME/blobs/uploads/`.
        "blobs" if last == "uploads" => Ok(Route::Uploads { repository: name(before)? }),
        "blobs" => Ok(Route::Blob { repository: name(before)?, digest: digest(last)? }),
        "referrers" => Ok(Route::Referrers { repository: name(before)?, digest: digest(last)? }),
        _ => Err(nowhere()),
    }
}

/// Validates a repository name against the pattern in the OCI distribution spec:
/// `[a-z0-9]+((\.|_|__|-+)[a-z0-9]+)*(\/[a-z0-9]+((\.|_|__|-+)[a-z0-9]+)*)*`.
pub fn name(text: &str) -> Result<String, Refusal> {
    let refuse = |why: &str| Refusal::new(Code::NameInvalid, format!("the repository name {why}"));
    if text.is_empty() || text.len() > NAME_MAX {
        return Err(refuse("must have 1 to 255 bytes"));
    }
    if text.split('/').all(is_component) {
        return Ok(text.to_owned());
    }
    Err(refuse("must be lower-case letters and digits, joined by one of . _ __ or dashes, in parts separated by /"))
}

fn is_component(text: &str) -> bool {
    let alnum = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let bytes = text.as_bytes();
    let mut at = 0;
    loop {
        let word = bytes[at..].iter().take_while(|b| alnum(**b)).count();
        if word == 0 {
            return false;
        }
        at += word;
        if at == bytes.len() {
            return true;
        }
        let separator = bytes[at..].iter().take_while(|b| !alnum(**b)).count();
        let joined = &bytes[at..at + separator];
        if !(matches!(joined, b"." | b"_" | b"__") || joined.iter().all(|b| *b == b'-')) {
            return false;
        }
        at += separator;
    }
}

/// Validates a tag.
pub fn tag(text: &str) -> Result<String, Refusal> {
    let mut bytes = text.bytes();
    let first = bytes.next().is_some_and(|b| b.is_ascii_alphanumeric() || b == b'_');
    if first && text.len() <= TAG_MAX && bytes.all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b)) {
        return Ok(text.to_owned());
    }
    Err(Refusal::new(Code::TagInvalid, "a tag is 1 to 128 letters, digits, dots, dashes and underscores"))
}

/// Parses a digest, failing with `DIGEST_INVALID`.
pub fn digest(text: &str) -> Result<Digest, Refusal> {
    text.parse().map_err(|error: oci::digest::DigestError| Refusal::new(Code::DigestInvalid, error.to_string()))
}

fn reference(text: &str) -> Result<Name, Refusal> {
    if text.contains(':') { digest(text).map(Name::Digest) } else { tag(text).map(Name::Tag) }
}

/// Decodes a query string into its parameters, in order.
#[must_use]
pub fn query(text: Option<&str>) -> Vec<(String, String)> {
    let text = text.filter(|text| text.len() <= PATH_MAX).unwrap_or_default();
    url::form_urlencoded::parse(text.as_bytes()).into_owned().collect()
}

/// A parsed `Range` header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Range {
    /// The whole blob.
    Whole,
    /// The offsets of the first and last requested byte, both inclusive.
    Part(u64, u64),
    /// The range lies outside the blob.
    Unsatisfiable,
}

/// Parses a `Range` header for a blob of `size` bytes. Invalid and multi-range headers are ignored,
/// as RFC 9110 section 14.2 allows.
#[must_use]
pub fn range(header: Option<&str>, size: u64) -> Range {
    let Some(spec) = header.and_then(|text| text.trim().strip_prefix("bytes=")) else { return Range::Whole };
    let Some((first, last)) = spec.trim().split_once('-') else { return Range::Whole };
    let number = |text: &str| text.bytes().all(|b| b.is_ascii_digit()).then(|| text.parse::<u64>().unwrap_or(u64::MAX));
    match (first.is_empty(), last.is_empty(), number(first), number(last)) {
        (false, true, Some(first), _) if first < size => Range::Part(first, size - 1),
        (false, false, Some(first), Some(last)) if first <= last && first < size => {
            Range::Part(first, last.min(size - 1))
        }
        (true, false, _, Some(tail)) if tail > 0 && size > 0 => Range::Part(size.saturating_sub(tail), size - 1),
        (false, false, Some(first), Some(last)) if first > last => Range::Whole,
        (true, true, ..) | (_, _, None, _) | (_, _, _, None) => Range::Whole,
        _ => Range::Unsatisfiable,
    }
}

/// Parses the `Content-Range` header of an upload chunk into its first and last byte offsets.
/// Accepts both the distribution spec's `FIRST-LAST` and standard HTTP's `bytes FIRST-LAST/TOTAL`.
#[must_use]
pub fn chunk_range(text: &str) -> Option<(u64, u64)> {
    let text = text.trim();
    let text = text.strip_prefix("bytes").map_or(text, |rest| rest.trim_start_matches([' ', '=']));
    let text = text.split('/').next().unwrap_or(text);
    let (first, last) = text.split_once('-')?;
    let digits = |t: &str| !t.is_empty() && t.bytes().all(|b| b.is_ascii_digit());
    if !digits(first) || !digits(last) {
        return None;
    }
    let first = first.parse().ok()?;
    let last = last.parse::<u64>().ok()?;
    (first <= last && last < u64::MAX).then_some((first, last))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HEX: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    fn get(path: &str) -> Result<Route, Refusal> {
        parse(&Method::GET, path)
    }

    #[test]
    fn every_endpoint_is_found() {
        let digest: Digest = format!("sha256:{HEX}").parse().unwrap();
        assert_eq!(get("/v2/").unwrap(), Route::Base);
        assert_eq!(get("/v2").unwrap(), Route::Base);
        assert_eq!(get("/v2/_catalog").unwrap(), Route::Catalog);
        assert_eq!(get("/v2/a/b/tags/list").unwrap(), Route::Tags { repository: "a/b".into() });
        let manifest = Route::Manifest { repository: "a".into(), name: Name::Tag("v1.0_x-Y".into()) };
        assert_eq!(get("/v2/a/manifests/v1.0_x-Y").unwrap(), manifest);
        let blob = Route::Blob { repository: "a".into(), digest };
        assert_eq!(get(&format!("/v2/a/blobs/sha256:{HEX}")).unwrap(), blob);
        assert_eq!(get(&format!("/v2/a/blobs/sha256%3A{HEX}")).unwrap(), blob);
        assert_eq!(
            get(&format!("/v2/a/b/referrers/sha256:{HEX}")).unwrap(),
            Route::Referrers { repository: "a/b".into(), digest }
        );
        let post = |path| parse(&Method::POST, path).unwrap();
        assert_eq!(post("/v2/a/b/blobs/uploads/"), Route::Uploads { repository: "a/b".into() });
        assert_eq!(post("/v2/a/b/blobs/uploads"), Route::Uploads { repository: "a/b".into() });
        let upload = Route::Upload { repository: "a".into(), id: "1".into() };
        assert_eq!(parse(&Method::PATCH, "/v2/a/blobs/uploads/1").unwrap(), upload);
    }

    #[test]
    fn repository_names_may_contain_api_keywords() {
        let route = get("/v2/blobs/uploads/manifests/tags/manifests/list").unwrap();
        assert_eq!(
            route,
            Route::Manifest { repository: "blobs/uploads/manifests/tags".into(), name: Name::Tag("list".into()) }
        );
    }

    #[test]
    fn bad_names_tags_digests_and_methods_have_their_codes() {
        for (path, code) in [
            ("/v2/A/tags/list", Code::NameInvalid),
            ("/v2/../x/tags/list", Code::NameInvalid),
            ("/v2/a//b/tags/list", Code::NameInvalid),
            ("/v2/_x/tags/list", Code::NameInvalid),
            ("/v2/a.._b/tags/list", Code::NameInvalid),
            ("/v2/a%2F..%2Fb/tags/list", Code::NameInvalid),
            ("/v2/a/manifests/-x", Code::ManifestUnknown),
            ("/v2/a/manifests/sha256:zz", Code::DigestInvalid),
            ("/v2/a/manifests/md5:00", Code::DigestInvalid),
            ("/v2/a/blobs/latest", Code::DigestInvalid),
            ("/v2/a/frobs/x", Code::Unsupported),
            ("/v1/images", Code::Unsupported),
        ] {
            assert_eq!(get(path).unwrap_err().code, code, "{path}");
        }
        assert_eq!(parse(&Method::PUT, "/v2/a/manifests/-x").unwrap_err().code, Code::TagInvalid);
        let refusal = parse(&Method::POST, "/v2/a/manifests/x").unwrap_err();
        assert_eq!((refusal.code, refusal.status.as_u16()), (Code::Unsupported, 405));
        assert_eq!(get("/v2/a__b/c--d/e.f/tags/list").unwrap(), Route::Tags { repository: "a__b/c--d/e.f".into() });
    }

    #[test]
    fn ranges_follow_the_rfc() {
        for (header, size, want) in [
            ("bytes=0-0", 10, Range::Part(0, 0)),
            ("bytes=2-", 10, Range::Part(2, 9)),
            ("bytes=-3", 10, Range::Part(7, 9)),
            ("bytes=-30", 10, Range::Part(0, 9)),
            ("bytes=5-99", 10, Range::Part(5, 9)),
            ("bytes=10-", 10, Range::Unsatisfiable),
            ("bytes=-0", 10, Range::Unsatisfiable),
            ("bytes=0-", 0, Range::Unsatisfiable),
            ("bytes=5-4", 10, Range::Whole),
            ("bytes=0-1,3-4", 10, Range::Whole),
            ("lines=0-1", 10, Range::Whole),
            ("bytes=a-", 10, Range::Whole),
            ("bytes=0-99999999999999999999999", 10, Range::Part(0, 9)),
        ] {
            assert_eq!(range(Some(header), size), want, "{header} of {size}");
        }
        assert_eq!(range(None, 10), Range::Whole);
    }

    #[test]
    fn chunk_ranges_are_strict() {
        assert_eq!(chunk_range("0-9"), Some((0, 9)));
        assert_eq!(chunk_range("bytes 5-9/20"), Some((5, 9)));
        for bad in ["", "9-0", "a-b", "-1", "1-", "+1-2", "0--1"] {
            assert_eq!(chunk_range(bad), None, "{bad}");
        }
    }

    proptest! {
        #[test]
        fn any_path_is_routed_or_refused_without_a_panic(path in "\\PC{0,200}") {
            let _ = get(&path);
            let _ = get(&format!("/v2/{path}"));
            let _ = range(Some(&path), 7);
            let _ = chunk_range(&path);
        }

        #[test]
        fn almost_valid_paths_do_not_panic(path in "(/|v2|blobs|uploads|tags|list|manifests|referrers|a|-|_|\\.|%2F|%|sha256:){0,14}") {
            if let Ok(Route::Manifest { repository, .. } | Route::Tags { repository }) = get(&format!("/v2{path}")) {
                prop_assert!(!repository.contains("..") && !repository.starts_with('/'));
            }
        }

        #[test]
        fn a_range_never_exceeds_the_blob(first in 0u64..50, last in 0u64..50, size in 0u64..40) {
            for text in [format!("bytes={first}-{last}"), format!("bytes={first}-"), format!("bytes=-{last}")] {
                if let Range::Part(a, b) = range(Some(&text), size) {
                    prop_assert!(a <= b && b < size);
                }
            }
        }
    }
}
