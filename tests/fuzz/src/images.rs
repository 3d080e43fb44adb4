//! Fuzz targets for the parsers of untrusted input from layers, registries and clients.

use std::io::Read as _;
use std::path::Path;

use http::Method;
use image::layer::extract::{Extractor, Options, Whiteouts};
use image::layer::tar::{Entry, Kind, Reader};
use image::layer::{LayerError, compression};
use image::remote::challenge::{self, Challenge};
use oci::manifest::Manifest;
use oci::{Platform, Reference};
use registry::route::{self, Name, Range, Route};

use crate::class;

/// Maximum decompressed size of a fuzzed layer, in bytes.
const PLAIN_MAX: u64 = 4 << 20;

/// Parses a possibly compressed layer and checks that each accepted entry has a safe path and
/// consistent sizes.
pub(crate) fn layer(bytes: &[u8]) -> String {
    let plain = match plain(bytes) {
        Ok(plain) => plain,
        Err(why) => return class("compression", &why),
    };
    // Parse the tar a second time with its header checksums recomputed. Otherwise most mutated
    // inputs would be rejected for a bad checksum and never reach the rest of the parser.
    let raw = entries(&plain);
    let summed = entries(&with_sums(plain.clone()));
    format!("{} | {}", raw.1, summed.1)
}

fn plain(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let (mut reader, _) = compression::plain(bytes).map_err(|error| error.to_string())?;
    let mut plain = Vec::new();
    reader.by_ref().take(PLAIN_MAX).read_to_end(&mut plain).map_err(|error| error.to_string())?;
    Ok(plain)
}

/// Reads entries until the end of the tar or the first error. Returns the entries and a short
/// summary string that the fuzzer uses to recognize new behaviour.
fn entries(plain: &[u8]) -> (Vec<Entry>, String) {
    let mut reader = Reader::new(plain);
    let mut found: Vec<Entry> = Vec::new();
    let end = loop {
        match reader.next_entry() {
            Ok(Some(entry)) => found.push(entry),
            Ok(None) => break "read".to_owned(),
            Err(error) => break class("refused", &error.to_string()),
        }
        check_entry(found.last().expect("it was just pushed"), plain.len() as u64);
        assert!(found.len() <= plain.len() / 512, "more entries than blocks");
    };
    assert!(reader.position() <= plain.len() as u64, "read beyond the end");
    let mut kinds: Vec<String> = found.iter().map(|entry| format!("{:?}", entry.kind)).collect();
    kinds.dedup();
    kinds.truncate(6);
    let sparse = found.iter().any(|entry| entry.sparse.is_some());
    let xattrs = found.iter().any(|entry| !entry.xattrs.is_empty());
    (found, format!("{kinds:?} sparse {sparse} xattrs {xattrs} {end}"))
}

fn check_entry(entry: &Entry, length: u64) {
    let inside = |path: &[u8]| {
        assert!(path.len() <= 4095 && !path.contains(&0), "a path too long or with a NUL");
        if !path.is_empty() {
            let good = |part: &[u8]| !matches!(part, b"" | b"." | b"..") && part.len() <= 255;
            assert!(path.split(|byte| *byte == b'/').all(good), "{path:?} could leave the root");
        }
    };
    inside(&entry.path);
    if entry.kind == Kind::HardLink {
        inside(&entry.link);
    }
    assert!(entry.data_offset <= length && entry.mode <= 0o7777 && entry.mtime.1 < 1_000_000_000);
    assert!(entry.stored == 0 || entry.kind == Kind::File, "only regular files may have data");
    if let Some(extents) = &entry.sparse {
        let mut end = 0;
        for extent in extents {
            assert!(extent.offset >= end, "extents out of order");
            end = extent.offset + extent.length;
        }
        assert!(end <= entry.size, "an extent leaves the file");
        assert_eq!(extents.iter().map(|extent| extent.length).sum::<u64>(), entry.stored);
    }
}

/// Repairs the checksum of every block that looks like a tar header.
fn with_sums(mut raw: Vec<u8>) -> Vec<u8> {
    for block in raw.chunks_exact_mut(512).filter(|block| block[257..262] == *b"ustar") {
        block[148..156].fill(b' ');
        let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
        block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    }
    raw
}

/// Unpacks a layer and checks that nothing outside the destination directory changes.
pub(crate) fn unpack(bytes: &[u8]) -> String {
    let folder = tempfile::tempdir().expect("the temporary folder is writable");
    let root = folder.path().join("root");
    let outside = folder.path().join("outside");
    std::fs::create_dir(&root).expect("a new folder");
    std::fs::create_dir(&outside).expect("a new folder");
    std::fs::write(outside.join("canary"), "alive").expect("a new file");
    // Create symlinks that point out of the destination directory, so that a malicious layer entry
    // has a way to attempt an escape.
    for (link, target) in [("up", ".."), ("out", "../outside"), ("far", outside.to_str().expect("UTF-8"))] {
        std::os::unix::fs::symlink(target, root.join(link)).expect("a new link");
    }
    let before = census(&outside);
    let dir =
        rustix::fs::open(&root, rustix::fs::OFlags::DIRECTORY | rustix::fs::OFlags::CLOEXEC, rustix::fs::Mode::empty());
    let dir = dir.expect("the folder is there");
    let mut extractor = Extractor::new(dir, Options { whiteouts: Whiteouts::Apply, owners: false });
    let plain = with_sums(plain(bytes).unwrap_or_default());
    let outcome = extractor.layer(&mut Reader::new(plain.as_slice())).map_err(LayerError::from);
    drop(extractor);
    assert!(census(&outside) == before, "something outside the root changed");
    let names = std::fs::read_dir(folder.path()).expect("the temporary directory is readable").count();
    assert_eq!(names, 2, "a file was created outside the root");
    let made = std::fs::read_dir(&root).map_or(0, Iterator::count).min(8);
    // Clean up with `remove_tree`, because the layer may have created read-only directories that
    // the temporary directory's own cleanup cannot remove.
    image::store::remove_tree(&root).expect("a tree of ours can be removed");
    match outcome {
        Ok(()) => format!("unpacked {made}"),
        Err(error) => class(&format!("refused after {made}"), &error.to_string()),
    }
}

/// Returns the names, modes and contents of the files in `folder`.
fn census(folder: &Path) -> Vec<(String, u32, Vec<u8>)> {
    use std::os::unix::fs::PermissionsExt as _;
    let mode = |path: &Path| std::fs::symlink_metadata(path).map_or(0, |metadata| metadata.permissions().mode());
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries
        .map(|entry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            (name, mode(&entry.path()), std::fs::read(entry.path()).unwrap_or_default())
        })
        .collect();
    found.push((".".to_owned(), mode(folder), Vec::new()));
    found.sort();
    found
}

/// Checks that any reference, platform or digest that parses also round-trips through `Display`.
pub(crate) fn reference(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let _ = text.parse::<Platform>().map(|platform| {
        assert!(platform.to_string().parse::<Platform>().is_ok_and(|again| again == platform), "{platform}");
    });
    if let Ok(digest) = text.parse::<oci::Digest>() {
        assert!(digest.to_string().parse::<oci::Digest>().is_ok_and(|again| again == digest));
    }
    match text.parse::<Reference>() {
        Err(error) => class("refused", &error.to_string()),
        Ok(reference) => {
            let canonical = reference.to_string();
            assert!(
                canonical.parse::<Reference>().is_ok_and(|again| again == reference),
                "{canonical} does not round-trip"
            );
            let familiar = reference.familiar();
            assert!(familiar.parse::<Reference>().is_ok_and(|again| again == reference), "{familiar} is another name");
            assert!(
                oci::reference::is_repository(reference.repository())
                    && oci::reference::is_registry(reference.registry())
            );
            assert!(
                !reference.repository().split('/').any(|part| matches!(part, "" | "." | "..")),
                "{canonical} allows path traversal"
            );
            format!("read tag {} digest {}", reference.tag().is_some(), reference.digest().is_some())
        }
    }
}

/// Parses each input line as a `WWW-Authenticate` header and checks the size limits of the result.
pub(crate) fn challenges(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let found = challenge::parse(text.lines());
    assert!(found.len() <= 8, "{} challenges", found.len());
    let kinds: Vec<String> = found
        .iter()
        .map(|challenge| match challenge {
            Challenge::Basic => "basic".to_owned(),
            Challenge::Bearer(bearer) => {
                let all = [Some(&bearer.realm), bearer.service.as_ref(), bearer.scope.as_ref(), bearer.error.as_ref()];
                assert!(all.iter().flatten().all(|value| value.len() <= 8 << 10), "a value longer than a header");
                format!("bearer {:?}", all.map(|value| value.map(|value| value.is_empty())))
            }
            Challenge::Other(scheme) => {
                assert!(!scheme.is_empty() && scheme.to_ascii_lowercase() == *scheme);
                "other".to_owned()
            }
        })
        .collect();
    format!("{kinds:?}")
}

/// Parses a registry request. The first line holds method, path and query; the next two hold
/// `Range` and `Content-Range`.
pub(crate) fn request(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.lines();
    let (method, target) = lines.next().unwrap_or_default().split_once(' ').unwrap_or(("GET", ""));
    let method = Method::from_bytes(method.as_bytes()).unwrap_or(Method::GET);
    let (path, query) = target.split_once('?').map_or((target, None), |(path, query)| (path, Some(query)));
    let parameters = route::query(query).len().min(4);
    let range = match route::range(lines.next(), 1000) {
        Range::Part(first, last) => {
            assert!(first <= last && last < 1000, "{first}-{last} of 1000");
            "part"
        }
        Range::Whole => "whole",
        Range::Unsatisfiable => "none",
    };
    let chunk = route::chunk_range(lines.next().unwrap_or_default());
    assert!(chunk.is_none_or(|(first, last)| first <= last && last < u64::MAX));
    let tail = format!("{parameters} {range} {}", chunk.is_some());
    match route::parse(&method, path) {
        Err(refusal) => class(&format!("refused {} {tail}", refusal.status), &String::from_utf8_lossy(&refusal.body())),
        Ok(route) => {
            assert!(route.methods().contains(&method), "{method} is not allowed for {route:?}");
            if let Some(canonical) = canonical(&route) {
                assert!(
                    route::parse(&method, &canonical).is_ok_and(|again| again == route),
                    "{canonical} does not round-trip"
                );
            }
            let repository = route.repository();
            let good = |part: &str| !part.is_empty() && !part.starts_with(['.', '_', '-']);
            assert!(
                repository.is_none_or(|name| name.len() <= 255 && name.split('/').all(good)),
                "{repository:?} allows path traversal"
            );
            let kind = format!("{route:?}");
            format!("{} {tail}", kind.split([' ', '{']).next().unwrap_or_default())
        }
    }
}

/// Rebuilds the URL path of a route for the round-trip check. Returns `None` for an upload route,
/// because the parser does not validate upload ids and they may not round-trip.
fn canonical(route: &Route) -> Option<String> {
    Some(match route {
        Route::Base => "/v2/".to_owned(),
        Route::Catalog => "/v2/_catalog".to_owned(),
        Route::Token => "/v2/token".to_owned(),
        Route::Ping => "/v1/_ping".to_owned(),
        Route::Search => "/v1/search".to_owned(),
        Route::Tags { repository } => format!("/v2/{repository}/tags/list"),
        Route::Manifest { repository, name: Name::Tag(tag) } => format!("/v2/{repository}/manifests/{tag}"),
        Route::Manifest { repository, name: Name::Digest(digest) } => format!("/v2/{repository}/manifests/{digest}"),
        Route::Blob { repository, digest } => format!("/v2/{repository}/blobs/{digest}"),
        Route::Uploads { repository } => format!("/v2/{repository}/blobs/uploads/"),
        Route::Upload { .. } => return None,
        Route::Bases { repository } => format!("/v2/{repository}/_shoal/deltas/bases"),
        Route::Delta { repository, digest } => format!("/v2/{repository}/_shoal/deltas/{digest}"),
        Route::Referrers { repository, digest } => format!("/v2/{repository}/referrers/{digest}"),
    })
}

/// Checks that a parsed manifest keeps its exact bytes and is either an image or an index.
pub(crate) fn manifest(bytes: &[u8]) -> String {
    match Manifest::parse(bytes.to_vec(), None) {
        Err(error) => class("refused", &error.to_string()),
        Ok(manifest) => {
            assert!(manifest.raw() == bytes && manifest.digest().matches(bytes), "bytes are kept");
            assert!(manifest.image().is_some() != manifest.index().is_some(), "an image or an index, never both");
            let again = Manifest::parse(bytes.to_vec(), Some(manifest.media_type()));
            assert!(again.is_ok_and(|again| again.digest() == manifest.digest()), "it parses with its own media type");
            let children = manifest.children().count().min(3);
            format!("{} {children} {}", manifest.image().is_some(), manifest.subject().is_some())
        }
    }
}
