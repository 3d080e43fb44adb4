//! The host's event log, `run/events.jsonl`, with one JSON line per event.
//!
//! Any process appends without a lock, because a single append is atomic. The file is rotated when
//! it grows too large. Readers track file offsets, not timestamps, because concurrent writers can
//! append out of time order.

use crate::event::{Event, LINE_BYTES_MAX, VERSION, short};
use crate::roots::Roots;
use nix::fcntl::FlockArg;
use nix::poll::{PollFd, PollFlags};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The size above which the event log is rotated to `.1`.
pub const FILE_BYTES_MAX: u64 = 4 << 20;
const FILE_NAME: &str = "events.jsonl";

/// Returns the path of the event log in the run directory.
pub fn file(run: &Path) -> PathBuf {
    run.join(FILE_NAME)
}

/// Returns the path of the copy of the audit entries, which outlasts a reboot.
pub fn audit_file(roots: &Roots) -> PathBuf {
    roots.data.join("audit.jsonl")
}

/// Records an image event: `pull`, `push`, `tag`, `untag`, `delete`, `load`, `save` or `import`. As
/// in docker, `id` is the image name for `pull` and `push`, and the image id otherwise.
pub fn image(roots: &Roots, action: &str, id: &str, name: &str) {
    let attributes = BTreeMap::from([("name".to_owned(), name.to_owned())]);
    let kind = "image".to_owned();
    let action = action.to_owned();
    let id = id.to_owned();
    let event = Event { version: VERSION, time: kernel::time::now(), kind, action, id, attributes };
    // Create the run directory if it is missing. Ignore all errors, because a lost event must not
    // fail the command.
    roots.make_private();
    fs::create_dir_all(&roots.run).ok();
    append(&file(&roots.run), &event).ok();
}

/// Appends an event to the log, rotating it if needed. Events are best effort, so callers may
/// ignore errors.
pub fn append(file: &Path, event: &Event) -> io::Result<()> {
    let mut line = serde_json::to_vec(event)?;
    if line.len() > LINE_BYTES_MAX {
        line = serde_json::to_vec(&short(event))?;
    }
    line.push(b'\n');
    // Make the event log readable only by its owner. Events contain the command lines of `exec` and
    // of health checks, which may include secrets.
    let open = || fs::OpenOptions::new().create(true).append(true).mode(0o600).open(file);
    let mut handle = open()?;
    if handle.metadata()?.len() > FILE_BYTES_MAX {
        rotate(file, &handle)?;
        handle = open()?;
    }
    handle.write_all(&line)
}

/// Renames the event log `file` to `.1`. Does nothing if `file` is no longer the inode that
/// `handle` has open, because another process has then already rotated the log.
fn rotate(file: &Path, handle: &fs::File) -> io::Result<()> {
    let _lock = kernel::file::flock(handle.try_clone()?, FlockArg::LockExclusive)?;
    match fs::metadata(file) {
        Ok(meta) if meta.ino() == handle.metadata()?.ino() => fs::rename(file, older(file)),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn older(file: &Path) -> PathBuf {
    file.with_extension("jsonl.1")
}

/// Waits for new events using `inotify(7)`.
#[derive(Debug)]
pub struct Watcher {
    watch: OwnedFd,
}

impl Watcher {
    /// Starts watching for new events. The watch is on the run directory and not on the log file,
    /// because rotation replaces that file.
    pub fn new(run: &Path) -> io::Result<Self> {
        fs::create_dir_all(run)?;
        let mask = libc::IN_MODIFY | libc::IN_CREATE | libc::IN_MOVED_TO;
        Ok(Self { watch: kernel::descriptor::watch(run, mask)? })
    }

    /// Blocks until the directory changes or the timeout expires. `None` waits forever.
    pub fn wait(&self, timeout: Option<Duration>) -> io::Result<()> {
        kernel::poll::wait(&mut [PollFd::new(self.watch.as_fd(), PollFlags::POLLIN)], timeout)?;
        self.drain();
        Ok(())
    }

    /// Discards the pending notifications. Returns true if one was not about the event log.
    pub fn drain(&self) -> bool {
        let mut buffer = [0u8; 4096];
        let mut has_other = false;
        while let Ok(count @ 1..) = nix::unistd::read(&self.watch, &mut buffer) {
            let mut rest = &buffer[..count];
            // `struct inotify_event` ends with the length of the padded name that follows it.
            while let Some(([.., a, b, c, d], after)) = rest.split_first_chunk::<16>() {
                has_other |= !after.starts_with(FILE_NAME.as_bytes()) || [*a, *b, *c, *d] == [0; 4];
                rest = after.get(u32::from_ne_bytes([*a, *b, *c, *d]) as usize..).unwrap_or_default();
            }
        }
        has_other
    }
}

impl AsFd for Watcher {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.watch.as_fd()
    }
}

/// Reads events in the order in which they were written, each once; damaged lines are skipped.
#[derive(Debug)]
pub struct Follower {
    file: PathBuf,
    /// The current event log and our read offset in it. The field `before` holds the previous,
    /// rotated log, to which a process that opened it before the rotation may still append.
    current: Option<Place>,
    before: Option<Place>,
}

/// An open log file and the read offset in it.
#[derive(Debug)]
struct Place {
    file: fs::File,
    inode: u64,
    offset: u64,
}

impl Follower {
    /// Creates a reader that starts at the oldest stored event if `history` is set, and otherwise
    /// at the end of the log.
    pub fn new(file: &Path, history: bool) -> io::Result<Self> {
        let mut follower = Self { file: file.to_owned(), current: Place::open(file)?, before: None };
        if history {
            // Open the rotated log (`.1`) only after the current log. If the log is rotated between
            // the two opens, we get the same file twice instead of missing one. The inode
            // comparison drops that duplicate.
            let known = follower.current.as_ref().map(|place| place.inode);
            follower.before = Place::open(&older(file))?.filter(|place| Some(place.inode) != known);
        } else if let Some(place) = &mut follower.current {
            place.offset = place.file.metadata()?.len();
        }
        Ok(follower)
    }

    /// Returns the events written since the last call.
    pub fn news(&mut self) -> io::Result<Vec<Event>> {
        let mut events = Vec::new();
        loop {
            for place in [&mut self.before, &mut self.current].into_iter().flatten() {
                place.read(&mut events)?;
            }
            let known = self.current.as_ref().map(|place| place.inode);
            let Some(next) = Place::open(&self.file)?.filter(|place| Some(place.inode) != known) else {
                return Ok(events);
            };
            self.before = self.current.replace(next);
            if let Some(skipped) = Place::open(&older(&self.file))?
                && let Some(before) = &mut self.before
                && skipped.inode != before.inode
                && self.current.as_ref().is_some_and(|current| current.inode != skipped.inode)
            {
                // The event log was rotated twice since the last read, so `.1` is now a file that
                // we have never opened. Finish reading the older file that we still hold, then
                // switch to the new `.1`.
                before.read(&mut events)?;
                self.before = Some(skipped);
            }
        }
    }
}

impl Place {
    fn open(path: &Path) -> io::Result<Option<Self>> {
        let Some(file) = kernel::file::absent(fs::File::open(path))? else { return Ok(None) };
        Ok(Some(Self { inode: file.metadata()?.ino(), file, offset: 0 }))
    }

    /// Parses newly appended complete lines into `events`.
    fn read(&mut self, events: &mut Vec<Event>) -> io::Result<()> {
        let length = self.file.metadata()?.len();
        if length < self.offset {
            // Another program has truncated the file.
            self.offset = 0;
        }
        if length == self.offset {
            return Ok(());
        }
        let mut text = vec![0; usize::try_from(length - self.offset).map_err(io::Error::other)?];
        self.file.read_exact_at(&mut text, self.offset)?;
        let whole = text.iter().rposition(|&byte| byte == b'\n').map_or(0, |at| at + 1);
        self.offset += whole as u64;
        let lines = text[..whole].split(|&byte| byte == b'\n');
        events.extend(lines.filter_map(parse));
        Ok(())
    }
}

/// Returns the event at the end of `line`. A write to a full disk can leave a fragment before it.
fn parse(line: &[u8]) -> Option<Event> {
    let mut starts = (0..line.len()).filter(|at| *at == 0 || line[*at..].starts_with(br#"{"version":"#));
    starts.find_map(|at| serde_json::from_slice(&line[at..]).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(number: u64) -> Event {
        Event { version: VERSION, time: 1_000_000 - number, id: number.to_string(), ..Event::default() }
    }

    fn numbers(events: &[Event]) -> Vec<u64> {
        events.iter().map(|event| event.id.parse().unwrap()).collect()
    }

    #[test]
    fn watcher_tells_events_from_other_files() {
        let scratch = std::env::temp_dir().join(format!("shoal-events-watcher-{}", std::process::id()));
        let watcher = Watcher::new(&scratch).unwrap();
        append(&file(&scratch), &event(0)).unwrap();
        assert!(!watcher.drain());
        append(&file(&scratch), &event(1)).unwrap();
        fs::write(scratch.join("other"), "").unwrap();
        assert!(watcher.drain());
        fs::remove_dir_all(&scratch).unwrap();
    }

    #[test]
    fn follower_misses_no_event_after_a_fragment_or_a_truncation() {
        let scratch = std::env::temp_dir().join(format!("shoal-events-damage-{}", std::process::id()));
        fs::create_dir(&scratch).unwrap();
        let path = file(&scratch);
        fs::write(&path, r#"{"version":1,"ti"#).unwrap();
        let mut follower = Follower::new(&path, true).unwrap();
        append(&path, &event(1)).unwrap();
        assert_eq!(numbers(&follower.news().unwrap()), [1]);
        fs::write(&path, "").unwrap();
        append(&path, &event(2)).unwrap();
        assert_eq!(numbers(&follower.news().unwrap()), [2]);
        fs::remove_dir_all(&scratch).unwrap();
    }

    #[test]
    fn follower_reads_each_event_once_across_rotations() {
        let scratch = std::env::temp_dir().join(format!("shoal-events-{}", std::process::id()));
        fs::create_dir(&scratch).unwrap();
        let path = file(&scratch);
        append(&path, &event(0)).unwrap();
        let mut all = Follower::new(&path, true).unwrap();
        let mut new = Follower::new(&path, false).unwrap();
        let late = fs::OpenOptions::new().append(true).open(&path).unwrap();
        assert_eq!(numbers(&all.news().unwrap()), [0]);
        // Each of these events has an earlier timestamp than the one before, as can happen with
        // concurrent writers.
        append(&path, &event(1)).unwrap();
        append(&path, &event(2)).unwrap();
        for follower in [&mut all, &mut new] {
            assert_eq!(numbers(&follower.news().unwrap()), [1, 2]);
            assert_eq!(numbers(&follower.news().unwrap()), [0; 0]);
        }
        // Rotate while a writer still has the old file open.
        rotate(&path, &late).unwrap();
        append(&path, &event(3)).unwrap();
        assert_eq!(numbers(&all.news().unwrap()), [3]);
        let mut line = serde_json::to_vec(&event(4)).unwrap();
        line.push(b'\n');
        (&late).write_all(&line).unwrap();
        assert_eq!(numbers(&all.news().unwrap()), [4]);
        assert_eq!(numbers(&new.news().unwrap()), [4, 3]);
        // A second rotation through a handle to the already rotated file must leave the new log
        // file in place.
        rotate(&path, &late).unwrap();
        assert!(path.exists());
        // Rotate twice between two reads.
        rotate(&path, &fs::File::open(&path).unwrap()).unwrap();
        append(&path, &event(5)).unwrap();
        rotate(&path, &fs::File::open(&path).unwrap()).unwrap();
        append(&path, &event(6)).unwrap();
        assert_eq!(numbers(&all.news().unwrap()), [5, 6]);
        assert_eq!(numbers(&Follower::new(&path, true).unwrap().news().unwrap()), [5, 6]);
        fs::remove_dir_all(&scratch).unwrap();
    }
}
