//! The server side of a remote command: runs it as a child process and relays its streams.
//!
//! If the connection ends first, the command's process group is killed. Containers are not part of
//! that group, so they keep running.

use super::caller::{self, ID_FILE, LOGINS_FILE, REQUEST_FILE, SESSION_VARIABLE};
use super::stored;
use crate::error::Error;
use client::remote::protocol::{
    self, BODY_BYTES_MAX, GREETING, Kind, PING_AFTER, Request, SETTINGS, STDIN_WINDOW, Terminal,
};
use engine::Roots;
use kernel::sync::locked;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal, kill, killpg};
use nix::sys::termios::{self, OutputFlags, SetArg};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The hidden command that runs [`start`].
const START_COMMAND: &str = "__start-remote";
/// The start of the name of a command's private directory.
const FOLDER_PREFIX: &str = "shoal-remote-";
/// The file that a server creates in its private directory once it has locked that directory.
const LOCKED_FILE: &str = "locked";
/// Interval at which the server looks for the file of `--cidfile` while the command runs.
const ID_FILE_EVERY: Duration = Duration::from_millis(100);
/// Time that the client has to close the connection after the last frame. If the server closed it
/// while input is still arriving, the client could lose the end of the output.
const CLOSE_WITHIN: Duration = Duration::from_secs(60);
/// Maximum number of reads after the command has exited. They empty its pipes, but do not go on for
/// a background process that has inherited them.
const LAST_READS_MAX: usize = 64;

/// The state that the threads of the server share.
struct Shared {
    out: Mutex<File>,
    /// The command's process, until it is reaped.
    process: Mutex<Option<Pid>>,
    is_stdout_closed: AtomicBool,
}

impl Shared {
    /// Sends a frame. A failure means that the client is gone, so it ends the command.
    fn send(&self, kind: Kind, body: &[u8]) {
        if protocol::write(&mut *locked(&self.out), kind, body).is_err() {
            self.signal(Signal::SIGKILL);
        }
    }

    fn signal(&self, signal: Signal) {
        if let Some(process) = *locked(&self.process) {
            // The process group does not exist until `start` has created it.
            killpg(process, signal).or_else(|_| kill(process, signal)).ok();
        }
    }
}

/// Serves one command on stdin and stdout. `root` is the default for `--root`, and `check` may
/// refuse the request.
pub(crate) fn serve(root: Option<&Path>, check: impl FnOnce(&Request) -> Result<(), Error>) -> Result<(), Error> {
    let mut input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut out = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    out.write_all(GREETING.as_bytes())?;
    let json = protocol::read_request(&mut input)?;
    let shared = Arc::new(Shared { out: Mutex::new(out), process: Mutex::new(None), is_stdout_closed: false.into() });
    let (connected, disconnected) = mpsc::sync_channel::<()>(0);
    let code = parse(&json, root).and_then(|request| {
        check(&request)?;
        run(&request, &shared, input, connected)
    });
    let code = code.unwrap_or_else(|error| {
        shared.send(Kind::Stderr, format!("shoal: the host cannot run the command: {}\n", error.message()).as_bytes());
        1
    });
    shared.send(Kind::Exit, &[code]);
    disconnected.recv_timeout(CLOSE_WITHIN).ok();
    Ok(())
}

/// Replaces this process with the command of the session. The command gets a new process session,
/// with its terminal as the controlling terminal, so that Ctrl-C and resizing send it signals.
pub(crate) fn start() -> Result<std::convert::Infallible, Error> {
    let session = caller::session().ok_or_else(|| Error::new("this command is only for internal use"))?;
    nix::unistd::setsid()?;
    SigSet::empty().thread_set_mask()?;
    let streams = [io::stdin().is_terminal(), io::stdout().is_terminal(), io::stderr().is_terminal()];
    if let Some(number) = streams.iter().position(|is_terminal| *is_terminal) {
        // A session leader acquires the first terminal that it opens.
        File::options().read(true).write(true).open(format!("/proc/self/fd/{number}"))?;
    }
    Err(Command::new("/proc/self/exe").arg0("shoal").args(&session.request.arguments).exec().into())
}

fn parse(json: &[u8], root: Option<&Path>) -> Result<Request, Error> {
    let mut request: Request = serde_json::from_slice(json)
        .map_err(|error| Error::new(format!("the client may have another version of shoal: {error}")))?;
    request.root = request.root.or_else(|| root.map(Path::to_owned));
    Ok(request)
}

/// Runs the command and returns its exit code. `connected` is dropped when the client disconnects.
fn run(request: &Request, shared: &Arc<Shared>, input: File, connected: SyncSender<()>) -> Result<u8, Error> {
    let (folder, _lock) = private_folder(&std::env::temp_dir())?;
    fs::write(folder.path().join(REQUEST_FILE), serde_json::to_vec(request)?)?;
    fs::write(folder.path().join(LOGINS_FILE), serde_json::json!({ "auths": request.logins }).to_string())?;
    let terminal = open_terminal(request.terminal)?;
    let mut child = spawn(request, folder.path(), terminal.as_ref())?;
    let process = Pid::from_raw(child.id().cast_signed());
    *locked(&shared.process) = Some(process);
    let relayed = (|| {
        let master = || terminal.as_ref().map(File::try_clone).transpose();
        let stdin = child.stdin.take().map_or_else(master, |pipe| Ok(Some(OwnedFd::from(pipe).into())))?;
        let (queue, queued) = mpsc::sync_channel(STDIN_WINDOW);
        let for_input = Arc::clone(shared);
        let for_frames = Arc::clone(shared);
        let resized = master()?;
        std::thread::spawn(move || write_input(&queued, stdin, &for_input));
        std::thread::spawn(move || {
            receive(input, &queue, resized.as_ref(), &for_frames);
            for_frames.signal(Signal::SIGKILL);
            drop(connected);
        });
        let streams = [
            (Kind::Stdout, child.stdout.take().map(|pipe| OwnedFd::from(pipe).into())),
            (Kind::Stderr, child.stderr.take().map(|pipe| OwnedFd::from(pipe).into())),
            (Kind::Terminal, master()?),
        ];
        let streams = streams.into_iter().filter_map(|(kind, file)| Some((kind, file?))).collect();
        let id_file = request.id_file.then(|| folder.path().join(ID_FILE));
        send_output(streams, &kernel::process::pidfd_open(process.as_raw())?, id_file.as_ref(), shared)
    })();
    if relayed.is_err() {
        shared.signal(Signal::SIGKILL);
    }
    *locked(&shared.process) = None;
    let status = child.wait()?;
    stored::remove_unused(&Roots::from_option(request.root.as_deref())?);
    // A staged copy may contain read-only directories, which `tempfile` cannot empty.
    image::store::remove_tree(folder.path()).ok();
    relayed?;
    Ok(u8::try_from(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))).unwrap_or(u8::MAX))
}

/// Creates and locks a private directory in `parent`, and removes those of killed servers.
fn private_folder(parent: &Path) -> io::Result<(tempfile::TempDir, File)> {
    let user = nix::unistd::geteuid().as_raw();
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        if entry.file_name().as_encoded_bytes().starts_with(FOLDER_PREFIX.as_bytes())
            && entry.metadata().is_ok_and(|found| found.is_dir() && found.uid() == user)
            && entry.path().join(LOCKED_FILE).exists()
            && let Ok(left) = File::open(entry.path())
            && left.try_lock().is_ok()
        {
            // A directory that cannot be removed must not stop every later command.
            image::store::remove_tree(&entry.path()).ok();
        }
    }
    let private = fs::Permissions::from_mode(0o700);
    let folder = tempfile::Builder::new().prefix(FOLDER_PREFIX).permissions(private).tempdir_in(parent)?;
    let lock = File::open(folder.path())?;
    lock.lock()?;
    fs::write(folder.path().join(LOCKED_FILE), "")?;
    Ok((folder, lock))
}

/// Opens a pseudo-terminal and returns its master, if one of the client's streams is a terminal.
fn open_terminal(streams: Terminal) -> io::Result<Option<File>> {
    let Terminal { stdin, stdout, stderr, size: (rows, columns) } = streams;
    if !(stdin || stdout || stderr) {
        return Ok(None);
    }
    let flags = nix::fcntl::OFlag::O_RDWR | nix::fcntl::OFlag::O_NOCTTY | nix::fcntl::OFlag::O_CLOEXEC;
    let master = nix::pty::posix_openpt(flags)?;
    nix::pty::unlockpt(&master)?;
    kernel::terminal::set_window_size(master.as_fd(), rows, columns)?;
    let mut mode = termios::tcgetattr(&master)?;
    mode.output_flags.set(OutputFlags::OPOST, streams.is_translated_by_server());
    termios::tcsetattr(&master, SetArg::TCSANOW, &mode)?;
    Ok(Some(master.as_fd().try_clone_to_owned()?.into()))
}

fn spawn(request: &Request, folder: &Path, terminal: Option<&File>) -> io::Result<Child> {
    let stream = |is_terminal: bool| match terminal.filter(|_| is_terminal) {
        Some(master) => kernel::terminal::terminal_peer(master.as_fd()).map(Stdio::from),
        None => Ok(Stdio::piped()),
    };
    let Terminal { stdin, stdout, stderr, size: _ } = request.terminal;
    Command::new("/proc/self/exe")
        .arg(START_COMMAND)
        .env(SESSION_VARIABLE, folder)
        .env(caller::CARRIER_VARIABLE, nix::unistd::getppid().to_string())
        .env_remove("SHOAL_HOST")
        .envs(request.root.iter().map(|root| ("SHOAL_ROOT", root)))
        .envs(request.variables.iter().filter(|(name, _)| SETTINGS.contains(&name.as_str())))
        .stdin(stream(stdin)?)
        .stdout(stream(stdout)?)
        .stderr(stream(stderr)?)
        .spawn()
}

/// Handles the client's frames until it disconnects or breaks the protocol.
fn receive(mut input: File, queue: &SyncSender<Vec<u8>>, terminal: Option<&File>, shared: &Shared) {
    while let Ok((kind, body)) = protocol::read(&mut input) {
        match (kind, body.as_slice()) {
            (Kind::Stdin, _) => {
                if queue.try_send(body).is_err() {
                    return;
                }
            }
            (Kind::Resize, &[a, b, c, d]) => {
                let rows = u16::from_be_bytes([a, b]);
                let columns = u16::from_be_bytes([c, d]);
                terminal.and_then(|master| kernel::terminal::set_window_size(master.as_fd(), rows, columns).ok());
            }
            (Kind::Signal, name) => match String::from_utf8_lossy(name).parse() {
                Ok(signal) => shared.signal(signal),
                Err(_) => return,
            },
            (Kind::StdoutClosed, _) => shared.is_stdout_closed.store(true, Ordering::Relaxed),
            _ => return,
        }
    }
}

/// Writes the client's input to the command. Once the command has closed its stdin, frames are no
/// longer acknowledged, so the client stops sending.
fn write_input(queued: &Receiver<Vec<u8>>, mut stdin: Option<File>, shared: &Shared) {
    while let Ok(body) = queued.recv() {
        match stdin.as_mut().filter(|_| !body.is_empty()).map(|stdin| stdin.write_all(&body)) {
            Some(Ok(())) => shared.send(Kind::Acknowledge, &[]),
            Some(Err(_)) | None => stdin = None,
        }
    }
}

/// Sends the command's output until the process of the pidfd `process` has exited.
fn send_output(
    mut streams: Vec<(Kind, File)>,
    process: &OwnedFd,
    id_file: Option<&PathBuf>,
    shared: &Shared,
) -> io::Result<()> {
    let mut block = vec![0; BODY_BYTES_MAX];
    let mut sent_id = Vec::new();
    let mut pinged = Instant::now();
    let mut last_reads = 0;
    loop {
        let wait = if id_file.is_some() && sent_id.is_empty() { ID_FILE_EVERY } else { PING_AFTER };
        let sources = streams.iter().map(|(_, file)| file.as_fd());
        // The process comes first: if it has exited, its last output is readable in the same call.
        let mut polled: Vec<PollFd<'_>> =
            [process.as_fd()].into_iter().chain(sources).map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        match poll(&mut polled, PollTimeout::try_from(wait).unwrap_or(PollTimeout::MAX)) {
            Err(nix::Error::EINTR) => continue,
            result => result?,
        };
        let ready: Vec<bool> = polled.iter().map(|fd| fd.any().unwrap_or(true)).collect();
        let has_exited = ready[0];
        let mut readable = ready[1..].iter();
        streams.retain_mut(|(kind, file)| {
            let is_readable = readable.next() == Some(&true);
            if *kind == Kind::Stdout && shared.is_stdout_closed.load(Ordering::Relaxed) {
                return false;
            }
            match is_readable.then(|| file.read(&mut block)) {
                Some(Ok(0) | Err(_)) => return false,
                Some(Ok(count)) => shared.send(*kind, &block[..count]),
                None => {}
            }
            true
        });
        if let Some(id) = id_file.and_then(|path| read_id(path)).filter(|id| *id != sent_id) {
            shared.send(Kind::IdFile, &id);
            sent_id = id;
        }
        if pinged.elapsed() >= PING_AFTER {
            shared.send(Kind::Ping, &[]);
            pinged = Instant::now();
        }
        last_reads += usize::from(has_exited);
        if has_exited && (!ready[1..].contains(&true) || last_reads > LAST_READS_MAX) {
            return Ok(());
        }
    }
}

fn read_id(path: &Path) -> Option<Vec<u8>> {
    kernel::file::read(path, BODY_BYTES_MAX as u64).ok().filter(|id| !id.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_folder_of_a_killed_server_is_removed() {
        let parent = tempfile::tempdir().unwrap();
        let (running, _held) = private_folder(parent.path()).unwrap();
        let (killed, lock) = private_folder(parent.path()).unwrap();
        lock.unlock().unwrap();
        let _next = private_folder(parent.path()).unwrap();
        assert!(running.path().exists() && !killed.path().exists());
    }
}
