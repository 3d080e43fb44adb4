//! The per-network DNS resolver process.
//!
//! It serves port 53 on the bridge's addresses while the network has containers. It answers queries
//! for container names itself, and forwards other queries to the host's DNS servers. A single poll
//! loop handles UDP. TCP connections are rare, so each gets its own thread.
//!
//! The process runs as `shoal-monitor resolver FOLDER`. [`ensure`] starts it when a container is
//! attached. It opens the sockets and sets up the firewall, and then only waits for a child. The
//! child reads all queries and replies, without privileges and under a seccomp filter.

pub mod delegation;
pub mod embedded;
mod fairness;
mod forward;
pub(crate) mod redirect;
mod tcp;
mod watch;

pub(super) use watch::share;

use crate::dns::{self, Answer, Code};
use crate::names::{Names, Outcome};
use crate::{Error, Network, Step, resolv};
use fairness::Party;
use forward::Forwarder;
use ipnet::IpNet;
use kernel::descriptor::{detach_streams, open_null};
use kernel::file::Unsynced;
use kernel::process::ProcessId;
use kernel::seccomp::FileAccess;
use nix::fcntl::{Flock, FlockArg};
use nix::poll::PollFlags;
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};
use watch::Watch;

/// Maximum number of queries or connections from one socket per poll, so that a busy socket cannot
/// starve the others.
const BATCH: usize = 64;
/// The longest query over UDP, which bounds the memory of pending queries.
const QUERY_BYTES_MAX: usize = 4096;
/// The resolver resumes serving if a container joins the network while it is shutting down. This
/// constant limits how many times that can happen.
const RESTARTS_MAX: usize = 16;

/// The user and group id of the process that serves queries. Distributions do not assign it.
const USER: u32 = 65_531;

/// Resolver configuration, stored in `run/networks/ID/resolver.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Config {
    version: u32,
    network: String,
    network_id: String,
    listen: Vec<IpAddr>,
    subnets: Vec<IpNet>,
    /// Enables resolution of container names. False on the default network, where queries are only
    /// forwarded.
    names: bool,
    /// DNS servers to forward queries to instead of the host's. Set when the host's servers cannot
    /// be reached from the network namespace in which the resolver runs.
    #[serde(rename = "beyond")]
    upstreams: Vec<IpAddr>,
}

/// Name of a marker file in `run/networks/ID`. While it exists, the resolver keeps running even if
/// no container is attached. Cluster nodes create it so that service names always resolve.
pub(crate) const KEPT: &str = "kept";
/// Time to wait for a killed resolver to exit.
const TIMEOUT: Duration = Duration::from_secs(10);
/// File in `run/networks/ID` that identifies the resolver process.
const PROCESS: &str = "resolver.pid";
/// File beside it that identifies the resolver's parent, which holds the lock.
const PARENT: &str = "resolver-parent.pid";
/// The version of [`Config`].
const VERSION: u32 = 1;

/// Starts the network's DNS resolver unless one is running, and waits until it is ready. If
/// `upstream` is set, the resolver forwards queries to that address instead of to the host's DNS
/// servers.
pub(crate) fn ensure(network: &Network, folder: &Path, upstream: Option<IpAddr>) -> Result<(), Error> {
    let config = Config {
        version: VERSION,
        network: network.name.clone(),
        network_id: network.id.clone(),
        listen: network.subnets.iter().map(|subnet| subnet.gateway).collect(),
        subnets: network.subnets.iter().map(|subnet| subnet.subnet).collect(),
        names: network.has_names(),
        upstreams: upstream.into_iter().collect(),
    };
    let what = || format!("start the resolver of network {}", network.name);
    match lock(folder).step(what)? {
        None => {
            resume(folder);
            return Ok(());
        }
        // We got the lock, so no resolver is running. Release the lock again, because the resolver
        // started below must take it. If two processes each start a resolver at the same time, the
        // resolver that fails to get the lock exits.
        Some(lock) => drop(lock),
    }
    let path = folder.join("resolver.json");
    kernel::file::replace_unsynced(&path, &serde_json::to_vec(&config).unwrap_or_default(), Unsynced::UntilReboot)
        .step(|| format!("write {}", path.display()))?;
    spawn(&program(), folder).step(what)
}

/// Starts the resolver and waits until it is ready or has found another instance running.
fn spawn(program: &Path, folder: &Path) -> io::Result<()> {
    let output = Command::new(program)
        .arg("resolver")
        .arg(folder)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .output()
        .map_err(|error| io::Error::new(error.kind(), format!("run {}: {error}", program.display())))?;
    // A failure after the process has daemonized shows only as a message.
    if output.status.success() && output.stderr.is_empty() {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

/// Restarts a resolver if it has died. Called by container monitors.
///
/// Returns a pidfd that becomes readable when the resolver exits, or `None` if its process is
/// unknown.
pub fn revive(folder: &Path) -> io::Result<Option<OwnedFd>> {
    if let Some(free) = lock(folder)? {
        drop(free);
        spawn(&std::env::current_exe()?, folder)?;
    }
    let process: Option<ProcessId> = kernel::file::load(&folder.join(PROCESS)).ok();
    Ok(process.and_then(ProcessId::open))
}

/// Returns true if the network's resolver is running.
pub(crate) fn is_running(folder: &Path) -> bool {
    matches!(lock(folder), Ok(None))
}

/// Continues a network's resolver and its parent, in case a signal has suspended one of them.
pub(crate) fn resume(folder: &Path) {
    let recorded = [PARENT, PROCESS].into_iter().filter_map(|name| kernel::file::load(&folder.join(name)).ok());
    for process in recorded.filter(|process: &ProcessId| process.is_stopped()) {
        // It may have been killed meanwhile.
        process.signal(Signal::SIGCONT as i32).ok();
    }
}

/// Kills a network's resolver.
pub(crate) fn end(folder: &Path) {
    let recorded = || kernel::file::load::<ProcessId>(&folder.join(PROCESS)).ok();
    let Some(process) = recorded() else { return };
    process.end(TIMEOUT);
    // Its parent holds the lock a moment longer, which would keep a new resolver from starting.
    let deadline = Instant::now() + TIMEOUT;
    while is_running(folder) && recorded() == Some(process) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Kills a network's resolver if its executable differs from the installed one. Otherwise a
/// resolver from before an upgrade would run for as long as the host has containers.
pub(crate) fn end_outdated(folder: &Path) {
    end_unless_it_runs(&program(), folder);
}

fn end_unless_it_runs(program: &Path, folder: &Path) {
    let Ok(process) = kernel::file::load::<ProcessId>(&folder.join(PROCESS)) else { return };
    // Compare the resolver's running executable with the installed one. `/proc/PID/exe` still
    // refers to the old file after an upgrade has replaced it.
    if process.alive() && are_different(Path::new(&format!("/proc/{}/exe", process.pid)), program) {
        end(folder);
    }
}

/// Returns true if both paths exist and refer to different files, compared by device and inode.
fn are_different(one: &Path, other: &Path) -> bool {
    let file = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    matches!((file(one), file(other)), (Some(one), Some(other)) if one != other)
}

/// Returns true if all of the host's DNS servers are on loopback, where containers cannot reach
/// them.
pub(crate) fn host_dns_is_loopback() -> bool {
    let servers = |path: &str| fs::read_to_string(path).map(|text| resolv::parse(&text).servers).unwrap_or_default();
    hidden(&servers(forward::RESOLV_CONF), &servers(forward::SYSTEMD_CONF))
}

/// Returns true if containers can reach none of the host's DNS servers because all of them are on
/// loopback.
///
/// `own` lists the servers in `/etc/resolv.conf`. If that file only points at systemd-resolved, the
/// result depends on systemd-resolved's upstream servers, which are passed in `behind`.
fn hidden(own: &[IpAddr], behind: &[IpAddr]) -> bool {
    let local = |servers: &[IpAddr]| servers.iter().all(IpAddr::is_loopback);
    let systemd = own.iter().all(|server| *server == IpAddr::from([127, 0, 0, 53]));
    !own.is_empty() && local(own) && (!systemd || local(behind))
}

/// Locates `shoal-monitor`: from `SHOAL_MONITOR`, next to the current executable, or in `PATH`.
fn program() -> PathBuf {
    if let Some(path) = std::env::var_os("SHOAL_MONITOR") {
        return path.into();
    }
    std::env::current_exe()
        .ok()
        .map(|path| path.with_file_name("shoal-monitor"))
        .filter(|path| path.exists())
        .unwrap_or_else(|| PathBuf::from("shoal-monitor"))
}

fn lock(folder: &Path) -> io::Result<Option<Flock<File>>> {
    let file = File::options().create(true).append(true).open(folder.join("resolver.lock"))?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(Some(lock)),
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => Ok(None),
        Err((_, errno)) => Err(errno.into()),
    }
}

/// Runs `shoal-monitor resolver FOLDER`. Daemonizes once it is ready, and exits when the last
/// container leaves the network.
pub fn main(arguments: &[OsString]) -> Result<(), Error> {
    let [folder] = arguments else {
        return Err(Error::Invalid { reason: "usage: shoal-monitor resolver FOLDER".to_owned() });
    };
    kernel::descriptor::close_inherited();
    let folder = PathBuf::from(folder);
    // Exit if another resolver already serves this network.
    let Some(mut held) = claim(&folder)? else { return Ok(()) };
    let path = folder.join("resolver.json");
    let bytes = fs::read(&path).step(|| format!("read {}", path.display()))?;
    let config: Config = serde_json::from_slice(&bytes)
        .map_err(|error| Error::Record { path: path.clone(), reason: error.to_string() })?;
    if config.version != VERSION {
        return Err(Error::Record { path, reason: format!("version {} is not {VERSION}", config.version) });
    }
    // Only root may enter the directories above `run/networks`, so the child needs relative paths.
    std::env::set_current_dir(folder.join("..")).step(|| format!("enter the parent of {}", folder.display()))?;
    let folder = Path::new(".").join(folder.file_name().unwrap_or_default());
    let mut server = Server::open(&config, &folder)?;
    kernel::process::daemonize().step(|| "daemonize".to_owned())?;
    for _ in 0..RESTARTS_MAX {
        serve_in_child(&mut server, &folder).step(|| "serve queries".to_owned())?;
        // The resolver is stopping, so remove the firewall entries that send the gateway's port 53
        // to it. They would otherwise take traffic away from a container that publishes port 53.
        redirect::close(&folder, config.listen.iter().copied()).ok();
        drop(server);
        drop(held);
        // A container may have joined the network while this resolver was shutting down. The
        // command that attached it saw our lock still held, and so did not start a new resolver.
        // Now that the lock is released, check for such a container, and resume serving DNS if one
        // exists.
        if !is_needed(&folder) {
            break;
        }
        match claim(&folder)? {
            Some(lock) => held = lock,
            None => return Ok(()),
        }
        server = Server::open(&config, &folder)?;
    }
    Ok(())
}

/// Takes the resolver lock, or returns `None` if another resolver holds it. Retries for 100 ms,
/// because `ensure` briefly takes the lock to probe it.
fn claim(folder: &Path) -> Result<Option<Flock<File>>, Error> {
    let deadline = Instant::now() + Duration::from_millis(100);
    loop {
        if let Some(lock) = lock(folder).step(|| "lock the resolver".to_owned())? {
            return Ok(Some(lock));
        }
        if Instant::now() >= deadline {
            return Ok(None);
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Returns true if the resolver must keep running, because a container is attached or because the
/// keep-alive marker file (`KEPT`) exists.
fn is_needed(folder: &Path) -> bool {
    let members = fs::read_dir(folder.join("members")).into_iter().flatten().flatten();
    folder.join(KEPT).exists() || members.into_iter().any(|entry| watch::container(&entry.file_name()).is_some())
}

/// Serves queries in an unprivileged child until the resolver is no longer needed.
fn serve_in_child(server: &mut Server, folder: &Path) -> io::Result<()> {
    let parent = Pid::this();
    // Only `resume` needs this file.
    kernel::file::save_unsynced(&folder.join(PARENT), &ProcessId::own(), Unsynced::UntilReboot).ok();
    let child = kernel::process::fork(|| match confine(parent) {
        Ok(()) => u8::from(server.serve().is_err()),
        Err(error) => {
            eprintln!("failed to drop the resolver's privileges: {error}");
            1
        }
    })?;
    // Container monitors wait for this process to exit, and then restart the resolver. Ignore a
    // write error, because the monitors then fall back to polling.
    if let Some(process) = ProcessId::of(child) {
        kernel::file::save_unsynced(&folder.join(PROCESS), &process, Unsynced::UntilReboot).ok();
    }
    detach_streams(&open_null()?)?;
    match waitpid(Pid::from_raw(child), None)? {
        WaitStatus::Exited(_, 0) => Ok(()),
        _ => Err(io::Error::other("the child process failed")),
    }
}

fn confine(parent: Pid) -> io::Result<()> {
    let null = open_null()?;
    kernel::user::drop_privileges(USER, 0)?;
    // A change of user clears this setting, so it comes second.
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    if Pid::parent() != parent {
        return Err(io::Error::other("the parent process has exited"));
    }
    kernel::seccomp::restrict_to_server(FileAccess::Read)?;
    detach_streams(&null)
}

/// State shared between the poll loop and the TCP threads.
#[derive(Debug)]
struct Shared {
    config: Config,
    names: RwLock<Names>,
}

/// The action to take for a query.
#[derive(Debug)]
enum Next {
    /// Send this reply.
    Reply(Vec<u8>),
    /// Forward the query to these DNS servers, or to the host's if the list is empty. The second
    /// field is the reply to send if no server knows the name.
    Forward(Vec<IpAddr>, Option<Vec<u8>>),
    /// Send this message to the node, which answers for `*.consul`.
    Delegate(SocketAddr, Vec<u8>),
    /// Ignore the message.
    Drop,
}

impl Shared {
    /// Decides how to handle a query. `bytes` limits the size of the reply.
    fn decide(&self, message: &[u8], client: IpAddr, bytes: Option<usize>, random: u64) -> (Next, Option<dns::Query>) {
        let query = match dns::parse(message) {
            Ok(query) => query,
            Err(None) => return (Next::Drop, None),
            Err(Some(code)) => return (Next::Reply(dns::refusal(message, code)), None),
        };
        let names = self.names.read().unwrap_or_else(std::sync::PoisonError::into_inner);
        if !names.knows(&self.config.network_id, client)
            && !self.config.listen.contains(&client)
            && !is_of_this_host(client)
        {
            // Refuse the query, because the client is neither this host nor a container on this
            // network.
            return (Next::Reply(dns::failure(message, &query, Code::Refused)), Some(query));
        }
        let outcome = match self.config.names {
            true => names.resolve(&self.config.network_id, &self.config.subnets, client, &query, random),
            false => Outcome::Unknown,
        };
        let reply = |answer: &Answer| dns::reply(message, &query, answer, bytes.unwrap_or_else(|| query.udp_bytes()));
        let fallback = match outcome {
            Outcome::Answer(answer) => return (Next::Reply(reply(&answer)), Some(query)),
            Outcome::Fallback(answer) => Some(reply(&answer)),
            Outcome::Unknown => None,
        };
        let next = if let Some(node) = delegation::server(&query.name) {
            Next::Delegate(node, delegation::wrap(message, self.is_container(client).then_some(client)))
        } else if !self.is_container(client) {
            // The query comes from the host itself. Do not forward it to the host's DNS servers,
            // because they might send it back to this resolver in a loop.
            Next::Reply(fallback.unwrap_or_else(|| dns::failure(message, &query, Code::Refused)))
        } else {
            match names.upstreams(&self.config.network_id, client) {
                Some(servers) if servers.is_empty() => Next::Forward(self.config.upstreams.clone(), fallback),
                Some(servers) => Next::Forward(servers, fallback),
                None => Next::Reply(fallback.unwrap_or_else(|| {
                    dns::reply(message, &query, &Answer::Negative(Code::NxDomain), dns::PLAIN_BYTES)
                })),
            }
        };
        (next, Some(query))
    }

    /// Returns the party whose share of queries and connections `client` uses.
    fn party(&self, client: IpAddr) -> Party {
        let names = self.names.read().unwrap_or_else(std::sync::PoisonError::into_inner);
        match names.confined_to(&self.config.network_id, client) {
            Some(project) => Party::project(project),
            None if names.knows(&self.config.network_id, client) || is_of_this_host(client) => Party::Operators,
            None => Party::Unknown,
        }
    }

    fn is_container(&self, client: IpAddr) -> bool {
        !self.config.listen.contains(&client) && self.config.subnets.iter().any(|subnet| subnet.contains(&client))
    }
}

/// Returns true if the address is local, which is tested by binding a socket to it.
fn is_of_this_host(address: IpAddr) -> bool {
    address.is_loopback() || UdpSocket::bind((address, 0)).is_ok()
}

/// A descriptor that the server waits for.
#[derive(Debug, Clone, Copy)]
enum Source {
    Names,
    Udp(usize),
    Tcp(usize),
    Upstream(u64),
}

/// The DNS server's sockets and the state of its poll loop.
#[derive(Debug)]
struct Server {
    shared: Arc<Shared>,
    watch: Watch,
    udp: Vec<UdpSocket>,
    tcp: Vec<TcpListener>,
    forwarder: Forwarder,
    random: u64,
    /// Path of the marker file that keeps the resolver running when no container is attached.
    kept: PathBuf,
}

impl Server {
    fn open(config: &Config, folder: &Path) -> Result<Self, Error> {
        let mut names = Names::default();
        // Start the inotify watch on the files that define container names before reading them, so
        // that no change in between is missed.
        let watch = Watch::open(folder, &mut names).step(|| format!("watch {}", folder.display()))?;
        let mut udp = Vec::new();
        let mut tcp = Vec::new();
        let mut redirects = Vec::new();
        for address in &config.listen {
            let step = || format!("listen on {address} for DNS queries of network {}", config.network);
            let (socket, listener, port) = redirect::listen(*address).step(step)?;
            udp.push(socket);
            tcp.push(listener);
            redirects.push((*address, port));
        }
        redirect::install(folder, &redirects)?;
        let shared = Arc::new(Shared { config: config.clone(), names: RwLock::new(names) });
        let random = kernel::time::now() | 1;
        let forwarder = Forwarder::new(config.listen.clone());
        let kept = folder.join(KEPT);
        Ok(Self { shared, watch, udp, tcp, forwarder, random, kept })
    }

    /// Serves queries until the resolver is no longer needed.
    fn serve(&mut self) -> Result<(), Error> {
        // A relayed reply can have any size.
        let mut buffer = vec![0u8; usize::from(u16::MAX)];
        loop {
            for source in self.wait()? {
                match source {
                    Source::Names if self.update()? => {}
                    Source::Names => return Ok(()),
                    Source::Udp(at) => self.answer(at, &mut buffer[..QUERY_BYTES_MAX]),
                    Source::Tcp(at) => {
                        for (stream, client) in (0..BATCH).map_while(|_| self.tcp[at].accept().ok()) {
                            tcp::spawn(stream, client, &self.shared);
                        }
                    }
                    Source::Upstream(at) => self.forwarder.receive(at, &mut buffer, &self.udp),
                }
            }
            self.forwarder.expire(&self.udp);
        }
    }

    /// Blocks until a socket is readable, a watched file changes or a forwarded query times out.
    /// Returns the event sources that are ready.
    fn wait(&self) -> Result<Vec<Source>, Error> {
        let read = PollFlags::POLLIN;
        let mut sources = vec![(self.watch.as_fd(), read, Source::Names)];
        sources.extend(self.udp.iter().enumerate().map(|(at, socket)| (socket.as_fd(), read, Source::Udp(at))));
        sources.extend(self.tcp.iter().enumerate().map(|(at, socket)| (socket.as_fd(), read, Source::Tcp(at))));
        let upstreams = self.forwarder.sockets();
        sources.extend(upstreams.map(|(at, socket)| (socket.as_fd(), read, Source::Upstream(at))));
        kernel::poll::ready(&sources, self.forwarder.timeout()).step(|| "wait for queries".to_owned())
    }

    /// Updates the DNS names from the files that changed. Returns false if the resolver is no
    /// longer needed and should exit.
    fn update(&mut self) -> Result<bool, Error> {
        let mut names = self.shared.names.write().unwrap_or_else(std::sync::PoisonError::into_inner);
        self.watch.update(&mut names).step(|| "read the members' files".to_owned())?;
        Ok(names.count(&self.shared.config.network_id) > 0 || self.kept.exists())
    }

    fn answer(&mut self, at: usize, buffer: &mut [u8]) {
        for _ in 0..BATCH {
            let Ok((length, client)) = self.udp[at].recv_from(buffer) else { return };
            let message = &buffer[..length];
            self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
            match self.shared.decide(message, client.ip(), None, self.random) {
                (Next::Reply(reply), _) => {
                    // Ignore send errors; DNS clients retry.
                    let _ = self.udp[at].send_to(&reply, client);
                }
                (Next::Forward(servers, fallback), Some(query)) => {
                    let message = message.to_vec();
                    let party = self.shared.party(client.ip());
                    let question = forward::Question { listener: at, client, party, message, query, fallback };
                    self.forwarder.send(question, &servers, &self.udp);
                }
                (Next::Delegate(node, message), Some(query)) => {
                    let party = self.shared.party(client.ip());
                    let question = forward::Question { listener: at, client, party, message, query, fallback: None };
                    self.forwarder.delegate(question, node, &self.udp);
                }
                (Next::Forward(..) | Next::Delegate(..) | Next::Drop, _) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn detects_loopback_only_name_servers() {
        let systemd = ip("127.0.0.53");
        let local = ip("127.0.0.1");
        let far = ip("192.0.2.1");
        assert!(hidden(&[local], &[]) && hidden(&[ip("::1"), local], &[far]) && hidden(&[systemd], &[]));
        assert!(!hidden(&[systemd], &[far]), "systemd-resolved has upstream servers");
        assert!(!hidden(&[local, far], &[]) && !hidden(&[], &[]));
    }

    #[test]
    fn detects_a_replaced_executable() {
        let own = std::env::current_exe().expect("a program");
        assert!(!are_different(Path::new("/proc/self/exe"), &own));
        assert!(are_different(Path::new("/proc/self/exe"), Path::new("/proc/self/stat")));
        assert!(!are_different(Path::new("/proc/self/exe"), Path::new("shoal-monitor-on-the-path")), "missing file");
    }

    #[test]
    fn ends_a_resolver_only_if_it_runs_another_executable() {
        use std::io::{Read as _, Write as _};

        let folder = std::env::temp_dir().join(format!("shoal-outdated-resolver-{}", std::process::id()));
        fs::create_dir_all(&folder).expect("a folder");
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("cat starts");
        // The echo proves that the child has replaced its executable.
        child.stdin.as_mut().expect("a pipe").write_all(b"x").expect("cat reads");
        child.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("cat writes");
        let process = ProcessId::of(i32::try_from(child.id()).expect("a PID")).expect("cat runs");
        kernel::file::save_unsynced(&folder.join(PROCESS), &process, Unsynced::UntilReboot)
            .expect("the folder is writable");

        end_unless_it_runs(Path::new(&format!("/proc/{}/exe", process.pid)), &folder);
        assert!(process.alive());
        end_unless_it_runs(&std::env::current_exe().expect("a program"), &folder);
        assert!(!process.alive());
        child.wait().expect("cat has ended");
        fs::remove_dir_all(&folder).expect("removable");
    }

    #[test]
    fn refuses_unknown_clients_and_networks_without_name_resolution() {
        let config = |names| Config {
            version: VERSION,
            network: "web".to_owned(),
            network_id: "web".to_owned(),
            listen: vec![ip("10.0.0.1")],
            subnets: vec!["10.0.0.0/24".parse().expect("a network")],
            names,
            upstreams: Vec::new(),
        };
        let mut names = Names::default();
        let zone = r#"{"targets":[{"name":"shop.mesh","addresses":["10.9.0.1"]}],"names":{"shop":{"targets":[0]}}}"#;
        let directory = format!(r#"{{"zones":{{"mesh":{zone}}},"clients":{{}},"stackless":[]}}"#);
        names.directory("web").get_or_insert_default().set("shop", serde_json::from_str(&directory).ok());
        let mut shared = Shared { config: config(true), names: RwLock::new(names) };
        let code = |shared: &Shared, client: &str| match shared.decide(&dns::query(1, "shop", 1), ip(client), None, 1) {
            (Next::Reply(reply), _) => reply[3] & 15,
            (other, _) => panic!("{other:?}"),
        };
        const REFUSED: u8 = 5;
        assert_eq!(code(&shared, "10.0.0.1"), 0, "the host itself");
        assert_eq!(code(&shared, "10.0.0.9"), REFUSED, "unassigned address");
        assert_eq!(code(&shared, "10.0.7.7"), REFUSED, "a container of another network");
        shared.config = config(false);
        assert_eq!(code(&shared, "10.0.0.1"), REFUSED);
    }
}
