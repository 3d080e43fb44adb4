//! Prints what an engine or a disk does. `integration/suites/contract.rs` expects the same lines
//! from the models as from the real ones.

use crate::machine::{Adapter, Machine};
use crate::mesh::{IMAGE, REGISTRIES};
use crate::os::{self, DiskFault};
use access::directory::policy::ContainerPolicy;
use container::{Mount, MountKind};
use host::traits::{Engine, Term};
use kernel::time::since_boot;
use scheduler::workload::{InstanceConfig, Observed};
use service::{InstanceLease, Phase};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

const NODE: &str = "node";
/// The behaviour of the modelled containers, as far as it is compared.
const SCRIPT: &str =
    r#"trap "exit 0" TERM; [ "$RELEASE" = crashing ] && sleep 1 && exit 1; while sleep 0.1; do :; done"#;
const CHANGE_WITHIN: Duration = Duration::from_secs(30);
const LEASE: Duration = Duration::from_secs(8);
/// The time after which an operation on a disk counts as hung.
const HUNG_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Contract {
    Engine,
    /// Writes the files that the other contracts of a disk use
    Files,
    FullDisk,
    ReadOnlyDisk,
    HungDisk,
}

type Operation = fn(&Path) -> io::Result<()>;

/// Each gets a file of its own, of 8 KiB.
const OPERATIONS: &[(&str, Operation)] = &[
    ("read", |file| fs::read(file).map(drop)),
    ("list", |file| fs::read_dir(file.with_file_name("."))?.try_for_each(|entry| entry.map(drop))),
    ("open", |file| File::options().write(true).open(file).map(drop)),
    ("overwrite", |file| File::options().write(true).open(file)?.write_all_at(b"new", 0)),
    ("append", |file| File::options().append(true).open(file)?.write_all(&vec![1; 1 << 20])),
    ("create", |file| File::create(file.with_extension("new")).map(drop)),
    ("create-folder", |file| fs::create_dir(file.with_extension("new"))),
    ("create-existing-folder", |file| fs::create_dir(file)),
    ("rename", |file| fs::rename(file, file.with_extension("new"))),
    ("remove-missing", |file| fs::remove_file(file.with_extension("new"))),
    ("sync", |file| File::open(file)?.sync_all()),
    // These come last, because they free space.
    ("truncate", |file| File::options().write(true).open(file)?.set_len(0)),
    ("remove", |file| fs::remove_file(file)),
];

impl Contract {
    /// Runs on the real engine and disk of the host with this root.
    pub(crate) fn on_host(self, root: &Path) -> io::Result<()> {
        let roots = engine::Roots::below(root);
        match self {
            Self::Engine => probe_engine(&replicas::adapter::Host::open(&roots).map_err(io::Error::other)?),
            Self::Files => write_files(&roots.data)?,
            Self::FullDisk | Self::ReadOnlyDisk | Self::HungDisk => probe_disk(&roots.data),
        }
        Ok(())
    }

    /// Runs on the first host of the model.
    pub(crate) fn on_model(self, top: &Path) -> io::Result<()> {
        fs::write(top.join(REGISTRIES), "")?;
        let machine = Machine::new(top, 0, Arc::default());
        machine.boot();
        let data = machine.roots.data.clone();
        let fault = match self {
            Self::Engine => {
                probe_engine(&Adapter::open(machine).map_err(io::Error::other)?);
                return Ok(());
            }
            Self::Files => return Ok(()),
            Self::FullDisk => DiskFault::Full,
            Self::ReadOnlyDisk => DiskFault::ReadOnly,
            Self::HungDisk => DiskFault::Hung,
        };
        write_files(&data)?;
        os::set_disk(0, Some(fault));
        probe_disk(&data);
        Ok(())
    }
}

fn write_files(folder: &Path) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    OPERATIONS.iter().try_for_each(|(name, _)| kernel::file::replace(&folder.join(name), &[1; 8_192]))
}

fn probe_disk(folder: &Path) {
    let mut deadline = since_boot() + HUNG_AFTER;
    for (name, operation) in OPERATIONS {
        let (sender, answer) = mpsc::channel();
        let file = folder.join(name);
        std::thread::spawn(move || sender.send(operation(&file)));
        let outcome = answer.recv_timeout(deadline.saturating_sub(since_boot()));
        // The first operation that hangs has shown the fault, so the later ones wait briefly.
        deadline = since_boot() + if outcome.is_ok() { HUNG_AFTER } else { HUNG_AFTER / 5 };
        println!("= {name}: {:?}", outcome.map(|result| result.map_err(|error| error.kind())).ok());
    }
    println!("= end");
}

fn instance(id: &str, release: &str) -> InstanceConfig {
    let mut row = testnode::samples::service_row(IMAGE, None);
    let container = &mut row.spec.template.container;
    container.args = ["sh", "-c", SCRIPT].map(str::to_owned).into();
    container.env.push(format!("RELEASE={release}"));
    container
        .mounts
        .extend((id == "database").then(|| Mount::new(MountKind::Volume, "data", "/data").expect("it is valid")));
    let mut instance = testnode::samples::row(id, NODE, Phase::Starting);
    instance.image = IMAGE.to_owned();
    let lease = InstanceLease { time_ms: 15_000, token: Some(1), waits_for: None };
    instance.lease = (id == "single").then(|| Box::new(lease));
    let facts = cluster::options::facts(&testnode::options(Path::new("")));
    InstanceConfig::new(instance, row.accept().expect("the row is valid"), facts)
}

fn probe_engine(engine: &dyn Engine) {
    let say = |what: &str, outcome: &dyn std::fmt::Debug| println!("= {what}: {outcome:?}");
    let start = |config: &InstanceConfig| engine.start(config, &[], &ContainerPolicy::default()).map_err(drop);
    let states = |node: &str| {
        let state = |(instance, _, observed)| match observed {
            Observed::Running { .. } => format!("{instance} runs"),
            Observed::Ended { code, .. } => format!("{instance} has ended with {code:?}"),
            Observed::Fenced { .. } => format!("{instance} is fenced"),
            other => format!("{instance} is {other:?}"),
        };
        Vec::from_iter(engine.list(node, None).expect("the engine works").replicas.into_iter().map(state))
    };
    let (sender, changes) = mpsc::channel();
    engine.watch(Box::new(move |_| sender.send(()).is_ok())).expect("the engine works");
    // Only the watcher wakes it, as it does a node.
    let await_end = |what: &str| {
        while states(NODE).iter().any(|state| state.ends_with("runs")) && changes.recv_timeout(CHANGE_WITHIN).is_ok() {}
        say(what, &states(NODE));
    };

    let database = instance("database", "good");
    let id = start(&database).expect("the container starts");
    say("a second start finds the container", &(start(&database).as_ref() == Ok(&id)));
    say("after the start", &(states(NODE), states("another node")));
    say("a held volume is in use", &engine.hold_volume("data", Some("n2")).ok());
    // The program needs a moment to catch the signal.
    std::thread::sleep(Duration::from_secs(1));
    say("stop, twice", &[(); 2].map(|()| engine.stop(&id, 10_000).is_ok()));
    await_end("after the stop");
    say("a held volume is in use", &engine.hold_volume("data", Some("n2")).ok());
    say("the removal of its volume succeeds", &engine.remove_volume("data").is_ok());
    say("remove, twice", &[(); 2].map(|()| engine.remove(&id).is_ok()));
    say("it is gone", &engine.list(NODE, Some(std::slice::from_ref(&id))).map(|listing| listing.gone.len()).ok());
    say("a stop of nothing succeeds", &engine.stop(&id, 0).is_ok());
    say("a start with a held volume succeeds", &start(&database).is_ok());
    say("after that start", &(states(NODE), engine.has_volume("data").ok()));

    let id = start(&instance("crashing", "crashing")).expect("the container starts");
    await_end("after a crash");
    engine.remove(&id).expect("it has ended");

    let single = instance("single", "good");
    let lease = scheduler::lease::guard_of(&single.instance).expect("it has a lease");
    let term = || Term { end: since_boot() + LEASE, notice: Duration::ZERO };
    say("an unknown lease is extended", &engine.extend_lease(&lease, term().end).ok());
    say("a lease begins", &engine.begin_lease(&lease, term()).ok());
    say("a start with a lease succeeds", &start(&single).is_ok());
    say("a lease is extended", &engine.extend_lease(&lease, term().end).ok());
    await_end("after the lease");
    say(
        "it is extended or begins again",
        &[engine.extend_lease(&lease, term().end).ok(), engine.begin_lease(&lease, term()).ok()],
    );
    say("a start after the lease succeeds", &start(&single).is_ok());
    let count = || engine.leases().map(|all| all.len()).ok();
    say("the leases before and after its end", &(count(), engine.end_lease(&lease).is_ok(), count()));
    println!("= end");
}
