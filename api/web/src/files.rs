//! Answers requests for the files of the page, which `build.rs` has compressed with gzip.

use crate::policy;
use flate2::read::GzDecoder;
use http::header::{self, HeaderMap, HeaderValue};
use http::{Response, StatusCode};
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::LazyLock;

/// The path of a file below `page/`, and its compressed content.
type File = (&'static str, &'static [u8]);

const EMBEDDED: &[File] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
/// The document that every page path gets.
const INDEX: &str = "index.html";
/// In a debug build, the variable that names a folder to serve in place of the embedded files.
const FOLDER_VARIABLE: &str = "SHOAL_PAGE_DIR";

static FILES: LazyLock<Files> = LazyLock::new(|| {
    let folder = std::env::var_os(FOLDER_VARIABLE).filter(|_| cfg!(debug_assertions));
    Files::new(EMBEDDED, folder.map(PathBuf::from))
});

/// Returns true if `path` belongs to the page, and false if it belongs to the API.
#[must_use]
pub fn is_page_path(path: &str) -> bool {
    !matches!(path.split('/').nth(1), Some("v1" | "metrics" | "prometheus" | "alertmanager"))
}

/// Answers a `GET` request for a path of the page.
#[must_use]
pub fn answer(path: &str, request: &HeaderMap) -> Response<Vec<u8>> {
    FILES.answer(path, request)
}

struct Files {
    embedded: &'static [File],
    folder: Option<PathBuf>,
    /// A hash of all files. It is part of their URLs, so a browser never mixes two versions.
    version: String,
}

impl Files {
    fn new(embedded: &'static [File], folder: Option<PathBuf>) -> Self {
        let mut hasher = blake3::Hasher::new();
        for (name, bytes) in embedded {
            hasher.update(name.as_bytes()).update(bytes);
        }
        Self { embedded, folder, version: hasher.finalize().to_hex()[..16].to_owned() }
    }

    fn answer(&self, path: &str, request: &HeaderMap) -> Response<Vec<u8>> {
        let found = match path.strip_prefix("/assets/").map(|rest| rest.split_once('/')) {
            Some(Some((version, name))) if version == self.version && name != INDEX => self.asset(name, request),
            Some(_) => None,
            None => self.document(),
        };
        found.unwrap_or_else(|| {
            let mut response = typed("text/plain", b"this version of shoal has no such file; reload the page\n".into());
            *response.status_mut() = StatusCode::NOT_FOUND;
            policy::for_data(response.headers_mut());
            response
        })
    }

    fn document(&self) -> Option<Response<Vec<u8>>> {
        let nonce = access::token::secret();
        let text = String::from_utf8(self.plain(INDEX)?).ok()?;
        let text = text.replace("{{assets}}", &format!("/assets/{}", self.version)).replace("{{nonce}}", &nonce);
        let mut response = typed("text/html; charset=utf-8", text.into_bytes());
        policy::for_document(response.headers_mut(), &nonce);
        Some(response)
    }

    fn asset(&self, name: &str, request: &HeaderMap) -> Option<Response<Vec<u8>>> {
        let compressed = self.compressed(name).filter(|_| self.folder.is_none() && accepts_gzip(request));
        let body = compressed.map(<[u8]>::to_vec).or_else(|| self.plain(name))?;
        let mut response = typed(media_type(name), body);
        let headers = response.headers_mut();
        policy::for_file(headers);
        if self.folder.is_some() {
            headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
            return Some(response);
        }
        if compressed.is_some() {
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        let tag = format!("\"{}{}\"", self.version, if compressed.is_some() { "-gzip" } else { "" });
        headers.insert(header::ETAG, tag.parse().ok()?);
        headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("max-age=31536000, immutable"));
        if items(request, header::IF_NONE_MATCH).any(|known| known.trim_start_matches("W/") == tag) {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            response.body_mut().clear();
        }
        Some(response)
    }

    fn compressed(&self, name: &str) -> Option<&'static [u8]> {
        self.embedded.iter().find(|(known, _)| *known == name).map(|(_, bytes)| *bytes)
    }

    fn plain(&self, name: &str) -> Option<Vec<u8>> {
        if let Some(folder) = &self.folder {
            let stays_inside = name.split('/').all(|part| !part.is_empty() && !part.starts_with('.'));
            return stays_inside.then(|| std::fs::read(folder.join(name)).ok())?;
        }
        let mut bytes = Vec::new();
        GzDecoder::new(self.compressed(name)?).read_to_end(&mut bytes).ok()?;
        Some(bytes)
    }
}

fn typed(kind: &'static str, body: Vec<u8>) -> Response<Vec<u8>> {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

fn media_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("js" | "mjs") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("png") => "image/png",
        Some("woff2") => "font/woff2",
        _ => "application/octet-stream",
    }
}

/// Returns the items of a header whose value is a list.
fn items(headers: &HeaderMap, name: header::HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    items(headers, header::ACCEPT_ENCODING).any(|item| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
        let weight = weight.trim().strip_prefix("q=").and_then(|weight| weight.parse::<f32>().ok());
        coding.trim().eq_ignore_ascii_case("gzip") && weight.is_some_and(|weight| weight > 0.0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::{Compression, read::GzEncoder};

    fn files(script: &str) -> Files {
        let file = |name, text: &str| -> File {
            let mut bytes = Vec::new();
            GzEncoder::new(text.as_bytes(), Compression::fast()).read_to_end(&mut bytes).unwrap();
            (name, bytes.leak())
        };
        Files::new(vec![file(INDEX, "{{assets}}/a.js {{nonce}}"), file("a.js", script)].leak(), None)
    }

    fn get(files: &Files, path: &str, pairs: &[(&str, &str)]) -> Response<Vec<u8>> {
        let headers = pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        files.answer(path, &headers)
    }

    /// Returns the script's path and the nonce of a new document.
    fn visit(files: &Files) -> (String, String) {
        let document = get(files, "/services/web", &[]);
        let (path, nonce) = str::from_utf8(document.body()).unwrap().split_once(' ').unwrap();
        assert!(document.headers()["content-security-policy"].to_str().unwrap().contains(&format!("'nonce-{nonce}'")));
        (path.to_owned(), nonce.to_owned())
    }

    #[test]
    fn an_upgrade_changes_the_addresses_of_the_files() {
        let old = files("1");
        let new = files("2");
        assert_ne!(visit(&old).1, visit(&old).1, "each document has its own nonce");
        assert_eq!(get(&new, &visit(&old).0, &[]).status(), 404);
        assert_eq!(get(&new, &visit(&new).0, &[]).body(), b"2");
    }

    #[test]
    fn each_encoding_has_its_own_tag() {
        let files = files("1");
        let path = visit(&files).0;
        let gzip = ("accept-encoding", "br, gzip;q=0.5");
        let compressed = get(&files, &path, &[gzip]);
        assert_eq!(compressed.headers()["content-encoding"], "gzip");
        assert_eq!(get(&files, &path, &[("accept-encoding", "gzip;q=0")]).body(), b"1");
        let known = ("if-none-match", compressed.headers()["etag"].to_str().unwrap());
        assert_eq!(get(&files, &path, &[gzip, known]).status(), 304);
        assert_eq!(get(&files, &path, &[known]).status(), 200);
    }

    #[test]
    fn a_served_folder_cannot_be_left() {
        let files = Files::new(&[], Some(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src")));
        assert!(files.plain("lib.rs").is_some());
        assert!(files.plain("../build.rs").is_none() && files.plain("/etc/passwd").is_none());
    }

    #[test]
    fn the_page_adds_at_most_250_kb_to_the_binary() {
        let bytes: usize = EMBEDDED.iter().map(|(_, bytes)| bytes.len()).sum();
        assert!(bytes <= 250_000, "{bytes}");
    }
}
