//! Runs several shell commands on one host over one log-in with `ssh`, and reaches its node.

use super::endpoint::Ssh;
use crate::error::Error;
use client::Client;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// The hidden command that connects its stdin and stdout to the socket of its host's node.
pub(crate) const DIAL_COMMAND: &str = "__dial-node";
/// The options that share one connection. It ends two minutes after a killed command.
const OPTIONS: [&str; 4] =
    ["-oControlMaster=auto", "-oControlPersist=2m", "-oConnectTimeout=20", "-oServerAliveInterval=10"];
/// The folders that the `PATH` of sudo or of a command over ssh may lack.
const FOLDERS: &str = "/usr/local/bin:/usr/sbin:/sbin";

/// A log-in on another host. Dropping it logs out.
#[derive(Debug)]
pub(crate) struct Shell {
    ssh: Ssh,
    /// Has the socket of the shared connection.
    folder: TempDir,
    uses_sudo: bool,
    /// The command that holds the lock until its stdin ends.
    lock: Option<Child>,
}

impl Shell {
    /// Logs in. `ssh` may ask the user for a password, or about the host's key.
    pub(crate) fn open(ssh: Ssh) -> Result<Self, Error> {
        let shell = Self { ssh, folder: private_folder()?, uses_sudo: false, lock: None };
        let status = shell.command("true").stdin(Stdio::null()).status();
        match status.map_err(|error| Error::from(error).context("failed to start ssh"))? {
            status if status.success() => Ok(shell),
            status => Err(Error::new(format!("ssh ended with {status}"))),
        }
    }

    /// Makes all further commands run as root.
    pub(crate) fn become_root(&mut self) -> Result<(), Error> {
        self.uses_sudo = self.run("id -u", Stdio::null())? != "0";
        self.run("true", Stdio::null()).map(drop).map_err(|error| {
            error.context("failed to use sudo").hint("log in as root, or let the user run sudo without a password")
        })
    }

    /// Locks the file `path` until this log-in ends. Returns false if another has it for 3 s.
    pub(crate) fn lock(&mut self, path: &str) -> Result<bool, Error> {
        let script = format!(
            "umask 077; exec 9>{path} && for _ in 1 2 3; do flock -n 9 && echo y && exec cat; \
             [ $? = 1 ] || exit; sleep 1; done && echo n"
        );
        let child = self.lock.insert(self.command(&script).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let mut answer = [0];
        let read = child.stdout.as_mut().map_or(Ok(()), |output| output.read_exact(&mut answer));
        read.map(|()| answer == *b"y").map_err(|_| Error::new(format!("failed to lock {path}")))
    }

    /// Returns the name or address that `~/.ssh/config` gives the host.
    pub(crate) fn address(&self) -> Result<String, Error> {
        let settings = Command::new("ssh").arg("-G").args(self.ssh.login()).stdin(Stdio::null()).output()?;
        let settings = String::from_utf8_lossy(&settings.stdout);
        let found = settings.lines().find_map(|line| line.strip_prefix("hostname "));
        found.map(str::to_owned).ok_or_else(|| Error::new("`ssh -G` printed no host name"))
    }

    /// Returns the command that runs `script` with `sh`, whatever the user's own shell is.
    pub(crate) fn command(&self, script: &str) -> Command {
        let mut command = Command::new("ssh");
        command.args(self.arguments(script));
        command
    }

    /// Runs `script`, and returns its trimmed stdout. An error has the script's stderr.
    pub(crate) fn run(&self, script: &str, input: Stdio) -> Result<String, Error> {
        let output = self.command(script).stdin(input).output()?;
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() {
            return Ok(text(&output.stdout));
        }
        let lines = Vec::from_iter(text(&output.stderr).lines().map(text::words::printable));
        Err(Error::new(if lines.is_empty() { format!("ssh ended with {}", output.status) } else { lines.join("\n  ") }))
    }

    /// Returns a client for the node of the host. It is an operator there.
    pub(crate) fn client(&self) -> Client {
        Client::through("ssh".to_owned(), self.arguments(&format!("exec shoal {DIAL_COMMAND}")))
    }

    fn arguments(&self, script: &str) -> Vec<String> {
        let script = quoted(&format!("PATH=$PATH:{FOLDERS}; {script}"));
        let line = format!("{}sh -c {script}", if self.uses_sudo { "sudo -n " } else { "" });
        OPTIONS
            .map(str::to_owned)
            .into_iter()
            .chain([self.control_path()])
            .chain(self.ssh.login())
            .chain([line])
            .collect()
    }

    fn control_path(&self) -> String {
        format!("-oControlPath=\"{}\"", self.folder.path().join("ssh").display().to_string().replace('%', "%%"))
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        if let Some(mut lock) = self.lock.take() {
            let _ = lock.wait();
        }
        let _ = Command::new("ssh").args([&self.control_path(), "-Oexit"]).args(self.ssh.login()).output();
    }
}

/// Quotes one word for a shell.
pub(crate) fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Creates a temporary folder for a socket that no other user may use.
pub(crate) fn private_folder() -> io::Result<TempDir> {
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    tempfile::Builder::new().prefix("shoal-").permissions(private).tempdir()
}

/// Copies `input` to `socket`, and `socket` to `output`. Returns once `socket` has ended.
pub(crate) fn join(
    mut input: impl Read + Send + 'static,
    mut output: impl Write,
    socket: UnixStream,
) -> io::Result<()> {
    let mut writer = socket.try_clone()?;
    std::thread::spawn(move || {
        let _ = copy(&mut input, &mut writer);
        writer.shutdown(Shutdown::Write)
    });
    copy(&mut &socket, &mut output)
}

/// Like `io::copy`, but flushes each part, because the other side waits for it.
fn copy(from: &mut dyn Read, to: &mut dyn Write) -> io::Result<()> {
    let mut block = vec![0; 64 << 10];
    loop {
        match from.read(&mut block) {
            Ok(0) => return Ok(()),
            Ok(count) => to.write_all(&block[..count]).and_then(|()| to.flush())?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
