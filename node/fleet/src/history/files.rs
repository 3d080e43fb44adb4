//! The files of the history: `observe/tasks/START.v1.jsonl`, with `START` in ms since 1970.
//!
//! Each line is a JSON array of a time and [`Changes`]. The first line of a file holds the whole
//! state, so that old files can be deleted. Readers stop at a line that they cannot parse, which a
//! crash or a full disk can leave at the end.

use super::state::{Changes, State};
use client::view::Deployment;
use observe::series::Millis;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The end of the file names, with the version of the format.
const SUFFIX: &str = ".v1.jsonl";
/// The history reaches this far back.
const KEEP_MS: Millis = 24 * 3_600_000;
/// Maximum size of all files. A mesh that changes faster than this allows has a shorter history.
const BYTES_MAX: u64 = 64 << 20;
/// A new file begins after this time or after this many bytes of changes, which bounds the work of
/// a query.
const FILE_MS: Millis = 2 * 3_600_000;
const FILE_BYTES: usize = 2 << 20;
/// A line is written at least this often, to show that the node ran.
const LINE_EVERY_MS: Millis = 30_000;
/// After this long without a line, the node was stopped or frozen and knows nothing.
const GAP_MS: Millis = LINE_EVERY_MS + 10_000;

/// Appends to the history.
#[derive(Debug)]
pub(super) struct Writer {
    folder: PathBuf,
    open: Option<OpenFile>,
}

#[derive(Debug)]
struct OpenFile {
    file: File,
    start: Millis,
    /// The time of the last line.
    last: Millis,
    /// The size of the lines after the first.
    bytes: usize,
}

impl Writer {
    pub(super) fn new(folder: PathBuf) -> Self {
        Self { folder, open: None }
    }

    /// Returns true if a line must be written at the time `now` even if nothing has changed.
    pub(super) fn is_due(&self, now: Millis) -> bool {
        self.open.as_ref().is_none_or(|open| !(open.last..open.last + LINE_EVERY_MS).contains(&now))
    }

    /// Applies `changes` to `state` and records them. After a failure, the next call begins a new
    /// file.
    pub(super) fn write(&mut self, now: Millis, state: &mut State, changes: Changes) -> io::Result<()> {
        let line = line(now, &changes);
        state.apply(changes);
        let usable = |open: &OpenFile| now >= open.last && now - open.start < FILE_MS && open.bytes < FILE_BYTES;
        let Some(mut open) = self.open.take().filter(usable) else { return self.begin(now, state) };
        open.file.write_all(&line)?;
        self.open = Some(OpenFile { last: now, bytes: open.bytes + line.len(), ..open });
        Ok(())
    }

    fn begin(&mut self, now: Millis, state: &State) -> io::Result<()> {
        // Create no data directory, so that a deleted one stays deleted. The write reports errors.
        for folder in self.folder.parent().into_iter().chain([self.folder.as_path()]) {
            let _ = fs::DirBuilder::new().mode(0o700).create(folder);
        }
        prune(&self.folder, now);
        let path = self.folder.join(format!("{now}{SUFFIX}"));
        kernel::file::replace_unsynced(
            &path,
            &line(now, &state.since(&State::default())),
            kernel::file::Unsynced::Dispensable,
        )?;
        let file = File::options().append(true).open(path)?;
        self.open = Some(OpenFile { file, start: now, last: now, bytes: 0 });
        Ok(())
    }
}

fn line(now: Millis, changes: &Changes) -> Vec<u8> {
    let mut line = serde_json::to_vec(&(now, changes)).expect("the value serializes to JSON");
    line.push(b'\n');
    line
}

/// Returns the start and the path of each file, oldest first.
fn files(folder: &Path) -> Vec<(Millis, PathBuf)> {
    let start = |entry: &fs::DirEntry| entry.file_name().to_str()?.strip_suffix(SUFFIX)?.parse().ok();
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut files: Vec<_> = entries.filter_map(|entry| Some((start(&entry)?, entry.path()))).collect();
    files.sort();
    files
}

/// Deletes the files that are too old, that exceed the budget, or that begin in the future because
/// the clock was set back.
fn prune(folder: &Path, now: Millis) {
    let mut bytes = 0;
    for (start, path) in files(folder).into_iter().rev() {
        bytes += path.metadata().map_or(0, |metadata| metadata.len());
        if start > now || start < now - KEEP_MS - FILE_MS || bytes > BYTES_MAX {
            let _ = fs::remove_file(path);
        }
    }
}

fn lines(path: &Path) -> impl Iterator<Item = String> + use<> {
    File::open(path).into_iter().flat_map(|file| BufReader::new(file).lines().map_while(Result::ok))
}

fn parse(line: &str) -> Option<(Millis, Changes)> {
    serde_json::from_str(line).ok()
}

/// Returns the earliest time in the history.
pub(super) fn oldest(folder: &Path, now: Millis) -> Millis {
    files(folder).first().map_or(now, |(start, _)| (*start).clamp(now - KEEP_MS, now))
}

/// Returns the state at the time `at`, or `None` if the node did not run then.
pub(super) fn state_at(folder: &Path, at: Millis) -> Option<State> {
    let (_, path) = files(folder).into_iter().rfind(|(start, _)| *start <= at)?;
    let mut state = State::default();
    let mut last = None;
    for (time, changes) in lines(&path).map_while(|line| parse(&line)).take_while(|(time, _)| *time <= at) {
        state.apply(changes);
        last = Some(time);
    }
    (at.saturating_sub(last?) <= GAP_MS).then_some(state)
}

/// Returns the recorded versions of the service with this id. A version may occur several times.
pub(super) fn deployments(folder: &Path, service: &str) -> Vec<Deployment> {
    let lines = files(folder).into_iter().flat_map(|(_, path)| lines(&path)).filter(|line| line.contains(service));
    lines.filter_map(|line| parse(&line)?.1.services.remove(service)?).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Millis = 1_800_000_000_000;

    fn state(generation: u64) -> State {
        let id = "s1".to_owned();
        let revision = String::new();
        let image = String::new();
        let deployment = Deployment { id, generation, at_ms: 0, revision, image, replicas: None, rolled_back: false };
        State { services: [("s1".to_owned(), deployment)].into(), ..State::default() }
    }

    #[test]
    fn the_past_is_known_for_the_times_at_which_the_node_ran() {
        let folder = tempfile::tempdir().unwrap();
        let mut writer = Writer::new(folder.path().to_owned());
        let mut before = State::default();
        for (after, state) in [(0, state(1)), (1_000, state(2)), (2_000, State::default()), (600_000, state(3))] {
            let changes = state.since(&before);
            writer.write(START + after, &mut before, changes).unwrap();
        }
        writer.open.unwrap().file.write_all(b"[18000").unwrap();
        let at = |after| state_at(folder.path(), START + after);
        assert_eq!([at(-1), at(999), at(1_000)], [None, Some(state(1)), Some(state(2))]);
        assert_eq!([at(2_500), at(300_000), at(600_001)], [Some(State::default()), None, Some(state(3))]);
        let generations: Vec<u64> = deployments(folder.path(), "s1").iter().map(|found| found.generation).collect();
        assert_eq!(generations, [1, 2, 3]);
    }

    #[test]
    fn old_files_are_deleted_and_a_clock_may_go_back() {
        let folder = tempfile::tempdir().unwrap();
        let mut writer = Writer::new(folder.path().to_owned());
        for step in 0..40 {
            writer.write(START + step * FILE_MS, &mut state(1), Changes::default()).unwrap();
        }
        let now = START + 39 * FILE_MS;
        assert_eq!((files(folder.path()).len(), oldest(folder.path(), now)), (14, now - KEEP_MS));
        writer.write(now - 5_000, &mut state(2), Changes::default()).unwrap();
        assert_eq!(state_at(folder.path(), now), Some(state(2)));
    }
}
