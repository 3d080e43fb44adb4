//! Lets another process of this host, such as a registry, add metrics to the host's page.
//!
//! The process keeps its metrics in the file `run/reports/PID-START.prom`. Reading a file cannot
//! block a scrape, whatever happens to the process.

use engine::Roots;
use kernel::file::Unsynced;
use kernel::process::ProcessId;
use std::io::{self, Read as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use text::prometheus::Exposition;

/// Maximum number of reports on one page. A host has one for each registry.
const REPORTS_MAX: usize = 32;
/// Maximum size of a report. A registry's has a few KiB.
const REPORT_BYTES_MAX: u64 = 1 << 20;

/// The report of this process. It is removed when the value is dropped.
#[derive(Debug)]
pub struct Report {
    path: PathBuf,
    written: String,
}

impl Report {
    /// Names the report of this process. Nothing is written yet.
    pub fn new(roots: &Roots) -> Self {
        let ProcessId { pid, start } = ProcessId::own();
        Self { path: folder(roots).join(format!("{pid}-{start}.prom")), written: String::new() }
    }

    /// Returns the reports of all living processes, in Prometheus's text format.
    pub fn read_all(roots: &Roots) -> String {
        let mut page = Exposition::default();
        add_all(roots, &mut page);
        page.to_string()
    }

    /// Replaces the report, unless it is unchanged.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&mut self, page: &Exposition) -> io::Result<()> {
        let text = page.to_string();
        if text != self.written {
            // This may create the run directory, which must be private.
            let create = |folder| std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
            self.path.parent().map_or(Ok(()), create)?;
            kernel::file::replace_unsynced(&self.path, text.as_bytes(), Unsynced::Dispensable)?;
            self.written = text;
        }
        Ok(())
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Adds the reports of all living processes, and removes the others.
pub(super) fn add_all(roots: &Roots, page: &mut Exposition) {
    let paths = std::fs::read_dir(folder(roots)).into_iter().flatten().flatten().map(|entry| entry.path());
    for (owner, path) in paths.filter_map(|path| Some((owner(&path)?, path))).take(REPORTS_MAX) {
        if !owner.alive() {
            let _ = std::fs::remove_file(path);
            continue;
        }
        let mut text = String::new();
        let read = std::fs::File::open(&path).and_then(|file| file.take(REPORT_BYTES_MAX).read_to_string(&mut text));
        if let Err(error) = read.and_then(|_| page.merge(&text, &[]).map_err(io::Error::other)) {
            tracing::debug!("failed to read the metrics in {}: {error}", path.display());
        }
    }
}

fn folder(roots: &Roots) -> PathBuf {
    roots.run.join("reports")
}

fn owner(path: &Path) -> Option<ProcessId> {
    let (pid, start) = path.file_name()?.to_str()?.strip_suffix(".prom")?.split_once('-')?;
    Some(ProcessId { pid: pid.parse().ok()?, start: start.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reports_of_living_processes_are_read() {
        let root = tempfile::tempdir().unwrap();
        let roots = Roots::below(root.path());
        let mut own = Exposition::default();
        let mut page = Exposition::default();
        let mut report = Report::new(&roots);
        own.add("a_total", "Help.", &[], 1.0);
        report.write(&own).unwrap();
        std::fs::write(folder(&roots).join("0-0.prom"), "b 1\n").unwrap();
        add_all(&roots, &mut page);
        assert_eq!(page.to_string(), own.to_string());
        drop(report);
        assert_eq!(std::fs::read_dir(folder(&roots)).unwrap().count(), 0);
    }
}
