//! `cargo xtask bench deploy`: the time from a one-line change in a Python application until three
//! replicas serve it, with `shoal deploy` and with `docker build`, `push` and `stack deploy`.
//!
//! One laptop, behind a slow line, deploys the same compose file to a mesh and to a Swarm in turn.
//! Docker's registry and API have no TLS, which spares it some round trips.

use super::figure::Figures;
use super::mesh::rig::{Node, Rig, until};
use super::network::lan::output;
use super::observe::rig::median;
use super::services::{cluster::get, number, swarm};
use crate::shell::{self, Result};
use std::process::Command;
use std::time::{Duration, Instant};

const GOAL: f64 = 0.3;
const WITHIN: Duration = Duration::from_secs(300);
const PORT: u16 = 8000;

const APPLICATION: &str = r#"import http.server, signal, socketserver, sys
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"version NUMBER.")
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
socketserver.TCPServer.allow_reuse_address = True
socketserver.TCPServer(("", 8000), Page).serve_forever()
"#;
const DOCKERFILE: &str = "FROM python:bench\nCOPY app.py /\nCMD [\"/usr/bin/python3\", \"/app.py\"]\n";
/// Each replica has the port of its own host, because this Swarm has no routing mesh. The settings
/// of the update are the defaults.
const COMPOSE: &str = "services:
  web:
    build: .
    image: ${IMAGE}
    ports: [{published: 8000, target: 8000, mode: host}]
    healthcheck: {test: [CMD, /bin/busybox, wget, -qO-, 'http://127.0.0.1:8000/'], interval: 2s, timeout: 2s}
    deploy: {replicas: 3, endpoint_mode: dnsrr}
";

/// Writes the base image to `$0`, unless it exists.
const BASE: &str = r#"[ -f "$0" ] || { mkdir -p "${0%/*}" &&
    mmdebstrap --quiet --format=tar --variant=extract --include=python3,busybox-static bookworm "$0.new" && mv "$0.new" "$0"; }"#;
/// Starts a registry, and opens the socket of the host's dockerd to the laptop.
const MANAGER: &str = r#"printf 'version: 0.1\nhttp: {addr: ":5000"}\nstorage: {filesystem: {rootdirectory: "%s/registry"}}\n' "$0" > "$0/registry.yml"
    setsid docker-registry serve "$0/registry.yml" >/dev/null 2>&1 &
    setsid socat TCP-LISTEN:2375,fork,nodelay UNIX-CONNECT:/run/docker.sock >/dev/null 2>&1 &"#;
const WITH_DOCKER: &str = r#"docker build -q -t "$IMAGE" . && docker push -q "$IMAGE" &&
    timeout 300 docker -H "tcp://$0:2375" stack deploy --detach=false -q -c compose.yaml shop"#;

pub(super) fn run(args: &[String]) -> Result<()> {
    let rounds = number(args, "--rounds")?.unwrap_or(5);
    if std::env::var_os("SHOAL_BIN_DIR").is_none() {
        crate::build::all()?;
    }
    let absolute = |path| std::path::absolute(path).map_err(|error| format!("failed to find a file: {error}"));
    let bin = absolute(crate::clients::dockerd::engine()?)?;
    let base = absolute(shell::target().join("bench/python.tar"))?.display().to_string();
    shell::output("sh", &["-c", BASE, &base])?;
    super::observe::isolate()?;
    let mut rig = Rig::on_lan(7)?;
    rig.nodes.iter_mut().try_for_each(Node::unshare_mounts)?;
    let shoal = rig.nodes[0].program.clone();
    [0, 4, 5, 6].into_iter().for_each(|at| rig.nodes[at].program = bin.join("docker"));
    let laptop = &rig.nodes[0];
    let (mesh, managers) = rig.nodes[1..].split_at(3);
    let access = start_mesh(mesh)?;
    swarm::start(managers, true)?;
    output(managers[0].inside("sh").args(["-c", MANAGER]).arg(&managers[0].root))?;
    swarm::start_daemon(laptop, true)?;
    laptop.shoal(&["import", &base, "python:bench"])?;
    output(laptop.inside(&shoal).env("SHOAL_ROOT", rig.folder.join("own")).args(["import", &base, "python:bench"]))?;

    let project = rig.folder.join("shop");
    let write = |name: &str, text: &str| {
        let written = std::fs::create_dir_all(&project).and_then(|()| std::fs::write(project.join(name), text));
        written.map_err(|error| format!("failed to write {name}: {error}"))
    };
    write("Dockerfile", DOCKERFILE)?;
    write("compose.yaml", COMPOSE)?;
    let docker = rig.folder.join("docker");
    let plugin = r#"mkdir -p "$0/cli-plugins" && ln -s "$1/docker-buildx" "$0/cli-plugins/""#;
    output(Command::new("sh").args(["-c", plugin]).args([&docker, &bin]))?;
    let mut times = [Vec::new(), Vec::new()];
    // The first round sends the base image, before the line is slow.
    for round in 0..=rounds {
        write("app.py", &APPLICATION.replace("NUMBER", &round.to_string()))?;
        let in_project = || {
            let mut command = laptop.inside("env");
            command.arg("-C").arg(&project).env("IMAGE", format!("{}:5000/web:{round}", managers[0].address));
            command.env("PATH", format!("{}:/usr/bin:/bin", bin.display())).env("DOCKER_CONFIG", &docker);
            command
        };
        let mut ours = in_project();
        ours.env("SHOAL_ROOT", rig.folder.join("own")).envs(access.clone()).arg(&shoal).arg("deploy");
        let mut theirs = in_project();
        theirs.args(["sh", "-c", WITH_DOCKER, &managers[0].address]);
        let seconds = [until_served(&mut ours, mesh, round)?, until_served(&mut theirs, managers, round)?];
        println!("round {round}: each replica of ours after {:.2?} s, of Swarm after {:.2?} s", seconds[0], seconds[1]);
        if round == 0 {
            rig.limit(0, "10mbit", "16kb").and_then(|()| rig.delay_first(25))?;
        } else {
            times.iter_mut().zip(seconds).for_each(|(all, seconds)| all.extend(seconds.last()));
        }
    }
    let mut figures = Figures::default();
    figures.ratio("deploy", "s", median(&times[0]), "swarm", median(&times[1]), Some(GOAL));
    let json = figures.json()?;
    super::value(args, "--json")
        .map_or(Ok(()), |path| std::fs::write(path, json).map_err(|error| format!("{path}: {error}")))
}

/// Returns the variables with which a client reaches the mesh.
fn start_mesh(nodes: &[Node]) -> Result<[(&'static str, String); 3]> {
    let first = &nodes[0];
    output(first.up_command(None).args(["--api", "0.0.0.0:4702"]))?;
    let token = first.shoal(&["mesh", "token", "create", "--quiet"])?;
    nodes[1..].iter().try_for_each(|node| node.up_at(Some(token.trim()), None))?;
    if !until(WITHIN, || nodes.iter().all(|node| node.alive() == Some(nodes.len()))) {
        return Err("the mesh did not form".to_owned());
    }
    let pin = first.json("/v1/status").and_then(|status| Some(status["api"]["pin"].as_str()?.to_owned()));
    let token = first.shoal(&["mesh", "token", "create", "--api", "--role", "operator", "--quiet"])?;
    Ok([
        ("SHOAL_HOST", format!("https://{}:4702", first.address)),
        ("SHOAL_TLS_PIN", pin.ok_or("the node names no key")?),
        ("SHOAL_TOKEN", token.trim().to_owned()),
    ])
}

/// Runs `deploy` to its end. Returns the seconds until one, two and three hosts served `version`.
fn until_served(deploy: &mut Command, hosts: &[Node], version: u16) -> Result<Vec<f64>> {
    let began = Instant::now();
    let client = || {
        hosts[0].enter()?;
        let mut waiting = Vec::from_iter(hosts);
        let mut seconds = Vec::new();
        let is_served = until(WITHIN, || {
            waiting.retain(|host| !get(host, PORT).is_some_and(|page| page.ends_with(&format!("version {version}."))));
            seconds.resize(hosts.len() - waiting.len(), began.elapsed().as_secs_f64());
            waiting.is_empty()
        });
        is_served.then_some(seconds).ok_or_else(|| format!("not all replicas serve version {version}"))
    };
    std::thread::scope(|scope| {
        let client = scope.spawn(client);
        output(deploy).inspect_err(|error| eprintln!("{error}"))?;
        client.join().expect("the client does not panic")
    })
}
