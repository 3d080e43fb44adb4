//! The `k8s-file` log driver of podman and CRI. Each line is `TIME STREAM F|P TEXT`.

use super::rotate;
use crate::log::{Stream, pieces};
use std::io;
use text::time::{Nanos, rfc3339};

/// Appends container output to `file`.
pub(super) fn write(file: &mut rotate::File, stream: Stream, time: Nanos, text: &[u8]) -> io::Result<()> {
    file.at(time);
    file.track(stream, text);
    let time = rfc3339(time);
    let mut records = Vec::new();
    for piece in pieces(text) {
        let (line, tag) = piece.strip_suffix(b"\n").map_or((piece, "P"), |line| (line, "F"));
        records.extend_from_slice(format!("{time} {} {tag} ", stream.as_str()).as_bytes());
        records.extend_from_slice(line);
        records.push(b'\n');
    }
    file.append(&records)
}
