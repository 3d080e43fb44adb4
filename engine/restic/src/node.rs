//! Converts between the entries of a directory tree and the nodes of restic's trees.

use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};
use snapshot::{Entry, Kind, Stamp, Time};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// restic stores modes in the layout of Go's `fs.FileMode`.
const GO_DIRECTORY: u32 = 1 << 31;
const GO_SYMLINK: u32 = 1 << 27;
const GO_DEVICE: u32 = 1 << 26;
const GO_FIFO: u32 = 1 << 25;
const GO_SOCKET: u32 = 1 << 24;
const GO_CHARACTER: u32 = 1 << 21;
/// Setuid, setgid and sticky, for Linux and for Go.
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
/// The years 1 to 9998, which restic can parse.
const SECONDS: (i64, i64) = (-62_135_500_000, 253_370_000_000);
/// Change times that no file has. They mark content that the next backup must read again.
const UNSETTLED: [Time; 2] = [Time { seconds: 0, nanos: 0 }, Time { seconds: 1, nanos: 0 }];

fn timestamp(time: Time) -> Option<Timestamp> {
    Timestamp::new(time.seconds.clamp(SECONDS.0, SECONDS.1), time.nanos.cast_signed()).ok()
}

pub(crate) fn time(timestamp: Option<Timestamp>) -> Time {
    let nanos = timestamp.unwrap_or_default().as_nanosecond();
    let seconds = nanos.div_euclid(1_000_000_000);
    let nanos = nanos.rem_euclid(1_000_000_000);
    Time { seconds: seconds.try_into().unwrap_or(0), nanos: nanos.try_into().unwrap_or(0) }
}

/// Returns the stamp that was stored with a file's content.
pub(crate) fn stamp(node: &Node) -> Stamp {
    let Metadata { inode, size, mtime, .. } = &node.meta;
    let ctime = time(node.meta.ctime);
    let is_settled = node.is_file() && !UNSETTLED.contains(&ctime);
    Stamp { inode: *inode, size: *size, mtime: time(*mtime), ctime, is_settled }
}

/// Returns the stamp to store with content that is read under `stamp`.
///
/// `rustic_core` skips a file whose size and times equal those in the parent snapshot. The result
/// differs from the `previous` stamp, and equals a later one only if `stamp` is settled.
pub(crate) fn stamp_for_reading(stamp: Stamp, previous: Option<&Stamp>) -> Stamp {
    let previous = previous.map(|previous| previous.ctime);
    if stamp.is_settled && previous != Some(stamp.ctime) {
        return stamp;
    }
    Stamp { ctime: UNSETTLED[usize::from(previous == Some(UNSETTLED[0]))], ..stamp }
}

/// Returns the permission bits of a node, in the layout of Linux.
pub(crate) fn permissions(node: &Node) -> u32 {
    let mode = node.meta.mode.unwrap_or(0);
    SPECIAL_BITS.iter().filter(|(_, go)| mode & go != 0).fold(mode & 0o777, |bits, (linux, _)| bits | linux)
}

/// Returns the node of a directory that only holds the roots of a snapshot.
pub(crate) fn folder(name: &OsStr) -> Node {
    let time = timestamp(Time::default());
    let meta =
        Metadata { mode: Some(GO_DIRECTORY | 0o700), mtime: time, atime: time, ctime: time, ..Metadata::default() };
    Node::new_node(name, NodeType::Dir, meta)
}

/// Makes the node of an entry. It lacks the attributes whose names are not UTF-8.
pub(crate) fn of(name: &OsStr, entry: &Entry) -> Node {
    let Entry { path: _, kind, mode, uid, gid, atime: _, xattrs, filesystem, links, stamp } = entry;
    let (node_type, type_bits) = match kind {
        Kind::Directory => (NodeType::Dir, GO_DIRECTORY),
        Kind::File => (NodeType::File, 0),
        Kind::Symlink { target } => (NodeType::from_link(Path::new(OsStr::from_bytes(target))), GO_SYMLINK),
        Kind::Fifo => (NodeType::Fifo, GO_FIFO),
        Kind::Socket => (NodeType::Socket, GO_SOCKET),
        Kind::CharDevice { device } => (NodeType::Chardev { device: *device }, GO_DEVICE | GO_CHARACTER),
        Kind::BlockDevice { device } => (NodeType::Dev { device: *device }, GO_DEVICE),
    };
    let special = SPECIAL_BITS.iter().filter(|(linux, _)| mode & linux != 0).fold(0, |bits, (_, go)| bits | go);
    let links = if *kind == Kind::Directory { 0 } else { *links };
    let mut meta = Metadata {
        mode: Some(type_bits | special | mode & 0o777),
        mtime: timestamp(stamp.mtime),
        // As in restic. The real time would make new trees whenever a file is read.
        atime: timestamp(stamp.mtime),
        ctime: timestamp(stamp.ctime),
        uid: Some(*uid),
        gid: Some(*gid),
        user: None,
        group: None,
        inode: stamp.inode,
        device_id: if links > 1 { *filesystem } else { 0 },
        size: if *kind == Kind::File { stamp.size } else { 0 },
        links,
        extended_attributes: Vec::new(),
    };
    // `rustic_core` does not export the type of an attribute.
    let blank = |name| serde_json::from_value(serde_json::json!({ "name": name, "value": null })).ok();
    for (name, value) in xattrs {
        if let Some(attribute) = str::from_utf8(name).ok().and_then(blank) {
            meta.extended_attributes.push(attribute);
            meta.extended_attributes.last_mut().into_iter().for_each(|added| added.value = Some(value.clone()));
        }
    }
    Node::new_node(name, node_type, meta)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_read_never_equals_its_parent() {
        let settled = Stamp { ctime: Time { seconds: 99, nanos: 5 }, is_settled: true, ..Stamp::default() };
        let racy = Stamp { is_settled: false, ..settled };
        assert_eq!(stamp_for_reading(settled, None), settled);
        let mut previous = settled;
        for stamp in [settled, racy, racy, racy] {
            let stored = stamp_for_reading(stamp, Some(&previous));
            assert!(stored.ctime != previous.ctime && UNSETTLED.contains(&stored.ctime));
            previous = stored;
        }
    }

    #[test]
    fn times_before_1970_survive() {
        let early = Time { seconds: -5, nanos: 250 };
        assert_eq!(time(timestamp(early)), early);
        assert!(timestamp(Time { seconds: i64::MAX, nanos: 0 }).is_some());
    }
}
