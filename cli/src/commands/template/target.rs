//! One template and its output file.
//!
//! From the replacement of a file until its command has succeeded, the old file keeps a hidden
//! name in the same folder. A later run that finds it puts it back, and so repeats the change. A
//! first file has no old one, so an empty hidden file marks that its command is still owed.

use super::command::Commands;
use crate::error::Error;
use kernel::file::{DOCUMENT_BYTES_MAX, Draft, absent};
use rustix::fs::{Mode, OFlags};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};
use templates::{FILE_VARIABLE, Outcome, Owner, Pace, Read, Setting, Snapshot, Template, difference};
use text::template::TemplateError;

/// The variable in which the check finds the path of the file that is about to be replaced.
const TARGET_VARIABLE: &str = "SHOAL_TEMPLATE_TARGET";
/// The permissions of an output file that does not exist yet.
const NEW_MODE: u32 = 0o644;
/// The ending of the hidden file that marks a first file whose command has not succeeded.
const OWED: &str = "shoal-owed";
/// The ending of the hidden name of the old file.
const OLD: &str = "shoal-old";
/// Maximum number of symbolic links in a path, as in Linux.
const LINKS_MAX: usize = 40;

/// The argument `IN:OUT[:COMMAND]`.
#[derive(Debug, Clone)]
pub(super) struct Pair {
    input: PathBuf,
    output: PathBuf,
    pub(super) command: Option<String>,
}

impl FromStr for Pair {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let mut parts = text.splitn(3, ':').map(|part| Some(part).filter(|part| !part.is_empty()));
        let (input, output) = parts.next().flatten().zip(parts.next().flatten()).ok_or("expected IN:OUT[:COMMAND]")?;
        Ok(Self { input: input.into(), output: output.into(), command: parts.next().flatten().map(str::to_owned) })
    }
}

/// The result of the last rendering.
pub(super) enum State {
    /// The output file has the rendered text.
    Current,
    Wanted {
        text: String,
        rendered_ms: u64,
    },
    /// A key is missing.
    Waiting,
    Failed,
}

pub(super) struct Target {
    pub(super) pair: Pair,
    /// The output file, after symbolic links.
    pub(super) path: PathBuf,
    pub(super) state: State,
    template: Template,
    pace: Pace,
    /// The digests of the data and of the included files of the last rendering.
    inputs: Option<(u64, Option<u64>)>,
    /// True until the file has been up to date or tried once. That attempt does not wait.
    is_first: bool,
    /// True while the command has not succeeded for a file that had no predecessor to come back.
    owes_command: bool,
    /// The last problem that was printed.
    problem: Option<String>,
}

impl Target {
    pub(super) fn open(pair: Pair, mut pace: Pace) -> Result<Self, Error> {
        let template = Template::parse(&read_text(&pair.input)?);
        let template = template.map_err(|error| Error::new(format!("{}:{error}", pair.input.display())))?;
        let path = resolve(&pair.output, &trusted_users()).map_err(Error::io("resolve", &pair.output))?;
        if fs::metadata(&path).is_ok_and(|found| !found.is_file()) || fs::canonicalize(&pair.input)? == path {
            return Err(
                Error::new(format!("{} must be a regular file other than the template", path.display())).code(2)
            );
        }
        let owes_command = pair.command.is_some() && hidden(&path, OWED).exists();
        if owes_command {
            pace.changed(0);
        }
        let state = State::Waiting;
        Ok(Self { pair, path, state, template, pace, inputs: None, is_first: true, owes_command, problem: None })
    }

    /// Undoes a replacement whose command has not succeeded.
    pub(super) fn recover(&self) -> Result<(), Error> {
        let failed = Error::io("restore", &self.path);
        let Some(output) = absent(self.pin(false)).map_err(failed)? else { return Ok(()) };
        let backup = hidden(&output.path, OLD);
        // The rename does nothing if both names are links to one file.
        absent(fs::rename(&backup, &output.path)).and_then(|_| kernel::file::remove(&backup)).map_err(failed)
    }

    /// Renders the template, and adds its queries to `reads`. Returns false if some lack answers.
    pub(super) fn render(
        &mut self,
        snapshot: &Snapshot,
        variables: &BTreeMap<String, String>,
        now_ms: u64,
        reads: &mut BTreeSet<Read>,
    ) -> bool {
        let included = Cell::new(None);
        let read_file = |path: &str| {
            let text = read_text(path.as_ref());
            let digest = text::hash::fnv64(text.as_deref().unwrap_or_default().bytes());
            included.set(Some(text::hash::mix(included.get().unwrap_or(0) ^ digest)));
            text.map_err(|error| TemplateError(error.summary()))
        };
        let current = self.current().ok();
        let current = current.as_ref().map(|(bytes, modified_ms)| (&bytes[..], *modified_ms));
        let rendered_ms = kernel::time::now_ms();
        let setting = Setting { owner: Owner::Host(&read_file), variables, now_ms: rendered_ms, current };
        let outcome = self.template.render(snapshot, setting, reads);
        let inputs = Some((snapshot.digest(), included.get()));
        let input = self.pair.input.display().to_string();
        match (outcome, &self.state) {
            (Outcome::Incomplete, _) => return false,
            // With equal inputs, only a timestamp can differ.
            (Outcome::Changed(new), State::Wanted { text, .. }) if new == *text || inputs == self.inputs => {}
            (Outcome::Changed(text), _) => {
                self.state = State::Wanted { text, rendered_ms };
                self.pace.changed(now_ms);
            }
            (Outcome::Unchanged, _) if self.owes_command => self.state = State::Current,
            (Outcome::Unchanged, _) => self.settle(),
            (Outcome::Waiting(missing), _) => self.halt(State::Waiting, format!("{input}: {missing}")),
            (Outcome::Failed(error), _) => self.halt(State::Failed, format!("{input}:{error}")),
        }
        self.inputs = inputs;
        true
    }

    /// Returns the time at which [`Self::replace`] should be called.
    pub(super) fn due_ms(&self) -> Option<u64> {
        match self.state {
            State::Wanted { .. } | State::Current => self.pace.due_ms().map(|due| if self.is_first { 0 } else { due }),
            State::Waiting | State::Failed => None,
        }
    }

    pub(super) fn includes_files(&self) -> bool {
        self.inputs.is_some_and(|(_, included)| included.is_some())
    }

    pub(super) fn has_failed(&self) -> bool {
        self.problem.is_some() && !matches!(self.state, State::Waiting)
    }

    pub(super) fn print_difference(&self) -> Result<(), Error> {
        if let State::Wanted { text, .. } = &self.state {
            let (old, _) = absent(self.current()).map_err(Error::io("read", &self.path))?.unwrap_or_default();
            let name = self.pair.output.display();
            print!("--- {name}\n+++ {name}\n{}", difference(&String::from_utf8_lossy(&old), text));
        }
        Ok(())
    }

    /// Writes the wanted text, checks it and puts it in place. [`Self::finish`] must follow.
    pub(super) fn replace(&self, check: Option<&str>, commands: Commands) -> Result<(), Error> {
        let State::Wanted { text, rendered_ms } = &self.state else { return Ok(()) };
        let failed = Error::io("write", &self.path);
        let output = self.pin(true).map_err(failed)?;
        let draft = output.draft(text, *rendered_ms).map_err(failed)?;
        if let Some(check) = check {
            let file = self.path.with_file_name(draft.path().file_name().unwrap_or_default());
            let checked = commands.run(check, &[(FILE_VARIABLE, file.as_path()), (TARGET_VARIABLE, &self.path)]);
            checked.map_err(|error| Error::new(format!("the check {}; the file stays as it is", error.summary())))?;
        }
        if self.pair.command.is_some() && output.path.exists() {
            let backup = hidden(&output.path, OLD);
            kernel::file::remove(&backup).map_err(failed)?;
            fs::hard_link(&output.path, &backup).or_else(|_| copy_whole(&output.path, &backup)).map_err(failed)?;
        } else if self.pair.command.is_some() {
            kernel::file::replace(&hidden(&output.path, OWED), b"").map_err(failed)?;
        }
        // The rename may have happened despite an error, and no command would follow it.
        draft.place().map_err(failed).inspect_err(|_| drop(self.recover()))
    }

    /// Takes the result of the command. After a failure, the old file comes back.
    pub(super) fn finish(&mut self, failure: Option<&Error>, now_ms: u64) {
        let Some(failure) = failure else {
            if let Ok(output) = self.pin(false) {
                kernel::file::remove(&hidden(&output.path, OLD)).ok();
                kernel::file::remove(&hidden(&output.path, OWED)).ok();
            }
            println!("rendered {}", self.pair.output.display());
            self.owes_command = false;
            return self.settle();
        };
        let has_backup = hidden(&self.path, OLD).exists();
        self.owes_command |= !has_backup;
        let consequence = match self.recover() {
            Ok(()) if has_backup => "the old file is back".to_owned(),
            Ok(()) => "the new file stays, because there is no old one".to_owned(),
            Err(error) => error.summary(),
        };
        self.fail(&Error::new(format!("{}; {consequence}", failure.summary())), now_ms);
    }

    /// Reports a failed attempt, and plans the next one.
    pub(super) fn fail(&mut self, error: &Error, now_ms: u64) {
        self.is_first = false;
        self.pace.failed(now_ms);
        self.say(format!("{}: {}", self.pair.output.display(), error.summary()));
    }

    fn settle(&mut self) {
        self.state = State::Current;
        self.is_first = false;
        self.problem = None;
        self.pace.settled();
    }

    fn halt(&mut self, state: State, problem: String) {
        self.state = state;
        self.say(problem);
    }

    fn say(&mut self, problem: String) {
        if self.problem.as_ref() != Some(&problem) {
            eprintln!("{problem}");
        }
        self.problem = Some(problem);
    }

    /// Returns the content of the output file, and the time of its last change in ms.
    fn current(&self) -> io::Result<(Vec<u8>, u64)> {
        let output = self.pin(false)?;
        let mut file = open_regular(&output.path)?;
        let modified = file.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok((bytes, u64::try_from(modified.as_millis()).unwrap_or(0)))
    }

    fn pin(&self, creates_folders: bool) -> io::Result<Pinned> {
        let folder = resolve(self.path.parent().unwrap_or(&self.path), &trusted_users())?;
        Pinned::open(&folder, self.path.file_name().unwrap_or_default(), creates_folders)
    }
}

/// A name in an open folder. No rename of a folder above it can redirect `path`.
struct Pinned {
    path: PathBuf,
    _folder: OwnedFd,
}

impl Pinned {
    /// Opens the absolute path `folder` name by name, and fails at a symbolic link.
    fn open(folder: &Path, name: &OsStr, creates_folders: bool) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let inside =
            |here: &OwnedFd, name: &OsStr| PathBuf::from(format!("/proc/self/fd/{}", here.as_raw_fd())).join(name);
        let mut here = rustix::fs::open("/", flags, Mode::empty())?;
        for part in folder.iter().skip(1) {
            let next = inside(&here, part);
            if creates_folders {
                fs::create_dir_all(&next)?;
            }
            here = rustix::fs::open(next.as_path(), flags, Mode::empty())?;
        }
        Ok(Self { path: inside(&here, name), _folder: here })
    }

    /// Writes a hidden file with the owner and the permissions of the output file.
    fn draft(&self, text: &str, rendered_ms: u64) -> io::Result<Draft> {
        let mut draft = Draft::private(&self.path)?;
        draft.file.write_all(text.as_bytes())?;
        let old = absent(fs::symlink_metadata(&self.path))?.filter(fs::Metadata::is_file);
        if let Some(old) = &old {
            fchown(&draft.file, Some(old.uid()), Some(old.gid()))?;
        }
        draft
            .file
            .set_permissions(old.map_or_else(|| fs::Permissions::from_mode(NEW_MODE), |old| old.permissions()))?;
        draft.file.set_modified(UNIX_EPOCH + Duration::from_millis(rendered_ms))?;
        Ok(draft)
    }
}

fn trusted_users() -> [u32; 2] {
    [0, nix::unistd::geteuid().as_raw()]
}

/// Returns `path` without symbolic links. Fails at a link of a user who is not `trusted`.
fn resolve(path: &Path, trusted: &[u32]) -> io::Result<PathBuf> {
    let mut path = std::path::absolute(path)?;
    for _ in 0..LINKS_MAX {
        let mut resolved = PathBuf::new();
        let mut rest = path.components();
        let (owner, target) = loop {
            match rest.next() {
                None => return Ok(resolved),
                Some(Component::ParentDir) => {
                    resolved.pop();
                }
                Some(part) => resolved.push(part),
            }
            if let Some(link) = absent(read_link(&resolved))?.flatten() {
                break link;
            }
        };
        if !trusted.contains(&owner) {
            let link = resolved.display();
            return Err(io::Error::other(format!(
                "{link} is a symbolic link of user {owner}; name its target instead"
            )));
        }
        resolved.pop();
        path = resolved.join(target).join(rest.as_path());
    }
    Err(rustix::io::Errno::LOOP.into())
}

/// Returns the owner and the target of `path` if it is a symbolic link. Both are of the same link.
fn read_link(path: &Path) -> io::Result<Option<(u32, PathBuf)>> {
    let Some((folder, name)) = path.parent().zip(path.file_name()) else { return Ok(None) };
    let pinned = Pinned::open(folder, name, false)?;
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let link = fs::File::from(rustix::fs::open(pinned.path.as_path(), flags, Mode::empty())?);
    let found = link.metadata()?;
    if !found.is_symlink() {
        return Ok(None);
    }
    let target = rustix::fs::readlinkat(&link, "", Vec::<u8>::new())?;
    Ok(Some((found.uid(), PathBuf::from(OsStr::from_bytes(target.as_bytes())))))
}

/// Opens a file for reading, unless a link or a pipe has taken its place.
fn open_regular(path: &Path) -> io::Result<fs::File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = fs::File::from(rustix::fs::open(path, flags, Mode::empty())?);
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is not a regular file")) }
}

fn hidden(output: &Path, ending: &str) -> PathBuf {
    output.with_file_name(format!(".{}.{ending}", output.file_name().unwrap_or_default().to_string_lossy()))
}

/// Copies a file. A failure leaves no part of it, which a later run would take for the old file.
fn copy_whole(from: &Path, to: &Path) -> io::Result<()> {
    let mut old = open_regular(from)?;
    let found = old.metadata()?;
    let mut draft = Draft::private(to)?;
    io::copy(&mut old, &mut draft.file)?;
    fchown(&draft.file, Some(found.uid()), Some(found.gid()))?;
    draft.file.set_permissions(found.permissions())?;
    draft.place()
}

fn read_text(path: &Path) -> Result<String, Error> {
    String::from_utf8(kernel::file::read(path, DOCUMENT_BYTES_MAX)?)
        .map_err(|_| Error::new(format!("{} is not UTF-8 text", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMANDS: Commands = Commands { timeout: Duration::from_secs(600) };

    fn rendered(folder: &Path) -> Target {
        fs::write(folder.join("in"), "new").unwrap();
        let pair = format!("{0}/in:{0}/out:true", folder.display()).parse().unwrap();
        let mut target = Target::open(pair, Pace::new(0, 0)).unwrap();
        target.recover().unwrap();
        assert!(target.render(&Snapshot::default(), &BTreeMap::new(), 0, &mut BTreeSet::new()));
        target
    }

    #[test]
    fn the_old_file_survives_a_failed_check_a_failed_command_and_a_crash() {
        let folder = tempfile::tempdir().unwrap();
        let out = folder.path().join("out");
        let content = || fs::read_to_string(&out).unwrap();
        fs::write(&out, "old").unwrap();
        fs::set_permissions(&out, fs::Permissions::from_mode(0o640)).unwrap();
        let mut target = rendered(folder.path());
        assert!(target.replace(Some("grep -q old $SHOAL_TEMPLATE_FILE"), COMMANDS).is_err());
        assert_eq!(content(), "old");
        target.replace(Some("grep -q new $SHOAL_TEMPLATE_FILE"), COMMANDS).unwrap();
        assert_eq!(content(), "new");
        target.finish(Some(&Error::new("no")), 0);
        assert_eq!((content().as_str(), target.due_ms()), ("old", Some(2_000)));
        target.replace(None, COMMANDS).unwrap();

        let mut target = rendered(folder.path());
        assert_eq!(target.due_ms(), Some(0), "the command of the earlier process never ran");
        target.replace(None, COMMANDS).unwrap();
        target.finish(None, 0);
        assert_eq!((content().as_str(), fs::metadata(&out).unwrap().mode() & 0o777), ("new", 0o640));
        assert_eq!(rendered(folder.path()).due_ms(), None);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
    }

    #[test]
    fn a_first_file_stays_and_its_command_is_repeated() {
        let folder = tempfile::tempdir().unwrap();
        let mut target = rendered(folder.path());
        target.replace(None, COMMANDS).unwrap();
        target.finish(Some(&Error::new("no")), 0);
        assert!(target.render(&Snapshot::default(), &BTreeMap::new(), 1, &mut BTreeSet::new()));
        assert!(target.path.exists() && target.has_failed() && target.due_ms() == Some(2_000));

        let mut target = rendered(folder.path());
        assert_eq!(target.due_ms(), Some(0), "a later run owes the command");
        target.finish(None, 0);
        assert_eq!(rendered(folder.path()).due_ms(), None);
    }

    #[test]
    fn only_a_trusted_link_that_exists_at_the_start_is_followed() {
        let folder = tempfile::tempdir().unwrap();
        let target = rendered(folder.path());
        let other = target.path.with_file_name("other");
        fs::write(&other, "private").unwrap();
        fs::set_permissions(&other, fs::Permissions::from_mode(0o700)).unwrap();
        std::os::unix::fs::symlink("other", &target.path).unwrap();
        assert_eq!(resolve(&target.path, &trusted_users()).unwrap(), other);
        assert!(resolve(&target.path, &[]).is_err() && target.current().is_err());
        target.replace(None, COMMANDS).unwrap();
        assert_eq!(fs::metadata(&target.path).unwrap().mode() & 0o777, NEW_MODE);
    }

    #[test]
    fn a_folder_that_becomes_a_link_does_not_redirect_the_output() {
        let top = tempfile::tempdir().unwrap();
        let folder = top.path().join("own");
        fs::create_dir(&folder).unwrap();
        let swap = format!("cd {} && cp -r own other && mv own moved && ln -s other own", top.path().display());
        rendered(&folder).replace(Some(swap.as_str()), COMMANDS).unwrap();
        assert_eq!(["moved/out", "other/out"].map(|name| top.path().join(name).exists()), [true, false]);
        assert!(Pinned::open(&folder, OsStr::new("out"), true).is_err());
    }
}
