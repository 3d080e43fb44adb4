//! The three hosts and their services: sets them up, and injects and repairs faults.

use crate::mesh::rig::{self, Mesh, Node, PATIENCE};
use crate::operator::clients::{DATABASE_PORT, ROUTE_HOST, WEB_PORT};
use crate::operator::plan::{Command, Fault, Release, Service};
use crate::operator::postgres;
use integration::{Cmd, Host, Scratch, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

pub(crate) const NODES: usize = 3;
/// The node label that both services require.
pub(crate) const LABEL: &str = "tier=app";
/// The time that a busy machine needs at most to start or repair the services.
pub(crate) const SLOW: Duration = Duration::from_secs(120);

/// The size of each disk. Only used blocks take memory.
const DISK_MIB: u64 = 2048;
/// The time for which the operator waits for a command.
const WAIT: &str = "--wait --wait-timeout 12s";
/// The start of both services' scripts, which acts out a bad release.
const PROLOGUE: &str = "set -e
case $RELEASE in Good) ;; NeverReady) trap exit INT TERM; sleep 9999 & wait ;; *) echo bad release; exit 1 ;; esac";

pub(crate) struct Site {
    pub(crate) mesh: Mesh,
    /// The indices of the nodes whose process runs.
    pub(crate) live: BTreeSet<usize>,
    /// The time of each host's latest boot.
    pub(crate) booted: [Instant; NODES],
    files: Scratch,
    releases: u32,
}

impl Site {
    pub(crate) fn new() -> Self {
        let mesh = Mesh::of((0..NODES).map(|_| (Host::new("node").with_disk(DISK_MIB), &[][..])).collect());
        let site = Self {
            mesh,
            live: (0..NODES).collect(),
            booted: [Instant::now(); NODES],
            files: Scratch::new("operator"),
            releases: 0,
        };
        let _ = site.shoal(0, "load -i").arg(postgres::archive_in(site.files.path())).deadline(SLOW).ok();
        for node in &site.mesh.nodes {
            let _ = site.shoal(0, &format!("node update --label-add {LABEL} {}", node.name)).ok();
        }
        let flags =
            format!("-p {DATABASE_PORT}:5432 -u 1000 --stop-signal INT --mount type=volume,source=data,target=/data");
        site.create(Service::Database, &flags, "pg_isready -h 127.0.0.1 -U postgres", postgres::START);
        let flags = format!("-p {WEB_PORT}:8000 --replicas 2");
        site.create(Service::Web, &flags, "wget -q -O /dev/null http://127.0.0.1:8000/", "exec probe serve 8000");
        let _ = site.shoal(0, &format!("route add {ROUTE_HOST} --service web:8000 --tls off")).ok();
        site
    }

    fn create(&self, service: Service, flags: &str, check: &str, script: &str) {
        let line = format!(
            "service create --name {} {flags} -e RELEASE=Good --constraint node.labels.{} --restart-delay 1s \
             --stop-grace-period 3s --update-monitor 1s --rollback-monitor 1s --health-interval 5s \
             --health-start-period 5m --health-start-interval 500ms --health-cmd",
            service.name(),
            LABEL.replace('=', "=="),
        );
        let script = format!("{PROLOGUE}\n{script}");
        let outcome = self.shoal(0, &line).args([check, image(service), "sh", "-c", &script]).deadline(SLOW).attempt();
        assert!(outcome.as_ref().is_ok_and(|outcome| outcome.status.success()), "{outcome:?}\n{}", self.evidence());
    }

    pub(crate) fn shoal(&self, node: usize, line: &str) -> Cmd {
        self.mesh.nodes[node].shoal(line.split_whitespace())
    }

    /// Returns the nodes that run a container of `service`.
    pub(crate) fn hosts_of(&self, service: Service) -> Vec<usize> {
        let line = format!("ps -q --filter label=shoal.service={}", service.name());
        (0..NODES).filter(|node| !self.shoal(*node, &line).ok().trim().is_empty()).collect()
    }

    pub(crate) fn back_up(&self) {
        let backup = self.shoal(0, "mesh backup --without-keys -").ok();
        fs::write(self.files.join("backup"), backup).expect("the scratch folder is writable");
    }

    /// Acknowledges all write conflicts, which keeps the versions that won.
    pub(crate) fn resolve_conflicts(&self) {
        for conflict in self.mesh.nodes[0].json(&["mesh", "conflicts", "ls"]).as_array().into_iter().flatten() {
            let _ = self.shoal(0, "mesh conflicts resolve").args(conflict["id"].as_str()).run();
        }
    }

    /// Returns the arguments of `command`. A drain or a change of labels applies to `node`.
    pub(crate) fn command_line(&mut self, command: Command, node: usize) -> String {
        let node = &self.mesh.nodes[node].name;
        match command {
            Command::Update(service, release, flags) => {
                self.releases += 1;
                let image = if release == Release::MissingImage { "localhost/missing:1" } else { image(service) };
                let deadline = if release == Release::Good { "60s" } else { "8s" };
                format!(
                    "service update {} --image {image} --env-add RELEASE={release:?} --env-add VERSION={} \
                     --update-deadline {deadline} {flags} {WAIT}",
                    service.name(),
                    self.releases,
                )
            }
            Command::Rollback(service) => format!("service rollback {} {WAIT}", service.name()),
            Command::Drain(flag) => format!("node drain {node} {flag} {WAIT}"),
            Command::RemoveLabel => format!("node update --label-rm tier {node}"),
            Command::Restore => format!("mesh restore --without-keys {}", self.files.join("backup").display()),
        }
    }

    pub(crate) fn inject(&mut self, fault: Fault, index: usize) {
        let node = &self.mesh.nodes[index];
        let disk = node.host.disk();
        match fault {
            Fault::FullDisk => disk.fill(),
            Fault::FrozenDisk => disk.freeze(),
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
            Fault::PowerCut => {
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
            Fault::ClosedOverlayPort => drop_packets(node, fault, &format!("ip daddr {} udp dport 4790", node.address)),
            Fault::FrozenProxy => {
                eventually("the proxy runs", PATIENCE, || signal_proxy(node, Signal::SIGSTOP));
            }
        }
    }

    /// Removes the cause of a fault. Nodes that are not live still need [`Self::boot`].
    pub(crate) fn repair(&self, fault: Fault, index: usize) {
        let node = &self.mesh.nodes[index];
        let disk = node.host.disk();
        match fault {
            Fault::FullDisk => disk.free(),
            Fault::FrozenDisk => disk.thaw(),
            Fault::MissingVolumes => {
                // Like a late mount, this hides all that was written to the folder meanwhile.
                let _ = fs::remove_dir_all(disk.path().join("volumes"));
                fs::rename(disk.path().join("unmounted"), disk.path().join("volumes")).expect("the folder was moved");
                disk.flush();
            }
            // These two fail if a power cut has already removed the rules or the process.
            Fault::Partition | Fault::ClosedOverlayPort => {
                let _ = node.host.cmd("nft").arg(format!("delete table ip {fault:?}")).run();
            }
            Fault::FrozenProxy => _ = signal_proxy(node, Signal::SIGCONT),
            Fault::FlippedBit | Fault::DamagedTable | Fault::PowerCut | Fault::PowerCutOfAll | Fault::KilledNode => {}
        }
    }

    pub(crate) fn boot(&mut self, index: usize) {
        let node = &self.mesh.nodes[index];
        node.host.power_on();
        node.up(None);
        self.live.insert(index);
        self.booted[index] = Instant::now();
    }

    /// Returns each node's view of the mesh and the end of its log. Thaws all disks first.
    pub(crate) fn evidence(&self) -> String {
        self.thaw();
        let mut text = String::new();
        for (index, node) in self.mesh.nodes.iter().enumerate() {
            let lines = [
                "mesh doctor",
                "node ls",
                "service ps --no-trunc postgres web",
                "ps -a",
                "grep -n 10 service:postgres",
            ];
            let log = Cmd::new("tail").args(["-n", "60"]).arg(node.host.root().join("data/mesh/node.log"));
            for (title, command) in lines.map(|line| (line, self.shoal(index, line))).into_iter().chain([("log", log)])
            {
                let output = command.attempt().map_or_else(|error| error, |outcome| outcome.stdout + &outcome.stderr);
                text += &format!("--- {}: {title}\n{output}", node.name);
            }
        }
        // A power cut can leave zeros in a log.
        text.replace('\0', "")
    }

    fn thaw(&self) {
        self.mesh.nodes.iter().for_each(|node| node.host.disk().thaw());
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.thaw();
    }
}

fn image(service: Service) -> &'static str {
    match service {
        Service::Database => postgres::IMAGE,
        Service::Web => rig::IMAGE,
    }
}

/// Stops the node, changes its table file and starts it again.
fn damage_table(node: &Node, damage: impl FnOnce(&mut Vec<u8>)) {
    let _ = node.shoal(["mesh", "down"]).ok();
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
    let pids = Cmd::new("ip").args(["netns", "pids", &node.host.netns]).ok();
    let is_proxy =
        |pid: &&str| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "shoal-edge\n");
    kill(Pid::from_raw(pids.split_whitespace().find(is_proxy)?.parse().ok()?), signal).ok()
}
