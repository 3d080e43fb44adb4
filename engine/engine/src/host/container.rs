//! The [`Engine`], which finds and locks containers and runs commands on them. The commands are
//! implemented in `container/`.

mod attach;
mod capture;
mod commit;
mod connect;
mod copy;
mod create;
mod early_attach;
mod exec;
mod files;
mod grant;
mod images;
mod labels;
mod launch;
mod links;
mod list;
mod list_cache;
mod mount_points;
mod mounts;
mod names;
mod observe;
mod prepare;
mod prune;
mod read;
mod remove;
mod replace;
mod sandbox;
mod security;
mod slots;
mod stats;
mod stop;
mod takeover;
mod template;
mod top;
mod user_namespace;

pub use attach::{AttachEnd, AttachOptions, own_streams, proxy, stdin_is_terminal};
pub use capture::HeldVolumes;
pub use commit::CommitOptions;
pub use copy::staged::StagedCopy;
pub use copy::{CopyOptions, PathStat, UnpackOptions};
pub use create::Created;
pub use early_attach::{Attaching, EarlyAttach};
pub use exec::ExecInstance;
pub use files::hostname;
pub use grant::Grant;
pub use images::FoundImage;
pub use launch::{Launch, Streams};
pub use list::Listed;
pub use list_cache::{ListCache, Row};
pub use observe::HostSampling;
pub use prune::Pruned;
pub use read::Change;
pub use sandbox::{Sandbox, SandboxProcess};
pub use stats::{Interface, Reading, Sample, Traffic};
pub use user_namespace::ID_GROUP_ANNOTATION;

use crate::container::Container;
use crate::container::record::{RECORD_VERSION, Record, State, Status};
use crate::error::EngineError;
use crate::event::{self, Event};
use crate::host::events;
use crate::host::monitor::lock;
use crate::host::record::{container_exists, is_recorded};
use crate::roots::Roots;
use kernel::file;
use kernel::file::absent;
use kernel::process::ProcessId;
use kernel::time::now;
use names::Names;
use network::Network;
use network::host::Networks;
use nix::fcntl::{Flock, FlockArg};
use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Maximum time that a command waits for a container to finish starting or stopping. It is long
/// enough for a slow start that runs OCI hooks.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Polling interval while waiting for a container to finish starting or stopping.
const SETTLE_POLL: Duration = Duration::from_millis(2);
/// Polling interval of [`Engine::await_effect`]. It is short, because `docker run` waits that long.
const EFFECT_POLL: Duration = Duration::from_micros(500);

/// A handle for managing the containers in one pair of data and run directories ([`Roots`]). It is
/// cheap to open and needs no cleanup.
#[derive(Debug, Clone)]
pub struct Engine {
    roots: Roots,
    boot_id: String,
}

/// An exclusive lock on one container, released on drop.
#[derive(Debug)]
pub struct Locked {
    /// The container's record and state, loaded after the lock was acquired.
    pub container: Container,
    lock: Flock<fs::File>,
}

impl Engine {
    /// Opens the engine at `roots`. Subdirectories are created on demand.
    pub fn open(roots: &Roots) -> Result<Self, EngineError> {
        roots.make_private();
        Ok(Self::open_existing(roots))
    }

    /// Opens the engine without creating its directories. A background process uses this, because
    /// it may outlive the deletion of a root.
    pub fn open_existing(roots: &Roots) -> Self {
        let boot_id = kernel::boot::id().unwrap_or_default().to_owned();
        Self { roots: roots.clone(), boot_id }
    }

    /// Returns the engine's data and run directories.
    pub fn roots(&self) -> &Roots {
        &self.roots
    }

    /// Returns the registry of container names.
    pub(crate) fn names(&self) -> Names {
        Names::below(&self.roots.data)
    }

    /// Returns a handle for managing networks.
    pub fn networks(&self) -> Networks {
        Networks::new(&self.roots.data, &self.roots.run, container_exists)
    }

    /// Finds a container by name, id or id prefix.
    pub fn find(&self, name: &str) -> Result<Container, EngineError> {
        self.load(&self.resolve(name)?)
    }

    /// Resolves a name, id or id prefix to the full container id.
    pub fn resolve(&self, name: &str) -> Result<String, EngineError> {
        let name = name.strip_prefix('/').unwrap_or(name);
        let missing = || EngineError::NoSuchContainer { name: name.to_owned(), similar: None };
        if !is_file_name(name) {
            return Err(missing());
        }
        if let Some(id) = self.id_of(name)? {
            return Ok(id);
        }
        if !name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(EngineError::NoSuchContainer { similar: self.similar(name), name: name.to_owned() });
        }
        if is_recorded(&self.roots.container_data(name)) {
            return Ok(name.to_owned());
        }
        let mut found: Vec<String> = self.ids()?.into_iter().filter(|id| id.starts_with(name)).collect();
        match found.len() {
            0 => Err(missing()),
            1 => Ok(found.remove(0)),
            count => Err(EngineError::Ambiguous { prefix: name.to_owned(), count }),
        }
    }

    /// Returns the id of the container with exactly this name.
    pub fn id_of(&self, name: &str) -> Result<Option<String>, EngineError> {
        let holder = if is_file_name(name) { self.names().holder(name)? } else { None };
        Ok(holder.filter(|id| is_recorded(&self.roots.container_data(id))))
    }

    /// Returns all container names in arbitrary order, without loading the containers.
    pub fn container_names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.roots.data.join("names")).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| !name.starts_with('#')).collect()
    }

    /// Returns the closest existing name for a "did you mean" hint.
    fn similar(&self, name: &str) -> Option<String> {
        text::words::closest(name, self.container_names().iter().map(String::as_str), 2).map(str::to_owned)
    }

    /// Returns all container ids in arbitrary order.
    pub fn ids(&self) -> Result<Vec<String>, EngineError> {
        let folder = self.roots.data.join("containers");
        let entries = fs::read_dir(&folder).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
        let Some(entries) = absent(entries).map_err(EngineError::io(format!("read {}", folder.display())))? else {
            return Ok(Vec::new());
        };
        let folders = entries.into_iter().filter(|entry| !entry.file_type().is_ok_and(|kind| kind.is_file()));
        Ok(folders.filter_map(|entry| entry.file_name().into_string().ok()).collect())
    }

    /// Loads a container by its full id and checks its stored state against the live processes.
    pub fn load(&self, id: &str) -> Result<Container, EngineError> {
        self.load_as(id, true)
    }

    /// Loads a container by its full id. Pass `has_run = false` if the container is known to have
    /// no directory under `run/containers`. This skips the check of the monitor's lock file in that
    /// directory, unless the saved state says that the container runs.
    fn load_as(&self, id: &str, has_run: bool) -> Result<Container, EngineError> {
        let folder = self.roots.container_data(id);
        match Record::load(&folder.join("record.json")) {
            Ok(record) if record.version < RECORD_VERSION => {
                Err(EngineError::EarlierRecord { folder, version: record.version, supported: RECORD_VERSION })
            }
            Ok(record) => self.with_state(id, record, has_run),
            Err(error) if error.is_missing() => {
                Err(EngineError::NoSuchContainer { name: id.to_owned(), similar: None })
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Like [`Self::load_as`], for a container whose record is already loaded.
    fn with_state(&self, id: &str, record: Box<Record>, has_run: bool) -> Result<Container, EngineError> {
        let data = self.roots.container_data(id);
        let read = || -> Result<State, EngineError> {
            let path = data.join("state.json");
            let is_empty = || fs::metadata(&path).is_ok_and(|file| file.len() == 0);
            match file::load(&path) {
                // A power failure has ended this container, and emptied its unsynced state.
                Err(_) if is_empty() => {
                    Ok(State { status: Status::Exited, exit_code: 255, started: record.created, ..State::created() })
                }
                Err(error) if error.is_missing() => Ok(State::created()),
                read => Ok(read?),
            }
        };
        let mut state = read()?;
        let run = self.roots.container_run(id);
        // Find out whether the container's monitor process is alive by testing the lock file that
        // it holds. The container may have started since the caller determined `has_run`.
        let monitored = (has_run || state.status.is_active()) && lock::is_held(&run);
        if monitored != state.status.is_active() {
            // The saved status contradicts the monitor check: for example, it says "running" but
            // the monitor is gone. The monitor may have saved a new state and exited after our
            // first read, so read the state again. `State::load` also looks in the run directory,
            // where the monitor saves the state when the data disk is full.
            state = State::load(&data, &run).or_else(|_| read())?;
        }
        let abandoned = !monitored && state.status.is_active() && state.boot_id == self.boot_id;
        let state = state.reconciled(&self.boot_id, monitored, ProcessId::alive);
        Ok(Container { record, state, data, run, monitored, abandoned })
    }

    /// Finds a container and locks it, blocking until the lock is free.
    pub fn lock(&self, name: &str) -> Result<Locked, EngineError> {
        let id = self.resolve(name)?;
        let lock = lock_file(&self.roots.container_data(&id)).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => EngineError::NoSuchContainer { name: name.to_owned(), similar: None },
            _ => EngineError::io(format!("lock container {name}"))(error),
        })?;
        // Load the container only after locking it, because the previous lock holder may have
        // changed or removed it.
        let mut container = self.load(&id)?;
        // If the monitor process is alive but the container is not running, the container is in the
        // middle of starting or exiting. Wait for that to finish, so that the caller sees a stable
        // state.
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while container.monitored && !container.state.status.is_active() && Instant::now() < deadline {
            std::thread::sleep(SETTLE_POLL);
            container = self.load(&id)?;
        }
        Ok(Locked { container, lock })
    }

    /// Returns the name of a running container that uses the volume, if there is one. If such a
    /// container is being started, blocks until the start has finished.
    pub fn running_with(&self, volume: &str) -> Result<Option<String>, EngineError> {
        for id in self.volumes().users(volume)? {
            match self.lock(&id) {
                Ok(locked) if locked.is_active() => return Ok(Some(locked.container.name().to_owned())),
                Ok(_) | Err(EngineError::NoSuchContainer { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Returns all containers, newest first, and an error message for each unreadable one.
    pub fn all(&self) -> Result<(Vec<Container>, Vec<String>), EngineError> {
        let Listed { containers, damaged } = self.list(true, None, &crate::container::Filter::default())?;
        Ok((containers, damaged))
    }

    /// Like [`Self::all`], but fails if a container is unreadable. Use it to decide that something
    /// is unused, because an unreadable container may use anything.
    pub fn all_or_fail(&self) -> Result<Vec<Container>, EngineError> {
        let (containers, damaged) = self.all()?;
        match damaged.into_iter().next() {
            Some(reason) => Err(EngineError::UnreadableContainer { reason }),
            None => Ok(containers),
        }
    }

    /// Returns the ids of the containers that have a run directory.
    fn with_run_folder(&self) -> HashSet<String> {
        let entries = fs::read_dir(self.roots.run.join("containers")).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    /// Appends a container event to the event log.
    pub fn event(&self, record: &Record, action: &str, more: &[(&str, &str)]) {
        let mut attributes = record.labels();
        attributes.insert("name".into(), record.name.clone());
        attributes.insert("image".into(), record.image.clone());
        attributes.extend(more.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        self.happened("container", action, &record.id, attributes);
    }

    /// Appends an event for any kind of object to the event log.
    pub fn happened(&self, kind: &str, action: &str, id: &str, attributes: BTreeMap<String, String>) {
        // Log only the object's name and the first part of the action. Labels, and the command line
        // in an action such as `exec_start: CMD`, may contain secrets.
        let name = attributes.get("name");
        let step = action.split(':').next();
        tracing::debug!(kind, id, name, step, "event");
        let kind = kind.to_owned();
        let action = action.to_owned();
        let id = id.to_owned();
        let event = Event { version: event::VERSION, time: now(), kind, action, id, attributes };
        // If the run directory does not exist yet, create it and retry. Ignore other errors,
        // because a lost event must not fail the command.
        let append = || events::append(&events::file(&self.roots.run), &event);
        if append().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            fs::create_dir_all(&self.roots.run).and_then(|()| append()).ok();
        }
        if event.kind == "audit"
            && let Err(error) = events::append(&events::audit_file(&self.roots), &event)
        {
            tracing::warn!("failed to keep an audit entry on the disk: {error}");
        }
    }

    /// Waits until commands can see the change that a recent event reports. The events `die` and
    /// `destroy` are written shortly before the container's files change.
    pub fn await_effect(&self, event: &Event) {
        let is_recent = || Duration::from_nanos(now().abs_diff(event.time)) < SETTLE_TIMEOUT;
        let is_pending = |container: Container| match event.action.as_str() {
            "die" => {
                matches!(container.state.status, Status::Running | Status::Paused)
                    && container.state.started < event.time
            }
            _ => true,
        };
        if event.kind == "container" && matches!(event.action.as_str(), "die" | "destroy") {
            while is_recent() && self.load(&event.id).is_ok_and(is_pending) {
                std::thread::sleep(EFFECT_POLL);
            }
        }
    }

    /// Appends a network event to the event log.
    pub fn network_event(&self, network: &Network, action: &str, container: Option<&str>) {
        let name = network.name.clone();
        let driver = network.driver.to_string();
        let mut attributes = BTreeMap::from([("name".to_owned(), name), ("type".to_owned(), driver)]);
        attributes.extend(container.map(|id| ("container".to_owned(), id.to_owned())));
        self.happened("network", action, &network.id, attributes);
    }

    /// Appends the `connect` or `disconnect` event of a container that starts or has stopped.
    fn attachment_event(&self, attachment: &network::Attachment, action: &str) {
        for network::Attachment { network, network_id, driver, container, .. } in self.split(attachment.clone()) {
            let attributes = [("name", network), ("type", driver.to_string()), ("container", container)];
            self.happened(
                "network",
                action,
                &network_id,
                attributes.map(|(key, value)| (key.to_owned(), value)).into(),
            );
        }
    }

    /// Returns the path of the `shoal-runtime` executable.
    pub fn runtime(&self) -> Result<PathBuf, EngineError> {
        helper("shoal-runtime", "SHOAL_RUNTIME")
    }

    /// Returns a command for the OCI runtime, with this engine's state directory.
    fn runtime_process(&self) -> Result<Command, EngineError> {
        let mut command = Command::new(self.runtime()?);
        command.arg("--root").arg(self.roots.runtime());
        Ok(command)
    }

    /// Returns the path of the `shoal-monitor` executable.
    pub fn monitor(&self) -> Result<PathBuf, EngineError> {
        helper("shoal-monitor", "SHOAL_MONITOR")
    }

    /// Returns the path of the `shoal-edge` executable.
    pub fn edge(&self) -> Result<PathBuf, EngineError> {
        helper("shoal-edge", "SHOAL_EDGE")
    }

    /// Returns the path of the `shoal-tunnel` executable.
    pub fn tunnel(&self) -> Result<PathBuf, EngineError> {
        helper("shoal-tunnel", "SHOAL_TUNNEL")
    }
}

impl Locked {
    /// Writes `record.json` durably.
    pub fn save_record(&self) -> Result<(), EngineError> {
        Ok(file::save(&self.container.data.join("record.json"), &self.container.record.sparse())?)
    }

    /// Writes `state.json`. Call this only while the container has no monitor process, because a
    /// monitor writes the same file.
    pub fn save_state(&self) -> Result<(), EngineError> {
        Ok(self.container.state.save(&self.container.data, &self.container.run)?)
    }

    /// Returns true if the container's monitor or init process is alive.
    pub fn is_active(&self) -> bool {
        self.container.monitored || self.container.state.status.is_active()
    }

    /// Releases the lock and returns the container.
    pub fn unlock(self) -> Container {
        drop(self.lock);
        self.container
    }
}

fn is_file_name(name: &str) -> bool {
    !name.is_empty() && !name.contains(['/', '\0']) && !name.starts_with('.')
}

fn lock_file(folder: &Path) -> io::Result<Flock<fs::File>> {
    let path = folder.join("lock");
    let file = match fs::OpenOptions::new().read(true).write(true).open(&path) {
        // The containers on a read-only disk must stop, so that their volumes can leave it.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => fs::File::open(&path)?,
        opened => opened?,
    };
    kernel::file::flock(file, FlockArg::LockExclusive)
}

/// Locates a helper program: first by the environment variable, then next to this executable, then
/// in `PATH`.
pub fn helper(program: &'static str, variable: &'static str) -> Result<PathBuf, EngineError> {
    if let Some(path) = std::env::var_os(variable).filter(|path| !path.is_empty()) {
        return Ok(PathBuf::from(path));
    }
    let beside = std::env::current_exe().ok().and_then(|own| own.parent().map(|folder| folder.join(program)));
    if let Some(path) = beside.filter(|path| path.is_file()) {
        return Ok(path);
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .map(|folder| folder.join(program))
        .find(|path| path.is_file())
        .ok_or(EngineError::Helper { program, variable })
}

/// Runs the OCI runtime to its end. `step` names the operation in an error.
fn run_runtime(command: &mut Command, step: String) -> Result<(), EngineError> {
    let output = command.output().map_err(EngineError::io("execute the runtime"))?;
    if output.status.success() { Ok(()) } else { Err(EngineError::runtime(step, &output.stderr)) }
}
