//! Tests that `mesh doctor` diagnoses common misconfigurations and suggests a fix for each.

use integration::host::Lan;
use integration::{Host, Scratch, binaries, eventually};
use std::time::Duration;

/// Timeout for waits in these tests. It is long enough for the cluster to notice a failed node,
/// even on a busy two-core machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// A child process that listens on a port to provoke a port conflict. It is killed on drop.
struct PortHolder(std::process::Child);

impl Drop for PortHolder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn doctor_reports_every_misconfiguration() {
    let _ = binaries::tool("nc", "netcat-openbsd");
    let host = Host::new("doctor");
    let scratch = Scratch::new("doctor");
    let _ = host.cmd("sysctl").args(["-qw", "net.ipv4.ip_forward=0"]).run();
    let port_holder = host.cmd("nc").args(["-l", "-k", "4700"]).command().spawn().expect("nc starts");
    let _port_holder = PortHolder(port_holder);
    eventually("the port is taken", PATIENCE, || {
        host.cmd("nc").args(["-z", "127.0.0.1", "4700"]).run().status.success().then_some(())
    });
    // In a private mount namespace, make cgroups read-only, fill the data disk and lower the open
    // file limit.
    let script = "mount --make-rprivate /
        for point in $(awk '$3 ~ /^cgroup/ {print $2}' /proc/mounts); do mount -o remount,bind,ro $point; done
        mount -t tmpfs -o size=64k none \"$FULL\"; head -c 100000 /dev/zero > $FULL/all 2>/dev/null
        ulimit -n 512; SHOAL_ROOT=$FULL/root SHOAL_RUNTIME=/no/such exec \"$SHOAL\" mesh doctor";
    let report = host
        .cmd("unshare")
        .args(["-m", "sh", "-c", script])
        .env("FULL", scratch.path())
        .env("SHOAL", binaries::shoal())
        .run()
        .expect_code(1)
        .stdout;
    for (what, hint) in [
        ("cgroups cannot be created", "read-write"),
        ("is full", "shoal image prune"),
        ("the limit on open files is only 512", "LimitNOFILE"),
        ("not found or not executable: shoal-runtime", "SHOAL_RUNTIME"),
        ("port 4700 is taken (tcp)", "ss -lntup"),
        ("no node answers on this host", "shoal mesh up"),
    ] {
        let at = report.lines().position(|line| line.starts_with("BAD") && line.contains(what));
        let below = at.and_then(|at| report.lines().nth(at + 1));
        assert!(below.is_some_and(|line| line.contains("hint:") && line.contains(hint)), "{what}\n{report}");
    }
}

#[test]
fn doctor_distinguishes_stopped_node_from_firewalled_node() {
    let _ = binaries::tool("nft", "nftables");
    let lan = Lan::new(20, 1);
    let hosts: Vec<Host> = (0..3).map(|_| Host::new("doctor")).collect();
    let addresses: Vec<_> = hosts.iter().map(|host| lan.plug(host)).collect();
    let up = |number: usize, token: Option<&str>| {
        let name = format!("n{}", number + 1);
        let listen = format!("{}:4700", addresses[number]);
        let mut args = vec!["mesh", "up", "--detach", "--name", &name, "--listen", &listen];
        args.extend(token.iter().flat_map(|token| ["--join", token]));
        let _ = hosts[number].shoal(args).deadline(PATIENCE).ok();
    };
    up(0, None);
    let token = hosts[0].shoal(["mesh", "token", "create"]).ok();
    up(1, Some(token.trim()));
    up(2, Some(token.trim()));
    let doctor = || hosts[0].shoal(["mesh", "doctor"]).deadline(PATIENCE).run().stdout;
    eventually("all is well", PATIENCE, || doctor().contains("ok   all 3 members answer").then_some(()));

    let _ = hosts[1].shoal(["mesh", "down"]).deadline(PATIENCE).ok();
    let rules = "add table ip block; add chain ip block in { type filter hook input priority 0; policy drop; }";
    let _ = hosts[2].cmd("nft").arg(rules).ok();
    let report = eventually("both nodes are reported unreachable", PATIENCE, || {
        let report = doctor();
        (report.contains("n2 does not answer") && report.contains("n3 does not answer")).then_some(report)
    });
    for host in [&hosts[0], &hosts[2]] {
        let _ = host.shoal(["mesh", "down"]).deadline(PATIENCE).attempt();
    }
    assert!(report.contains("refuses (the host is up, the node is not)"), "{report}");
    assert!(report.contains(":4700 (the host is off, or a firewall drops it)"), "{report}");
}
