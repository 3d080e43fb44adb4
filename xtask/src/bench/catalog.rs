//! Compares the cost of blocking queries with Consul's: CPU for each change, and added memory.
//!
//! Each watcher has a connection of its own and asks `health/service/NAME`, as Prometheus and
//! consul-template do. A change registers or deregisters one instance through the agent's API. The
//! next change follows when every watcher of that service has the new contents and has asked again.

use super::figure::Figures;
use super::observe::rig::{Host, median, megabytes, read, wait_for};
use super::services::number;
use crate::shell::{self, Result};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

/// The highest ratio to Consul, for CPU and for memory.
const GOAL: f64 = 0.5;
/// The names of the layouts, and the number of services over which each spreads the watchers.
const LAYOUTS: [(&str, usize); 2] = [("one-service", 1), ("100-services", 100)];
/// The instances that each service has all the time.
const INSTANCES: usize = 10;
/// The id of the instance that comes and goes ends with this text.
const EXTRA: &str = "extra";
const PATIENCE: Duration = Duration::from_secs(60);
/// The time for a server to finish its work before a reading.
const SETTLE: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
struct Load {
    watchers: usize,
    services: usize,
    changes: usize,
}

/// Runs the benchmark. `SHOAL_BIN_DIR` selects binaries that already exist.
pub(crate) fn run(args: &[String]) -> Result<()> {
    let rounds = number(args, "--rounds")?.unwrap_or(3);
    let watchers = usize::from(number(args, "--watchers")?.unwrap_or(1_000));
    let changes = number(args, "--changes")?.map(usize::from);
    let consul = crate::clients::consul()?;
    if std::env::var_os("SHOAL_BIN_DIR").is_none() {
        crate::build::all()?;
    }
    super::observe::isolate()?;
    getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most))
        .map_err(|error| format!("failed to raise the limit on open files: {error}"))?;
    let mut figures = Figures::default();
    for (layout, services) in LAYOUTS {
        // A change that wakes few watchers is cheap, and the kernel counts CPU time in 10 ms.
        let load = Load { watchers, services, changes: changes.unwrap_or(if services == 1 { 100 } else { 1_000 }) };
        let mut results = [Vec::new(), Vec::new()];
        for round in 0..usize::from(rounds) {
            for side in [round % 2, 1 - round % 2] {
                let server = if side == 0 { Server::shoal()? } else { Server::consul(&consul)? };
                let [cpu, memory] = measure(server.pid, load)?;
                println!("{layout}: {} {cpu:.2} ms for a change, {memory:.1} MB", ["shoal", "consul"][side]);
                results[side].push([cpu, memory]);
            }
        }
        for (at, (name, unit)) in [("cpu-per-change", "ms"), ("added-memory", "MB")].into_iter().enumerate() {
            let [ours, theirs] = results.each_ref().map(|all| median(&Vec::from_iter(all.iter().map(|one| one[at]))));
            figures.ratio(&format!("catalog-{layout}-{name}"), unit, ours, "consul", theirs, Some(GOAL));
        }
    }
    let Some(file) = super::value(args, "--json") else { return Ok(()) };
    std::fs::write(file, figures.json()?).map_err(|error| format!("failed to write {file}: {error}"))
}

/// Returns the CPU time of a change in ms, and the memory that watchers and changes add in MB.
fn measure(pid: u32, Load { watchers, services, changes }: Load) -> Result<[f64; 2]> {
    let mut writer = Connection::open()?;
    for service in 0..services {
        (0..INSTANCES).try_for_each(|number| writer.register(service, &number.to_string()))?;
    }
    // Consul's agent copies registrations to its catalog in the background.
    let is_listed = |service| Watcher::start(service)?.read_until(false);
    (0..services).try_for_each(|service| wait_for("the instances", || is_listed(service)))?;
    sleep(SETTLE);
    let idle = megabytes(pid, "RssAnon")?;
    let mut all = (0..watchers).map(|number| Watcher::start(number % services)).collect::<Result<Vec<_>>>()?;
    all.iter_mut().try_for_each(|watcher| watcher.read_until(false).and_then(|()| watcher.ask()))?;
    sleep(SETTLE);
    let before = cpu_ms(pid)?;
    let mut peak = idle;
    for change in 0..changes {
        let service = change % services;
        let has_extra = (change / services).is_multiple_of(2);
        match has_extra {
            true => writer.register(service, EXTRA)?,
            false => writer.put(&format!("agent/service/deregister/s{service}-{EXTRA}"), "")?,
        }
        for watcher in all.iter_mut().filter(|watcher| watcher.service == service) {
            watcher.read_until(has_extra).map_err(|error| format!("a watcher missed change {change}: {error}"))?;
            watcher.ask()?;
        }
        peak = peak.max(megabytes(pid, "RssAnon")?);
    }
    sleep(SETTLE);
    Ok([(cpu_ms(pid)? - before) / changes as f64, peak.max(megabytes(pid, "RssAnon")?) - idle])
}

/// Returns the CPU time of a process, including its threads that have ended.
fn cpu_ms(pid: u32) -> Result<f64> {
    let stat = read(&format!("/proc/{pid}/stat"))?;
    let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
    Ok(fields.skip(11).take(2).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() * 10.0)
}

/// A new server with Consul's API at 127.0.0.1:8500 and its data on disk. It is removed on drop.
struct Server {
    pid: u32,
    host: Option<Host>,
    consul: Option<Child>,
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.host.take());
        if let Some(child) = &mut self.consul {
            let _ = child.kill();
            let _ = child.wait();
        }
        let _ = std::fs::remove_dir_all(folder());
    }
}

fn folder() -> PathBuf {
    std::env::temp_dir().join(format!("shoal-bench-catalog-{}", std::process::id()))
}

impl Server {
    fn shoal() -> Result<Self> {
        let host = Host::new(&shell::bin_dir().join("shoal"), folder().to_string_lossy().into_owned())?;
        let flags = ["--site", "dc1", "--consul", "127.0.0.1:8500", "--consul-anonymous", "write"];
        Self { pid: host.start_node_with(&flags)?, host: Some(host), consul: None }.ready()
    }

    /// Starts one server as in production. `-dev` would log each request and write nothing to disk.
    fn consul(program: &Path) -> Result<Self> {
        let flags = "agent -server -bootstrap -bind 127.0.0.1 -node n1 -log-level warn -hcl disable_update_check=true \
            -hcl limits{http_max_conns_per_client=10100} -hcl performance{raft_multiplier=1} -data-dir";
        let mut command = Command::new(program);
        command.args(flags.split(' ')).arg(folder()).stdin(Stdio::null()).stdout(Stdio::null());
        let child = command.spawn().map_err(|error| format!("failed to run Consul: {error}"))?;
        Self { pid: child.id(), host: None, consul: Some(child) }.ready()
    }

    fn ready(self) -> Result<Self> {
        wait_for("the server", || {
            let mut connection = Connection::open()?;
            connection.send("GET", "health/node/n1", "")?;
            connection.receive()?.1.contains("passing").then_some(()).ok_or_else(|| "the node is not listed".to_owned())
        })?;
        Ok(self)
    }
}

struct Watcher {
    connection: Connection,
    service: usize,
    index: u64,
}

impl Watcher {
    /// Connects, and sends the first query.
    fn start(service: usize) -> Result<Self> {
        let mut watcher = Self { connection: Connection::open()?, service, index: 0 };
        watcher.ask().map(|()| watcher)
    }

    fn ask(&mut self) -> Result<()> {
        let Self { connection, service, index } = self;
        connection.send("GET", &format!("health/service/s{service}?stale=&wait=600s&index={index}"), "")
    }

    /// Reads answers until one has the expected instances. Consul may first repeat old contents.
    fn read_until(&mut self, has_extra: bool) -> Result<()> {
        loop {
            let (index, body) = self.connection.receive()?;
            self.index = index;
            let entries: Vec<Value> = serde_json::from_str(&body).map_err(|error| format!("{error}: {body}"))?;
            if entries.len() == INSTANCES + usize::from(has_extra) && body.contains(EXTRA) == has_extra {
                return Ok(());
            }
            self.ask()?;
        }
    }
}

/// A connection that stays open. It asks for no compression, which would cost only Consul.
struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open() -> Result<Self> {
        let open = || {
            let stream = TcpStream::connect("127.0.0.1:8500")?;
            stream.set_read_timeout(Some(PATIENCE)).map(|()| Self(BufReader::new(stream)))
        };
        open().map_err(|error| format!("failed to connect to the server: {error}"))
    }

    fn register(&mut self, service: usize, id: &str) -> Result<()> {
        let name = format!("s{service}");
        let body =
            json!({"ID": format!("{name}-{id}"), "Name": name, "Address": "192.0.2.1", "Port": 80, "Tags": ["v1"]});
        self.put("agent/service/register", &body.to_string())
    }

    fn put(&mut self, path: &str, body: &str) -> Result<()> {
        self.send("PUT", path, body)?;
        self.receive().map(drop)
    }

    fn send(&mut self, method: &str, path: &str, body: &str) -> Result<()> {
        let length = body.len();
        let request =
            format!("{method} /v1/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}");
        self.0.get_mut().write_all(request.as_bytes()).map_err(|error| format!("failed to send {path}: {error}"))
    }

    /// Returns the index and the body of a successful response.
    fn receive(&mut self) -> Result<(u64, String)> {
        self.response().map_err(|error| format!("failed to read a response: {error}"))
    }

    fn response(&mut self) -> io::Result<(u64, String)> {
        let status = self.line()?;
        let headers =
            std::iter::from_fn(|| Some(self.line()).filter(|line| !line.as_ref().is_ok_and(String::is_empty)));
        let headers: Vec<String> = headers.collect::<io::Result<_>>()?;
        let header = |name| headers.iter().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
        let mut body = Vec::new();
        if let Some(length) = header("content-length: ") {
            self.0.by_ref().take(length).read_to_end(&mut body)?;
        } else {
            loop {
                let length = u64::from_str_radix(&self.line()?, 16).map_err(io::Error::other)?;
                self.0.by_ref().take(length).read_to_end(&mut body)?;
                self.line()?;
                if length == 0 {
                    break;
                }
            }
        }
        let body = String::from_utf8(body).map_err(io::Error::other)?;
        if !status.contains(" 200 ") {
            return Err(io::Error::other(format!("{status}: {body}")));
        }
        Ok((header("x-consul-index: ").unwrap_or(0), body))
    }

    /// Returns a line in lower case, without its end.
    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        match self.0.read_line(&mut line)? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(line.trim_end().to_ascii_lowercase()),
        }
    }
}
