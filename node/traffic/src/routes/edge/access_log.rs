//! Reads the end of the proxy's access log.

use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The most bytes in one answer. JSON may double them, and a call between nodes carries 4 MiB.
const BYTES_MAX: u64 = 1 << 20;

/// Some lines of the log.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Part {
    pub lines: Vec<String>,
    /// The position after the lines, as `INODE.OFFSET`.
    pub next: String,
    /// True if rotation has deleted the file of the given position.
    #[serde(skip)]
    pub is_after_gap: bool,
}

/// Returns the lines after the position `after`, or without a position the last `tail` lines.
pub fn read(folder: &Path, tail: usize, after: Option<&str>) -> io::Result<Part> {
    let position = after.and_then(|after| {
        let (inode, offset) = after.split_once('.')?;
        Some((inode.parse::<u64>().ok()?, offset.parse::<u64>().ok()?))
    });
    let path = folder.join(routes::control::ACCESS_LOG);
    let current = match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(Part { next: after.unwrap_or("0.0").to_owned(), ..Part::default() });
        }
        file => file?,
    };
    let Some((inode, offset)) = position else {
        let start = current.metadata()?.len().saturating_sub(BYTES_MAX);
        let Part { mut lines, next, is_after_gap } = from(current, start)?;
        // A read that starts inside the file may start inside a line.
        lines.drain(..lines.len().saturating_sub(tail).max(usize::from(start > 0)).min(lines.len()));
        return Ok(Part { lines, next, is_after_gap });
    };
    let is_same = |file: &File| file.metadata().is_ok_and(|file| file.ino() == inode && offset <= file.len());
    if is_same(&current) {
        return from(current, offset);
    }
    let rotated = File::open(folder.join(routes::control::OLD_ACCESS_LOG)).ok();
    let is_after_gap = inode != 0 && rotated.as_ref().is_some_and(|file| !is_same(file));
    match rotated.filter(is_same).map(|file| from(file, offset)).transpose()? {
        Some(rest) if !rest.lines.is_empty() => Ok(rest),
        _ => Ok(Part { is_after_gap, ..from(current, 0)? }),
    }
}

/// Reads the complete lines from `offset` on.
fn from(mut file: File, offset: u64) -> io::Result<Part> {
    let inode = file.metadata()?.ino();
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(offset))?;
    file.take(BYTES_MAX).read_to_end(&mut bytes)?;
    bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1));
    let lines = String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect();
    Ok(Part { lines, next: format!("{inode}.{}", offset + bytes.len() as u64), is_after_gap: false })
}
