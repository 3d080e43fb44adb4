//! The three hosts and their services: sets them up, and injects and repairs faults.

use crate::mesh::disks::api;
use crate::mesh::rig::{self, Mesh, Node, PATIENCE};
use crate::observe::inbox::Inbox;
use crate::observe::programs::Server;
use crate::operator::clients::FLOATING;
use crate::operator::losses::RECEIVER;
use crate::operator::plan::{Command, Fault, Release, Service};
use crate::operator::stack::{self, LABEL, VOLUME};
use crate::operator::successes::{Successes, user};
use crate::operator::{postgres, registries};
use integration::{Cmd, Host, Scratch, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant, UNIX_EPOCH};

pub(crate) const NODES: usize = 3;
/// The time that a busy machine needs at most to start or repair the services.
pub(crate) const SLOW: Duration = Duration::from_secs(120);
/// The time for which the operator waits for a command that changes one service or node.
pub(crate) const WAIT: &str = "--wait --wait-timeout 12s";

/// The time for which the operator waits for a release.
const RELEASE_WAIT: &str = "--wait --wait-timeout 25s";
/// The size of each disk. Only used blocks take memory.
const DISK_MIB: u64 = 2048;

pub(crate) struct Site {
    pub(crate) inbox: Inbox,
    /// The outside registry, while it runs.
    outside: Option<Server>,
    pub(crate) mesh: Mesh,
    /// The indices of the nodes whose process runs.
    pub(crate) live: BTreeSet<usize>,
    /// The time of each host's latest boot.
    pub(crate) booted: [Instant; NODES],
    pub(crate) successes: Successes,
    /// The name and the token of the robot that pushes to the mesh's registry.
    pub(crate) login: String,
    /// The archive of the image that nginx has in the outside registry.
    pub(crate) nginx: PathBuf,
    files: Scratch,
    /// The latest number of a version, a secret or a user.
    number: u32,
    /// The events of each step.
    journal: RefCell<Vec<String>>,
    is_verbose: bool,
}

pub(crate) fn hosts(count: usize) -> Vec<(Host, &'static [&'static str])> {
    (0..count).map(|_| (Host::new("node").with_disk(DISK_MIB), &[][..])).collect()
}

impl Site {
    /// Starts an empty mesh.
    pub(crate) fn new(is_verbose: bool) -> Self {
        let mesh = Mesh::of(hosts(NODES));
        Self {
            inbox: Inbox::start(&mesh),
            outside: Some(registries::start_outside(&mesh)),
            mesh,
            live: (0..NODES).collect(),
            booted: [Instant::now(); NODES],
            successes: Successes::default(),
            login: String::new(),
            nginx: PathBuf::new(),
            files: Scratch::new("operator"),
            number: 1,
            journal: RefCell::new(vec!["--- set-up\n".to_owned()]),
            is_verbose,
        }
    }

    /// Deploys the shop, and turns every feature on.
    pub(crate) fn set_up(&mut self) {
        self.provide_images();
        let run = |line: &str, input: &str| self.shoal(0, line).input(input).deadline(SLOW).ok();
        for node in &self.mesh.nodes {
            run(&format!("node update --label-add {LABEL} {}", node.name), "");
        }
        let (line, input) = self.command_line(Command::AddUser, 0, self.number);
        run(&line, &input);
        run("secret create key -", &input);
        let receiver = format!("smtp://{}?to={RECEIVER}", self.mesh.client_address);
        run(&format!("alert receiver add ops {receiver} --group-wait 1s --group-interval 1s"), "");
        fs::write(self.key(), run("backup key", "")).expect("the scratch folder is writable");
        run("stack deploy -c - shop --wait-timeout 100s", &stack::file(&self.mesh, self.number, Release::Good, false));
        run(&format!("address add {} --service {}", self.mesh.on_lan(FLOATING), Service::Database.name()), "");
        self.successes = Successes::new(&self.mesh, self.number);
    }

    /// Fills both registries. The nodes have an earlier image under the tag of nginx.
    fn provide_images(&mut self) {
        let mesh = &self.mesh;
        let _ = self.shoal(0, "project create team").ok();
        self.login = format!("team/ci:{}", self.shoal(0, "robot create team/ci --role developer").ok().trim());
        let _ = self.shoal(0, &format!("registry enable --plain-http {}", registries::own(mesh))).ok();
        let database = postgres::archive_in(self.files.path());
        let [earlier, current] = stack::nginx_archives(self.files.path());
        let web = stack::image(mesh, Service::Web);
        registries::push(mesh, &earlier, &web, &[]);
        std::thread::scope(|scope| {
            for node in &mesh.nodes {
                scope.spawn(|| {
                    let _ = node.shoal(["load", "-i"]).arg(&database).deadline(SLOW).ok();
                    let _ = node.shoal(["pull", "-q", &web]).deadline(SLOW).ok();
                });
            }
        });
        registries::push(mesh, &current, &web, &[]);
        registries::await_own(mesh, &self.login, "");
        registries::push(mesh, rig::archive(), &stack::image(mesh, Service::App), &["--dest-creds", &self.login]);
        self.nginx = current;
    }

    pub(crate) fn shoal(&self, node: usize, line: &str) -> Cmd {
        self.mesh.nodes[node].shoal(line.split_whitespace())
    }

    /// Returns the file with the recovery key.
    pub(crate) fn key(&self) -> PathBuf {
        self.files.join("key")
    }

    /// Returns the names of the nodes whose kernel has the floating address.
    pub(crate) fn address_holders(&self) -> Vec<&str> {
        let args = ["-oneline", "addr", "show", "to", &self.mesh.on_lan(FLOATING).to_string()];
        let holders = self.mesh.nodes.iter().filter(|node| !node.host.cmd("ip").args(args).ok().is_empty());
        holders.map(|node| node.name.as_str()).collect()
    }

    pub(crate) fn begin_step(&self, title: &str) {
        self.journal.borrow_mut().push(String::new());
        self.log(&format!("--- {title}"));
    }

    /// Keeps an event of the present step, in case that fails.
    pub(crate) fn log(&self, text: &str) {
        let text = text.trim_end().replace('\n', "\n         ");
        if self.is_verbose {
            println!("{text}");
        }
        *self.journal.borrow_mut().last_mut().expect("the set-up has an entry") += &(text + "\n");
    }

    /// Returns the nodes that run a container of each of [`Service::ALL`].
    pub(crate) fn placement(&self) -> [Vec<usize>; 3] {
        let names: Vec<String> = (0..NODES).map(|node| self.shoal(node, "ps --format {{.Names}}").ok()).collect();
        Service::ALL.map(|service| (0..NODES).filter(|node| names[*node].contains(service.name())).collect())
    }

    /// Returns the database's node, the node of its standby, and the third one.
    pub(crate) fn roles(&self, placement: &[Vec<usize>; 3]) -> [usize; NODES] {
        let [home] = placement[0][..] else {
            panic!("the database must run on one node, but runs on {:?}", placement[0])
        };
        let node = &self.mesh.nodes[home];
        let standby = eventually("the database has a standby", PATIENCE, || {
            let view = api(node, "volumes");
            let volumes = view["volumes"].as_array()?;
            let volume = volumes.iter().find(|it| it["name"] == VOLUME && it["node_name"] == *node.name)?;
            self.mesh.nodes.iter().position(|other| volume["standby"]["node"] == *other.name)
        });
        [home, standby, (0..NODES).find(|other| ![home, standby].contains(other)).expect("there are three nodes")]
    }

    pub(crate) fn back_up(&self) {
        let backup = self.shoal(0, "backup mesh create --without-keys -").ok();
        fs::write(self.files.join("backup"), backup).expect("the scratch folder is writable");
    }

    /// Keeps images of the disks of `nodes`. Waits for the next standby copy, because nothing else
    /// tells such an image from a power cut.
    pub(crate) fn save_disks(&self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.mesh.nodes[*node].host.disk().save());
        let saved_ms = UNIX_EPOCH.elapsed().expect("it is after 1970").as_millis();
        let is_later =
            |volume: &serde_json::Value| volume["standby"]["as_of_ms"].as_u64().map(u128::from) > Some(saved_ms);
        eventually("the standby is newer than the images", SLOW, || {
            api(&self.mesh.nodes[0], "volumes")["volumes"].as_array()?.iter().any(is_later).then_some(())
        });
    }

    /// Removes the old copies of the database's volume, once their nodes have renamed them.
    pub(crate) fn remove_old_volumes(&self) {
        let folder = |node: &Node| node.host.disk().path().join("volumes");
        eventually("only the home has a volume of the database's name", PATIENCE, || {
            (self.mesh.nodes.iter().filter(|node| folder(node).join(VOLUME).exists()).count() == 1).then_some(())
        });
        for (index, node) in self.mesh.nodes.iter().enumerate() {
            for entry in fs::read_dir(folder(node)).into_iter().flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                if name.starts_with(VOLUME) && name != VOLUME {
                    let outcome = self.shoal(index, &format!("volume rm {}:{name}", node.name)).run();
                    self.log(&format!("volume rm {}:{name}: {} {}", node.name, outcome.status, outcome.stderr));
                }
            }
        }
    }

    /// Waits until `nodes` reach each other and have the same table.
    pub(crate) fn await_agreement(&self, nodes: &[usize]) {
        eventually("the nodes have the same table", 2 * PATIENCE, || {
            let states: Vec<_> = nodes.iter().map(|node| self.mesh.nodes[*node].json(&["mesh", "status"])).collect();
            let agrees = |state: &serde_json::Value| {
                state["root"] == states[0]["root"] && state["alive"].as_u64() >= Some(nodes.len() as u64)
            };
            states.iter().all(agrees).then_some(())
        });
    }

    /// Acknowledges all write conflicts, which keeps the versions that won.
    pub(crate) fn resolve_conflicts(&self) {
        for conflict in self.mesh.nodes[0].json(&["mesh", "conflicts", "ls"]).as_array().into_iter().flatten() {
            let _ = self.shoal(0, "mesh conflicts resolve").args(conflict["id"].as_str()).run();
        }
    }

    pub(crate) fn next_number(&mut self) -> u32 {
        self.number += 1;
        self.number
    }

    /// Returns the arguments and the input of `command`. A drain or a change of labels applies to
    /// `node`. `number` is that of the version, the secret or the user.
    pub(crate) fn command_line(&self, command: Command, node: usize, number: u32) -> (String, String) {
        let node = &self.mesh.nodes[node].name;
        let line = match command {
            Command::Update(service, release, flags) => {
                let image = match release {
                    Release::MissingImage => "localhost/missing:1".to_owned(),
                    _ => stack::image(&self.mesh, service),
                };
                let deadline = if release == Release::Good { "60s" } else { "8s" };
                format!(
                    "service update {} --image {image} --env-add RELEASE={release:?} --env-add VERSION={number} \
                     --rollout-strategy rolling --update-deadline {deadline} {flags} {WAIT}",
                    service.name(),
                )
            }
            Command::Rollback(service) => format!("service rollback {} {WAIT}", service.name()),
            Command::Drain(flag) => format!("node drain {node} {flag} {WAIT}"),
            Command::RemoveLabel => format!("node update --label-rm tier {node}"),
            Command::Restore => format!("backup mesh restore --without-keys {}", self.files.join("backup").display()),
            Command::Down(flag) => format!("mesh down {flag}"),
            Command::Deploy(release) | Command::Canary(release) => {
                let file = stack::file(&self.mesh, number, release, matches!(command, Command::Canary(_)));
                return (format!("stack deploy -c - shop {RELEASE_WAIT}"), file);
            }
            Command::Rotate => format!("secret update key - {RELEASE_WAIT}"),
            Command::AddUser => format!("user create {} --password-stdin", user(number)),
            Command::RemoveUser => format!("user rm {}", user(number)),
            Command::TwoDeploys | Command::PromoteStandby | Command::PromoteCanary | Command::Chore => {
                panic!("{command:?} has no line of its own")
            }
        };
        // A password has at least eight characters.
        (line, format!("{number:08}"))
    }

    /// Follows a `mesh down` that began at `began`. The node has not counted as live since then.
    pub(crate) fn end_stop(&mut self, index: usize, began: Instant, reboots: bool) {
        if reboots && self.booted[index] < began {
            self.mesh.nodes[index].host.power_off();
        } else if self.shoal(index, "mesh status").run().status.success() {
            self.live.insert(index);
        }
    }

    pub(crate) fn inject(&mut self, fault: Fault, index: usize) {
        let node = &self.mesh.nodes[index];
        let disk = node.host.disk();
        match fault {
            Fault::FullDisk => disk.fill(),
            Fault::HungDisk => disk.freeze(),
            Fault::ReadOnlyDisk => disk.make_read_only(),
            Fault::FlippedBit => damage_table(node, |bytes| {
                let text = b"in Good";
                let starts: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(text)).collect();
                assert!(!starts.is_empty(), "the table does not contain the services' scripts");
                starts.iter().for_each(|start| bytes[start + text.len() - 1] |= 1);
            }),
            Fault::DamagedTable => damage_table(node, |bytes| bytes.truncate(bytes.len() / 2)),
            Fault::MissingVolumes => {
                node.host.power_off();
                fs::rename(disk.path().join("volumes"), disk.path().join("unmounted")).expect("the host has volumes");
                disk.flush();
                self.boot(index);
            }
            Fault::OldImageAtOnce => {
                node.host.return_to_saved_disk();
                self.boot(index);
                // A command on the old table would conflict with the changes since the image.
                self.await_agreement(&Vec::from_iter(self.live.iter().copied()));
            }
            Fault::PowerCut | Fault::OldImage => {
                node.host.power_off();
                self.live.remove(&index);
            }
            Fault::PowerCutOfAll => {
                std::thread::scope(|scope| {
                    for node in &self.mesh.nodes {
                        scope.spawn(|| node.host.power_off());
                    }
                });
                self.live.clear();
                self.boot(index);
            }
            Fault::KilledNode => {
                kill(Pid::from_raw(node.agent()), Signal::SIGKILL).expect("the node runs");
                self.live.remove(&index);
            }
            Fault::Partition => {
                drop_packets(node, fault, &format!("ip saddr != {0} ip daddr != {0}", self.mesh.client_address))
            }
            Fault::BrokenLink => {
                let ends = format!("{{ {}, {} }}", node.address, self.mesh.nodes[(index + 1) % NODES].address);
                drop_packets(node, fault, &format!("ip saddr {ends} ip daddr {ends}"));
            }
            Fault::RegistryOutage => drop(self.outside.take()),
            Fault::ClosedOverlayPort => drop_packets(node, fault, &format!("ip daddr {} udp dport 4790", node.address)),
            Fault::FrozenProxy => {
                eventually("the proxy runs", PATIENCE, || signal_proxy(node, Signal::SIGSTOP));
            }
        }
    }

    /// Removes the cause of a fault. Nodes that are not live still need [`Self::boot`].
    pub(crate) fn repair(&mut self, fault: Fault, index: usize) {
        let node = &self.mesh.nodes[index];
        let disk = node.host.disk();
        match fault {
            Fault::FullDisk => disk.free(),
            Fault::HungDisk => disk.thaw(),
            Fault::ReadOnlyDisk => {
                node.host.power_off();
                self.live.remove(&index);
            }
            Fault::OldImage => node.host.return_to_saved_disk(),
            Fault::RegistryOutage => self.outside = Some(registries::start_outside(&self.mesh)),
            Fault::MissingVolumes => {
                // Like a late mount, this hides all that was written to the folder meanwhile.
                // The node may create the folder again for a standby copy at any moment.
                eventually("the folder is back", PATIENCE, || {
                    let _ = fs::remove_dir_all(disk.path().join("volumes"));
                    fs::rename(disk.path().join("unmounted"), disk.path().join("volumes")).ok()
                });
                disk.flush();
            }
            // These fail if a power cut has already removed the rules or the process.
            Fault::Partition | Fault::BrokenLink | Fault::ClosedOverlayPort => {
                let _ = node.host.cmd("nft").arg(format!("delete table ip {fault:?}")).run();
            }
            Fault::FrozenProxy => _ = signal_proxy(node, Signal::SIGCONT),
            Fault::FlippedBit
            | Fault::DamagedTable
            | Fault::PowerCut
            | Fault::PowerCutOfAll
            | Fault::KilledNode
            | Fault::OldImageAtOnce => {}
        }
    }

    pub(crate) fn boot(&mut self, index: usize) {
        let node = &self.mesh.nodes[index];
        node.host.power_on();
        node.up(None);
        self.live.insert(index);
        self.booted[index] = Instant::now();
    }

    /// Returns the mails, the state of each node, and the events of the last two steps.
    pub(crate) fn evidence(&self) -> String {
        self.thaw();
        let journal = self.journal.borrow();
        keep("events", &journal.concat());
        let mut mails = self.inbox.subjects(RECEIVER);
        mails.drain(..mails.len().saturating_sub(20));
        let events = journal[journal.len().saturating_sub(2)..].concat();
        format!("--- last mails\n{}\n{}{events}", mails.join("\n"), evidence(&self.mesh, "site"))
    }

    fn thaw(&self) {
        self.mesh.nodes.iter().for_each(|node| node.host.disk().thaw());
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.thaw();
        // A regular stop would hand the database over.
        self.mesh.nodes.iter().for_each(Node::kill);
    }
}

/// Returns each node's view of the mesh and the end of its log. Keeps the whole logs as files whose
/// names begin with `title`.
pub(crate) fn evidence(mesh: &Mesh, title: &str) -> String {
    let lines = [
        "mesh doctor",
        "node ls",
        "stack history shop",
        "mesh conflicts ls",
        "service ps --no-trunc shop_db shop_app",
        "volume ls",
        "lock status",
        "address ls",
        "ps -a",
        "grep -n 10 service:shop_db",
    ];
    let mut text = String::new();
    for node in &mesh.nodes {
        for line in lines {
            let outcome = node.shoal(line.split(' ')).attempt();
            let output = outcome.map_or_else(|error| error, |outcome| outcome.stdout + &outcome.stderr);
            text += &format!("--- {title} {}: {line}\n{output}", node.name);
        }
        // A power cut can leave zeros in a log.
        let log = fs::read(node.host.root().join("data/mesh/node.log")).unwrap_or_default();
        let log = String::from_utf8_lossy(&log).replace('\0', "");
        let path = keep(&format!("{title}-{}", node.name), &log);
        let end: Vec<&str> = log.lines().skip(log.lines().count().saturating_sub(40)).collect();
        text += &format!("--- {title} {}: end of {}\n{}\n", node.name, path.display(), end.join("\n"));
    }
    text
}

/// Writes a log to a folder that outlasts the test.
fn keep(name: &str, log: &str) -> PathBuf {
    let folder = std::env::temp_dir().join(format!("operator-{}", std::process::id()));
    let path = folder.join(format!("{name}.log"));
    fs::create_dir_all(&folder).and_then(|()| fs::write(&path, log)).expect("the temporary folder is writable");
    path
}

/// Stops the node, changes its table file and starts it again.
fn damage_table(node: &Node, damage: impl FnOnce(&mut Vec<u8>)) {
    node.terminate();
    let path = node.host.root().join("data/mesh/table.redb");
    let mut bytes = fs::read(&path).expect("the node has a table");
    damage(&mut bytes);
    fs::write(&path, bytes).expect("the disk is writable");
    node.up(None);
}

/// Drops the packets on the host's `eth0` that match `filter`, in a table named after `fault`.
fn drop_packets(node: &Node, fault: Fault, filter: &str) {
    let rules = format!(
        "table ip {fault:?} {{
            chain arriving {{ type filter hook prerouting priority -400; iifname eth0 {filter} drop; }}
            chain leaving {{ type filter hook postrouting priority 400; oifname eth0 {filter} drop; }}
        }}\n"
    );
    let _ = node.host.cmd("nft").args(["-f", "-"]).input(rules).ok();
}

/// Sends a signal to the proxy in the host's network namespace.
fn signal_proxy(node: &Node, signal: Signal) -> Option<()> {
    kill(Pid::from_raw(node.process("shoal-edge")?), signal).ok()
}
