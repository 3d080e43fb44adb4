//! The shared fixture of the mesh tests: several nodes and a client host on one switch.

use integration::host::Lan;
use integration::image::Builder;
use integration::{Cmd, Host, Scratch, eventually};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

/// Timeout for one step of a test on a busy two-core machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
/// The name of the test image.
pub(crate) const IMAGE: &str = "localhost/mesh:1";
/// The command of the test server, which responds with its host name, version and the client's
/// address.
pub(crate) const SERVE: [&str; 3] = ["probe", "serve", "8000"];

/// The file in each node's root directory that marks the test registries as plain HTTP.
const REGISTRIES: &str = "registries.conf";
/// Port numbers on the simulated network switch that are reserved for registry hosts. The three
/// nodes and the client use ports 1 to 4.
const REGISTRY_PLUGS: [u8; 2] = [5, 6];

/// Counter that gives each test mesh its own subnet.
static SUBNET: AtomicU8 = AtomicU8::new(1);

/// Moves the calling thread into a network namespace, for the rest of its life.
pub(crate) fn enter(netns: &Path) {
    let file = File::open(netns).unwrap_or_else(|error| panic!("{}: {error}", netns.display()));
    setns(&file, CloneFlags::CLONE_NEWNET).expect("root may enter a namespace");
}

/// Runs `work` inside a network namespace.
pub(crate) fn at<T: Send + 'static>(netns: &Path, work: impl FnOnce() -> T + Send + 'static) -> T {
    let netns = netns.to_owned();
    std::thread::spawn(move || {
        enter(&netns);
        work()
    })
    .join()
    .expect("the work does not panic")
}

/// Returns the path of the test image's archive, building it on first use. The image contains
/// busybox and the `probe` test program.
pub(crate) fn archive() -> &'static Path {
    static ARCHIVE: OnceLock<(Scratch, PathBuf)> = OnceLock::new();
    let made = || {
        let scratch = Scratch::new("mesh-image");
        let path = Builder::busybox(IMAGE).archive_in(scratch.path());
        (scratch, path)
    };
    &ARCHIVE.get_or_init(made).1
}

/// Writes an archive of the test image with an extra layer of `mebibytes` MiB of random data.
pub(crate) fn noise(folder: &Path, name: &str, mebibytes: usize) -> PathBuf {
    let scratch = Scratch::new("noise");
    let mut random = File::open("/dev/urandom").expect("the device is readable").take((mebibytes as u64) << 20);
    let mut file = File::create(scratch.join("noise")).expect("the scratch folder is writable");
    let _ = std::io::copy(&mut random, &mut file).expect("/dev/urandom is readable");
    Builder::busybox(name).layer_of(scratch.path()).archive_in(folder)
}

/// One node of a mesh.
pub(crate) struct Node {
    pub(crate) host: Host,
    pub(crate) address: Ipv4Addr,
    pub(crate) name: String,
    /// The number of the port that connects this node to the simulated network switch, starting at
    /// 1.
    pub(crate) plug: u32,
    /// Extra flags for `mesh up`.
    flags: Vec<String>,
}

impl Node {
    /// Returns the virtual addresses of a service, also those that its name does not resolve to.
    pub(crate) fn virtual_addresses(&self, service: &str) -> Vec<std::net::IpAddr> {
        let listed = self.json(&["service", "inspect", service])[0]["virtual_addresses"].clone();
        serde_json::from_value(listed).expect("a list of addresses")
    }

    /// Prepares node number `plug` on a host whose switch serves the LAN of `on_lan`.
    fn new(host: Host, address: Ipv4Addr, plug: u32, flags: &[&str], on_lan: Ipv4Addr) -> Self {
        let [a, b, c, _] = on_lan.octets();
        let plain = |plug: u8| format!("[[registry]]\nlocation = \"{a}.{b}.{c}.{plug}:5000\"\ninsecure = true\n");
        let registries = REGISTRY_PLUGS.map(plain).concat();
        std::fs::write(host.root().join(REGISTRIES), registries).expect("the scratch folder is writable");
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        Self { host, address, name: format!("n{plug}"), plug, flags }
    }

    /// Loads the test image, unless the host has it.
    pub(crate) fn load_image(&self) {
        if !self.shoal(["image", "inspect", IMAGE]).run().status.success() {
            let _ = self.shoal(["load", "-i"]).arg(archive()).ok();
        }
    }

    pub(crate) fn token(&self, role: &str) -> String {
        let output = self.shoal(["mesh", "token", "create", "--role", role]).ok();
        output.split_whitespace().last().expect("a token").to_owned()
    }

    pub(crate) fn shoal<S: AsRef<std::ffi::OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Cmd {
        self.host.shoal(args).env("CONTAINERS_REGISTRIES_CONF", self.host.root().join(REGISTRIES)).deadline(PATIENCE)
    }

    pub(crate) fn json(&self, args: &[&str]) -> Value {
        let text = self.shoal(args.iter().copied().chain(["-o", "json"])).ok();
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{args:?}: {error}: {text}"))
    }

    pub(crate) fn up(&self, token: Option<&str>) {
        let listen = format!("{}:4700", self.address);
        let mut args = vec!["mesh", "up", "--detach", "--name", &self.name, "--listen", &listen];
        args.extend(["--cpus", "4", "--memory", "2g"]);
        args.extend(self.flags.iter().map(String::as_str));
        if let Some(token) = token {
            args.extend(["--join", token]);
        }
        let _ = self.shoal(args).ok();
    }

    /// Simulates a power failure by killing every process of this host: the mesh node, the
    /// containers and their `shoal-monitor` processes.
    pub(crate) fn kill(&self) {
        integration::host::kill_all(&self.pids().into_iter().map(Pid::from_raw).collect::<Vec<_>>());
    }

    /// Stops the node process by SIGTERM, which hands nothing over, and waits until it has ended.
    pub(crate) fn terminate(&self) {
        let pid = self.agent();
        kill(Pid::from_raw(pid), Signal::SIGTERM).expect("the process exists");
        let has_ended = || std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default().is_empty();
        eventually("the node has stopped", 3 * PATIENCE, || has_ended().then_some(()));
    }

    pub(crate) fn pids(&self) -> Vec<i32> {
        // `ip netns pids` misses containers, because they have their own network namespaces. So
        // also collect the containers' PIDs, and any process whose command line contains this
        // host's `SHOAL_ROOT` path.
        let root = self.host.root().display().to_string();
        let inside = Cmd::new("ip").args(["netns", "pids", &self.host.netns]).run().stdout;
        let mut pids: BTreeSet<i32> = inside.split_whitespace().filter_map(|pid| pid.parse().ok()).collect();
        let state = self.host.shoal(["ps", "-q", "--no-trunc"]).run().stdout;
        for id in state.split_whitespace() {
            let inspect = self.host.shoal(["inspect", "--format", "{{.State.Pid}}", id]).run().stdout;
            pids.extend(inspect.trim().parse::<i32>().ok().filter(|pid| *pid > 1));
        }
        for entry in std::fs::read_dir("/proc").expect("/proc is there").flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else { continue };
            let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let environment = std::fs::read(entry.path().join("environ")).unwrap_or_default();
            let names = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(&root);
            if pid != std::process::id().cast_signed() && (names(&line) || names(&environment)) {
                pids.insert(pid);
            }
        }
        pids.into_iter().collect()
    }

    /// Returns the pid of a process called `name` in the host's network namespace.
    pub(crate) fn process(&self, name: &str) -> Option<i32> {
        let pids = Cmd::new("ip").args(["netns", "pids", &self.host.netns]).ok();
        let has_name =
            |pid: &i32| std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|own| own.trim() == name);
        pids.split_whitespace().filter_map(|pid| pid.parse().ok()).find(has_name)
    }

    pub(crate) fn agent(&self) -> i32 {
        let status = Cmd::new("ip").args(["netns", "pids", &self.host.netns]).run().stdout;
        let is_agent = |pid: &i32| {
            let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            String::from_utf8_lossy(&line).contains("--detached")
        };
        status.split_whitespace().filter_map(|pid| pid.parse().ok()).find(is_agent).expect("the node's process runs")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Stop the node first, so that it does not restart the containers that `Host::drop`
        // removes.
        let _ = self.host.shoal(["mesh", "down", "--yes"]).deadline(Duration::from_secs(40)).attempt();
    }
}

/// A test cluster and an external client host, connected by a simulated switch. Initially, only the
/// first node has the test image.
pub(crate) struct Mesh {
    pub(crate) nodes: Vec<Node>,
    pub(crate) client: Host,
    pub(crate) client_address: Ipv4Addr,
    pub(crate) lan: Lan,
}

impl Mesh {
    pub(crate) fn new() -> Self {
        Self::with(&[&[], &[], &[]])
    }

    /// Returns the mesh that the tests of this process share. It has the plain nodes n1 and n2, and
    /// both have the test image. The first test that asks starts it, and the last holder stops it.
    ///
    /// A test that uses it belongs in an inline `mod shared`, because the runner puts all tests
    /// with `::shared::` in their name into one process. They run at the same time and in any
    /// order, and see what earlier ones left. So such a test:
    ///
    /// - uses names, published ports and subnets that no other shared test uses. That covers
    ///   services, stacks, containers, volumes, networks, secrets, routes and host names.
    /// - asserts nothing about whole lists, counts or the health of the whole mesh, or a placement
    ///   that others influence. `--constraint node.name==n1` fixes the placement.
    /// - does not stop, drain, relabel or reconfigure a node or host, replace the test image, prune
    ///   or set quotas.
    /// - removes its routes and the services that have replicas, with [`Self::cleanup`]. Idle
    ///   containers, volumes and networks may stay.
    pub(crate) fn shared() -> Arc<Self> {
        static SHARED: Mutex<Weak<Mesh>> = Mutex::new(Weak::new());
        let thread = std::thread::current();
        let test = thread.name().unwrap_or_default();
        assert!(test.contains("::shared::"), "{test} uses the shared mesh, so it belongs in a `mod shared`");
        // If the mesh fails to start, the lock is poisoned, and the next test tries again.
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(mesh) = shared.upgrade() {
            return mesh;
        }
        let mesh = Arc::new(Self::with(&[&[], &[]]));
        mesh.nodes.iter().for_each(Node::load_image);
        *shared = Arc::downgrade(&mesh);
        mesh
    }

    /// Returns a guard that runs the `shoal` command `lines` on the first node when the test ends,
    /// even if it fails. Their errors are ignored.
    #[must_use]
    pub(crate) fn cleanup(&self, lines: &'static [&'static str]) -> Cleanup<'_> {
        Cleanup { node: &self.nodes[0], lines }
    }

    /// Starts a mesh with one node for each list of `mesh up` flags.
    pub(crate) fn with(flags: &[&[&str]]) -> Self {
        Self::of(flags.iter().map(|flags| (Host::new("node"), *flags)).collect())
    }

    /// Starts a mesh on the given hosts, each with its own `mesh up` flags.
    pub(crate) fn of(hosts: Vec<(Host, &[&str])>) -> Self {
        Self::in_subnet(SUBNET.fetch_add(1, Ordering::Relaxed), hosts)
    }

    /// Like [`Self::of`], on a new switch for 10.78.`subnet`.0/24. Another mesh may have it too.
    pub(crate) fn in_subnet(subnet: u8, hosts: Vec<(Host, &[&str])>) -> Self {
        Self::plugged(subnet, hosts).start()
    }

    /// Connects the hosts to a new switch, but starts no node before [`Self::start`].
    pub(crate) fn plugged(subnet: u8, hosts: Vec<(Host, &[&str])>) -> Self {
        let lan = Lan::new(78, subnet);
        let mut nodes = Vec::new();
        for (number, (host, flags)) in (1u32..).zip(hosts) {
            let address = lan.plug(&host);
            nodes.push(Node::new(host, address, number, flags, address));
        }
        let client = Host::new("client");
        let client_address = lan.plug(&client);
        Self { nodes, client, client_address, lan }
    }

    /// Starts the nodes of a mesh from [`Self::plugged`].
    pub(crate) fn start(self) -> Self {
        let Self { nodes, client, client_address, lan } = self;
        let _ = nodes[0].shoal(["load", "-i"]).arg(archive()).ok();
        nodes[0].up(None);
        let token = nodes[0].token("member");
        for node in &nodes[1..] {
            node.up(Some(&token));
        }
        // `mesh up` can return before a node has described itself, which placement needs.
        let is_ready = |view: &Value| view["liveness"] == "alive" && view["arch"] != "";
        for node in &nodes {
            eventually(&format!("{} can place replicas on every member", node.name), PATIENCE, || {
                let views = node.json(&["node", "ls"]);
                (views.as_array()?.iter().filter(|view| is_ready(view)).count() == nodes.len()).then_some(())
            });
        }
        Self { nodes, client, client_address, lan }
    }

    /// Starts a further node on a host that is not on the switch, but can reach the first node.
    pub(crate) fn join(&mut self, host: Host, address: Ipv4Addr, flags: &[&str]) {
        self.join_as("member", host, address, flags);
    }

    /// Like [`Self::join`], with a token for `role`.
    pub(crate) fn join_as(&mut self, role: &str, host: Host, address: Ipv4Addr, flags: &[&str]) {
        let number = u32::try_from(self.nodes.len()).expect("a few nodes") + 1;
        let node = Node::new(host, address, number, flags, self.client_address);
        node.up(Some(&self.nodes[0].token(role)));
        self.nodes.push(node);
    }

    /// Returns the address of the mesh's LAN that ends in `last`.
    pub(crate) fn on_lan(&self, last: u8) -> Ipv4Addr {
        let [a, b, c, _] = self.client_address.octets();
        Ipv4Addr::new(a, b, c, last)
    }

    pub(crate) fn all_alive(&self) {
        for node in &self.nodes {
            eventually(&format!("{} sees every member", node.name), PATIENCE, || {
                let status = node.json(&["mesh", "status"]);
                (status["alive"] == self.nodes.len()).then_some(())
            });
        }
    }

    /// Creates an HTTP service that is published on `port`, and waits until it is healthy.
    pub(crate) fn serve(&self, name: &str, port: u16, replicas: u32) {
        let publish = format!("{port}:8000");
        let replicas = replicas.to_string();
        let mut args = vec!["service", "create", "--name", name, "--replicas", &replicas, "-p", &publish];
        args.extend(["-e", "VERSION=one", "--hostname", "{{.Node.ID}}-{{.Task.Slot}}", "--stop-grace-period", "1s"]);
        args.extend(["--health-cmd", "wget -q -O /dev/null http://127.0.0.1:8000/", "--health-interval", "1s"]);
        args.extend(["--health-start-period", "5s", "--health-start-interval", "100ms"]);
        args.extend(["--wait", "--wait-timeout", "60s", IMAGE]);
        args.extend(SERVE);
        let made = self.nodes[0].shoal(args).deadline(Duration::from_secs(70)).run();
        let output = |node: &Node| {
            let ps = node.shoal(["service", "ps", "--no-trunc", name]).run().stdout;
            format!("{}{}{ps}", node.shoal(["mesh", "members"]).run().stdout, node.shoal(["ps", "-a"]).run().stdout)
        };
        assert!(made.status.success(), "{}: {}", made.stderr, self.nodes.iter().map(output).collect::<String>());
    }

    /// Sets the partition class of a service, which keeps its containers, and waits until every
    /// node knows the class.
    pub(crate) fn set_partition_class(&self, name: &str, class: &str) {
        let _ = self.nodes[0].shoal(["service", "update", "--detach", "--partition", class, name]).ok();
        for node in &self.nodes {
            eventually(&format!("{} knows that {name} has the class {class}", node.name), PATIENCE, || {
                let views = node.json(&["service", "inspect", name]);
                let known = views[0]["service"]["spec"]["partition"]["class"].as_str().unwrap_or("available");
                (known == class).then_some(())
            });
        }
    }

    /// Sends a request from the client through `node`. Returns the response body, or `None` on
    /// failure.
    pub(crate) fn ask(&self, node: &Node, port: u16) -> Option<String> {
        ask(&self.client.netns_path(), node.address, port)
    }

    pub(crate) fn answers(&self, node: &Node, port: u16) -> String {
        let what = format!("port {port} answers through {}", node.name);
        eventually(&what, PATIENCE, || self.ask(node, port).filter(|text| !text.is_empty()))
    }
}

/// The guard of [`Mesh::cleanup`].
pub(crate) struct Cleanup<'a> {
    node: &'a Node,
    lines: &'static [&'static str],
}

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        for line in self.lines {
            let _ = self.node.shoal(line.split(' ')).attempt();
        }
    }
}

/// Extracts the IPv4 addresses, or IPv6 addresses if `six`, from the output of busybox's
/// `nslookup`.
pub(crate) fn addresses_in(output: &str, six: bool) -> BTreeSet<String> {
    let found = output.lines().skip(2).filter_map(|line| line.strip_prefix("Address: "));
    found.filter(|address| address.contains(':') == six).map(str::to_owned).collect()
}

pub(crate) fn ask(netns: &Path, address: impl Into<IpAddr>, port: u16) -> Option<String> {
    let address = SocketAddr::new(address.into(), port);
    at(netns, move || {
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(3)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        let (head, body) = text.split_once("\r\n\r\n")?;
        head.contains(" 200 ").then(|| body.trim().to_owned())
    })
}

/// Sends a UDP datagram from the network namespace `netns` to `node:port` and returns the reply, or
/// `None` if there is none within a second.
pub(crate) fn ask_udp(netns: &Path, node: impl Into<IpAddr>, port: u16) -> Option<String> {
    ask_udp_within(netns, node, port, Duration::from_secs(1))
}

/// Like [`ask_udp`], with another time limit. The datagram is sent only once.
pub(crate) fn ask_udp_within(netns: &Path, node: impl Into<IpAddr>, port: u16, limit: Duration) -> Option<String> {
    let node = SocketAddr::new(node.into(), port);
    at(netns, move || {
        let any: SocketAddr = if node.is_ipv4() { ([0; 4], 0).into() } else { ([0u16; 8], 0).into() };
        let socket = UdpSocket::bind(any).ok()?;
        socket.set_read_timeout(Some(limit)).ok()?;
        socket.connect(node).ok()?;
        socket.send(b"who").ok()?;
        let mut bytes = [0; 1024];
        let count = socket.recv(&mut bytes).ok()?;
        Some(String::from_utf8_lossy(&bytes[..count]).into_owned())
    })
}
