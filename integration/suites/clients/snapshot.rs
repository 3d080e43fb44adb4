//! Text files that hold what dockerd did. The first line of each names dockerd's version.
//!
//! Only a run against dockerd can write them, so a mistake of shoal cannot be accepted by accident.

use crate::api::rig::{self, Api};
use std::fs;
use std::path::{Path, PathBuf};

/// Returns the path of a file in this suite's folder.
pub(crate) fn suite_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("suites/clients").join(name)
}

/// Returns the snapshot `name` without its first line. When recording, first stores `observed`.
pub(crate) fn expected(api: &Api, name: &str, observed: &str) -> String {
    let path = suite_file(&format!("snapshots/{name}.txt"));
    if rig::is_dockerd() && std::env::var_os("SHOAL_API_RECORD").is_some() {
        let server = api.get("/version").expect(200).json();
        let [version, api_version] = ["Version", "ApiVersion"].map(|key| server[key].as_str().expect("a string"));
        let text = format!("# Recorded from dockerd {version} (API {api_version}).\n{observed}");
        fs::write(&path, text).expect("the snapshot folder is writable");
    }
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    text.split_once('\n').expect("a snapshot has a header line").1.to_owned()
}

/// Replaces every digest, full id and short id with `ID`.
pub(crate) fn without_ids(text: &str) -> String {
    let words = text.split_inclusive(|letter: char| !letter.is_ascii_hexdigit());
    words
        .map(|word| {
            let end = word.trim_start_matches(|letter: char| letter.is_ascii_hexdigit());
            if matches!(word.len() - end.len(), 12 | 64) { format!("ID{end}") } else { word.to_owned() }
        })
        .collect()
}
