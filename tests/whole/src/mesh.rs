//! The hosts of a run, each with a real node, and the commands that an operator types there.

mod outside;

pub(crate) use outside::{MESH_REGISTRY, Outside, REGISTRIES};

use crate::machine::{Adapter, Container, Machine, Records};
use crate::os;
use crate::plan::{Feature, Setup};
use base::journal::Journal;
use client::{Client, request};
use kernel::sync::locked;
use oci::manifest::{ImageManifest, media};
use p2p::mesh::Intent;
use scheduler::condition::{Condition, Kind};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fs, io};
use tracing_subscriber::layer::{Layer, SubscriberExt as _};

pub(crate) const IMAGE: &str = "localhost/shop:1";
const RANGE: &str = "{1..120}";
const NOTE_EVERY: Duration = Duration::from_secs(2);
const API_PORT: u16 = 4_701;

/// The kinds of all conditions that a node has had, with those that follow from another.
pub(crate) static KINDS: Mutex<BTreeSet<Kind>> = Mutex::new(BTreeSet::new());

pub(crate) struct Mesh {
    pub(crate) top: PathBuf,
    pub(crate) hosts: Vec<Host>,
    pub(crate) outside: Outside,
    pub(crate) records: Arc<Mutex<Records>>,
    pub(crate) log: Log,
}

pub(crate) struct Host {
    pub(crate) index: usize,
    pub(crate) name: String,
    pub(crate) site: String,
    level: u16,
    pub(crate) is_worker: bool,
    pub(crate) machine: Arc<Machine>,
    /// The node's process. Its thread returns the error with which it has ended.
    node: Option<(os::Pid, JoinHandle<Result<(), String>>)>,
    /// The handle of the last node that has started.
    pub(crate) table: Arc<Mutex<Option<p2p::Mesh>>>,
    saved_containers: BTreeMap<String, Container>,
    log: Log,
}

/// A command of the command line.
pub(crate) struct Command {
    pid: os::Pid,
    thread: JoinHandle<ExitCode>,
}

/// Prints lines with the virtual time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Log {
    began: Duration,
    /// The nodes' events up to this level are printed too.
    level: Option<tracing::Level>,
}

impl Log {
    pub(crate) fn say(self, text: &str) {
        let time = (os::uptime() - self.began).as_secs_f64();
        os::outside(|| println!("{time:8.3} {}", text.trim_end().replace('\n', "\n         | ")));
    }
}

impl<S: tracing::Subscriber> Layer<S> for NodeLog {
    fn on_event(&self, event: &tracing::Event<'_>, _: tracing_subscriber::layer::Context<'_, S>) {
        let mut line = format!("  {} {}:", self.0, event.metadata().target());
        event.record(&mut |field: &tracing::field::Field, value: &dyn std::fmt::Debug| {
            let _ =
                if field.name() == "message" { write!(line, " {value:?}") } else { write!(line, " {field}={value:?}") };
        });
        self.1.say(&line);
    }
}

struct NodeLog(String, Log);

impl Mesh {
    /// Returns hosts with power, but without nodes. All but the last have the image.
    pub(crate) fn new(top: &Path, setup: &Setup, level: Option<tracing::Level>) -> Self {
        let records = Arc::<Mutex<Records>>::default();
        if setup.has(Feature::Network) {
            os::add_lan();
        }
        let log = Log { began: os::uptime(), level };
        let host = |index| {
            let machine = Machine::new(top, index, Arc::clone(&records));
            machine.boot();
            let is_last = index + 1 == setup.nodes;
            if index < 2 || !is_last {
                load_image(&machine.roots, 0).expect("the disk works");
            }
            Host {
                index,
                name: format!("n{}", index + 1),
                site: format!("site{}", if setup.has(Feature::TwoSites) { index % 2 + 1 } else { 1 }),
                level: service::Level::OWN.0 + u16::from(is_last && setup.has(Feature::TwoLevels)),
                is_worker: index >= setup.members(),
                machine,
                node: None,
                table: Arc::default(),
                saved_containers: BTreeMap::new(),
                log,
            }
        };
        let hosts = (0..setup.nodes).map(host).collect();
        Self { top: top.to_owned(), hosts, outside: Outside::new(top, setup.nodes + 1), records, log }
    }

    /// Boots a copy of a host's disk at another address. Its containers go into `records`.
    pub(crate) fn boot_clone(&self, of: usize, records: Arc<Mutex<Records>>) -> Host {
        let (index, original) = (self.hosts.len(), &self.hosts[of]);
        let machine = Machine::new(&self.top, index, records);
        os::power_off(index);
        os::outside(|| copy_tree(&original.machine.roots.data, &machine.roots.data)).expect("the machine has space");
        machine.restore(original.machine.save());
        let (name, site) = (original.name.clone(), original.site.clone());
        let (node, table, saved_containers) = Default::default();
        let mut clone = Host { index, name, site, machine, node, table, saved_containers, ..*original };
        clone.start(Intent::Resume);
        clone
    }

    /// Returns the containers that run on all hosts, each with the index of its host.
    pub(crate) fn running(&self, service: &str) -> Vec<(usize, Container)> {
        let all = self.hosts.iter().flat_map(|host| host.machine.containers().into_values().map(|it| (host.index, it)));
        all.filter(|(_, container)| container.runs() && container.service == service).collect()
    }
}

/// Stores a version of [`IMAGE`], and returns its digest.
fn load_image(roots: &engine::Roots, number: u32) -> Result<oci::Digest, Box<dyn std::error::Error>> {
    let store = engine::Engine::open(roots)?.images()?.leased();
    let layer = store.put(media::OCI_LAYER, &[0; 1_024])?;
    let rootfs = serde_json::json!({"type": "layers", "diff_ids": [layer.digest]});
    let config = serde_json::json!({"architecture": host::architecture(), "os": "linux", "author": number.to_string(), "rootfs": rootfs});
    let config = store.put(media::OCI_CONFIG, config.to_string().as_bytes())?;
    let manifest = store.put(media::OCI_MANIFEST, &serde_json::to_vec(&ImageManifest::new(config, vec![layer]))?)?;
    store.tag(&IMAGE.parse()?, &manifest)?;
    Ok(manifest.digest)
}

impl Host {
    /// Turns the power on if it is off, and starts the node unless it runs.
    pub(crate) fn start(&mut self, intent: Intent) {
        if os::is_off(self.index) {
            self.node = None;
            os::power_on(self.index);
            self.machine.boot();
        }
        if self.node.is_some() {
            return;
        }
        let roots = &self.machine.roots;
        let mut options = testnode::options(&roots.data);
        options.socket = roots.run.join("node.sock");
        options.capacity = Some(container::Amount { cpu_nanos: 4_000_000_000, memory_bytes: 4 << 30, pids: 0 });
        options.mesh.name.clone_from(&self.name);
        options.mesh.site.clone_from(&self.site);
        options.mesh.listen = vec![format!("{}:4700", os::address(self.index))];
        options.mesh.level = self.level;
        options.mesh.intent = intent;
        let address = format!("{}:{API_PORT}", os::address(self.index));
        self.spoil(&mut options);
        let api = native::ApiListen { address, folder: roots.data.join("api"), names: Vec::new() };
        let machine = Arc::clone(&self.machine);
        let table = Arc::clone(&self.table);
        let log = NodeLog(self.name.clone(), self.log);
        self.node = Some(os::spawn(Some(self.index), move || {
            run_node(options, api, machine, &table, log).map_err(|error| text::error::chain(&*error))
        }));
    }

    /// Applies the defects that take a restart.
    fn spoil(&self, options: &mut cluster::Options) {
        let has = |defect| self.machine.has(defect);
        let taken = SocketAddr::from((os::address(self.index), API_PORT));
        options.gelf = has(Kind::GelfFailing).then_some(taken);
        options.consul_dns = has(Kind::ConsulDnsFailing).then_some(taken);
        options.consul_url = has(Kind::RegistratorInvalid).then(|| format!("http://{taken}"));
        if has(Kind::NameShared) || has(Kind::WorkerRefused) {
            options.mesh.name = if has(Kind::WorkerRefused) { "other" } else { ["n2", "n1"][self.index.min(1)] }.into();
        }
        options.mesh.version = if has(Kind::VersionsDiffer) { "0.0.1" } else { env!("CARGO_PKG_VERSION") }.into();
        let file = options.mesh.dir.join("registrations/damaged.json");
        // The file is absent, or the host is no member.
        let _ = os::outside(|| match has(Kind::RegistrationFailing) {
            true => fs::create_dir_all(file.with_file_name("")).and_then(|()| fs::write(file, "damaged")),
            false => fs::remove_file(file),
        });
    }

    pub(crate) fn kill_node(&mut self) {
        self.node.take().iter().for_each(|(pid, _)| os::kill(*pid));
    }

    /// Returns the result of a node that has ended by itself, once.
    pub(crate) fn reap(&mut self) -> Option<Result<(), String>> {
        let (pid, thread) = self.node.take_if(|(_, thread)| thread.is_finished())?;
        let result = thread.join().expect("a panic ends the run");
        os::kill(pid);
        Some(result)
    }

    pub(crate) fn is_member(&self) -> bool {
        os::outside(|| self.machine.roots.data.join("mesh/cluster.json").exists())
    }

    pub(crate) fn has_node(&self) -> bool {
        self.node.is_some() && !os::is_off(self.index)
    }

    pub(crate) fn call<R: client::Request>(&self, request: &R) -> Result<R::Response, String> {
        Client::local(&self.machine.roots.run).call(request).map_err(|error| text::error::chain(&error))
    }

    /// Returns the conditions as this node sees them. A worker that answers shows none.
    pub(crate) fn conditions(&self) -> Result<Vec<Condition>, String> {
        if self.is_worker { self.call(&request::Status).map(|_| Vec::new()) } else { self.call(&request::Conditions) }
    }

    pub(crate) fn shoal(&self, line: &str) -> Command {
        // Some mistakes have no command.
        if !line.is_empty() {
            self.log.say(&format!("{}$ shoal {line}", self.name));
        }
        Command::start(None, &self.machine.roots, line)
    }

    /// Keeps the present state of the disk for [`Self::restore_disk`].
    pub(crate) fn save_disk(&mut self) {
        self.saved_containers = self.machine.save();
        let data = &self.machine.roots.data;
        os::outside(|| copy_tree(data, &data.with_file_name("image"))).expect("the machine has space");
    }

    /// Replaces the host by an empty one of its name.
    pub(crate) fn replace(&mut self) {
        os::power_off(self.index);
        self.machine.restore(BTreeMap::new());
        os::outside(|| fs::remove_dir_all(&self.machine.roots.data)).expect("the host has files");
        load_image(&self.machine.roots, 0).expect("the disk works");
        os::sync(self.index);
    }

    pub(crate) fn restore_disk(&self) {
        self.machine.restore(self.saved_containers.clone());
        let data = &self.machine.roots.data;
        os::outside(|| copy_tree(&data.with_file_name("image"), data)).expect("the machine has space");
    }
}

/// Makes `to` equal to `from`. Folders that both have keep their inodes, as on a disk image.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(to)?.collect::<io::Result<Vec<_>>>()? {
        match entry.file_type()?.is_dir() {
            true if from.join(entry.file_name()).is_dir() => {}
            true => fs::remove_dir_all(entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        let target = to.join(entry.file_name());
        match entry.file_type()? {
            kind if kind.is_dir() => copy_tree(&entry.path(), &target)?,
            kind if kind.is_symlink() => std::os::unix::fs::symlink(fs::read_link(entry.path())?, target)?,
            kind if kind.is_file() => drop(fs::copy(entry.path(), target)?),
            _ => {}
        }
    }
    Ok(())
}

/// Runs a node as `mesh up` does.
fn run_node(
    options: cluster::Options,
    api: native::ApiListen,
    machine: Arc<Machine>,
    table: &Mutex<Option<p2p::Mesh>>,
    log: NodeLog,
) -> Result<(), Box<dyn std::error::Error>> {
    let roots = machine.roots.clone();
    let taken = api.address.parse().ok().filter(|_| machine.has(Kind::ConsulApiFailing));
    let (socket, tls, anonymous, names) = Default::default();
    let consul = taken.map(|address| consul::Listen { address, socket, tls, anonymous, names });
    let engine = Arc::new(Adapter::open(machine)?);
    let journal = Arc::new(Journal::open(base::Clock::start(), &options.mesh.dir));
    let filter = tracing_subscriber::filter::LevelFilter::from(log.1.level);
    let filter = tracing_subscriber::filter::Targets::new().with_default(filter).with_target("openraft", None);
    let _log = os::trace_to(tracing_subscriber::registry().with(journal.layer()).with(log.with_filter(filter)).into());
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.on_thread_park(os::note_worker);
    let runtime = builder.worker_threads(1).thread_stack_size(engine::WALK_STACK_BYTES).enable_all().build()?;
    let done = runtime.block_on(async {
        let listeners = native::Listeners::bind(&options.socket, &options.mesh.name, Some(api))?;
        let mut process = node::Process::start(options, listeners.tls_endpoint(), engine, journal).await?;
        let node::Features { shared, operations, storage, replicas, monitoring, discovery, teams, .. } =
            process.features().clone();
        // The former handle belongs to a node that never runs again.
        std::mem::forget(locked(table).replace(shared.mesh.clone()));
        tokio::spawn(note_kinds(shared.handle.clone()));
        let node = native::Node { shared, operations, storage, replicas, monitoring, teams };
        listeners.serve(node, Vec::new(), process.tasks_mut()).await?;
        consul::start(discovery, process.tasks_mut(), &roots, consul)?;
        Ok(process.run(std::future::pending(), |_, _| {}).await?)
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    done
}

async fn note_kinds(node: cluster::Handle) {
    let note =
        |core: &scheduler::core::Core, now| locked(&KINDS).extend(core.recent_conditions(now).all().map(|it| it.kind));
    while node.query(note).await.is_some() {
        tokio::time::sleep(NOTE_EVERY).await;
    }
}

impl Command {
    /// Runs the commands that `;` separates. One with `{1..120}` runs for each of these numbers,
    /// and the word `512KiB` stands for that many bytes. Without a `host`, no fault reaches their
    /// process, and it has no network.
    fn start(host: Option<usize>, roots: &engine::Roots, line: &str) -> Self {
        let root = roots.root().expect("the folders have one root");
        let word = |word: &str| if word == "512KiB" { "0".repeat(512 << 10).into() } else { word.into() };
        let words = |line: String| {
            Vec::from_iter(
                ["--root".into(), root.as_os_str().into()].into_iter().chain(line.split_whitespace().map(word)),
            )
        };
        let expand = |line: &str| match line.contains(RANGE) {
            true => Vec::from_iter((1..=120).map(|number| line.replace(RANGE, &number.to_string()))),
            false => vec![line.to_owned()],
        };
        let lines = Vec::from_iter(line.split(';').filter(|line| !line.is_empty()).flat_map(expand).map(words));
        let worst = |worst, code| if worst == ExitCode::SUCCESS { code } else { worst };
        let (pid, thread) = os::spawn(host, move || lines.into_iter().map(shoal::run).fold(ExitCode::SUCCESS, worst));
        Self { pid, thread }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Waits for its end, and returns its exit code and all that it has printed.
    pub(crate) fn wait(self) -> (u8, String) {
        let code = self.thread.join().expect("a panic ends the run");
        ((0..=u8::MAX).find(|number| ExitCode::from(*number) == code).unwrap_or(1), os::output(self.pid))
    }
}
