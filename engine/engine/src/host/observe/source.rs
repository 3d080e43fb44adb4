//! Kernel files that stay open between samples, so that one system call reads each.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Initial size of the read buffer. It holds every file of a cgroup.
const BUFFER_BYTES: usize = 4096;
/// Maximum size of the read buffer: the counters of about 8,000 network interfaces.
const BUFFER_BYTES_MAX: usize = 1 << 20;
/// The kernel returns as many whole lines as fit into a page, so a shorter read is the last one.
const LAST_READ_BYTES: usize = 3072;

/// An open file of `/proc` or of a cgroup, or nothing if the kernel lacks that file.
#[derive(Debug, Default)]
pub(super) struct Source(Option<File>);

impl Source {
    /// Opens the first of `names` that exists in `folder`.
    pub(super) fn open(folder: &Path, names: &[&str]) -> Self {
        Self(names.iter().find_map(|name| File::open(folder.join(name)).ok()))
    }

    /// Reads the current content. `buffer` grows if the content does not fit.
    pub(super) fn read<'a>(&self, buffer: &'a mut Vec<u8>) -> Option<&'a str> {
        let file = self.0.as_ref()?;
        let mut length = 0;
        while length < BUFFER_BYTES_MAX {
            if buffer.len() < length + BUFFER_BYTES {
                buffer.resize(length + BUFFER_BYTES, 0);
            }
            let count = file.read_at(&mut buffer[length..], length as u64).ok()?;
            length += count;
            if count < LAST_READ_BYTES {
                break;
            }
        }
        let bytes = &mut buffer[..length];
        if !bytes.is_ascii() {
            // The name of a network interface may hold any bytes.
            bytes.iter_mut().filter(|byte| !byte.is_ascii()).for_each(|byte| *byte = b'?');
        }
        std::str::from_utf8(bytes).ok()
    }
}
