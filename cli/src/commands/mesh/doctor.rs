//! `shoal mesh doctor`: checks the host and the mesh for common problems.
//!
//! The checks inspect `/proc`, `/sys`, the data directory, port 4700 and the node's API. Each
//! prints one line, plus a hint if it fails. The only changes to the host are a temporary file and
//! temporary cgroups, which are removed immediately.

use super::client::{Client, HostFlag, roots};
use super::show::{Form, print_document};
use crate::commands::Global;
use crate::error::Error;
use clap::Args;
use container::HostPort;
use engine::Roots;
use node::api::view::{MemberView, MirrorView, NodeView, ServiceView};
use node::containers::listening::{self, Held};
use p2p::membership::{Liveness, Member};
use scheduler::service::{PortMode, check_new_name};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

/// The default mesh port.
const PORT: u16 = 4700;
/// Maximum tolerated clock skew between nodes. With a larger skew, log lines and concurrent edits
/// from different nodes may be ordered wrongly.
const CLOCK_APART_MS: i64 = 1_000;
/// Timeout for connecting to a member's port.
const DIAL: Duration = Duration::from_secs(2);
/// Minimum free disk space. With less, a pull is likely to fail.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// Lowest acceptable hard limit on open files. The node needs three file descriptors per container,
/// plus more for the container connections that it handles.
const OPEN_FILES_MIN: u64 = 4_096;
/// Minimum MTU: the 1280 bytes that IPv6 requires plus 50 bytes of VXLAN overhead.
const MTU_MIN: u32 = 1_280 + 50;

/// Check this host and the mesh for common problems
#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Form::Table)]
    output: Form,
    #[command(flatten)]
    at: HostFlag,
}

/// The result of one check, with a hint if it failed.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Check {
    ok: bool,
    what: String,
    hint: Option<String>,
}

fn good(what: impl Into<String>) -> Check {
    Check { ok: true, what: what.into(), hint: None }
}

fn bad(what: impl Into<String>, hint: impl Into<String>) -> Check {
    Check { ok: false, what: what.into(), hint: Some(hint.into()) }
}

/// Suffix for hints that suggest evicting a member.
const EVICT_HINT: &str = "; to remove it permanently: shoal mesh evict ";
/// An alarm counts as active if it was raised within this many milliseconds. The node raises an
/// alarm again every minute while the cause persists.
const ALARM_ACTIVE_MS: u64 = 180_000;

/// Runs all checks. Returns exit code 1 if any fails.
pub(crate) fn run(global: &Global, doctor: &Doctor) -> Result<ExitCode, Error> {
    let roots = roots(global)?;
    let client = Client::new(global, &doctor.at)?;
    let up = client.get::<p2p::mesh::Status>("/v1/status").is_ok();
    let mut checks = host(&roots);
    if up {
        checks.extend(mesh(&client)?);
    } else {
        checks.push(port_is_free());
        checks.push(bad("no node answers on this host", "start it: shoal mesh up --detach"));
    }
    let found = checks.iter().filter(|check| check.hint.is_some()).count();
    match doctor.output {
        Form::Table => print_checks(&checks),
        Form::Name => checks.iter().filter(|check| check.hint.is_some()).for_each(|check| println!("{}", check.what)),
        form => print_document(form, &checks)?,
    }
    eprintln!("{} checks, {found} bad", checks.len());
    Ok(if found == 0 { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

fn print_checks(checks: &[Check]) {
    for check in checks {
        println!("{} {}", if check.hint.is_none() { "ok  " } else { "BAD " }, check.what);
        if let Some(hint) = &check.hint {
            println!("     hint: {hint}");
        }
    }
}

/// Runs the checks that do not need a running node.
fn host(roots: &Roots) -> Vec<Check> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let mut checks = vec![
        kernel(&read("/proc/sys/kernel/osrelease"), &read("/proc/filesystems")),
        forwarding(&read("/proc/sys/net/ipv4/ip_forward")),
        cgroups(&read("/proc/self/mounts")),
        writes(&roots.data),
        open_files(&read("/proc/self/limits")),
        helpers(),
    ];
    checks.extend(disk_space(&roots.data));
    checks.push(mtu(&links(Path::new("/sys/class/net"))));
    checks
}

/// Checks that the required kernel modules are built in, loaded or loadable.
fn kernel(release: &str, filesystems: &str) -> Check {
    let folder = PathBuf::from("/lib/modules").join(release.trim());
    let modules: String = ["modules.builtin", "modules.dep"]
        .iter()
        .filter_map(|name| fs::read_to_string(folder.join(name)).ok())
        .collect();
    let there = |name: &str| Path::new("/sys/module").join(name).exists() || modules.contains(&format!("/{name}.ko"));
    let mut lacks: Vec<&str> = Vec::new();
    if !filesystems.lines().any(|line| line.ends_with("overlay")) && !there("overlay") {
        lacks.push("overlay");
    }
    // Check for the network modules only if `/lib/modules` has a module list. Many VMs have no
    // list, and built-in modules could then be wrongly reported as missing.
    if !modules.is_empty() {
        lacks.extend(["bridge", "veth", "vxlan", "nf_tables", "nf_nat"].into_iter().filter(|name| !there(name)));
    }
    if lacks.is_empty() {
        return good("the kernel has what containers and their networks need");
    }
    let names = lacks.join(" ");
    bad(
        format!("this kernel ({}) lacks: {names}", release.trim()),
        format!("modprobe -a {names}; else install the distribution's full kernel, not its cloud or minimal one"),
    )
}

fn forwarding(value: &str) -> Check {
    if value.trim() == "1" {
        good("the kernel forwards packets")
    } else {
        bad(
            "the kernel does not forward packets: containers reach this host only",
            "sysctl -w net.ipv4.ip_forward=1, and write it to /etc/sysctl.d/ for the next start",
        )
    }
}

/// Checks that cgroups are writable by creating and removing one. Mount options do not reveal
/// restrictions imposed by an outer container.
fn cgroups(mounts: &str) -> Check {
    let trees: Vec<&str> = mounts
        .lines()
        .filter_map(|line| {
            let mut words = line.split(' ').skip(1);
            let (point, kind, options) = (words.next()?, words.next()?, words.next()?);
            let named = options.split(',').any(|word| word.starts_with("name="));
            (kind.starts_with("cgroup") && !named).then_some(point)
        })
        .collect();
    if trees.is_empty() {
        return bad("no cgroup tree is mounted", "mount -t cgroup2 none /sys/fs/cgroup");
    }
    let name = format!("shoal-doctor-{}", std::process::id());
    let refused: Vec<(&str, std::io::Error)> = trees
        .iter()
        .filter_map(|tree| {
            let group = Path::new(tree).join(&name);
            let made = fs::create_dir(&group);
            let _ = fs::remove_dir(&group);
            made.err().map(|error| (*tree, error))
        })
        .collect();
    let Some((tree, error)) = refused.first() else { return good("cgroups can be created") };
    let others = if refused.len() > 1 { format!(" and {} more", refused.len() - 1) } else { String::new() };
    bad(
        format!("cgroups cannot be created under {tree}{others}: {error}"),
        "run as root; inside a container, mount its cgroup tree read-write (docker run --cgroupns private --privileged)",
    )
}

/// Returns `folder` if it exists, or else its nearest existing ancestor.
fn nearest(folder: &Path) -> &Path {
    folder.ancestors().find(|path| path.is_dir()).unwrap_or(folder)
}

fn writes(data: &Path) -> Check {
    let probe = nearest(data).join(format!(".doctor-{}", std::process::id()));
    let written = fs::write(&probe, [0u8; 4096]);
    let _ = fs::remove_file(&probe);
    match written {
        Ok(()) => good(format!("{} is writable", data.display())),
        Err(error) if error.kind() == std::io::ErrorKind::StorageFull => bad(
            format!("{} is full: {error}", data.display()),
            "free disk space: shoal system df, shoal image prune, shoal volume prune",
        ),
        Err(error) => {
            bad(format!("{} is not writable: {error}", data.display()), "run as root, or choose a folder with --root")
        }
    }
}

/// Checks the free space and inodes of the data directory using df(1).
fn disk_space(data: &Path) -> Option<Check> {
    let ask = |column: &str| -> Option<u64> {
        let output = Command::new("df")
            .args(["--block-size=1", &format!("--output={column}")])
            .arg(nearest(data))
            .output()
            .ok()?;
        String::from_utf8_lossy(&output.stdout).lines().nth(1)?.trim().parse().ok()
    };
    let (bytes, inodes, files) = (ask("avail")?, ask("iavail")?, ask("itotal")?);
    Some(check_disk_space(&data.display().to_string(), bytes, inodes, files))
}

/// Compares free space and inodes with their thresholds. `files` is the total inode count, or 0 if
/// the file system has no fixed limit.
fn check_disk_space(data: &str, bytes: u64, inodes: u64, files: u64) -> Check {
    let hint = "free disk space: shoal system df, shoal image prune, shoal volume prune";
    let shown = oci::quantity::show_memory(bytes);
    if bytes < FREE_BYTES_MIN {
        bad(format!("only {shown} are free in {data}"), hint)
    } else if files > 0 && inodes < files / 50 {
        bad(format!("only {inodes} of {files} inodes are free in {data}"), hint)
    } else {
        good(format!("{shown} are free in {data}"))
    }
}

fn open_files(limits: &str) -> Check {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
    let hard = line.and_then(|line| line.split_whitespace().nth(1));
    match hard.map(str::parse::<u64>) {
        Some(Ok(hard)) if hard < OPEN_FILES_MIN => bad(
            format!("the limit on open files is only {hard}"),
            "LimitNOFILE=65536 in the unit, or `ulimit -Hn 65536` before the node starts",
        ),
        _ => good("the limit on open files is sufficient"),
    }
}

/// Checks that `shoal-runtime` and `shoal-monitor` can be found and executed.
fn helpers() -> Check {
    let beside = std::env::current_exe().ok();
    let missing: Vec<&str> = [("shoal-runtime", "SHOAL_RUNTIME"), ("shoal-monitor", "SHOAL_MONITOR")]
        .into_iter()
        .filter(|(name, variable)| {
            let named = std::env::var_os(variable).map(PathBuf::from);
            let beside = beside.as_ref().map(|path| path.with_file_name(name)).filter(|path| path.exists());
            let program = named.or(beside).unwrap_or_else(|| PathBuf::from(name));
            Command::new(program).arg("--version").stdin(Stdio::null()).output().is_err()
        })
        .map(|(name, _)| name)
        .collect();
    if missing.is_empty() {
        return good("shoal-runtime and shoal-monitor are installed");
    }
    bad(
        format!("not found or not executable: {}", missing.join(", ")),
        "install them beside shoal, or name them in SHOAL_RUNTIME and SHOAL_MONITOR",
    )
}

/// Returns the name and MTU of each device-backed interface, which excludes loopback and container
/// interfaces.
fn links(folder: &Path) -> Vec<(String, u32)> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut links: Vec<(String, u32)> = entries
        .filter(|entry| entry.path().join("device").exists())
        .filter_map(|entry| {
            let mtu = fs::read_to_string(entry.path().join("mtu")).ok()?.trim().parse().ok()?;
            Some((entry.file_name().to_string_lossy().into_owned(), mtu))
        })
        .collect();
    links.sort();
    links
}

fn mtu(links: &[(String, u32)]) -> Check {
    let small: Vec<String> =
        links.iter().filter(|(_, mtu)| *mtu < MTU_MIN).map(|(name, mtu)| format!("{name} ({mtu})")).collect();
    if small.is_empty() {
        return good("the MTU is large enough for the mesh network");
    }
    bad(
        format!("the MTU is too small for the mesh network (50 bytes of overhead): {}", small.join(", ")),
        format!("ip link set dev LINK mtu {MTU_MIN} or more, on every host alike"),
    )
}

/// Checks that the default mesh port is free. Only meaningful while no node is running.
fn port_is_free() -> Check {
    let any = SocketAddr::from(([0, 0, 0, 0], PORT));
    let taken: Vec<&str> = [("tcp", TcpListener::bind(any).err()), ("udp", UdpSocket::bind(any).err())]
        .into_iter()
        .filter_map(|(name, error)| error.map(|_| name))
        .collect();
    if taken.is_empty() {
        return good(format!("port {PORT} is free"));
    }
    bad(
        format!("port {PORT} is taken ({}) by another program", taken.join(", ")),
        format!("find the program: ss -lntup sport = :{PORT}; or choose another: shoal mesh up --listen HOST:PORT"),
    )
}

/// Runs the checks that query the node about the mesh.
fn mesh(client: &Client) -> Result<Vec<Check>, Error> {
    let status: p2p::mesh::Status = client.get("/v1/status")?;
    let views: Vec<MemberView> = client.get("/v1/members")?;
    let members: Vec<Member> = views.iter().map(|view| view.member.clone()).collect();
    let nodes: Vec<NodeView> = client.get("/v1/nodes")?;
    let services: Vec<ServiceView> = client.get("/v1/services")?;
    let conflicts: Vec<serde_json::Value> = client.get("/v1/conflicts")?;
    let mut checks = match &status.expelled {
        Some(why) => vec![bad(why.clone(), "rejoin as a new member: shoal mesh leave, then shoal mesh join TOKEN")],
        None => reach(&members),
    };
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    let stands = |alarm: &&p2p::mesh::Alarm| match alarm.kind.as_str() {
        "alone" => true,
        "cloned-key" => u128::from(alarm.at_ms + ALARM_ACTIVE_MS) > now.as_millis(),
        _ => false,
    };
    checks.extend(
        status
            .alarms
            .iter()
            .filter(stands)
            .map(|alarm| bad(alarm.text.clone(), "an alarm of this node: shoal mesh status")),
    );
    checks.extend(paths(&views));
    checks.push(clocks(&members));
    checks.push(versions(&members));
    checks.push(names(&members));
    let unknown: Vec<&str> = nodes.iter().filter(|node| node.arch.is_empty()).map(|node| node.id.as_str()).collect();
    checks.push(if unknown.is_empty() {
        good("every node has reported its capacity")
    } else {
        bad(
            format!("nodes have not reported their capacity yet: {}", unknown.join(", ")),
            "wait a moment, then look at: shoal node ls",
        )
    });
    checks.push(if status.quarantined.is_empty() {
        good("all replicated rows are readable")
    } else {
        bad("some rows come from a newer version", "upgrade this host; shoal mesh status names the rows")
    });
    checks.push(if conflicts.is_empty() {
        good("there are no write conflicts")
    } else {
        bad(format!("{} write conflicts are unresolved", conflicts.len()), "review them: shoal mesh conflicts ls")
    });
    let stuck: Vec<String> = services.iter().filter_map(|view| view.no_fit.clone()).collect();
    checks.push(if stuck.is_empty() {
        good("every service can be scheduled")
    } else {
        bad(stuck.join("; "), "free some resources, add a node, or loosen the constraint")
    });
    checks.push(dotted(services.iter().map(|view| view.service.spec.name.as_str())));
    checks.push(ports(&services, &listening::held(&ingress(&services), &[])));
    checks.push(mirrors(&client.get::<Vec<MirrorView>>("/v1/mirrors")?, &nodes));
    Ok(checks)
}

fn ingress(services: &[ServiceView]) -> Vec<HostPort> {
    let all = services.iter().flat_map(|view| &view.service.spec.ports);
    all.filter(|port| port.mode == PortMode::Ingress).map(scheduler::service::Port::on_host).collect()
}

/// Reports existing services whose names are no longer allowed (`localhost` or a name with a dot).
/// DNS resolves such a service only as `NAME.mesh`.
fn dotted<'a>(services: impl Iterator<Item = &'a str>) -> Check {
    let old: Vec<String> =
        services.filter(|name| check_new_name(name).is_err()).map(|name| format!("{name}.mesh")).collect();
    if old.is_empty() {
        return good("no service name looks like an internet host name");
    }
    bad(
        format!(
            "services with a dot in their name, or called localhost, are reachable under these names only: {}",
            old.join(", ")
        ),
        "create each under a new name without a dot, then remove the old one: shoal service rm NAME",
    )
}

/// Checks for published ports that conflict with another service or a program on this host.
fn ports(services: &[ServiceView], held: &[Held]) -> Check {
    let mut wrong: Vec<String> = services
        .iter()
        .flat_map(|view| view.lost_ports.iter().map(|lost| format!("{lost}, not {}'s", view.service.spec.name)))
        .collect();
    let of_host = |held: &Held| {
        format!("{held} on this host and also published by a service; whichever came first gets the traffic")
    };
    wrong.extend(held.iter().map(of_host));
    if wrong.is_empty() {
        return good("published ports have no conflicts");
    }
    bad(
        wrong.join("; "),
        "stop the program, or publish another port: shoal service update --publish-rm … --publish-add …",
    )
}

/// Reports image mirroring jobs that are failing or have no live node to run on.
fn mirrors(views: &[MirrorView], nodes: &[NodeView]) -> Check {
    let trouble = |view: &MirrorView| -> Option<String> {
        let name = &view.policy.name;
        let place = |node: &NodeView| {
            node.liveness == scheduler::model::NodeLiveness::Alive
                && view.policy.site.as_ref().is_none_or(|site| *site == node.site)
        };
        if !nodes.iter().any(place) {
            let site = view.policy.site.as_deref().unwrap_or("the mesh");
            return Some(format!("mirror {name}: no node of {site} is alive to run it"));
        }
        let state = view.state.as_ref()?;
        let reason = Some(&state.error).filter(|error| !error.is_empty()).or_else(|| state.report.reasons.first())?;
        Some(format!("mirror {name} fails: {reason}"))
    };
    let wrong: Vec<String> = views.iter().filter_map(trouble).collect();
    match (views.len(), wrong.is_empty()) {
        (0, _) => good("there are no continuous mirrors"),
        (count, true) => good(format!("{count} continuous mirrors are working")),
        _ => bad(wrong.join("; "), "details: shoal image mirror status NAME; its nodes: shoal node ls"),
    }
}

/// Probes the port of each unresponsive member and returns a failed check for it. Returns one
/// passed check if all members are alive.
fn reach(members: &[Member]) -> Vec<Check> {
    let silent = members.iter().filter(|member| !member.is_self && member.liveness != Liveness::Alive);
    // If no other member responds, the problem is probably on this host. In that case, remove the
    // suggestion to evict the silent members from the hints.
    let alone = !members.iter().any(|member| !member.is_self && member.liveness == Liveness::Alive);
    let checks: Vec<Check> = silent
        .map(|member| {
            let address = member.addresses.iter().find_map(|text| dialled(text));
            let answer =
                address.map(|address| TcpStream::connect_timeout(&address, DIAL).map(drop).map_err(|e| e.kind()));
            let mut check = silence(&member.name, address, answer);
            if let Some(hint) = check.hint.as_mut().filter(|_| alone) {
                hint.truncate(hint.find(EVICT_HINT).unwrap_or(hint.len()));
            }
            check
        })
        .collect();
    if checks.is_empty() {
        return vec![good(format!("all {} members answer", members.len()))];
    }
    checks
}

/// Diagnoses an unresponsive member from the result of connecting to its port.
fn silence(name: &str, address: Option<SocketAddr>, answer: Option<Result<(), std::io::ErrorKind>>) -> Check {
    let what = format!("{name} does not answer");
    let (Some(address), Some(answer)) = (address, answer) else {
        return bad(what, format!("it has no address: shoal mesh members{EVICT_HINT}{name}"));
    };
    let port = address.port();
    match answer {
        Ok(()) => bad(
            format!("{what}, but its port {address} is open"),
            format!("the node there hangs, or has left: shoal mesh status on {name}{EVICT_HINT}{name}"),
        ),
        Err(std::io::ErrorKind::ConnectionRefused) => bad(
            format!("{what}: {address} refuses (the host is up, the node is not)"),
            format!("start it there: shoal mesh up --detach{EVICT_HINT}{name}"),
        ),
        Err(std::io::ErrorKind::TimedOut | std::io::ErrorKind::WouldBlock) => bad(
            format!("{what}: nothing comes back from {address} (a firewall drops it, or the host is off)"),
            format!("open {port}/tcp, and 4790/udp for services, between the hosts{EVICT_HINT}{name}"),
        ),
        Err(kind) => bad(
            format!("{what}: {address}: {kind}"),
            format!("look at the route: ip route get {}{EVICT_HINT}{name}", address.ip()),
        ),
    }
}

/// Parses a multiaddr that starts with `/ip4/ADDR/tcp/PORT` or `/ip6/ADDR/tcp/PORT`.
fn dialled(address: &str) -> Option<SocketAddr> {
    let mut words = address.split('/').skip(1);
    let (family, ip, transport, port) = (words.next()?, words.next()?, words.next()?, words.next()?);
    (matches!(family, "ip4" | "ip6") && transport == "tcp")
        .then(|| Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?)))
        .flatten()
}

/// Returns a failed check for each live member whose containers are unreachable, or one passed
/// check if there is none.
fn paths(views: &[MemberView]) -> Vec<Check> {
    let heard = views.iter().filter(|view| !view.member.is_self && view.member.liveness == Liveness::Alive);
    let broken = heard.filter_map(|view| {
        let trouble = view.path.trouble()?;
        Some(bad(format!("{}: {}", view.member.name, trouble.what), trouble.hint))
    });
    let checks: Vec<Check> = broken.collect();
    if checks.is_empty() { vec![good("no path to containers of other members is broken")] } else { checks }
}

fn clocks(members: &[Member]) -> Check {
    let apart: Vec<String> = members
        .iter()
        .filter_map(|member| member.clock_offset_ms.map(|offset| (member, offset)))
        .filter(|(_, offset)| offset.abs() > CLOCK_APART_MS)
        .map(|(member, offset)| format!("{} ({offset:+} ms)", member.name))
        .collect();
    if apart.is_empty() {
        good("clocks agree within a second")
    } else {
        bad(
            format!("clocks differ from this host's: {}", apart.join(", ")),
            "run an NTP client on each host: timedatectl set-ntp true",
        )
    }
}

fn versions(members: &[Member]) -> Check {
    let versions: BTreeSet<&str> = members.iter().map(|member| member.version.as_str()).collect();
    let list = versions.iter().copied().collect::<Vec<_>>().join(", ");
    if versions.len() <= 1 {
        good(format!("one version runs everywhere ({list})"))
    } else {
        bad(
            format!("several versions run: {list}"),
            "upgrade the older hosts one by one: shoal mesh members -o json shows each version",
        )
    }
}

fn names(members: &[Member]) -> Check {
    let mut ids: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for member in members {
        ids.entry(member.name.as_str()).or_default().push(member.id.to_string());
    }
    let twice: Vec<String> =
        ids.iter().filter(|(_, ids)| ids.len() > 1).map(|(name, ids)| format!("{name} ({})", ids.join(", "))).collect();
    if twice.is_empty() {
        return good("every node has a unique name");
    }
    bad(
        format!("nodes share a name: {}", twice.join("; ")),
        "start one with another name: shoal mesh up --name NAME; if one is gone for good: shoal mesh evict ID",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::ErrorKind;

    #[test]
    fn unresponsive_member_is_diagnosed_by_its_connect_result() {
        let address = dialled("/ip4/10.0.0.2/tcp/4700/p2p/abc");
        assert_eq!(address, Some(SocketAddr::from(([10, 0, 0, 2], 4700))));
        let said = |answer| silence("n2", address, Some(answer));
        assert!(said(Err(ErrorKind::ConnectionRefused)).what.contains("the node is not"));
        assert!(said(Err(ErrorKind::TimedOut)).hint.is_some_and(|hint| hint.contains("4700/tcp, and 4790/udp")));
        assert!(said(Ok(())).what.contains("its port 10.0.0.2:4700 is open"));
        assert!(dialled("/dns4/host/tcp/1").is_none());
    }

    #[test]
    fn a_mirror_that_fails_or_has_no_node_is_bad() {
        let view = |site: &str, error: &str| -> MirrorView {
            serde_json::from_value(serde_json::json!({
                "policy": {"v": 1, "name": "m", "from": "a/b", "to": "c/d", "every_ms": 1000, "site": site},
                "state": {"v": 1, "policy_id": "p", "name": "m", "running": false, "began_ms": 0, "error": error},
            }))
            .expect("a view")
        };
        let node: NodeView = serde_json::from_value(serde_json::json!({
            "id": "n", "name": "n", "site": "a", "liveness": "alive", "availability": "active", "labels": {}, "arch": "amd64",
            "capacity": {}, "reserved": {}, "instances": 0, "version": "1", "addresses": [], "is_self": true,
        }))
        .expect("a node");
        let nodes = std::slice::from_ref(&node);
        assert!(mirrors(&[view("a", "")], nodes).hint.is_none());
        assert!(mirrors(&[view("a", "refused")], nodes).what.contains("mirror m fails: refused"));
        assert!(mirrors(&[view("far", "")], nodes).what.contains("no node of far"));
        assert!(mirrors(&[], nodes).hint.is_none());
        let held = Held { port: HostPort::any(80, container::Protocol::Tcp), program: "nginx (7)".to_owned() };
        assert!(ports(&[], &[held]).what.contains("port 80/tcp is held by nginx (7)"));
        assert!(ports(&[], &[]).hint.is_none());
    }

    #[test]
    fn services_with_a_dot_in_their_name_are_listed() {
        let check = dotted(["web", "api.stripe.com", "localhost"].into_iter());
        assert!(check.what.ends_with("only: api.stripe.com.mesh, localhost.mesh"), "{}", check.what);
        assert!(check.hint.is_some() && dotted(["web"].into_iter()).hint.is_none());
    }

    #[test]
    fn low_disk_space_inodes_or_file_limit_fail() {
        assert!(check_disk_space("/d", 1 << 20, 10, 10).hint.is_some());
        assert!(check_disk_space("/d", 1 << 40, 1, 1_000).hint.is_some());
        assert!(check_disk_space("/d", 1 << 40, 0, 0).hint.is_none(), "no fixed number of inodes");
        assert!(
            open_files("Max open files            1024                 1024                 files\n").hint.is_some()
        );
        assert!(
            open_files("Max open files            1024                 524288               files\n").hint.is_none()
        );
    }

    #[test]
    fn small_mtu_disabled_forwarding_or_missing_cgroups_fail() {
        assert!(mtu(&[("eth0".to_owned(), 1_200)]).what.contains("eth0 (1200)"));
        assert!(mtu(&[("eth0".to_owned(), 1_500)]).hint.is_none());
        assert!(forwarding("0\n").hint.is_some_and(|hint| hint.contains("net.ipv4.ip_forward=1")));
        assert!(cgroups("proc /proc proc rw 0 0\n").what.contains("no cgroup tree"));
    }
}
