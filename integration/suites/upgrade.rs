//! Tests that the current programs take over the state of an older version.
//!
//! `upgrade/steps.sh` creates and examines the state, and `upgrade/record` makes a recording of it.

use integration::{Cmd, Host, binaries, eventually};
use std::path::Path;
use std::time::Duration;

const STEPS: &str = include_str!("upgrade/steps.sh");
const PATIENCE: Duration = Duration::from_secs(60);

/// A host with the paths and the address that the steps expect.
struct Machine(Host);

impl Machine {
    fn new(shared: &Path) -> Self {
        const SETUP: &str = r#"mkdir -p /srv; mount --bind "$SHOAL_ROOT" /srv
            ip link add eth0 up type bridge; ip address add 10.9.0.1/24 dev eth0"#;
        let host = Host::new("upgrade").with_private_files(&[shared]);
        let _ = host.cmd("sh").args(["-ec", SETUP]).ok();
        Self(host)
    }

    /// Returns a command that runs `script` with the programs in the folder `programs`.
    fn with(&self, programs: &Path, script: &str) -> Cmd {
        let script = format!("PATH=$0:$PATH\n{STEPS}\n{script}");
        self.0.cmd("bash").args(["-eo", "pipefail", "-c", &script]).arg(programs)
    }

    fn current(&self, script: &str) -> Cmd {
        self.with(&binaries::folder(), script)
    }

    /// Starts the node and deploys the unchanged files again, which must replace nothing.
    fn take_over(&self, report: &str) {
        let _ = self.current("start_node; deploy").ok();
        for url in ["http://10.9.0.1:8080/word", "http://10.9.0.1/word"] {
            let request = self.0.cmd("curl").args(["--silent", "--noproxy", "*", "--max-time", "5", url]);
            eventually(url, PATIENCE, || (request.run().stdout == "from-secret\n").then_some(()));
        }
        let by_name = self.current("shoal service exec site_web /busybox wget -qO- http://web/word");
        eventually("the stack's names work", PATIENCE, || (by_name.run().stdout == "from-secret\n").then_some(()));
        let current = self.current("report").ok();
        current.lines().zip(report.lines()).for_each(|(current, older)| assert_eq!(current, older));
        assert_eq!(current.lines().count(), report.lines().count(), "{current}");
        assert_eq!(self.current("shoal mesh status -o json | jq -c .quarantined").ok(), "[]\n");
        assert_eq!(self.current("shoal start --attach writer").ok(), "from-image\nfrom-layer\nfrom-volume\n");
        let _ = self.current("shoal image verify").ok();
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.current("set +e; shoal mesh down --stop-proxy; shoal ps -aq | xargs -r shoal rm -f").attempt();
    }
}

#[test]
fn recorded_state_loads_and_no_container_or_service_is_replaced() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("suites/upgrade");
    let machine = Machine::new(&folder);
    let archive = folder.join("state.tar.gz");
    let _ = machine.current(r#"tar --extract --xattrs --xattrs-include '*' --file "$1""#).arg(archive).ok();
    machine.take_over(include_str!("upgrade/report.txt"));
}

#[test]
#[ignore = "needs the binaries of an older version: run cargo xtask soak upgrade"]
fn the_containers_of_an_older_node_keep_running() {
    const PROCESSES: &str = "shoal ps -q | sort | xargs shoal inspect -f '{{.Id}} {{.State.Pid}}'";
    let older = binaries::older();
    let machine = Machine::new(&older);
    let report = machine.with(&older, "create_state >&2; report; shoal mesh down >&2").ok();
    let processes = machine.with(&older, PROCESSES).ok();
    assert_eq!(processes.lines().count(), 2);
    machine.take_over(&report);
    assert_eq!(machine.current(PROCESSES).ok(), processes);
}
