//! Runs the RUN steps of a build.
//!
//! A step normally runs in namespaces over an overlay mount ([`isolated`]). Where this process may
//! not mount, it runs in a copy of the files ([`chroot`]).

pub(crate) mod cache;
mod chroot;
mod environment;
mod isolated;
mod mounts;
mod overlay;
mod paths;
mod secret;
mod ssh;
mod step;
mod volumes;
mod watch;

pub(super) use secret::check_files as check_secrets;
pub(crate) use step::Step;
pub(super) use step::directories;

use crate::error::BuildError;
use crate::graph::{Network, Run};
use crate::progress::{Cancel, Event, Progress};
use crate::request::{Entitlement, Request, RunSettings};
use container::{ContainerConfig, NamespaceMode, NetworkRef, Setting};
use engine::{Engine, Sandbox};
use kernel::sync::locked;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use step::Job;

/// The build argument that sets the host name of all steps.
const HOSTNAME_ARGUMENT: &str = "BUILDKIT_SANDBOX_HOSTNAME";
/// The host name of a step, unless [`HOSTNAME_ARGUMENT`] sets one. It is
/// BuildKit's, because some packages write the name into files.
const HOSTNAME: &str = "buildkitsandbox";
/// The environment variable that selects the isolation: `namespaces` or `chroot`.
const ISOLATION_VARIABLE: &str = "SHOAL_BUILD_ISOLATION";
/// The warning for a build whose steps run without namespaces.
const CHROOT_WARNING: &str = "RUN steps use chroot instead of namespaces: they have no /proc, and only the \
     container around shoal isolates them";

/// Runs the RUN steps of one build. Several threads may call [`Runner::run`] at once. Dropping it
/// releases the build's network namespaces.
pub(crate) struct Runner {
    engine: Engine,
    settings: RunSettings,
    args: BTreeMap<String, String>,
    progress: Arc<dyn Progress>,
    cancel: Cancel,
    secrets: secret::Secrets,
    /// The sandboxes in which no step runs. There are at most as many as steps that ran at once.
    idle: Mutex<Vec<(Network, Sandbox)>>,
    /// The threads that release sandboxes, one for each.
    releasing: Mutex<Vec<JoinHandle<()>>>,
    /// The trees of steps without namespaces, or `None` if steps have namespaces.
    trees: OnceLock<Option<chroot::Trees>>,
    /// True once a step has returned [`CHROOT_WARNING`].
    has_warned: AtomicBool,
}

impl Runner {
    /// Creates a runner for the settings and proxy arguments of `request`. It does no I/O.
    #[must_use]
    pub(crate) fn new(engine: &Engine, request: &Request, progress: Arc<dyn Progress>, cancel: &Cancel) -> Self {
        Self {
            engine: engine.clone(),
            settings: request.run.clone(),
            args: request.args.clone(),
            progress,
            cancel: cancel.clone(),
            secrets: secret::Secrets::new(request.run.secrets.clone()),
            idle: Mutex::default(),
            releasing: Mutex::default(),
            trees: OnceLock::new(),
            has_warned: AtomicBool::new(false),
        }
    }

    /// Fails if a step needs a privilege that the request does not allow. Call it for cached steps
    /// too.
    pub(crate) fn check(&self, run: &Run) -> Result<(), BuildError> {
        let needs_host = run.network == Network::Host && self.settings.network != Network::Host;
        for (is_needed, entitlement, flag) in [
            (needs_host, Entitlement::NetworkHost, "--network=host"),
            (run.insecure, Entitlement::SecurityInsecure, "--security=insecure"),
            (!run.devices.is_empty(), Entitlement::Device, "--device"),
        ] {
            if is_needed && !self.settings.entitlements.contains(&entitlement) {
                let hint = Some(format!("if you trust this Dockerfile, build with --allow {entitlement}"));
                return Err(BuildError::Invalid { message: format!("RUN {flag} is not allowed"), hint });
            }
        }
        Ok(())
    }

    /// Returns true if steps copy their layers instead of mounting them. [`Step::lower`] may then
    /// have layers that mark deletions with `.wh.` files.
    pub(crate) fn copies_layers(&self) -> bool {
        matches!(self.trees(), Ok(Some(_)))
    }

    /// Runs one step and blocks until all its processes have ended. Returns warnings for the user,
    /// such as a secret that was written to a file.
    pub(crate) fn run(&self, step: &Step<'_>) -> Result<Vec<String>, BuildError> {
        self.check(step.run)?;
        let mut warnings = Vec::new();
        let trees = self.trees()?;
        if trees.is_some() && !self.has_warned.swap(true, Ordering::Relaxed) {
            warnings.push(CHROOT_WARNING.to_owned());
        }
        let network = match step.run.network {
            Network::Default => self.settings.network,
            own => own,
        };
        if trees.is_some() {
            chroot::check(step.run, network, &self.settings)?;
        }
        let network = if trees.is_some() { Network::Host } else { network };
        let secrets = self.secrets.of(step.run)?;
        let sandbox = self.sandbox(network, &mut warnings)?;
        let wait = |id: &str| self.wait_for_cache(step, id);
        let caches = volumes::Caches::lock(&self.engine, sandbox.id(), &step.run.mounts, trees.is_some(), &wait)?;
        let job = Job {
            step,
            engine: &self.engine,
            sandbox: &sandbox,
            settings: &self.settings,
            directory: &std::env::current_dir().unwrap_or_default(),
            env: environment::variables(step.run, &self.args, &secrets),
            devices: environment::devices(step.run, &mut warnings)?,
            secrets: &secrets,
            caches: &caches,
            progress: &*self.progress,
            cancel: &self.cancel,
        };
        let result = match trees {
            Some(trees) => trees.run(&job),
            None => isolated::run(&job),
        };
        let absent = secret::absent(step.run, &secrets);
        if matches!(result, Err(BuildError::Exit { .. })) && !absent.is_empty() {
            self.progress.event(Event::Output { task: step.task, is_stderr: true, bytes: absent.as_bytes() });
        }
        result?;
        drop(caches);
        // A privileged step may have changed the network namespace.
        if !step.run.insecure {
            locked(&self.idle).push((network, sandbox));
        }
        warnings.extend(secret::leaks(step.upper, &secrets, &self.cancel));
        Ok(warnings)
    }

    /// Releases the sandboxes in which no step runs, beside the rest of the build. Each takes a few
    /// milliseconds. A later step creates a new one.
    pub(crate) fn release_idle(&self) {
        let idle = std::mem::take(&mut *locked(&self.idle));
        // If a thread cannot be started, its sandbox is dropped here.
        let release = |sandbox| std::thread::Builder::new().name("release".into()).spawn(move || drop(sandbox)).ok();
        locked(&self.releasing).extend(idle.into_iter().filter_map(release));
    }

    /// Waits a moment for another step to release the cache mount `id`.
    fn wait_for_cache(&self, step: &Step<'_>, id: &str) -> Result<(), BuildError> {
        let text = format!("waiting for the cache mount {id}");
        self.progress.event(Event::Status { task: step.task, text: &text, done: 0, total: None });
        std::thread::sleep(watch::TICK);
        self.cancel.check()
    }

    /// Chooses the isolation at the first step.
    fn trees(&self) -> Result<Option<&chroot::Trees>, BuildError> {
        let forced = match std::env::var(ISOLATION_VARIABLE).unwrap_or_default().as_str() {
            "" => None,
            "namespaces" => Some(false),
            "chroot" => Some(true),
            other => {
                return Err(BuildError::invalid(format!("{ISOLATION_VARIABLE}={other}: use namespaces or chroot")));
            }
        };
        let choose = || forced.unwrap_or_else(isolated::is_forbidden).then(chroot::Trees::default);
        Ok(self.trees.get_or_init(choose).as_ref())
    }

    /// Takes an idle sandbox with this network, or creates one.
    fn sandbox(&self, network: Network, warnings: &mut Vec<String>) -> Result<Sandbox, BuildError> {
        let mut idle = locked(&self.idle);
        if let Some(index) = idle.iter().position(|(own, _)| *own == network) {
            return Ok(idle.swap_remove(index).1);
        }
        drop(idle);
        let mut sandbox = self.engine.sandbox(self.config(network)).map_err(BuildError::failed("prepare the step"))?;
        warnings.extend(sandbox.connect().map_err(|error| {
            BuildError::Invalid {
                message: BuildError::failed("set up the network of the step")(error).with_causes(),
                hint: (network == Network::Default && self.settings.network_name.is_none())
                    .then(|| "build with --network host, or --network none if no step needs one".to_owned()),
            }
        })?);
        Ok(sandbox)
    }

    fn config(&self, network: Network) -> ContainerConfig {
        let RunSettings { extra_hosts, ulimits, shm_size, limits, .. } = &self.settings;
        let hostname = self.args.get(HOSTNAME_ARGUMENT).filter(|name| !name.is_empty());
        let hostname = hostname.map_or(HOSTNAME, String::as_str);
        let mut config = ContainerConfig {
            networks: match network {
                Network::Default => self.settings.network_name.iter().map(NetworkRef::from).collect(),
                Network::None => vec![NetworkRef::None],
                Network::Host => vec![NetworkRef::Host],
            },
            hostname: hostname.to_owned(),
            hosts: extra_hosts.iter().cloned().chain([format!("{hostname}:127.0.0.1")]).map(Setting::from).collect(),
            ulimits: ulimits.iter().cloned().map(Setting::new).collect(),
            shm_size: shm_size.unwrap_or(0),
            umask: Some(0o022),
            cgroupns: NamespaceMode::Private,
            ..ContainerConfig::default()
        };
        config.resources.limits.clone_from(limits);
        config
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        self.release_idle();
        // A sandbox that a panic has left is released by its guard.
        locked(&self.releasing).drain(..).for_each(|thread| drop(thread.join()));
    }
}
