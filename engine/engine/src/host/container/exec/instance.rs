//! Exec instances: commands that Docker's API creates, starts and inspects in separate requests.
//!
//! Each instance has a record `exec-ID.json` in its container's streams directory. Until the
//! command has exited, it also has a working directory `exec-ID/` there. An instance id ends with
//! the name of that streams directory, so the id alone is enough to find the record.

use crate::container::{Container, ExecOptions};
use crate::error::EngineError;
use crate::host::container::Engine;
use crate::host::container::takeover::LOST_CODE;
use crate::host::monitor::client::Client;
use crate::host::monitor::lock;
use crate::monitor::protocol::{Reply, Request};
use crate::roots::STREAMS_NAME_DIGITS;
use kernel::file::{self, Unsynced};
use kernel::process::ProcessId;
use kernel::random;
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The format version of an exec record.
const VERSION: u32 = 1;
/// Name prefix of an instance's record and working directory.
const PREFIX: &str = "exec-";
/// Number of hexadecimal digits in an instance id.
const ID_DIGITS: usize = 64;
/// Maximum number of instances of one container. At this limit, the older half is deleted, except
/// for instances that are running.
const INSTANCES_MAX: usize = 1024;

/// The record of an exec instance.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExecInstance {
    version: u32,
    pub id: String,
    /// The full id of the container.
    pub container: String,
    pub options: ExecOptions,
    /// True if the client that starts the command receives its stdout.
    pub stdout: bool,
    /// True if the client that starts the command receives its stderr.
    pub stderr: bool,
    /// The initial size of the terminal as (rows, columns).
    pub size: Option<(u16, u16)>,
    /// The command's process. Its PID is 0 until the command has started.
    pub process: ProcessId,
    /// `None` until the command has exited or has failed to start.
    pub exit_code: Option<i32>,
}

impl ExecInstance {
    /// Returns true if the command has started and has not exited.
    pub fn is_running(&self) -> bool {
        self.process.pid > 0 && self.exit_code.is_none()
    }
}

impl Engine {
    /// Creates an exec instance without starting its command. `streams` selects the output that the
    /// starting client receives, and the size of the terminal.
    pub fn exec_create(
        &self,
        container: &Container,
        options: ExecOptions,
        streams: crate::host::container::Streams,
    ) -> Result<ExecInstance, EngineError> {
        enforce_limit(&self.streams_folder(container.id())?, container)?;
        let suffix: String = container.id().chars().take(STREAMS_NAME_DIGITS).collect();
        let instance = ExecInstance {
            version: VERSION,
            id: format!("{}{suffix}", &random::new_id()[..ID_DIGITS - STREAMS_NAME_DIGITS]),
            container: container.id().to_owned(),
            options,
            stdout: streams.stdout,
            stderr: streams.stderr,
            size: streams.size,
            process: ProcessId::default(),
            exit_code: None,
        };
        self.save_instance(&instance)?;
        let folder = self.instance_folder(&instance);
        fs::create_dir(&folder).map_err(EngineError::io(format!("create {}", folder.display())))?;
        let action = format!("exec_create: {}", instance.options.args.join(" "));
        self.event(&container.record, &action, &[("execID", &instance.id)]);
        Ok(instance)
    }

    /// Loads an exec instance. Returns `None` if there is none with this id.
    pub fn exec_instance(&self, id: &str) -> Result<Option<ExecInstance>, EngineError> {
        if id.len() != ID_DIGITS || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(None);
        }
        let streams = self.roots.container_streams(&id[ID_DIGITS - STREAMS_NAME_DIGITS..]);
        let folder = streams.join(format!("{PREFIX}{id}"));
        let Some(instance) = load(&folder)? else { return Ok(None) };
        if !instance.is_running() || lock::is_held(&folder) || instance.process.alive() {
            return Ok(Some(instance));
        }
        // The command and its supervisor have both exited. Read the record again, because the
        // supervisor may have saved the exit code after the first read. Otherwise it was killed.
        let instance = load(&folder)?;
        Ok(instance.map(|instance| ExecInstance { exit_code: instance.exit_code.or(Some(LOST_CODE)), ..instance }))
    }

    /// Returns the ids of a running container's exec instances that have not finished, sorted.
    pub fn exec_ids(&self, container: &Container) -> Vec<String> {
        if !container.state.status.is_active() {
            return Vec::new();
        }
        let entries = fs::read_dir(self.roots.container_streams(container.id())).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let ids = names.filter_map(|name| name.strip_prefix(PREFIX).map(str::to_owned));
        let mut ids: Vec<String> = ids.filter(|id| id.len() == ID_DIGITS).collect();
        ids.sort();
        ids
    }

    /// Starts the command of an exec instance under a supervisor process, with the options in
    /// `instance`. Returns the connection that carries the command's streams and exit code, or
    /// `None` if the instance has been started before.
    pub fn exec_start(&self, instance: &ExecInstance) -> Result<Option<Client>, EngineError> {
        let step = || EngineError::io(format!("start exec {}", instance.id));
        let folder = self.instance_folder(instance);
        // The supervisor inherits this lock, so only one of two concurrent starts gets past here.
        let held = file::absent(lock::take(&folder)).map_err(step())?.flatten();
        let is_new = |saved: ExecInstance| saved.process.pid == 0 && saved.exit_code.is_none();
        let (Some(held), true) = (held, load(&folder)?.is_some_and(is_new)) else { return Ok(None) };
        self.save_instance(instance)?;
        let mut client = self.spawn_supervisor(instance, held).map_err(step())?;
        match client.reply().map_err(step())? {
            Some(Reply::Started { .. }) => Ok(Some(client)),
            Some(Reply::Failed { code, message }) => Err(EngineError::Start { code, message }),
            _ => Err(step()(io::Error::other("the supervisor process exited"))),
        }
    }

    /// Changes the terminal size of a running exec instance.
    pub fn exec_resize(&self, instance: &ExecInstance, size: (u16, u16)) -> Result<(), EngineError> {
        let resized = Client::connect(&self.instance_folder(instance)).and_then(|client| client.resize(size));
        resized.map_err(EngineError::io(format!("resize exec {}", instance.id)))
    }

    /// Executes `shoal container supervise-exec` and returns the connection to it.
    fn spawn_supervisor(&self, instance: &ExecInstance, held: fs::File) -> io::Result<Client> {
        let (ours, theirs) = UnixStream::pair()?;
        let mut client = Client::over(ours)?;
        if !instance.options.detach {
            let stdin = instance.options.interactive;
            let stdout = instance.stdout;
            let stderr = instance.stderr;
            client.send(&Request::Attach { stdin, stdout, stderr })?;
        }
        // This path names the running program even after an upgrade has replaced its file.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("shoal");
        if let Some(root) = self.roots.root() {
            command.arg("--root").arg(root);
        }
        command.args(["container", "supervise-exec", &instance.id]);
        command.stdin(Stdio::from(OwnedFd::from(theirs))).stdout(held).status()?;
        Ok(client)
    }

    pub(super) fn instance_folder(&self, instance: &ExecInstance) -> PathBuf {
        self.roots.container_streams(&instance.container).join(format!("{PREFIX}{}", instance.id))
    }

    pub(super) fn save_instance(&self, instance: &ExecInstance) -> Result<(), EngineError> {
        Ok(file::save_unsynced(
            &self.instance_folder(instance).with_extension("json"),
            instance,
            Unsynced::UntilReboot,
        )?)
    }
}

/// Reads the record of the instance whose working directory is `folder`. A record of another
/// version counts as missing.
fn load(folder: &Path) -> Result<Option<ExecInstance>, EngineError> {
    match file::load::<ExecInstance>(&folder.with_extension("json")) {
        Ok(instance) => Ok(Some(instance).filter(|instance| instance.version == VERSION)),
        Err(error) if error.is_missing() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Deletes old instances from the directory `streams` if it holds [`INSTANCES_MAX`] of them. Fails
/// if all of them are running.
fn enforce_limit(streams: &Path, container: &Container) -> Result<(), EngineError> {
    let entries = fs::read_dir(streams).map_err(EngineError::io(format!("read {}", streams.display())))?;
    let is_record = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "json");
    let mut records: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(is_record).collect();
    if records.len() < INSTANCES_MAX {
        return Ok(());
    }
    records.retain(|record| !lock::is_held(&record.with_extension("")));
    if records.is_empty() {
        return Err(container.state_error(format!("is running {INSTANCES_MAX} exec commands already")));
    }
    records.sort_by_cached_key(|record| fs::metadata(record).and_then(|meta| meta.modified()).ok());
    for record in &records[..records.len().div_ceil(2)] {
        // Ignore errors, because a concurrent request may be deleting the same instance.
        fs::remove_dir_all(record.with_extension("")).ok();
        fs::remove_file(record).ok();
    }
    Ok(())
}
