//! The leases of this host, one file each in `run/leases`. See [`crate::container::lease`].
//!
//! A file begins with the end of the lease: nanoseconds since boot, as eight bytes in the host's
//! order. The node and the guards share this number through memory, so that a guard never waits for
//! a disk. A line with the version, the boot id and the notice in milliseconds follows.

use crate::container::lease::{Phase, Term};
use crate::roots::Roots;
use kernel::deadline::SharedNumber;
use kernel::file::{self, Unsynced, absent};
use kernel::time::since_boot;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

/// The version of a lease's file.
const VERSION: u32 = 1;
/// More than the size of a valid file.
const FILE_BYTES_MAX: u64 = 256;

/// The leases of one engine. All times are those of [`since_boot`].
#[derive(Debug, Clone)]
pub struct Leases {
    folder: PathBuf,
}

impl Leases {
    /// Returns the leases of the engine at `roots`.
    pub fn of(roots: &Roots) -> Self {
        Self { folder: roots.run.join("leases") }
    }

    /// Returns the path of a lease's file. Fails if `name` cannot be the name of a lease.
    pub(crate) fn path(&self, name: &str) -> io::Result<PathBuf> {
        if name.is_empty() || name.starts_with('.') || name.contains(['/', '\0']) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("invalid lease name {name:?}")));
        }
        Ok(self.folder.join(name))
    }

    /// Begins a lease. If it exists, this is an [extension](Self::extend), with the same result.
    ///
    /// Each grant needs a name of its own, for example one that contains its fencing token. A name
    /// that is used again after [`Self::end`] or a reboot would let its old containers start.
    pub fn begin(&self, name: &str, term: Term) -> io::Result<bool> {
        let path = self.path(name)?;
        if !path.try_exists()? {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
            let line = format!("{}{}\n", heading()?, term.notice.as_millis());
            file::replace_private_unsynced(
                &path,
                &[&nanos(term.end).to_ne_bytes(), line.as_bytes()].concat(),
                Unsynced::ShortLived,
            )?;
        }
        self.extend(name, term.end)
    }

    /// Moves the end of a lease to `until`. Returns false if the lease has already ended.
    pub fn extend(&self, name: &str, until: Duration) -> io::Result<bool> {
        Ok(Lease::open(&self.path(name)?)?.is_some_and(|lease| lease.extend(until)))
    }

    /// Ends a lease and deletes its file. Stop its containers first: their guards notice the end
    /// only at the time at which the lease would have run out.
    pub fn end(&self, name: &str) -> io::Result<()> {
        let path = self.path(name)?;
        if let Some(lease) = Lease::open(&path)? {
            lease.end();
        }
        file::remove(&path)
    }

    /// Returns the names of all leases that have a file, including those that have ended.
    pub fn names(&self) -> io::Result<Vec<String>> {
        let entries = absent(fs::read_dir(&self.folder))?.into_iter().flatten().flatten();
        Ok(entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| !file::is_draft(name))
            .collect())
    }
}

/// An open lease.
#[derive(Debug)]
pub(crate) struct Lease {
    end: SharedNumber,
    notice: Duration,
}

impl Lease {
    /// Opens a lease. Returns `None` if its file is missing, damaged or from an earlier boot.
    pub(crate) fn open(path: &Path) -> io::Result<Option<Self>> {
        let Some(file) = absent(File::options().read(true).write(true).open(path))? else { return Ok(None) };
        let mut bytes = Vec::new();
        (&file).take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        let line = bytes.get(size_of::<u64>()..).and_then(|line| str::from_utf8(line).ok()).unwrap_or_default();
        let notice = line.strip_prefix(&heading()?).and_then(|rest| rest.strip_suffix('\n')?.parse().ok());
        let Some(notice) = notice.map(Duration::from_millis) else { return Ok(None) };
        Ok(Some(Self { end: SharedNumber::map(&file)?, notice }))
    }

    /// Returns true if the lease at `path` lets a container start now.
    pub(crate) fn is_held(path: &Path) -> bool {
        matches!(Self::open(path), Ok(Some(lease)) if matches!(lease.phase(), Phase::Held { .. }))
    }

    /// Returns the present phase. Reads only memory.
    pub(crate) fn phase(&self) -> Phase {
        self.term(self.end.get().load(SeqCst)).phase(since_boot())
    }

    /// Ends the lease for good, even if an extension has read the clock just in time.
    pub(crate) fn end(&self) {
        self.end.get().store(0, SeqCst);
    }

    fn extend(&self, until: Duration) -> bool {
        let extended = |end| self.term(end).extended(since_boot(), until).map(nanos);
        self.end.get().fetch_update(SeqCst, SeqCst, extended).is_ok()
    }

    fn term(&self, end: u64) -> Term {
        Term { end: Duration::from_nanos(end), notice: self.notice }
    }
}

/// Returns the text with which the line of a lease of this boot begins.
fn heading() -> io::Result<String> {
    let boot = kernel::boot::id().ok_or_else(|| io::Error::other("failed to read the boot id"))?;
    Ok(format!("{VERSION} {boot} "))
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn with_leases(name: &str, test: impl FnOnce(&Leases, &Path)) {
        let folder = std::env::temp_dir().join(file::unique_name(name));
        test(&Leases { folder: folder.clone() }, &folder.join("a"));
        fs::remove_dir_all(folder).unwrap();
    }

    fn until(end: Duration) -> Term {
        Term { end, notice: Duration::from_secs(1) }
    }

    #[test]
    fn an_open_lease_sees_extensions_and_the_end() {
        with_leases("shoal-lease-open", |leases, path| {
            let end = since_boot() + HOUR;
            assert!(leases.begin("a", until(end)).unwrap());
            let lease = Lease::open(path).unwrap().unwrap();
            assert!(leases.extend("a", end + HOUR).unwrap());
            assert_eq!(lease.phase(), Phase::Held { until: end + HOUR - Duration::from_secs(1) });
            assert_eq!(leases.names().unwrap(), ["a"]);
            leases.end("a").unwrap();
            assert_eq!(lease.phase(), Phase::Ended);
            assert!(!leases.extend("a", end).unwrap() && !Lease::is_held(path));
        });
    }

    #[test]
    fn an_ended_lease_is_not_revived() {
        with_leases("shoal-lease-ended", |leases, path| {
            assert!(!leases.begin("a", until(since_boot())).unwrap());
            assert!(!leases.extend("a", since_boot() + HOUR).unwrap());
            assert!(!leases.begin("a", until(since_boot() + HOUR)).unwrap());
            assert!(!Lease::is_held(path));
        });
    }

    #[test]
    fn a_lease_of_an_earlier_boot_or_a_damaged_one_has_ended() {
        with_leases("shoal-lease-boot", |leases, path| {
            assert!(leases.begin("a", until(since_boot() + HOUR)).unwrap());
            let valid = fs::read(path).unwrap();
            let earlier = [&valid[..8], b"1 00000000-0000-0000-0000-000000000000 1000\n"].concat();
            for bytes in [&earlier, &valid[..valid.len() - 1], &[]] {
                fs::write(path, bytes).unwrap();
                assert!(!Lease::is_held(path) && !leases.begin("a", until(since_boot() + HOUR)).unwrap());
            }
            assert!(leases.extend("../a", HOUR).is_err());
        });
    }
}
