//! Measures a mesh of up to 250 real nodes in three sites: its joins, its rest, a pause of many
//! nodes, and a power failure.
//!
//! A build runs alone, because the figures count the CPU time of the whole machine.

use super::engine::processes::Process;
use super::figure::Figures;
use super::mesh::rig::{Events, Node, Rig, pids, until};
use super::mesh::verdict;
use super::network::lan::{busy_seconds, output};
use super::observe::rig::{IMAGE, pack_busybox};
use super::services::cluster::get;
use super::services::{compare, number, swarm};
use crate::shell::{self, Result};
use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const NODES_MAX: usize = 250;
const SITES: [&str; 3] = ["east", "north", "west"];
/// Joins are measured in groups of this size.
const GROUP: usize = 10;
/// The mesh sizes that end the groups with a goal. An older build grows only to the second.
const SMALL: usize = 20;
const MEDIUM: usize = 90;
/// The size at which the mesh rests.
const RESTING: usize = 40;
/// The time after the last join of a group that counts towards its cost.
const SETTLE: Duration = Duration::from_secs(5);
/// Nodes publish their load for about 90 s after any activity.
const COOLING: Duration = Duration::from_secs(100);
const REST: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(60);
/// The period over which a mesh must be back at its idle cost, and the excess that it may have.
const CALM_FOR: Duration = Duration::from_secs(10);
const CALM_FACTOR: f64 = 1.5;
const PATIENCE: Duration = Duration::from_secs(600);
/// The pause between two rounds of questions, which cost CPU time too.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// The published ports of the global service and of the replicated one.
const AGENT_PORT: u16 = 20_000;
const WEB_PORT: u16 = 20_001;
/// The number of Swarm's workers and of Nomad's clients. Each talks only to its one server.
const PEER_HOSTS: usize = 4;
/// Starts Nomad's agent in the background, with its files in `$0`, its address `$1` and more flags.
/// `findings/nomad_client_aws_ca_bundle.sh` explains the `unset`.
const NOMAD: &str = r#"root=$0 address=$1; shift; unset AWS_CA_BUNDLE
setsid nomad agent -data-dir "$root/data" -bind "$address" -node "$address" "$@" > "$root/log" 2>&1 &"#;

/// The hosts of one build. The first host of the rig is the client.
struct Fleet {
    rig: Rig,
    /// The number of hosts that have joined and have power.
    size: usize,
    /// The machine's CPU seconds for one join, by the size of the mesh after its group.
    joins: BTreeMap<usize, f64>,
    /// The CPU use in percent of a core, and the megabytes, of one idle host.
    rest: Option<[f64; 2]>,
}

/// Runs the benchmark. `SHOAL_BIN_DIR` selects binaries that already exist.
pub(super) fn run(args: &[String]) -> Result<()> {
    let count = number(args, "--nodes")?.map_or(NODES_MAX, usize::from);
    if count > NODES_MAX || !count.is_multiple_of(GROUP) {
        return Err(format!("--nodes must be a multiple of {GROUP}, up to {NODES_MAX}"));
    }
    if std::env::var_os("SHOAL_BIN_DIR").is_none() {
        crate::build::all()?;
    }
    super::observe::isolate()?;
    let mut figures = Figures::default();
    let measured = measure(count, &mut figures);
    if let Some(file) = super::value(args, "--json") {
        std::fs::write(file, figures.json()?).map_err(|error| format!("failed to write {file}: {error}"))?;
    }
    measured
}

fn measure(count: usize, figures: &mut Figures) -> Result<()> {
    let older = super::baseline("shoal").map(|program| Fleet::form(&program, count.min(MEDIUM)));
    let (older_joins, older_rest) = older.transpose()?.map(|fleet| (fleet.joins, fleet.rest)).unwrap_or_default();
    let peers = [("swarm-worker", rest_of_swarm()), ("nomad-client", rest_of_nomad())];
    let program = std::path::absolute(shell::bin_dir().join("shoal")).map_err(|error| error.to_string())?;
    let mut fleet = Fleet::form(&program, count)?;
    figures.value("nodes", "", fleet.size as f64);
    figures.bound("nodes-that-failed-to-join", "", (count - fleet.size) as f64, 0.0);
    for (size, seconds) in &fleet.joins {
        let older = ("baseline", older_joins.get(size).copied());
        compare(figures, &format!("join-{size}-cpu"), "s", *seconds, older, (*size == MEDIUM).then_some(0.15));
    }
    let for_each_node = |size: usize| fleet.joins.get(&size).map(|seconds| 1e3 * seconds / size as f64);
    if let Some((ours, small)) = for_each_node(fleet.size).filter(|_| fleet.size > SMALL).zip(for_each_node(SMALL)) {
        let name = format!("join-{}-cpu-for-each-node", fleet.size);
        figures.ratio(&name, "ms", ours, &format!("at-{SMALL}"), small, Some(1.5));
    }
    for (at, (name, unit, goal)) in [("rest-cpu", "%", 0.25), ("rest-memory", "MB", 1.0)].into_iter().enumerate() {
        let older = ("baseline", older_rest.map(|rest| rest[at]));
        let Some(ours) = fleet.rest.map(|rest| rest[at]) else { continue };
        compare(figures, name, unit, ours, older, Some(goal));
        for (peer, rest) in &peers {
            match rest {
                Ok(rest) => figures.ratio(&format!("{name}-beside-{peer}"), unit, ours, peer, rest[at], None),
                Err(reason) => figures.unmeasured(&format!("{name}-beside-{peer}"), reason),
            }
        }
    }
    fleet.pause(figures)?;
    fleet.cut_power(figures)
}

/// Returns the CPU use in percent of a core, and the megabytes, of one of these idle hosts. Counts
/// all their processes, and those that they have started and waited for.
fn measure_rest(nodes: &[Node]) -> [f64; 2] {
    sleep(COOLING);
    let all = Vec::from_iter(nodes.iter().flat_map(|node| pids(&node.netns)));
    let processes = || all.iter().filter_map(|pid| Process::read(pid.cast_unsigned()));
    let cpu_ms = || processes().map(|process| process.cpu_ms).sum::<f64>();
    let before = cpu_ms();
    sleep(REST);
    let percent = (cpu_ms() - before) / REST.as_secs_f64() / 10.0;
    [percent, processes().filter_map(|process| process.memory_mb()).sum()].map(|sum| sum / nodes.len() as f64)
}

/// Returns a server and its [`PEER_HOSTS`] hosts, which all run `program`.
fn peer_rig(program: &str) -> Result<Rig> {
    let program = shell::find(program).ok_or_else(|| format!("{program} is not in PATH"))?;
    let mut rig = Rig::on_lan(1 + PEER_HOSTS)?;
    for node in &mut rig.nodes {
        node.program.clone_from(&program);
        node.unshare_mounts()?;
    }
    Ok(rig)
}

fn rest_of_swarm() -> Result<[f64; 2]> {
    let rig = peer_rig("docker")?;
    swarm::start_as("worker", &rig.nodes, false)?;
    Ok(measure_rest(&rig.nodes[1..]))
}

fn rest_of_nomad() -> Result<[f64; 2]> {
    let rig = peer_rig("nomad")?;
    let server = &rig.nodes[0];
    let clients = &rig.nodes[1..];
    let start = |node: &Node, flags: &[&str]| {
        output(node.inside("sh").args(["-c", NOMAD]).arg(&node.root).arg(&node.address).args(flags))
    };
    start(server, &["-server", "-bootstrap-expect=1"])?;
    for client in clients {
        start(client, &["-client", "-network-interface=eth0", "-servers", &server.address])?;
    }
    println!("version {}", server.shoal(&["version"])?.lines().next().unwrap_or_default());
    let status = || server.shoal(&["node", "status", &format!("-address=http://{}:4646", server.address)]);
    if !until(COOLING, || status().is_ok_and(|text| text.matches(" ready").count() == PEER_HOSTS)) {
        return Err(format!("timed out after {COOLING:?} until its clients are ready: {:?}", status()));
    }
    Ok(measure_rest(clients))
}

/// Returns the cores that the machine uses during the next `period`.
fn cores_during(period: Duration) -> Result<f64> {
    let before = busy_seconds()?;
    sleep(period);
    Ok((busy_seconds()? - before) / period.as_secs_f64())
}

/// Waits until `holds` has been true for each of `nodes`. Asks one after the other.
fn await_each(nodes: &[Node], goal: &str, holds: impl Fn(&Node) -> bool) -> Result<()> {
    let began = Instant::now();
    for node in nodes {
        while !holds(node) {
            if began.elapsed() > PATIENCE {
                return Err(format!("timed out after {PATIENCE:?} until {} {goal}", node.name));
            }
            sleep(ASK_EVERY);
        }
    }
    Ok(())
}

impl Fleet {
    /// Joins up to `count` hosts one after the other. A failed join ends the growth.
    fn form(program: &Path, count: usize) -> Result<Self> {
        let mut fleet = Self { rig: Rig::new(1 + count)?, size: 0, joins: BTreeMap::new(), rest: None };
        for node in &mut fleet.rig.nodes[1..] {
            node.program = program.to_owned();
            node.unshare_mounts()?;
        }
        fleet.join(None)?;
        let token = fleet.nodes()[0].shoal(&["mesh", "token", "create", "--quiet"])?;
        for size in (GROUP..=count).step_by(GROUP) {
            let before = busy_seconds()?;
            let missing = size - fleet.size;
            if let Err(error) = (0..missing).try_for_each(|_| fleet.join(Some(token.trim()))) {
                println!("note the mesh stays at {} nodes: {error}", fleet.size);
                break;
            }
            sleep(SETTLE);
            fleet.await_members()?;
            let seconds = (busy_seconds()? - before) / missing as f64;
            println!("note a join up to {size} nodes takes {seconds:.2} CPU seconds");
            fleet.joins.insert(size, seconds);
            if size == RESTING.min(count) {
                fleet.rest = Some(measure_rest(fleet.nodes()));
            }
        }
        Ok(fleet)
    }

    fn nodes(&self) -> &[Node] {
        &self.rig.nodes[1..=self.size]
    }

    fn join(&mut self, token: Option<&str>) -> Result<()> {
        output(self.rig.nodes[1 + self.size].up_command(token).args(["--site", SITES[self.size % SITES.len()]]))?;
        self.size += 1;
        Ok(())
    }

    fn await_members(&self) -> Result<()> {
        await_each(self.nodes(), "sees all members alive", |node| node.alive() == Some(self.size))
    }

    /// Stops the node processes of two in five hosts, and measures the return to the idle cost.
    fn pause(&self, figures: &mut Figures) -> Result<()> {
        sleep(COOLING);
        let idle = cores_during(REST)?;
        let paused = &self.nodes()[..self.size * 2 / 5];
        paused.iter().for_each(|node| node.signal(Signal::SIGSTOP));
        sleep(PAUSE);
        let began = Instant::now();
        paused.iter().for_each(|node| node.signal(Signal::SIGCONT));
        self.await_members()?;
        await_each(self.nodes(), "reports no problem", |node| node.json("/v1/conditions").is_some_and(are_notes))?;
        if !until(PATIENCE, || cores_during(CALM_FOR).is_ok_and(|cores| cores <= CALM_FACTOR * idle)) {
            return Err(format!("timed out after {PATIENCE:?} until the mesh is back at {idle:.2} cores"));
        }
        figures.value(&format!("rest-{}-machine", self.size), "cores", idle);
        let seconds = began.elapsed().saturating_sub(CALM_FOR).as_secs_f64();
        figures.bound(&format!("pause-{}-until-idle", paused.len()), "s", seconds, 120.0);
        Ok(())
    }

    /// Runs a global and a replicated service, and cuts the power of one in ten hosts.
    fn cut_power(&mut self, figures: &mut Figures) -> Result<()> {
        let folder = self.rig.folder.to_string_lossy().into_owned();
        pack_busybox(&folder)?;
        self.nodes()[0].shoal(&["import", &format!("{folder}/image.tar"), IMAGE])?;
        let events = Events::default();
        (1..=self.size).try_for_each(|at| events.add(&self.rig, at, "/v1/events", verdict))?;
        let replicas = self.size / 2;
        let began = Instant::now();
        self.serve(&format!("agent --global -p mode=host,published={AGENT_PORT},target=80"))?;
        self.await_answers(AGENT_PORT)?;
        figures.value("global-service-answers", "s", began.elapsed().as_secs_f64());
        self.serve(&format!("web --replicas {replicas} -p {WEB_PORT}:80"))?;
        self.await_replicas(replicas)?;

        let survivors = self.size - self.size / 10;
        let lost = self.nodes()[survivors..].iter().map(|node| Ok(format!("{} down", node.id()?)));
        let lost = lost.collect::<Result<Vec<_>>>()?;
        let began = Instant::now();
        self.rig.power_off(&Vec::from_iter(survivors + 1..=self.size))?;
        self.size = survivors;
        // The replicas of a suspect host still count as running.
        let knows_loss = |node: &Node| node.json("/v1/status").is_some_and(|status| status["down"] == lost.len());
        await_each(self.nodes(), "sees the lost hosts as down", knows_loss)?;
        self.await_replicas(replicas)?;
        figures.value(&format!("power-{}-all-answer", lost.len()), "s", began.elapsed().as_secs_f64());
        let deaths = events.words(|(at, event)| *at <= survivors && event.ends_with(" down"));
        let false_deaths = deaths.iter().filter(|event| !lost.contains(event)).count();
        if deaths.len() - false_deaths < survivors * lost.len() {
            return Err(format!("failed to see each survivor report each lost host: {} reports", deaths.len()));
        }
        figures.bound("live-nodes-declared-dead", "", false_deaths as f64, 0.0);
        Ok(())
    }

    fn serve(&self, name_and_flags: &str) -> Result<()> {
        let line = format!("service create --detach --name {name_and_flags} {IMAGE} /bin/httpd -f -h /etc");
        self.nodes()[0].shoal(&Vec::from_iter(line.split(' '))).map(drop)
    }

    /// Waits until the hosts with power run `count` replicas of `web`, and serve its port.
    fn await_replicas(&self, count: usize) -> Result<()> {
        let runs_all = |node: &Node| node.json("/v1/services/web").is_some_and(|view| view["running"] == count);
        await_each(self.nodes(), "sees all replicas", runs_all)?;
        self.await_answers(WEB_PORT)
    }

    fn await_answers(&self, port: u16) -> Result<()> {
        let answers = |node: &Node| get(node, port).is_some_and(|text| text.contains(" 200 OK"));
        let client = || self.rig.nodes[0].enter().and_then(|()| await_each(self.nodes(), "answers", answers));
        std::thread::scope(|scope| scope.spawn(client).join().expect("the client does not panic"))
    }
}

fn are_notes(conditions: serde_json::Value) -> bool {
    conditions.as_array().is_some_and(|all| all.iter().all(|condition| condition["severity"] == "info"))
}
