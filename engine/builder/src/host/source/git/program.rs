//! Runs the `git` program on an untrusted repository.
//!
//! It sees neither the user's configuration nor their keys. Credentials travel in the environment,
//! so they appear in no command line, message or `.git/config`.

use crate::address::{GitAddress, redact};
use crate::error::BuildError;
use crate::host::transfer::{self, Task};
use crate::request::RunSettings;
use image::store::TemporaryDir;
use rustix::process::{Pid, Signal};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use url::Url;

/// The longest run of one command. It ends a transfer from a server that never finishes.
const RUN_MAX: Duration = Duration::from_secs(3600);
const WAIT_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum size of the output that is read: a list of matching references, or error messages.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// Number of lines of git's messages that an error shows.
const MESSAGE_LINES_MAX: usize = 4;
/// A part of git's message if a server wants a login and git has none.
const NO_LOGIN: &str = "terminal prompts disabled";
/// The variables that git inherits. Proxy variables count in either case.
const INHERITED: [&str; 8] =
    ["PATH", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR", "GIT_SSL_CAINFO"];
/// Starts git. The modes of the files depend on the umask. If the build is killed, the shell gets
/// SIGTERM and ends its own process group, which holds git's helpers.
const SCRIPT: &str = r#"umask 022; trap 'kill -KILL 0' TERM; git "$@" & wait $!"#;
/// A credential helper that answers from the environment.
const HELPER: &str = r#"!f() { printf 'username=%s\npassword=%s\n' "$SHOAL_GIT_USER" "$SHOAL_GIT_PASSWORD"; }; f"#;
/// ssh without the user's configuration and keys. It refuses a known host whose key has changed,
/// and records no new host.
const SSH: &str = "ssh -F /dev/null -o BatchMode=yes -o ConnectTimeout=30 -o ServerAliveInterval=30 \
    -o IdentityFile=none -o StrictHostKeyChecking=accept-new -o LogLevel=ERROR \
    -o 'UserKnownHostsFile=/dev/null ~/.ssh/known_hosts'";

pub(super) struct Program {
    home: TemporaryDir,
    remote: String,
    environment: Vec<(String, OsString)>,
    settings: Vec<(String, String)>,
}

impl std::fmt::Debug for Program {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Program").field("remote", &self.remote).finish_non_exhaustive()
    }
}

impl Program {
    pub(super) fn new(home: TemporaryDir, address: &GitAddress, run: &RunSettings) -> Result<Self, BuildError> {
        if address.uses_ssh() && !run.ssh.contains_key("default") {
            return Err(BuildError::invalid(format!("{} needs an ssh agent or key", address.remote))
                .with_hint("pass --ssh default"));
        }
        let settings = [
            ("core.hooksPath", "/dev/null"),
            ("core.logAllRefUpdates", "false"),
            ("maintenance.auto", "false"),
            ("gc.auto", "0"),
            ("http.lowSpeedLimit", "1"),
            ("http.lowSpeedTime", "300"),
        ];
        let settings = settings.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let mut program = Self { home, remote: address.remote.clone(), environment: Vec::new(), settings };
        program.authenticate(address, run)?;
        program.allow_ssh(run.ssh.get("default"))?;
        Ok(program)
    }

    /// Returns the temporary directory of this repository.
    pub(super) fn home(&self) -> &Path {
        self.home.path()
    }

    /// Runs git in `directory` and returns its output.
    pub(super) fn run(&self, directory: &Path, arguments: &[&str], task: Task<'_>) -> Result<String, BuildError> {
        self.execute(directory, arguments, task).map_err(|source| match task.cancel.is_cancelled() {
            true => BuildError::Cancelled,
            false if source.to_string().contains(NO_LOGIN) => {
                BuildError::invalid(format!("failed to fetch {}: a server asks for a login", self.remote))
                    .with_hint("check the address, or pass a token with --secret id=GIT_AUTH_TOKEN,env=NAME")
            }
            false => BuildError::Failed { action: format!("fetch {}", self.remote), source: source.into() },
        })
    }

    /// Offers the login of the address, or the secret `GIT_AUTH_HEADER` or `GIT_AUTH_TOKEN`, to the
    /// repository's own server.
    fn authenticate(&mut self, address: &GitAddress, run: &RunSettings) -> Result<(), BuildError> {
        let Some(url) = Url::parse(&address.remote).ok().filter(|url| url.scheme().starts_with("http")) else {
            return Ok(());
        };
        let origin = url.origin().ascii_serialization();
        let host = url.authority();
        if let Some(header) = secret(run, "GIT_AUTH_HEADER", host)? {
            self.settings.push((format!("http.{origin}/.extraHeader"), format!("Authorization: {header}")));
            // git would send the header to the target of a redirect too.
            self.settings.push((format!("http.{origin}/.followRedirects"), "false".to_owned()));
        }
        let token = secret(run, "GIT_AUTH_TOKEN", host)?.map(|token| ("x-access-token".to_owned(), token));
        if let Some((user, password)) = address.login.clone().or(token) {
            self.settings.push((format!("credential.{origin}.helper"), HELPER.to_owned()));
            self.set("SHOAL_GIT_USER", user);
            self.set("SHOAL_GIT_PASSWORD", password);
        }
        Ok(())
    }

    /// Limits the transports, also for submodules, and hands the agent or the keys to ssh.
    fn allow_ssh(&mut self, paths: Option<&Vec<PathBuf>>) -> Result<(), BuildError> {
        self.set("GIT_ALLOW_PROTOCOL", if paths.is_some() { "http:https:git:ssh" } else { "http:https:git" });
        let Some(paths) = paths else { return Ok(()) };
        let mut agent = std::env::var_os("SSH_AUTH_SOCK").filter(|_| paths.is_empty());
        let mut command = SSH.to_owned();
        for (number, path) in paths.iter().enumerate() {
            let path = path.canonicalize().map_err(BuildError::failed(format!("open {}", path.display())))?;
            if path.metadata().is_ok_and(|metadata| metadata.file_type().is_socket()) {
                agent = Some(path.into());
            } else {
                command += &format!(" -i \"$SHOAL_SSH_KEY_{number}\"");
                self.set(&format!("SHOAL_SSH_KEY_{number}"), path);
            }
        }
        self.environment.extend(agent.map(|agent| ("SSH_AUTH_SOCK".to_owned(), agent)));
        self.set("GIT_SSH_COMMAND", command);
        Ok(())
    }

    fn set(&mut self, name: &str, value: impl Into<OsString>) {
        self.environment.push((name.to_owned(), value.into()));
    }

    fn execute(&self, directory: &Path, arguments: &[&str], task: Task<'_>) -> io::Result<String> {
        let output = self.home().join("stdout");
        let messages = self.home().join("stderr");
        let mut command = self.command(directory)?;
        let mut child =
            command.args(arguments).stdout(File::create(&output)?).stderr(File::create(&messages)?).spawn()?;
        let status = self.wait(&mut child, task).inspect_err(|_| {
            let _ = rustix::process::kill_process_group(Pid::from_child(&child), Signal::KILL);
            let _ = child.wait();
        })?;
        match status.code() {
            Some(0) => read(&output),
            Some(127) => Err(io::Error::other("the program git is not installed")),
            _ => {
                let text = redact(&read(&messages)?);
                let lines: Vec<_> = text.lines().filter(|line| !line.is_empty()).take(MESSAGE_LINES_MAX).collect();
                Err(io::Error::other(format!(
                    "git {}: {}",
                    arguments[0],
                    lines.join("; ").replace(char::is_control, "")
                )))
            }
        }
    }

    fn command(&self, directory: &Path) -> io::Result<Command> {
        let home = self.home().canonicalize()?;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", SCRIPT, "git"]).current_dir(directory);
        let is_inherited = |name: &OsString| INHERITED.iter().any(|known| name.eq_ignore_ascii_case(known));
        command.env_clear().envs(std::env::vars_os().filter(|(name, _)| is_inherited(name)));
        command.envs(self.environment.iter().cloned()).env("HOME", &home);
        command.env("GIT_CEILING_DIRECTORIES", home.parent().unwrap_or(&home));
        command.envs([("GIT_CONFIG_NOSYSTEM", "1"), ("GIT_TERMINAL_PROMPT", "0"), ("LC_ALL", "C")]);
        // A checkout must have the files of the commit that was named.
        command.env("GIT_NO_REPLACE_OBJECTS", "1");
        command.env("GIT_CONFIG_COUNT", self.settings.len().to_string());
        for (number, (key, value)) in self.settings.iter().enumerate() {
            command.env(format!("GIT_CONFIG_KEY_{number}"), key).env(format!("GIT_CONFIG_VALUE_{number}"), value);
        }
        command.stdin(Stdio::null()).process_group(0);
        kernel::child::end_with_thread(&mut command);
        Ok(command)
    }

    fn wait(&self, child: &mut Child, task: Task<'_>) -> io::Result<ExitStatus> {
        let began = Instant::now();
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(status);
            }
            if task.cancel.is_cancelled() || began.elapsed() > RUN_MAX {
                return Err(io::ErrorKind::TimedOut.into());
            }
            transfer::require_space(self.home(), 0)?;
            std::thread::sleep(WAIT_INTERVAL);
        }
    }
}

/// Returns the value of the secret `NAME.HOST`, or else of `NAME`.
fn secret(run: &RunSettings, name: &str, host: &str) -> Result<Option<String>, BuildError> {
    let own = format!("{name}.{host}");
    transfer::secret(run, if run.secrets.contains_key(&own) { &own } else { name })
}

fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
