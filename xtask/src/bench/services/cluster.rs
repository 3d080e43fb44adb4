//! Hosts on a bridge that run one contender, and a client that requests the services' pages.

use super::swarm;
use crate::bench::engine::processes::Process;
use crate::bench::mesh::rig::{Node, Rig, pids, until};
use crate::bench::network::lan::output;
use crate::bench::observe::rig::{IMAGE, pack_busybox, read};
use crate::shell::Result;
use serde_json::{Map, Value, json};
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The published port of service 0. The following ones lie below the ephemeral ports.
const FIRST_PORT: u16 = 20_000;
/// The longest wait for a cluster. Swarm needs minutes for hundreds of services.
pub(super) const PATIENCE: Duration = Duration::from_secs(1_200);
/// The client's timeout for a connection. A time until all answer appears longer by up to this.
const CONNECT_WITHIN: Duration = Duration::from_millis(250);
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// A way to run the services, with the path of its command line program.
pub(crate) enum Contender {
    Mesh(PathBuf),
    /// `shoal run` on hosts without a node.
    Plain(PathBuf),
    Swarm(PathBuf),
}

/// The hosts of one contender. Their processes, containers and files are removed on drop.
pub(crate) struct Cluster<'a> {
    contender: &'a Contender,
    /// The first host is the client.
    pub(crate) rig: Rig,
    /// The number of hosts that have power, without the client.
    live: usize,
}

impl<'a> Cluster<'a> {
    /// Starts `contender` on `count` hosts that all have the image.
    pub(crate) fn new(contender: &'a Contender, count: u16) -> Result<Self> {
        Self::with_config(contender, count, "")
    }

    /// Like [`Self::new`], with settings for each host's `config.toml`.
    pub(super) fn with_config(contender: &'a Contender, count: u16, config: &str) -> Result<Self> {
        let (Contender::Mesh(program) | Contender::Plain(program) | Contender::Swarm(program)) = contender;
        let live = usize::from(count);
        let mut rig = Rig::on_lan(1 + live)?;
        for node in &mut rig.nodes[1..] {
            node.program.clone_from(program);
            node.unshare_mounts()?;
            let file = format!("{}/config.toml", node.visible_root());
            let text = format!("version = 1\n{config}");
            fs::write(&file, text).map_err(|error| format!("failed to write {file}: {error}"))?;
        }
        let cluster = Self { contender, rig, live };
        pack_busybox(&cluster.path(""))?;
        match contender {
            Contender::Mesh(_) => cluster.start_mesh()?,
            Contender::Plain(_) => {}
            Contender::Swarm(_) => swarm::start(cluster.nodes(), false)?,
        }
        for node in cluster.nodes() {
            node.shoal(&["import", &cluster.path("image.tar"), IMAGE])?;
        }
        Ok(cluster)
    }

    fn start_mesh(&self) -> Result<()> {
        let nodes = self.nodes();
        let mut token = None;
        for node in nodes {
            output(&mut node.up_command(token.as_deref()))?;
            token = nodes[0].shoal(&["mesh", "token", "create"])?.split_whitespace().last().map(str::to_owned);
        }
        let is_complete = until(PATIENCE, || nodes.iter().all(|node| node.alive() == Some(nodes.len())));
        is_complete.then_some(()).ok_or_else(|| "failed to form the mesh: a member is missing".to_owned())
    }

    /// Returns the hosts that have power, without the client.
    pub(crate) fn nodes(&self) -> &[Node] {
        &self.rig.nodes[1..=self.live]
    }

    fn path(&self, name: &str) -> String {
        self.rig.folder.join(name).to_string_lossy().into_owned()
    }

    /// Cuts the power of the last host.
    pub(super) fn power_off(&mut self) -> Result<()> {
        self.rig.power_off(&[self.live])?;
        self.live -= 1;
        Ok(())
    }

    /// Deploys the services `STACK_s0`, `STACK_s1` and so on. Returns the seconds until all answer.
    pub(super) fn deploy(&self, stack: &str, count: u16) -> Result<f64> {
        self.time_answers(count, || match self.contender {
            Contender::Mesh(_) => self.deploy_stack(stack, count, service, &[]),
            Contender::Swarm(_) => self.deploy_stack(
                stack,
                count,
                |port| swarm::service(service(port), port),
                &["--resolve-image", "never"],
            ),
            Contender::Plain(_) => (0..count).try_for_each(|number| {
                let publish = format!("{}:80", FIRST_PORT + number);
                self.node_for(number).shoal(&[&["run", "-d", "-p", &publish, IMAGE], &COMMAND[..]].concat()).map(drop)
            }),
        })
    }

    fn deploy_stack(&self, stack: &str, count: u16, service: fn(u16) -> Value, flags: &[&str]) -> Result<()> {
        let services: Map<_, _> =
            (0..count).map(|number| (format!("s{number}"), service(FIRST_PORT + number))).collect();
        let file = self.path("compose.yaml");
        let text = format!("{:#}", json!({ "services": services }));
        fs::write(&file, text).map_err(|error| format!("failed to write {file}: {error}"))?;
        self.nodes()[0].shoal(&[&["stack", "deploy", "-c", &file], flags, &[stack]].concat()).map(drop)
    }

    /// Runs `action`, and returns the seconds from its start until `count` services have answered.
    ///
    /// The client waits for one service after the other, so that it uses little CPU time.
    pub(super) fn time_answers(&self, count: u16, action: impl FnOnce() -> Result<()>) -> Result<f64> {
        let began = Instant::now();
        let has_failed = AtomicBool::new(false);
        let client = || {
            self.rig.nodes[0].enter()?;
            for number in 0..count {
                let left = PATIENCE.saturating_sub(began.elapsed());
                if !until(left, || has_failed.load(Ordering::Relaxed) || self.answers(number)) {
                    return Err(format!("failed to reach service {number} of {count} within {PATIENCE:?}"));
                }
            }
            Ok(began.elapsed().as_secs_f64())
        };
        std::thread::scope(|scope| {
            let client = scope.spawn(client);
            action().inspect_err(|_| has_failed.store(true, Ordering::Relaxed))?;
            client.join().expect("the client does not panic")
        })
    }

    fn answers(&self, number: u16) -> bool {
        let serves = |node: &Node| get(node, FIRST_PORT + number).is_some_and(|text| text.contains(" 200 OK"));
        match self.contender {
            Contender::Mesh(_) | Contender::Plain(_) => serves(self.node_for(number)),
            // Only the replica's host has the port.
            Contender::Swarm(_) => self.nodes().iter().any(serves),
        }
    }

    /// Returns the host at which the client asks for a service.
    fn node_for(&self, number: u16) -> &Node {
        &self.nodes()[usize::from(number) % self.live]
    }

    /// Returns the number of running containers on each host.
    pub(super) fn replicas(&self) -> Result<Vec<f64>> {
        self.nodes().iter().map(|node| Ok(node.shoal(&["ps", "-q"])?.lines().count() as f64)).collect()
    }

    /// Returns the processes of all nodes with their tunnels, proxies and resolvers, but without
    /// the monitors of containers.
    pub(super) fn node_processes(&self) -> Vec<Process> {
        let is_node = |pid: &i32| {
            let line = read(&format!("/proc/{pid}/cmdline")).unwrap_or_default();
            ["--detached", "shoal-tunnel", "shoal-edge", "\0resolver\0"].iter().any(|word| line.contains(word))
        };
        let all = self.nodes().iter().flat_map(|node| pids(&node.netns));
        all.filter(is_node).filter_map(|pid| Process::read(pid.cast_unsigned())).collect()
    }

    /// Returns the proportional set size of [`Self::node_processes`] in MB.
    pub(super) fn memory_mb(&self) -> f64 {
        self.node_processes().iter().filter_map(Process::memory_mb).sum()
    }
}

/// The command of every container. The page is the file `/etc/hostname`.
pub(super) const COMMAND: [&str; 4] = ["/bin/httpd", "-f", "-h", "/etc"];

/// Returns a service of a compose file. As process 1, `httpd` ignores SIGTERM.
pub(super) fn service(port: u16) -> Value {
    json!({ "image": IMAGE, "command": COMMAND, "ports": [format!("{port}:80")], "stop_signal": "SIGKILL" })
}

/// Returns the response to a request for the page.
pub(crate) fn get(node: &Node, port: u16) -> Option<String> {
    let address = SocketAddr::new(node.address.parse().ok()?, port);
    let mut stream = TcpStream::connect_timeout(&address, CONNECT_WITHIN).ok()?;
    stream.set_read_timeout(Some(ANSWER_WITHIN)).ok()?;
    stream.write_all(b"GET /hostname HTTP/1.0\r\n\r\n").ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    Some(text)
}
