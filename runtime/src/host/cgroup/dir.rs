//! Reads and writes the files of one cgroup directory. Errors name the file and the value.
//!
//! Files are never created here: the kernel or a test fixture provides them.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use super::error::CgroupError;

/// Maximum number of bytes read from a cgroup file. Real cgroup files are far smaller. The limit
/// prevents memory exhaustion if someone mounts a huge file in place of a cgroup file.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Size of the first read: one page. Most cgroup files are less than half that size.
const FIRST_READ: usize = 4096;

/// A cgroup directory in one hierarchy.
#[derive(Debug, Clone, Copy)]
pub(super) struct Dir<'a> {
    path: &'a Path,
}

impl<'a> Dir<'a> {
    pub(super) fn new(path: &'a Path) -> Self {
        Self { path }
    }

    pub(super) fn path(self) -> &'a Path {
        self.path
    }

    pub(super) fn file(self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub(super) fn has(self, name: &str) -> bool {
        self.file(name).exists()
    }

    /// Writes a value with one `write(2)`.
    pub(super) fn write(self, name: &str, value: &str) -> Result<(), CgroupError> {
        let path = self.file(name);
        put(&path, value).map_err(|cause| CgroupError::Write { path, value: value.to_owned(), cause })
    }

    /// Opens a cgroup file for writing several values. Each value is sent in a separate `write(2)`.
    pub(super) fn writer(self, name: &str) -> Result<Writer, CgroupError> {
        let path = self.file(name);
        match OpenOptions::new().append(true).open(&path) {
            Ok(file) => Ok(Writer { path, file }),
            Err(cause) => Err(CgroupError::Write { path, value: String::new(), cause }),
        }
    }

    /// Reads a whole file, without the trailing newline.
    pub(super) fn read(self, name: &str) -> Result<String, CgroupError> {
        let path = self.file(name);
        match get(&path) {
            Ok(mut text) => {
                text.truncate(text.trim_end().len());
                Ok(text)
            }
            Err(cause) => Err(CgroupError::Read { path, cause }),
        }
    }

    /// Reads a file that may be absent.
    pub(super) fn read_if(self, name: &str) -> Result<Option<String>, CgroupError> {
        match self.read(name) {
            Err(error) if error.is_missing() => Ok(None),
            text => text.map(Some),
        }
    }

    /// Reads a number. Both `max` and negative values (v1's "no limit") yield `u64::MAX`.
    pub(super) fn number(self, name: &str) -> Result<u64, CgroupError> {
        let text = self.read(name)?;
        number(&text).ok_or_else(|| CgroupError::parse(&self.file(name), &text, "a number"))
    }

    /// Reads a number, or returns `None` if the file does not exist.
    pub(super) fn number_if(self, name: &str) -> Result<Option<u64>, CgroupError> {
        let Some(text) = self.read_if(name)? else { return Ok(None) };
        number(&text).map(Some).ok_or_else(|| CgroupError::parse(&self.file(name), &text, "a number"))
    }

    /// Reads `key value` lines in file order.
    pub(super) fn pairs(self, name: &str) -> Result<Vec<(String, u64)>, CgroupError> {
        let text = self.read(name)?;
        let mut pairs = Vec::new();
        for line in text.lines().filter(|line| !line.trim().is_empty()) {
            let mut words = line.split_ascii_whitespace();
            let pair = match (words.next(), words.next().and_then(number)) {
                (Some(key), Some(value)) => (key.to_owned(), value),
                _ => return Err(CgroupError::parse(&self.file(name), line, "a key and a number")),
            };
            pairs.push(pair);
        }
        Ok(pairs)
    }

    /// Returns the value of `key` in a file of `key value` lines, or `None` if the file or key is
    /// missing.
    pub(super) fn value_of(self, name: &str, key: &str) -> Result<Option<u64>, CgroupError> {
        match self.pairs(name) {
            Ok(pairs) => Ok(pairs.into_iter().find(|(found, _)| found == key).map(|(_, value)| value)),
            Err(error) if error.is_missing() => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// An open file of a cgroup.
#[derive(Debug)]
pub(super) struct Writer {
    path: PathBuf,
    file: File,
}

impl Writer {
    pub(super) fn write(&mut self, value: &str) -> Result<(), CgroupError> {
        self.file.write_all(value.as_bytes()).map_err(|cause| CgroupError::Write {
            path: self.path.clone(),
            value: value.to_owned(),
            cause,
        })
    }
}

/// Parses a number from a cgroup file. `max` and negative values yield `u64::MAX`.
pub(super) fn number(text: &str) -> Option<u64> {
    let text = text.trim();
    match text {
        "max" => Some(u64::MAX),
        _ if text.starts_with('-') => text.parse::<i64>().ok().map(|_| u64::MAX),
        _ => text.parse().ok(),
    }
}

fn put(path: &Path, value: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).truncate(true).open(path)?;
    file.write_all(value.as_bytes())
}

fn get(path: &Path) -> io::Result<String> {
    let mut text = String::with_capacity(FIRST_READ);
    File::open(path)?.take(FILE_BYTES_MAX).read_to_string(&mut text)?;
    Ok(text)
}
