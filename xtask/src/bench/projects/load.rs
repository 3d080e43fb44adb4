//! The load of the project `test`, which has no quota, and of `small`, which presses on its quota.

use super::{API_PORT, Hosts, curl, ensure, shoal};
use crate::bench::mesh::rig::Node;
use crate::bench::observe::rig::{IMAGE, read, wait_for};
use crate::shell::Result;
use std::io::{self, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};

const SLOW_SERVICES: usize = 8;
const LARGE_SERVICES: usize = 10;
const GUESSES: usize = 4;
const FOLLOWERS: usize = 24;
const IDLE_PER_HOST: usize = 32;
/// One project's shares of pulls and of followed logs.
const PULLS_SHARE: usize = 4;
const FOLLOWERS_SHARE: usize = 10;

/// A process that is killed on drop.
pub(super) struct Background(Child);

impl Background {
    pub(super) fn start(command: &mut Command) -> Result<Self> {
        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        child.map(Self).map_err(|error| format!("failed to run {command:?}: {error}"))
    }

    fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Creates the objects that cost nothing between the rounds.
pub(super) fn set_up(hosts: &Hosts<'_>) -> Result<()> {
    shoal(hosts.node, "project update small --replicas 1 --memory 16m")?;
    // The large services would fit only by preempting this one.
    shoal(hosts.node, &format!("service create --name ballast --priority 40 --reserve-memory 200m {IMAGE} sleep 1d"))?;
    hosts.add_route(hosts.rival, "test", &format!("$2b$17${}", ".".repeat(53)), 1)
}

/// Opens a socket in the network namespace of `host`.
fn open<T: Send>(host: &Node, socket: impl FnOnce() -> io::Result<T> + Send) -> Result<T> {
    let work = || {
        host.enter()?;
        socket().map_err(|error| format!("failed to open a socket on {}: {error}", host.name))
    };
    std::thread::scope(|scope| scope.spawn(work).join().expect("the thread does not panic"))
}

fn is_open(stream: &TcpStream) -> bool {
    stream.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

pub(super) struct Load {
    /// A registry that never finishes an answer.
    registry: TcpListener,
    pulls: Vec<TcpStream>,
    guesses: Vec<Background>,
    followers: Vec<Background>,
    /// The connections of each stranger.
    idle: [Vec<TcpStream>; super::STRANGERS],
}

impl Load {
    pub(super) fn start(hosts: &Hosts<'_>) -> Result<Self> {
        let (address, registry) = open(hosts.node, || {
            let listener = TcpListener::bind("127.0.0.1:0")?;
            listener.set_nonblocking(true)?;
            Ok((listener.local_addr()?, listener))
        })?;
        let create = |line: String| shoal(hosts.rival, &format!("--context test service create -d --name {line}"));
        for number in 0..LARGE_SERVICES {
            create(format!("test_large{number} --replicas 10000 --reserve-memory 100m {IMAGE} sleep 1d"))?;
        }
        for number in 0..SLOW_SERVICES {
            create(format!("test_slow{number} --no-resolve-image {address}/test/slow:{number}"))?;
        }
        let job = "--context small job create --name small_job --overlap allow --reserve-memory 16m";
        let script = "while :; do dd if=/dev/zero of=/dev/null bs=200M count=1; sleep 1; done";
        let rest = ["--stop-signal", "SIGKILL", "--schedule", "@every 1s", IMAGE, "sh", "-c", script];
        hosts.rival.shoal(&Vec::from_iter(job.split(' ').chain(rest)))?;
        let token = read(&hosts.path("test"))?;
        let url = format!("https://{}:{API_PORT}/v1/observe/logs?follow=1", hosts.node.address);
        let follow = |_| Background::start(curl(hosts.rival, &url).args(["--oauth2-bearer", token.trim()]));
        let followers = (0..FOLLOWERS).map(follow).collect::<Result<_>>()?;
        Ok(Self { registry, pulls: Vec::new(), guesses: Vec::new(), followers, idle: Default::default() })
    }

    /// Replaces the requests that have ended. Fails unless the whole load was already in place.
    pub(super) fn renew(&mut self, hosts: &Hosts<'_>) -> Result<()> {
        self.serve_slowly();
        self.guesses.retain_mut(Background::is_running);
        let guesses = self.guesses.len();
        for _ in guesses..GUESSES {
            self.guesses.push(Background::start(hosts.request(hosts.rival, "test").args(["-u", "u0:wrong"]))?);
        }
        let connect = || -> io::Result<TcpStream> {
            let stream = TcpStream::connect((hosts.node.address.as_str(), API_PORT))?;
            stream.set_nonblocking(true).map(|()| stream)
        };
        for (host, streams) in hosts.strangers.iter().zip(&mut self.idle) {
            streams.retain(is_open);
            while streams.len() < IDLE_PER_HOST {
                streams.push(open(host, connect)?);
            }
        }
        let replicas = shoal(hosts.node, "service ls --format {{.Replicas}}")?;
        ensure(replicas.matches("0/10000").count() == LARGE_SERVICES, "the large services fit nowhere")?;
        let containers = shoal(hosts.node, "ps --format {{.Names}}")?;
        ensure(containers.contains("ballast."), "the operator's service runs")?;
        ensure(containers.matches("small_job.").count() == 1, "the job has exactly one run")?;
        self.followers.retain_mut(Background::is_running);
        ensure(self.followers.len() == FOLLOWERS_SHARE, "test follows its share of logs")?;
        ensure(self.pulls.len() >= PULLS_SHARE, "test uses its share of pulls")?;
        ensure(self.idle.iter().flatten().all(is_open), "the idle connections are open")?;
        ensure(guesses == GUESSES, "the expensive password checks are in progress")
    }

    /// Sends each client of the registry another byte.
    fn serve_slowly(&mut self) {
        while let Ok((mut stream, _)) = self.registry.accept() {
            // A client tries TLS first.
            let mut first = [0];
            let is_http = stream.peek(&mut first).is_ok() && first[0].is_ascii_uppercase();
            if stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\n").is_ok() && is_http {
                self.pulls.push(stream);
            }
        }
        self.pulls.retain_mut(|stream| stream.write_all(b" ").is_ok());
    }

    /// Removes the load. A hash cannot be cancelled, so this waits for the last answers.
    pub(super) fn end(mut self, hosts: &Hosts<'_>) -> Result<()> {
        let names = shoal(hosts.rival, "--context test service ls --format {{.Name}}")?;
        shoal(hosts.rival, &format!("--context test service rm {}", names.trim().replace('\n', " ")))?;
        shoal(hosts.rival, "--context small job rm small_job")?;
        wait_for("the end of the load", || {
            self.guesses.retain_mut(Background::is_running);
            ensure(self.guesses.is_empty(), "all password checks have ended")
        })
    }
}
