//! Reports changed paths with inotify, which needs one watch for each directory.

use super::rule::Rule;
use crate::error::Error;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags as Flags, InitFlags, Inotify, InotifyEvent, WatchDescriptor};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A batch of changes ends after this pause. Editors and `git checkout` change files in bursts.
const PAUSE: Duration = Duration::from_millis(100);
/// A batch ends after this time even if files go on changing. This also bounds its size.
const BATCH_MAX: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Notifier {
    inotify: Inotify,
    directories: HashMap<WatchDescriptor, PathBuf>,
    /// The covered paths that existed after the last batch, each with true if it is a symlink.
    known: BTreeMap<PathBuf, bool>,
    /// The symlinks that the last batch has turned into directories.
    pub(super) former_links: BTreeSet<PathBuf>,
}

impl Notifier {
    pub(super) fn new(rules: &[Rule]) -> Result<Self, Error> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK);
        let inotify = inotify.map_err(|errno| Error::from(errno).context("failed to start watching files"))?;
        let mut notifier =
            Self { inotify, directories: HashMap::new(), known: BTreeMap::new(), former_links: BTreeSet::new() };
        let mut found = BTreeSet::new();
        notifier.watch_all(rules, &mut found)?;
        notifier.reconcile(rules, &mut found);
        Ok(notifier)
    }

    /// Waits at most `timeout` for a change, and returns the paths that changed with it.
    pub(super) fn changes(&mut self, rules: &[Rule], timeout: Duration) -> Result<BTreeSet<PathBuf>, Error> {
        let mut changes = BTreeSet::new();
        let began = Instant::now();
        let mut timeout = timeout;
        while began.elapsed() < BATCH_MAX && self.is_readable(timeout) {
            match self.inotify.read_events() {
                Ok(events) => events.into_iter().try_for_each(|event| self.handle(event, rules, &mut changes))?,
                Err(Errno::EAGAIN | Errno::EINTR) => {}
                Err(errno) => return Err(Error::from(errno).context("failed to watch files")),
            }
            timeout = PAUSE;
        }
        self.reconcile(rules, &mut changes);
        Ok(changes)
    }

    /// Adds the paths that have vanished below changed directories, and updates the known paths.
    /// The files of a directory that is moved away cause no events of their own.
    fn reconcile(&mut self, rules: &[Rule], changes: &mut BTreeSet<PathBuf>) {
        let mut vanished = Vec::new();
        for top in &*changes {
            let below = self.known.range(top.clone()..).map(|(path, _)| path).take_while(|path| path.starts_with(top));
            vanished.extend(below.filter(|path| !changes.contains(*path) && path.symlink_metadata().is_err()).cloned());
        }
        changes.extend(vanished);
        self.former_links.clear();
        for path in changes.iter().filter(|path| rules.iter().any(|rule| rule.matches(path))) {
            let was_link = self.known.remove(path) == Some(true);
            if let Ok(metadata) = path.symlink_metadata() {
                self.known.insert(path.clone(), metadata.is_symlink());
                self.former_links.extend((was_link && metadata.is_dir()).then(|| path.clone()));
            }
        }
    }

    fn is_readable(&self, timeout: Duration) -> bool {
        let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
        poll(&mut [PollFd::new(self.inotify.as_fd(), PollFlags::POLLIN)], timeout) == Ok(1)
    }

    fn handle(&mut self, event: InotifyEvent, rules: &[Rule], changes: &mut BTreeSet<PathBuf>) -> Result<(), Error> {
        if event.mask.contains(Flags::IN_Q_OVERFLOW) {
            return self.watch_all(rules, changes);
        }
        if event.mask.contains(Flags::IN_IGNORED) {
            let gone = self.directories.remove(&event.wd);
            // If the directory was above a rule's path, watch the next one that exists.
            let mut orphans = rules.iter().filter(|rule| gone.as_ref().is_some_and(|gone| rule.path.starts_with(gone)));
            return orphans.try_for_each(|rule| self.watch_rule(rule, changes));
        }
        let (Some(directory), Some(name)) = (self.directories.get(&event.wd), event.name) else { return Ok(()) };
        let path = directory.join(name);
        if event.mask.contains(Flags::IN_ISDIR | Flags::IN_MOVED_FROM) {
            for (watch, _) in self.directories.extract_if(|_, known| known.starts_with(&path)) {
                self.inotify.rm_watch(watch).ok();
            }
        }
        if event.mask.contains(Flags::IN_ISDIR) && event.mask.intersects(Flags::IN_CREATE | Flags::IN_MOVED_TO) {
            for rule in rules {
                walk(rule, &path, changes, &mut |directory| self.add(directory))?;
            }
        }
        changes.insert(path);
        Ok(())
    }

    fn watch_all(&mut self, rules: &[Rule], found: &mut BTreeSet<PathBuf>) -> Result<(), Error> {
        rules.iter().try_for_each(|rule| self.watch_rule(rule, found))
    }

    /// Watches from the parent of the rule's path, because editors replace files.
    fn watch_rule(&mut self, rule: &Rule, found: &mut BTreeSet<PathBuf>) -> Result<(), Error> {
        let start = rule.path.ancestors().skip(1).find(|directory| directory.is_dir()).unwrap_or(&rule.path);
        walk(rule, start, found, &mut |directory| self.add(directory))
    }

    fn add(&mut self, directory: &Path) -> Result<(), Error> {
        let events = Flags::IN_CREATE | Flags::IN_DELETE | Flags::IN_MOVE | Flags::IN_MODIFY | Flags::IN_ATTRIB;
        match self.inotify.add_watch(directory, events | Flags::IN_ONLYDIR | Flags::IN_DONT_FOLLOW) {
            Ok(watch) => _ = self.directories.insert(watch, directory.to_owned()),
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::EACCES) => {}
            Err(errno) => {
                let hint = "ignore large directories, or raise the sysctl fs.inotify.max_user_watches";
                return Err(Error::from(errno).context(format!("failed to watch {}", directory.display())).hint(hint));
            }
        }
        Ok(())
    }
}

/// Returns the existing paths that a rule covers.
pub(super) fn existing(rule: &Rule) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    // Only the callback can fail.
    walk(rule, rule.path.parent().unwrap_or(&rule.path), &mut found, &mut |_| Ok(())).ok();
    found
}

/// Collects the paths below `start` that the rule covers. `enter` is called before a directory is
/// read, so a file is either found here or reported by the new watch.
fn walk(
    rule: &Rule,
    start: &Path,
    found: &mut BTreeSet<PathBuf>,
    enter: &mut dyn FnMut(&Path) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut directories = vec![start.to_owned()];
    while let Some(directory) = directories.pop() {
        if !rule.enters(&directory) {
            continue;
        }
        enter(&directory)?;
        for entry in std::fs::read_dir(&directory).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push(entry.path());
            }
            found.extend(Some(entry.path()).filter(|path| rule.matches(path)));
        }
    }
    Ok(())
}
