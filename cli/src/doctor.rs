//! Checks this host, and collects the health conditions of the whole mesh.
//!
//! The host checks inspect `/proc` and `/sys`. Without a node, they also inspect the data directory
//! and port 4700. The only changes to the host are a temporary file and temporary cgroups, which
//! are removed immediately.

use client::view::{MemberView, ServiceView};
use client::{Client, ClientError, request};
use engine::Roots;
use kernel::process::ProcessId;
use p2p::membership::Liveness;
use scheduler::condition::{Condition, Kind};
use serde::Serialize;
use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The default mesh port.
pub(crate) const PORT: u16 = 4700;
/// The oldest kernel on which shoal runs.
const LINUX_MIN: [u32; 2] = [5, 12];
/// Maximum number of silent members whose port is tried, each by its own thread.
const DIALS_MAX: usize = 16;
/// Timeout for connecting to a member's port.
const DIAL: Duration = Duration::from_secs(2);
/// A node that takes longer to list the members, which it has in memory, is frozen.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// Minimum free disk space. With less, a pull is likely to fail.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// Lowest acceptable hard limit on open files. The node needs three file descriptors per container,
/// plus more for the container connections that it handles.
const OPEN_FILES_MIN: u64 = 4_096;
/// Minimum MTU: the 1280 bytes that IPv6 requires plus 50 bytes of VXLAN overhead.
const MTU_MIN: u32 = 1_280 + 50;

/// The result of one check, with a hint if it failed. A passed check with a hint names a risk.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Check {
    pub(crate) ok: bool,
    pub(crate) what: String,
    pub(crate) hint: Option<String>,
}

fn good(what: impl Into<String>) -> Check {
    Check { ok: true, what: what.into(), hint: None }
}

fn bad(what: impl Into<String>, hint: impl Into<String>) -> Check {
    Check { ok: false, what: what.into(), hint: Some(hint.into()) }
}

/// The result of [`diagnose`].
#[derive(Debug, Serialize)]
pub(crate) struct Diagnosis {
    pub(crate) checks: Vec<Check>,
    /// The root causes of the mesh's problems, the most severe first.
    pub(crate) conditions: Vec<Condition>,
}

/// Checks this host and its mesh. If no node answers, looks for the reason instead.
pub(crate) fn diagnose(client: &Client, roots: &Roots) -> Result<Diagnosis, ClientError> {
    let mut checks = host();
    let members = match client.clone().with_timeout(ANSWER_WITHIN).call(&request::Members) {
        Ok(members) => members,
        Err(error) => {
            match error {
                ClientError::Json(_) => checks.push(other_build(roots)),
                ClientError::Unanswered { process, .. } => checks.push(frozen(&error, process)),
                _ => checks.extend(without_node(roots)),
            }
            return Ok(Diagnosis { checks, conditions: Vec::new() });
        }
    };
    let mut conditions = client.call(&request::Conditions)?;
    let services = match client.call(&request::ServiceList) {
        Err(_) if conditions.iter().any(|condition| condition.kind == Kind::TableDamaged) => None,
        services => Some(services?),
    };
    checks.extend(passed(&members, services.as_deref()));
    dial_silent(&members, &mut conditions);
    Ok(Diagnosis { checks, conditions })
}

/// Checks the programs and the disk, which every host needs even without a mesh.
pub(crate) fn one_host(roots: &Roots) -> Vec<Check> {
    [helpers(), writes(&roots.data)].into_iter().chain(disk_space(&roots.data)).collect()
}

/// Checks a host on which no node has run yet. A node turns forwarding on by itself, and its unit
/// raises the limit on open files.
pub(crate) fn new_node(roots: &Roots) -> Vec<Check> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let release = read("/proc/sys/kernel/osrelease");
    let checks = [
        kernel_version(release.trim()),
        kernel(&release, &read("/proc/filesystems")),
        cgroups(&read("/proc/self/mounts")),
        mtu(&links(Path::new("/sys/class/net"))),
    ];
    checks.into_iter().chain(one_host(roots)).collect()
}

fn kernel_version(release: &str) -> Check {
    let numbers = release.split(|letter: char| !letter.is_ascii_digit()).map_while(|text| text.parse::<u32>().ok());
    let [major, minor] = LINUX_MIN;
    match numbers.lt(LINUX_MIN) {
        true => bad(format!("Linux {release} is too old"), format!("install Linux {major}.{minor} or later")),
        false => good("the kernel is recent enough"),
    }
}

/// Runs the checks that do not need a running node.
fn host() -> Vec<Check> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    vec![
        kernel(&read("/proc/sys/kernel/osrelease"), &read("/proc/filesystems")),
        forwarding(&read("/proc/sys/net/ipv4/ip_forward")),
        cgroups(&read("/proc/self/mounts")),
        open_files(&read("/proc/self/limits")),
        helpers(),
        mtu(&links(Path::new("/sys/class/net"))),
    ]
}

/// Reports a node whose answer this build cannot parse.
fn other_build(roots: &Roots) -> Check {
    const WHAT: &str = "the node answers, but runs another build of shoal";
    match p2p::disk::Folder::check_format(&roots.data.join("mesh")) {
        Ok(()) => {
            bad(WHAT, "use the node's build, or stop the node with it and start this one: shoal mesh up --detach")
        }
        Err(state) => bad(format!("{WHAT}; {state}"), state.next_steps().join("; then ")),
    }
}

/// Reports a node that runs, but does not answer.
fn frozen(error: &ClientError, process: Option<ProcessId>) -> Check {
    let restart = |process: ProcessId| {
        format!(
            "check the host's load and disks; if this lasts, restart the node, which keeps its containers: \
             kill -KILL {}; shoal mesh up --detach",
            process.pid
        )
    };
    let hint = error.resume_hint().or_else(|| process.map(restart));
    bad(error.to_string(), hint.as_deref().unwrap_or("run this command on the node's host"))
}

/// Looks for reasons why no node runs. A running node checks the disk itself, so that this command
/// does not hang on a stalled one.
fn without_node(roots: &Roots) -> Vec<Check> {
    let mut checks = vec![writes(&roots.data)];
    checks.extend(disk_space(&roots.data));
    checks.push(port_is_free());
    checks.push(membership(&roots.data.join("mesh")));
    checks
}

/// Reports the absent node of a host whose mesh directory is `folder`.
fn membership(folder: &Path) -> Check {
    match p2p::disk::Folder::check_format(folder) {
        Ok(()) if matches!(folder.join("cluster.json").try_exists(), Ok(false)) => bad(
            "no node answers on this host, which is in no mesh",
            "join one: shoal mesh up --detach --join TOKEN; or create a new one: shoal mesh up --detach",
        ),
        Ok(()) => bad("no node answers on this host", "start it: shoal mesh up --detach"),
        Err(state) => bad(state.to_string(), state.next_steps().join("; then ")),
    }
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
            let words: Vec<&str> = line.split(' ').collect();
            let [_, point, kind, options, ..] = words[..] else { return None };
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

/// Checks the free space and inodes of the data directory.
fn disk_space(data: &Path) -> Option<Check> {
    let disk = nix::sys::statvfs::statvfs(nearest(data)).ok()?;
    let bytes = disk.blocks_available().saturating_mul(disk.fragment_size());
    Some(check_disk_space(&data.display().to_string(), bytes, disk.files_free(), disk.files()))
}

/// Compares free space and inodes with their thresholds. `files` is the total inode count, or 0 if
/// the file system has no fixed limit.
fn check_disk_space(data: &str, bytes: u64, inodes: u64, files: u64) -> Check {
    let hint = "free disk space: shoal system df, shoal image prune, shoal volume prune";
    let shown = text::quantity::show_memory(bytes);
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

/// Returns a passed check for the members and one for the services, if all of them are well.
fn passed(members: &[MemberView], services: Option<&[ServiceView]>) -> impl Iterator<Item = Check> + use<> {
    let answer = members.iter().all(|view| view.member.liveness == Liveness::Alive);
    let are_served =
        services.is_some_and(|all| !all.iter().flat_map(|view| &view.conditions).any(Condition::is_problem));
    let members = answer.then(|| good(format!("all {} members answer", members.len())));
    members.into_iter().chain(are_served.then(|| good("every service is served as specified")))
}

/// Connects to the port of each silent member, and adds the result to the member's condition.
fn dial_silent(members: &[MemberView], conditions: &mut [Condition]) {
    let silent = conditions.iter_mut().filter(|condition| matches!(condition.kind, Kind::NodeDown | Kind::NodeStopped));
    std::thread::scope(|scope| {
        for condition in silent.take(DIALS_MAX) {
            let named = members.iter().filter(|view| view.member.name == condition.subject.name);
            let Some(address) = named.flat_map(|view| &view.member.addresses).find_map(|text| dialled(text)) else {
                continue;
            };
            scope.spawn(move || {
                let answer = TcpStream::connect_timeout(&address, DIAL).map(drop).map_err(|error| error.kind());
                condition.cause += &format!("; {}", silence(address, answer));
            });
        }
    });
}

/// Diagnoses an unresponsive member from the result of connecting to its port.
fn silence(address: SocketAddr, answer: Result<(), std::io::ErrorKind>) -> String {
    match answer {
        Ok(()) => format!("its port {address} is open (the node hangs, or has left)"),
        Err(std::io::ErrorKind::ConnectionRefused) => format!("{address} refuses (the host is up, the node is not)"),
        Err(std::io::ErrorKind::TimedOut | std::io::ErrorKind::WouldBlock) => {
            format!("nothing comes back from {address} (the host is off, or a firewall drops it)")
        }
        Err(kind) => format!("{address}: {kind}"),
    }
}

/// Parses a multiaddr that starts with `/ip4/ADDR/tcp/PORT` or `/ip6/ADDR/tcp/PORT`.
fn dialled(address: &str) -> Option<SocketAddr> {
    let words: Vec<&str> = address.split('/').collect();
    let [_, "ip4" | "ip6", ip, "tcp", port, ..] = words[..] else { return None };
    Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kernel_before_5_12_is_refused() {
        let releases = ["4.18.0-553.el8", "5.4.0", "5.10.0-28-amd64", "5.12", "5.14.0-427", "6.1.0"];
        assert_eq!(releases.map(|release| kernel_version(release).ok), [false, false, false, true, true, true]);
    }
    use std::io::ErrorKind;

    #[test]
    fn unresponsive_member_is_diagnosed_by_its_connect_result() {
        let address = dialled("/ip4/10.0.0.2/tcp/4700/p2p/abc");
        assert_eq!(address, Some(SocketAddr::from(([10, 0, 0, 2], 4700))));
        let text = |answer| silence(address.unwrap(), answer);
        assert!(text(Err(ErrorKind::ConnectionRefused)).contains("the node is not"));
        assert!(text(Err(ErrorKind::TimedOut)).contains("the host is off"));
        assert!(text(Ok(())).contains("its port 10.0.0.2:4700 is open"));
        assert!(dialled("/dns4/host/tcp/1").is_none());
    }

    #[test]
    fn a_host_without_a_membership_has_no_node_to_start_again() {
        let folder = tempfile::tempdir().unwrap();
        assert!(membership(folder.path()).what.ends_with("is in no mesh"));
        fs::write(folder.path().join("cluster.json"), "{}").unwrap();
        assert_eq!(membership(folder.path()).hint.unwrap(), "start it: shoal mesh up --detach");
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
