//! The engine kills a container when its lease ends. No node runs here: the test writes the leases.

use crate::engine::case::{PATIENCE, Place};
use integration::eventually;
use nix::sys::ptrace;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use std::fs;
use std::os::unix::fs::FileExt;
use std::time::Duration;

const ENDED: &str = "its lease has ended";
const HOUR: Duration = Duration::from_secs(3600);

/// A container and a lease of the same name.
struct Leased<'a> {
    place: &'a Place,
    name: &'a str,
    /// The init process and an exec, which `--pid host` lets outlive it.
    processes: [i32; 2],
    monitor: i32,
    guard: i32,
}

fn status(pid: i32, field: &str) -> Option<String> {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    Some(text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?.trim().to_owned())
}

fn is_alive(pid: i32) -> bool {
    status(pid, "State").is_some_and(|state| !state.starts_with('Z'))
}

fn signal(pid: i32, signal: Signal) {
    kill(Pid::from_raw(pid), signal).expect("the process exists");
}

/// Returns the first bytes of a lease's file.
fn end_in(time: Duration) -> [u8; 8] {
    let uptime = fs::read_to_string("/proc/uptime").unwrap();
    let now = Duration::from_secs_f64(uptime.split(' ').next().unwrap().parse().unwrap());
    u64::try_from((now + time).as_nanos()).unwrap().to_ne_bytes()
}

fn write_lease(place: &Place, name: &str, boot: &str, notice: Duration) {
    let folder = place.host.root().join("run/leases");
    let line = format!("1 {} {}\n", boot.trim(), notice.as_millis());
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join(name), [&end_in(HOUR), line.as_bytes()].concat()).unwrap();
}

impl<'a> Leased<'a> {
    fn start(place: &'a Place, name: &'a str, notice: Duration) -> Self {
        write_lease(place, name, &fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap(), notice);
        let line = format!("run -d --name {name} -l shoal.lease={name} --restart always --network none --pid host BB");
        let _ = place.cmd(&line).args(["sh", "-c", "trap 'exit 7' TERM; echo up; sleep 999 & wait"]).ok();
        let _ = place.cmd(&format!("exec -d {name} sh -c")).arg("echo $$ > /pid; exec sleep 999").ok();
        let init = place.pid(name);
        let read = || fs::read_to_string(format!("/proc/{init}/root/pid")).ok()?.trim().parse().ok();
        let exec = eventually("the exec runs", PATIENCE, read);
        eventually("the trap is set", PATIENCE, || (place.ok(&format!("logs {name}")) == "up").then_some(()));
        let monitor = status(init, "PPid").unwrap().parse().unwrap();
        let guard = place.host.cmd("pgrep").arg(format!("--parent={monitor}")).arg("lease-guard").ok();
        Self { place, name, processes: [init, exec], monitor, guard: guard.trim().parse().unwrap() }
    }

    /// Moves the end of the lease. SIGCONT makes the guard notice an earlier end.
    fn end_in(&self, time: Duration) {
        let path = self.place.host.root().join("run/leases").join(self.name);
        fs::File::options().write(true).open(path).unwrap().write_all_at(&end_in(time), 0).unwrap();
        signal(self.guard, Signal::SIGCONT);
    }

    fn await_death(&self) {
        let what = format!("the processes of {} are dead", self.name);
        eventually(&what, PATIENCE, || (!self.processes.into_iter().any(is_alive)).then_some(()));
    }

    fn await_exit(&self, code: &str, error: &str) {
        self.place.await_state(self.name, "Status", "exited");
        assert_eq!(["ExitCode", "Error"].map(|field| self.place.state(self.name, field)), [code, error]);
    }
}

#[test]
fn a_container_outlives_neither_its_lease_nor_those_who_enforce_it() {
    let place = Place::new("guard");

    // The stop signal comes first, and the restart policy does not apply.
    let warned = Leased::start(&place, "warned", HOUR / 4);
    assert_ne!(status(warned.guard, "VmLck").unwrap(), "0 kB");
    warned.end_in(HOUR / 8);
    warned.await_exit("7", ENDED);
    warned.await_death();

    // The container is paused, and its monitor and its guard are stopped.
    let frozen = Leased::start(&place, "frozen", Duration::ZERO);
    place.ok("pause frozen");
    signal(frozen.monitor, Signal::SIGSTOP);
    frozen.end_in(Duration::from_secs(2));
    eventually("the guard has set its timer", PATIENCE, || {
        let is_waiting = || status(frozen.guard, "State").is_some_and(|state| state.starts_with('S'));
        let is_read = status(frozen.guard, "ShdPnd").is_some_and(|pending| pending.trim_matches('0').is_empty());
        (is_read && is_waiting() || !is_alive(frozen.guard)).then_some(())
    });
    signal(frozen.guard, Signal::SIGSTOP);
    frozen.await_death();
    signal(frozen.monitor, Signal::SIGCONT);
    frozen.await_exit("137", ENDED);
    place.refused("start frozen", 1, ENDED);

    // The monitor is stopped, so only the kernel can wake it.
    let unguarded = Leased::start(&place, "unguarded", Duration::ZERO);
    signal(unguarded.monitor, Signal::SIGSTOP);
    signal(unguarded.guard, Signal::SIGKILL);
    unguarded.await_death();
    unguarded.await_exit("137", "the guard of its lease was killed");

    // A traced thread stands in for one that waits in the kernel, because SIGCONT wakes neither.
    let hung = Leased::start(&place, "hung", Duration::ZERO);
    let main_thread = Pid::from_raw(hung.monitor);
    ptrace::attach(main_thread).expect("root may trace");
    waitpid(main_thread, None).expect("the thread stops");
    signal(hung.guard, Signal::SIGKILL);
    hung.await_death();
    ptrace::detach(main_thread, None).expect("the thread is traced");
    hung.await_exit("137", "the guard of its lease was killed");

    // No other monitor runs that could clean up.
    let orphan = Leased::start(&place, "orphan", Duration::ZERO);
    signal(orphan.monitor, Signal::SIGKILL);
    orphan.await_death();

    for name in ["unguarded", "hung", "orphan"] {
        write_lease(&place, name, "an-earlier-boot", Duration::ZERO);
    }
    place.ok("boot");
    assert_eq!(place.ok("ps -q"), "");
    place.refused("restart unguarded", 1, ENDED);
    place.refused("run --rm -l shoal.lease=missing --network none BB true", 125, ENDED);
}
