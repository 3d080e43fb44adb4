//! Reads the kernel's text files in `/proc` and `/sys`.

use std::collections::BTreeSet;
use std::path::PathBuf;

/// The version that shoal gives in place of the programs whose metrics it exports.
pub(super) const VERSION: &str = concat!("shoal-", env!("CARGO_PKG_VERSION"));

/// The unit of times in `/proc/stat`. The kernel's ABI fixes it.
pub(super) const TICKS_PER_SECOND: f64 = 100.0;

/// The files of a host. Tests use a directory of samples as the root.
#[derive(Debug)]
pub(super) struct Files {
    root: PathBuf,
    shows_guests: bool,
}

impl Files {
    pub(super) fn below(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into(), shows_guests: true }
    }

    /// Hides the interfaces of containers, their networks and virtual machines. They come and go,
    /// and a project could fill the host's part of the store with them.
    pub(super) fn without_guests(self) -> Self {
        Self { shows_guests: false, ..self }
    }

    pub(super) fn shows_interface(&self, name: &str) -> bool {
        let is_guest = ["sh-", "veth", "br-", "tap", "vnet"].iter().any(|start| name.starts_with(start))
            || name.strip_prefix("ve").is_some_and(|id| id.len() == 12);
        self.shows_guests || !is_guest
    }

    /// Returns the sorted names in a directory.
    pub(super) fn names(&self, path: &str) -> Option<BTreeSet<String>> {
        Some(self.path(path).read_dir().ok()?.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect())
    }

    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    /// Returns the content of a file without the final newline. Names of mounts, interfaces and
    /// processes need not be UTF-8.
    pub(super) fn text(&self, path: &str) -> Option<String> {
        Some(String::from_utf8_lossy(&std::fs::read(self.path(path)).ok()?).trim_end().to_owned())
    }

    /// Returns the content of a file that holds one decimal number, or a hexadecimal one with `0x`.
    pub(super) fn number(&self, path: &str) -> Option<f64> {
        let text = self.text(path)?;
        text.strip_prefix("0x").map_or_else(|| text.parse().ok(), hexadecimal)
    }

    /// Returns a setting in `/proc/sys/kernel`, or an empty text.
    pub(super) fn kernel(&self, name: &str) -> String {
        self.text(&format!("proc/sys/kernel/{name}")).unwrap_or_default()
    }

    /// Returns a field of `os-release(5)`, or an empty text.
    pub(super) fn os_release(&self, key: &str) -> String {
        let text = self.text("etc/os-release").or_else(|| self.text("usr/lib/os-release")).unwrap_or_default();
        let value = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        value.unwrap_or_default().trim_matches(['"', '\'']).to_owned()
    }
}

/// Returns the words of `text` that are numbers.
pub(super) fn numbers(text: &str) -> impl Iterator<Item = f64> {
    text.split_whitespace().filter_map(|word| word.parse().ok())
}

/// Returns the first word of each line, without a final colon, and the number after it.
pub(super) fn pairs(text: &str) -> impl Iterator<Item = (&str, f64)> {
    text.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        Some((words.next()?.trim_end_matches(':'), words.next()?.parse().ok()?))
    })
}

/// Returns the number of `key` among the [`pairs`] of `text`.
pub(super) fn value_of(text: &str, key: &str) -> Option<f64> {
    pairs(text).find(|(name, _)| *name == key).map(|(_, value)| value)
}

/// Returns the number of each processor in `/proc/stat` or `/proc/schedstat`, and its columns.
pub(super) fn processors(text: &str) -> impl Iterator<Item = (&str, Vec<f64>)> {
    let lines = text.lines().filter_map(|line| line.strip_prefix("cpu")?.split_once(' '));
    lines.filter(|(cpu, _)| !cpu.is_empty()).map(|(cpu, rest)| (cpu, numbers(rest).collect()))
}

pub(super) fn hexadecimal(text: &str) -> Option<f64> {
    u64::from_str_radix(text, 16).ok().map(|number| number as f64)
}

/// Returns the size of a page of memory in bytes, from this process's auxiliary vector.
pub(super) fn page_size(files: &Files) -> Option<f64> {
    const AT_PAGESZ: usize = 6;
    let bytes = std::fs::read(files.path("proc/self/auxv")).ok()?;
    let words: Vec<usize> = bytes.as_chunks().0.iter().map(|word| usize::from_ne_bytes(*word)).collect();
    words.as_chunks().0.iter().find(|[key, _]| *key == AT_PAGESZ).map(|[_, size]| *size as f64)
}
