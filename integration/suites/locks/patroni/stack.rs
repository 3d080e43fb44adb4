//! The stack of `docs/how-to/patroni.md` on three hosts that can lose power.

use crate::mesh::rig::{Mesh, PATIENCE};
use crate::operator::postgres::Session;
use integration::{Cmd, Host, Scratch, binaries, eventually, pace};
use nix::sched::{CloneFlags, setns};
use serde_json::Value;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::time::Duration;

pub(super) const NODES: usize = 3;
/// The time that a busy machine needs at most for a failover or a repair.
const SLOW: Duration = Duration::from_secs(180);
/// The size of each disk. Only used blocks take memory.
const DISK_MIB: u64 = 2048;
const FLAGS: [&str; 2] = ["--consul", "127.0.0.1:8500"];

/// The steps of the guide up to the deploy. The arguments are the repository and Patroni's folder.
const DEPLOY: &str = r#"
cd "$FILES"; cp "$1"/docs/how-to/patroni/* .
sh "$1/integration/suites/locks/patroni/base.sh" "$2" "$FILES/../base" | "$SHOAL" import - postgres:15-bookworm
"$SHOAL" build --tag example/patroni:1 .
mkdir secrets
for name in superuser replication api app; do printf %s "$name-password" > secrets/$name; done
echo '*:*:*:app:app-password' > secrets/pgpass
"$SHOAL" stack deploy pg
"#;

/// Polls a condition slowly, because Patroni needs seconds for each step.
pub(super) fn slowly<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    eventually(what, SLOW, || {
        pace(Duration::from_millis(50));
        condition()
    })
}

/// The container of a database server.
#[derive(Debug, Clone, Copy)]
pub(super) struct Server {
    pub(super) init: i32,
}

impl Server {
    /// Finds the running server of the host whose `SHOAL_ROOT` is `root`.
    pub(super) fn below(root: &Path) -> Option<Self> {
        fs::read_dir(root.join("run/containers")).ok()?.flatten().find_map(|folder| {
            let init = fs::read_to_string(folder.path().join("pid")).ok()?.trim().parse().ok()?;
            let line = fs::read_to_string(format!("/proc/{init}/cmdline")).ok()?;
            line.contains("/etc/patroni.yml").then_some(Self { init })
        })
    }

    /// Connects to a port of the container's loopback interface.
    pub(super) fn connect(self, port: u16) -> io::Result<TcpStream> {
        let connect = move || {
            setns(File::open(format!("/proc/{}/ns/net", self.init))?, CloneFlags::CLONE_NEWNET)?;
            TcpStream::connect((Ipv4Addr::LOCALHOST, port))
        };
        std::thread::spawn(connect).join().expect("connecting does not panic")
    }

    /// Returns the processes of the container that `pgrep` selects with `arguments`.
    pub(super) fn processes(self, arguments: &[&str]) -> Vec<i32> {
        let found = Cmd::new("pgrep").args(["--ns", &self.init.to_string(), "--nslist", "pid"]).args(arguments).run();
        found.stdout.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// Returns Patroni's list of members.
    fn members(self) -> Option<Vec<Value>> {
        let mut stream = self.connect(8008).ok()?;
        let mut reply = String::new();
        stream.set_read_timeout(Some(PATIENCE)).ok()?;
        stream.write_all(b"GET /cluster HTTP/1.0\r\n\r\n").ok()?;
        stream.read_to_string(&mut reply).ok()?;
        serde_json::from_str::<Value>(reply.split_once("\r\n\r\n")?.1).ok()?["members"].as_array().cloned()
    }
}

/// The indices of the nodes that have a role.
#[derive(Debug, Clone, Copy)]
pub(super) struct Roles {
    pub(super) primary: usize,
    pub(super) synchronous: usize,
    pub(super) group_leader: usize,
}

pub(super) struct Stack {
    pub(super) mesh: Mesh,
}

impl Stack {
    pub(super) fn new() -> Self {
        Self { mesh: Mesh::of((0..NODES).map(|_| (Host::new("node").with_disk(DISK_MIB), &FLAGS[..])).collect()) }
    }

    pub(super) fn deploy(&self) {
        let scratch = Scratch::new("patroni");
        let files = scratch.join("files");
        let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        fs::create_dir(&files).expect("the scratch folder is writable");
        let shell = self.mesh.nodes[0].host.cmd("sh").env("FILES", files).env("SHOAL", binaries::shoal());
        let _ = shell
            .args(["-ec", DEPLOY, "sh"])
            .args([top, binaries::clients_folder().join("patroni")])
            .deadline(SLOW)
            .ok();
    }

    pub(super) fn server(&self, node: usize) -> Option<Server> {
        Server::below(self.mesh.nodes[node].host.root())
    }

    pub(super) fn query(&self, node: usize, statement: &str) -> io::Result<Vec<String>> {
        let stream = self.server(node).ok_or(io::ErrorKind::NotFound)?.connect(5432)?;
        stream.set_read_timeout(Some(SLOW))?;
        Session::open(stream)?.query(statement)
    }

    /// Returns the leader of the consensus group, as `node` sees it.
    pub(super) fn group_leader(&self, node: usize) -> Option<usize> {
        let status = self.mesh.nodes[node].shoal(["lock", "status", "-o", "json"]).attempt().ok()?;
        let status: Value = serde_json::from_str(&status.stdout).ok()?;
        self.mesh.nodes.iter().position(|node| status["leader"] == node.name.as_str())
    }

    /// Waits until two standbys follow a primary, and the application's name leads to it.
    pub(super) fn await_health(&self) -> Roles {
        let roles = slowly("two standbys follow the primary", || self.roles());
        slowly("the application reaches the primary", || {
            let words = ["service", "exec", "pg_app", "psql", "--command", "SELECT 1"];
            self.mesh.nodes[roles.primary].shoal(words).attempt().ok().filter(|outcome| outcome.status.success())
        });
        roles
    }

    fn roles(&self) -> Option<Roles> {
        let members = self.server(0)?.members()?;
        let with_role = |role: &str| {
            let member = members.iter().find(|member| member["role"] == role)?;
            self.mesh.nodes.iter().position(|node| member["name"] == node.name.as_str())
        };
        let primary = with_role("leader")?;
        let synchronous = with_role("sync_standby")?;
        // The list of members can be as old as a session, so ask the servers too.
        let standbys =
            self.query(primary, "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming'").ok()?;
        let follows =
            |node| self.query(node, "SELECT status FROM pg_stat_wal_receiver").is_ok_and(|rows| rows == ["streaming"]);
        let is_whole = standbys.len() == NODES - 1
            && standbys.iter().any(|state| state == "sync")
            && (0..NODES).all(|node| node == primary || follows(node));
        is_whole.then_some(Roles { primary, synchronous, group_leader: self.group_leader(primary)? })
    }

    /// Returns each node's view, and the ends of its log and of its server's log.
    pub(super) fn evidence(&self) -> String {
        const SCRIPT: &str = r#"
            "$0" mesh doctor; "$0" lock status; "$0" service ps --no-trunc pg_db; "$0" ps -a
            tail -n 30 "$SHOAL_ROOT/data/mesh/node.log"
            "$0" logs --tail 60 "$("$0" ps -aq --filter label=shoal.service=pg_db | head -1)""#;
        let mut text = String::new();
        for node in &self.mesh.nodes {
            let outcome = node.host.cmd("sh").args(["-c", SCRIPT]).arg(binaries::shoal()).attempt();
            let output = outcome.map_or_else(|error| error, |outcome| outcome.stdout + &outcome.stderr);
            text += &format!("--- {}\n{output}", node.name);
        }
        // A power cut can leave zeros in a log.
        text.replace('\0', "")
    }
}
