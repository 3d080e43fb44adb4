//! Fuzz targets for the code that reads untrusted input.
//!
//! To add a target, write its function, list it in [`TARGETS`] and put seeds into `corpus/NAME`.

mod blobs;
mod bundles;
mod deltas;
mod dns;
mod documents;
mod frames;
mod gelf;
mod http1;
mod images;
mod nodes;
mod peers;

/// Takes arbitrary bytes, and panics only if an invariant is broken. The result is a short summary
/// of the outcome: the driver has no coverage data, and takes a new summary for new behaviour.
pub type Target = fn(&[u8]) -> String;

/// All targets by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("config", bundles::config),
    ("mount_options", bundles::options),
    ("seccomp", bundles::seccomp),
    ("layer", images::layer),
    ("unpack", images::unpack),
    ("reference", images::reference),
    ("challenge", images::challenges),
    ("request", images::request),
    ("manifest", images::manifest),
    ("patch", deltas::patch),
    ("recipe", deltas::recipe),
    ("tokens", deltas::tokens),
    ("blob_requests", blobs::requests),
    ("blob_replies", blobs::replies),
    ("frame", peers::frame),
    ("message", peers::message),
    ("peer", peers::peer),
    ("worker", peers::worker),
    ("row", peers::row),
    ("certificate", peers::certificate),
    ("admission", peers::admission),
    ("token", peers::token),
    ("body", peers::body),
    ("ask", nodes::ask),
    ("want", nodes::want),
    ("rows", nodes::rows),
    ("http1", http1::framing),
    ("http2", frames::http2),
    ("http3", frames::http3),
    ("dns", dns::query),
    ("gelf", gelf::messages),
    ("dockerfile", documents::dockerfile),
    ("compose", documents::compose),
    ("docker_json", documents::docker_json),
];

/// Chooses the size of the pieces in which an incremental parser gets `bytes`.
fn piece(bytes: &[u8]) -> usize {
    1 + bytes.len() % 13
}

/// Removes quoted text and digits from a message, so that errors of one kind are one outcome.
fn class(stage: &str, message: &str) -> String {
    let unquoted = message.split(['"', '`', '\'']).step_by(2).flat_map(str::chars);
    let text: String = unquoted.filter(|letter| !letter.is_ascii_digit()).take(100).collect();
    format!("{stage}: {text}")
}
