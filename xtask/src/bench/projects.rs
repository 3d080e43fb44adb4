//! Times one project's deploy and log-in while another project uses up all that it can on the node.
//!
//! Rounds without and with the load take turns. A round fails if a part of the load is missing.

mod load;

use super::figure::Figures;
use super::mesh::rig::{Node, Rig};
use super::network::lan::output;
use super::observe::rig::{IMAGE, median, pack_busybox, wait_for};
use crate::shell::Result;
use load::{Background, Load};
use std::process::Command;
use std::time::{Duration, Instant};

/// The highest ratio to the usual time.
const GOAL: f64 = 2.0;
/// The samples in each half of a round. With their pauses, they span the scheduler's retries.
const SAMPLES: usize = 5;
const PAUSE: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(60);
const API_PORT: u16 = 8443;
/// The registry of the measured project, on the node's host.
const REGISTRY: &str = "127.0.0.1:5000";
/// The password `secret`, with bcrypt's usual cost.
const HASH: &str = "$2b$10$abcdefghijklmnopqrstuuqflPDzB6gcMhKa1rZqKiun2YGL5sa2u";
/// The hosts of clients without a token. The API limits the connections of one address.
const STRANGERS: usize = 4;

struct Hosts<'a> {
    rig: &'a Rig,
    node: &'a Node,
    /// The client of the measured project, `prod`.
    client: &'a Node,
    /// The client of the projects that cause the load.
    rival: &'a Node,
    strangers: &'a [Node],
}

/// Runs the benchmark. `SHOAL_BIN_DIR` selects binaries that already exist.
pub(super) fn run(args: &[String]) -> Result<()> {
    let rounds = usize::from(super::services::number(args, "--rounds")?.unwrap_or(4));
    if std::env::var_os("SHOAL_BIN_DIR").is_none() {
        crate::build::all()?;
    }
    super::observe::isolate()?;
    let mut rig = Rig::on_lan(3 + STRANGERS)?;
    rig.nodes[0].unshare_mounts()?;
    let nodes = &rig.nodes;
    let hosts = Hosts { rig: &rig, node: &nodes[0], client: &nodes[1], rival: &nodes[2], strangers: &nodes[3..] };
    let _registry = hosts.set_up(2 * rounds * SAMPLES)?;
    let mut usual = Vec::new();
    let mut loaded = Vec::new();
    for _ in 0..rounds {
        for _ in 0..SAMPLES {
            std::thread::sleep(PAUSE);
            usual.push(hosts.sample(usual.len() + loaded.len())?);
        }
        let mut load = Load::start(&hosts)?;
        for _ in 0..SAMPLES {
            std::thread::sleep(PAUSE);
            wait_for("the load", || load.renew(&hosts))?;
            loaded.push(hosts.sample(usual.len() + loaded.len())?);
        }
        load.end(&hosts)?;
    }
    let mut figures = Figures::default();
    for (at, name) in ["projects-deploy", "projects-login"].into_iter().enumerate() {
        let [usual, loaded] = [&usual, &loaded].map(|samples| Vec::from_iter(samples.iter().map(|times| times[at])));
        println!("{name}: usual {usual:.0?} ms, under load {loaded:.0?} ms");
        figures.ratio(name, "ms", median(&loaded), "usual", median(&usual), Some(GOAL));
    }
    let Some(file) = super::value(args, "--json") else { return Ok(()) };
    std::fs::write(file, figures.json()?).map_err(|error| format!("failed to write {file}: {error}"))
}

/// Runs `shoal` with the words of `line`.
fn shoal(host: &Node, line: &str) -> Result<String> {
    host.shoal(&Vec::from_iter(line.split(' ')))
}

/// Returns a request that prints only the status of its answer.
fn curl(host: &Node, url: &str) -> Command {
    let mut command = host.inside("curl");
    command.args(["--noproxy", "*", "-ksN", "-o", "/dev/null", "-w", "%{http_code}", url]);
    command
}

fn ensure(holds: bool, expected: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(format!("failed to confirm that {expected}")) }
}

impl Hosts<'_> {
    fn path(&self, name: &str) -> String {
        self.rig.folder.join(name).to_string_lossy().into_owned()
    }

    /// Starts the node and its projects. Returns the registry. Each sample gets its own image and
    /// user, so that no cache saves its pull or its hash.
    fn set_up(&self, samples: usize) -> Result<Background> {
        let api = format!("{}:{API_PORT}", self.node.address);
        output(self.node.up_command(None).args(["--api", &api]))?;
        let certificate = format!("{}/data/api/certificate.pem", self.node.root.display());
        for (project, host) in [("prod", self.client), ("test", self.rival), ("small", self.rival)] {
            shoal(self.node, &format!("project create {project} --domains *.{project}.example"))?;
            let token = shoal(self.node, &format!("robot create {project}/ci --role developer"))?;
            let file = self.path(project);
            std::fs::write(&file, token).map_err(|error| format!("failed to write {file}: {error}"))?;
            let access = format!("--host https://{api} --tls-ca {certificate} --token-file {file}");
            shoal(host, &format!("context create {project} {access}"))?;
        }
        pack_busybox(&self.path(""))?;
        let [archive, served, built] = ["image.tar", "served", "built"].map(|name| self.path(name));
        shoal(self.node, &format!("import {archive} {IMAGE}"))?;
        let serve = ["--root", &served, "image", "serve", "--listen", REGISTRY];
        let registry = Background::start(self.node.inside(&self.node.program).args(serve))?;
        for number in 0..samples {
            let image = format!("{REGISTRY}/prod/web:{number}");
            self.node.shoal(&["--root", &built, "import", "--change", &format!("ENV N={number}"), &archive, &image])?;
            wait_for("the registry", || shoal(self.node, &format!("--root {built} push -q {image}")))?;
        }
        self.add_route(self.client, "prod", HASH, samples)?;
        load::set_up(self).map(|()| registry)
    }

    /// Gives a project a route for the users `u0`, `u1` and so on.
    fn add_route(&self, host: &Node, project: &str, hash: &str, users: usize) -> Result<()> {
        let users = Vec::from_iter((0..users).map(|number| format!("--basic-auth u{number}:{hash}"))).join(" ");
        let route = format!("www.{project}.example --name {project}-www --tls off --redirect http://example.com/");
        shoal(host, &format!("--context {project} route add {route} {users}"))?;
        wait_for("a route", || ensure(output(&mut self.request(host, project))? == "401", "it asks for a password"))
    }

    fn request(&self, host: &Node, project: &str) -> Command {
        let mut command = curl(host, &format!("http://{}/", self.node.address));
        command.args(["-H", &format!("host: www.{project}.example")]);
        command
    }

    /// Returns the times of a deploy and of a log-in, in ms.
    fn sample(&self, number: usize) -> Result<[f64; 2]> {
        let began = Instant::now();
        let status = output(self.request(self.client, "prod").args(["-u", &format!("u{number}:secret")]))?;
        ensure(status == "302", "the route accepts the password")?;
        let login = began.elapsed();

        let service = |line: &str| shoal(self.client, &format!("--context prod service {line}"));
        let began = Instant::now();
        // Without `-d`, the command would watch the replica for a fixed time, which hides a delay.
        service(&format!(
            "create -d --name prod_{number} --stop-signal SIGKILL {REGISTRY}/prod/web:{number} sleep 1d"
        ))?;
        while service("ls --format {{.Replicas}}")?.trim() != "1/1" {
            ensure(began.elapsed() < PATIENCE, "the replica of prod starts")?;
            std::thread::sleep(Duration::from_millis(10));
        }
        let deploy = began.elapsed();
        service(&format!("rm prod_{number}"))?;
        Ok([deploy, login].map(|time| time.as_secs_f64() * 1e3))
    }
}
