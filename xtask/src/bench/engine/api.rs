//! Benchmarks `shoal system service` against a private dockerd, with the same clients on both
//! sockets: the processes at rest, `docker run --rm`, and the listing of containers.

use super::processes::{self, Process};
use super::{Bench, Docker, IMAGE, ROUNDS, Tool};
use crate::bench::figure::Figures;
use crate::bench::measured::{cost, least_and_median};
use crate::shell::{self, Result};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Number of running containers while the list is requested.
const CONTAINERS: usize = 200;
/// Number of list requests to each server.
const REQUESTS: usize = 1_000;
/// Number of batches in which the requests are sent. The servers take turns after each batch.
const BATCHES: usize = 10;
/// Maximum time that shoal's server gets to start, or to exit when it is idle.
const PATIENCE: Duration = Duration::from_secs(20);

/// One of the two servers.
struct Side {
    /// The docker client, connected to this server.
    client: Tool,
    socket: PathBuf,
    pid: u32,
}

/// A server process of shoal, which is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Bench {
    /// Runs the three measurements.
    pub(super) fn api(&self, figures: &mut Figures) -> Result<()> {
        let Some(docker) = &self.docker else { return Ok(()) };
        println!("version dockerd {}", docker.tool.output(&["info", "-f", "{{.ServerVersion}} {{.Driver}}"])?);
        self.at_rest(docker, figures)?;

        let socket = self.folder.join("shoal.sock");
        let command = self.ours.command(&["system", "service", "--listen", &format!("unix://{}", socket.display())]);
        let (_server, ours) = serve(command, socket, docker)?;
        let socket = self.folder.join("docker/sock");
        let sides = [ours, Side { client: docker.tool.clone(), socket, pid: docker.daemon.id() }];
        run_and_remove(&sides, figures)?;
        self.list(&sides, figures)
    }

    /// Counts the processes and their memory after both servers have run a container and have
    /// nothing more to do. `systemd-socket-activate` starts shoal's server as a socket unit would.
    fn at_rest(&self, docker: &Docker, figures: &mut Figures) -> Result<()> {
        let socket = self.folder.join("activated.sock");
        let mut command = Command::new("systemd-socket-activate");
        command.arg("--listen").arg(&socket).args(self.ours.line(&["system", "service", "--idle", "1s"]));
        command.env("SYSTEMD_LOG_LEVEL", "warning");
        let (mut server, side) = serve(command, socket, docker)?;
        for client in [&side.client, &docker.tool] {
            client.output(&["run", "--rm", IMAGE, "true"])?;
        }
        // A server that does not exit in time is counted below.
        poll(|| matches!(server.0.try_wait(), Ok(Some(_))));

        let theirs = processes::tree(docker.daemon.id())?;
        let mut ours = processes::descendants()?;
        ours.retain(|process| theirs.iter().all(|other| other.pid != process.pid));
        let [ours, theirs] = [ours, theirs].map(|all| {
            all.iter().filter_map(Process::memory_mb).fold((0.0, 0.0), |(count, sum), mb| (count + 1.0, sum + mb))
        });
        figures.ratio("processes-at-rest", "", ours.0, "dockerd", theirs.0, Some(0.0));
        figures.ratio("memory-at-rest", "MB", ours.1, "dockerd", theirs.1, Some(0.0));
        Ok(())
    }

    /// Measures the CPU time that each server and its child processes use for the list requests.
    fn list(&self, sides: &[Side; 2], figures: &mut Figures) -> Result<()> {
        let containers = CONTAINERS / self.part;
        let batch = REQUESTS / self.part / BATCHES;
        for Side { client, .. } in sides {
            (0..containers).try_for_each(|_| client.output(&["run", "-d", IMAGE, "sleep", "100000"]).map(drop))?;
        }
        for side in sides {
            let running = side.client.output(&["ps", "-q"])?.lines().count();
            if running != containers {
                return Err(format!("{} lists {running} of {containers} containers", side.client.name));
            }
            side.request_lists(batch)?;
        }
        let mut cpu_ms = [0.0; 2];
        let mut elapsed_ms = [0.0; 2];
        for _ in 0..BATCHES {
            for (at, side) in sides.iter().enumerate() {
                let before = side.cpu_ms()?;
                let begun = Instant::now();
                side.request_lists(batch)?;
                elapsed_ms[at] += begun.elapsed().as_secs_f64() * 1e3;
                cpu_ms[at] += side.cpu_ms()? - before;
            }
        }
        let name = format!("{}-lists-of-{containers}", batch * BATCHES);
        figures.ratio(&format!("{name}-server-cpu"), "ms", cpu_ms[0], "dockerd", cpu_ms[1], Some(0.3));
        figures.ratio(&format!("{name}-elapsed"), "ms", elapsed_ms[0], "dockerd", elapsed_ms[1], None);
        Ok(())
    }
}

impl Side {
    /// Sends `GET /containers/json` `count` times over one connection.
    fn request_lists(&self, count: usize) -> Result<()> {
        let mut curl = Command::new("curl");
        curl.args(["-sSf", "--fail-early", "--noproxy", "*", "--unix-socket"]).arg(&self.socket);
        curl.args(std::iter::repeat_n("http://docker/v1.41/containers/json", count)).stdout(Stdio::null());
        match curl.status() {
            Ok(status) if status.success() => Ok(()),
            other => Err(format!("list the containers of {} with curl: {other:?}", self.client.name)),
        }
    }

    fn cpu_ms(&self) -> Result<f64> {
        Ok(processes::tree(self.pid)?.iter().map(|process| process.cpu_ms).sum())
    }
}

/// Times `docker run --rm IMAGE true` through each socket, with the servers taking turns.
fn run_and_remove(sides: &[Side; 2], figures: &mut Figures) -> Result<()> {
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..=ROUNDS {
        for (side, times) in sides.iter().zip(&mut times) {
            times.push(cost(&side.client.line(&["run", "--rm", IMAGE, "true"]))?.elapsed_ms);
        }
    }
    // The first round is a warm-up.
    let [ours, theirs] = times.map(|times| least_and_median(&times[1..]));
    figures.ratio("docker-run-rm-elapsed-min", "ms", ours.0, "dockerd", theirs.0, Some(0.4));
    figures.ratio("docker-run-rm-elapsed-median", "ms", ours.1, "dockerd", theirs.1, Some(0.4));
    Ok(())
}

/// Starts shoal's server with `command`, and waits until it answers on `socket`.
fn serve(mut command: Command, socket: PathBuf, docker: &Docker) -> Result<(Server, Side)> {
    let line = shell::line(&command);
    let server = Server(command.stdin(Stdio::null()).spawn().map_err(|error| format!("{line}: {error}"))?);
    let head = vec!["--host".into(), format!("unix://{}", socket.display()).into()];
    let client = Tool { name: "shoal", program: docker.tool.program.clone(), head };
    if !poll(|| client.output(&["version"]).is_ok()) {
        return Err(format!("{line}: the server does not answer"));
    }
    let pid = server.0.id();
    Ok((server, Side { client, socket, pid }))
}

/// Calls `is_done` until it returns true. Returns false if that takes longer than [`PATIENCE`].
fn poll(mut is_done: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + PATIENCE;
    while !is_done() {
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    true
}
