//! A model of the operating system, on which unchanged programs run in one repeatable order.
//!
//! One thread runs at a time, until it would block. Its system calls come here ([`trap`]). Time,
//! random numbers, [`tcp`] and the durability of each [`disk`] are models. The rest goes to Linux,
//! which never has to wait, and so cannot change the order.
#![expect(unsafe_code, reason = "this module takes the place of the kernel")]

mod calls;
mod disk;
mod lan;
mod tcp;
mod threads;
mod trap;

pub(crate) use disk::DiskFault;
pub(crate) use lan::PREFIX_LEN;
pub(crate) use tcp::address;

use crate::random::Random;
use std::backtrace::Backtrace;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

const MS: u64 = 1_000_000;
/// The date at which each run begins, in ns since 1970. It is after the real times of all files.
const EPOCH: u64 = 2_208_988_800_000 * MS;

/// The monotonic time of all hosts, in ns. It is apart from [`STATE`], which a reader may hold.
static NOW: AtomicU64 = AtomicU64::new(3_600_000 * MS);
static STATE: Mutex<Option<State>> = Mutex::new(None);

/// The index of a simulated process. The first one is the simulator's own.
pub(crate) type Pid = usize;

struct State {
    /// Has a folder for each host.
    top: PathBuf,
    random: Random,
    hosts: Vec<Host>,
    processes: Vec<Process>,
    scheduler: threads::Scheduler,
    descriptors: BTreeMap<RawFd, Descriptor>,
    network: tcp::Network,
    lan: lan::Lan,
    file_times: disk::FileTimes,
    inodes: BTreeMap<disk::Inode, u64>,
}

#[derive(Default)]
struct Host {
    is_off: bool,
    is_paused: bool,
    /// The error of its system clock, in ns.
    skew: i64,
    disk: disk::Disk,
    /// The texts of files in `/proc` that it has, by their paths.
    files: BTreeMap<PathBuf, String>,
    /// True if its firewall drops the packets of the overlay network.
    drops_overlay: bool,
    /// The place at which an asynchronous task has written to the disk.
    blocking_write: Option<Backtrace>,
}

#[derive(Default)]
struct Process {
    /// `None` for a process that no fault reaches.
    host: Option<usize>,
    is_killed: bool,
    /// The bytes that it has written to stdout and stderr, if they are captured.
    output: Option<Vec<u8>>,
    log: Option<tracing::Dispatch>,
    /// The id of the thread that runs its asynchronous tasks.
    worker: Option<i64>,
}

#[derive(Clone, Copy)]
struct Descriptor {
    owner: Pid,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A file or folder, with the host on whose disk it is.
    File(Option<usize>),
    Tcp(tcp::SocketId),
    Lan,
    /// `/dev/urandom`.
    Random,
    Other,
}

fn now() -> u64 {
    NOW.load(Ordering::Relaxed)
}

/// Returns the monotonic time. Unlike a reading of the clock, this changes no run.
pub(crate) fn uptime() -> std::time::Duration {
    std::time::Duration::from_nanos(now())
}

fn with<T>(work: impl FnOnce(&mut State) -> T) -> T {
    outside(|| work(STATE.lock().expect("the model does not panic").as_mut().expect("the model has started")))
}

/// Runs `work` on the real kernel: no fault applies to it, and it must not wait for a thread.
pub(crate) fn outside<T>(work: impl FnOnce() -> T) -> T {
    let was_on = trap::set(false);
    let result = work();
    trap::set(was_on);
    result
}

/// Keeps this process from harming the real machine: it works in `top`, is never root, and ends
/// with its parent, after `seconds` of CPU time, or after ten times that much real time.
pub(crate) fn confine(top: &Path, seconds: u32) -> std::io::Result<()> {
    const NOBODY: u32 = 65_534;
    std::env::set_current_dir(top)?;
    // SAFETY: each pointer is null or outlives its call, and no other thread runs yet.
    unsafe {
        if libc::geteuid() == 0 {
            std::os::unix::fs::chown(top, Some(NOBODY), Some(NOBODY))?;
            if libc::setgroups(0, std::ptr::null()) < 0 || libc::setgid(NOBODY) < 0 || libc::setuid(NOBODY) < 0 {
                return Err(std::io::Error::last_os_error());
            }
        }
        // A change of the user closes `/proc/self/fd`.
        libc::prctl(libc::PR_SET_DUMPABLE, 1);
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
        libc::setrlimit(libc::RLIMIT_CPU, &libc::rlimit { rlim_cur: seconds.into(), rlim_max: seconds.into() });
        libc::alarm(seconds.saturating_mul(10));
    }
    Ok(())
}

/// Puts this thread, and all that it starts, on the model. Host `n` keeps its files in
/// [`folder`]`(top, n)`, and those below `data` there are its disk.
///
/// # Errors
/// Fails on a kernel before Linux 5.11, which cannot pass system calls on.
pub(crate) fn enter(seed: u64, top: &Path, hosts: usize) -> std::io::Result<()> {
    *STATE.lock().expect("nothing has run yet") = Some(State {
        top: top.to_owned(),
        random: Random::new(seed),
        hosts: (0..hosts).map(|_| Host::default()).collect(),
        processes: vec![Process::default()],
        scheduler: threads::Scheduler::default(),
        descriptors: BTreeMap::new(),
        network: tcp::Network::default(),
        lan: lan::Lan::default(),
        file_times: disk::FileTimes::default(),
        inodes: BTreeMap::new(),
    });
    trap::install()
}

/// Prints the last lines of the run, and ends it with all its threads.
#[expect(clippy::disallowed_methods, reason = "the threads of killed processes cannot be joined")]
pub(crate) fn exit(text: &str) -> ! {
    trap::set(false);
    println!("{text}");
    std::process::exit(0)
}

pub(crate) fn folder(top: &Path, host: usize) -> PathBuf {
    top.join(format!("n{}", host + 1))
}

/// Starts a process. Its output is kept for [`output`].
pub(crate) fn spawn<T: Send + 'static>(
    host: Option<usize>,
    work: impl FnOnce() -> T + Send + 'static,
) -> (Pid, std::thread::JoinHandle<T>) {
    let pid = with(|state| {
        state.processes.push(Process { host, output: Some(Vec::new()), ..Process::default() });
        state.processes.len() - 1
    });
    (pid, spawn_in(pid, work))
}

/// Starts a further thread of a process.
pub(crate) fn spawn_in<T: Send + 'static>(
    pid: Pid,
    work: impl FnOnce() -> T + Send + 'static,
) -> std::thread::JoinHandle<T> {
    let own = threads::PROCESS.replace(pid);
    let thread = std::thread::Builder::new().stack_size(engine::WALK_STACK_BYTES).spawn(work);
    threads::PROCESS.set(own);
    thread.expect("the machine has memory for a thread")
}

/// Makes this thread, and the later ones of its process, trace to `log`.
pub(crate) fn trace_to(log: tracing::Dispatch) -> tracing::dispatcher::DefaultGuard {
    with(|state| state.processes[threads::PROCESS.get()].log = Some(log.clone()));
    tracing::dispatcher::set_default(&log)
}

pub(crate) fn output(pid: Pid) -> String {
    with(|state| String::from_utf8_lossy(state.processes[pid].output.as_deref().unwrap_or_default()).into_owned())
}

/// Ends a process as SIGKILL does.
pub(crate) fn kill(pid: Pid) {
    with(|state| state.kill(pid));
}

/// Ends all processes of a host, and undoes some of its writes that were not synced.
pub(crate) fn power_off(host: usize) {
    with(|state| state.power_off(host));
}

/// Has the power fail just before the `count`th next change to the host's disk.
pub(crate) fn power_off_at_write(host: usize, count: Option<u64>) {
    with(|state| state.hosts[host].disk.fails_after = count);
}

pub(crate) fn power_on(host: usize) {
    with(|state| state.hosts[host].is_off = false);
}

pub(crate) fn is_off(host: usize) -> bool {
    with(|state| state.hosts[host].is_off)
}

/// Stops or continues all processes of a host, whose clocks keep running.
pub(crate) fn pause(host: usize, is_paused: bool) {
    with(|state| state.hosts[host].is_paused = is_paused);
}

pub(crate) fn set_disk(host: usize, fault: Option<DiskFault>) {
    with(|state| state.hosts[host].disk.fault = fault);
}

/// Gives a host these files in `/proc`, in place of its former ones.
pub(crate) fn set_files(host: usize, files: &[(&str, &str)]) {
    with(|state| state.hosts[host].files = files.iter().map(|(path, text)| (path.into(), (*text).into())).collect());
}

pub(crate) fn drop_overlay(host: usize, is_dropped: bool) {
    with(|state| state.hosts[host].drops_overlay = is_dropped);
}

/// Notes that this thread runs the asynchronous tasks of its process.
pub(crate) fn note_worker() {
    with(|state| state.processes[threads::PROCESS.get()].worker = Some(calls::thread_id()));
}

/// Returns the place at which an asynchronous task has written to the host's disk, once.
pub(crate) fn take_blocking_write(host: usize) -> Option<String> {
    with(|state| state.hosts[host].blocking_write.take().map(|backtrace| backtrace.to_string()))
}

/// Waits until a volume appears on any host, and returns false if none has after 3 s.
pub(crate) fn await_volume() -> bool {
    outside(|| threads::park(threads::Wait::Futex(disk::NEW_VOLUME), now() + 3_000 * MS))
}

/// Makes all writes of a host durable, as a clean shutdown does.
pub(crate) fn sync(host: usize) {
    with(|state| state.hosts[host].disk.write_back(u64::MAX));
}

/// Sets the error of a host's system clock.
pub(crate) fn set_skew(host: usize, ms: i64) {
    with(|state| state.hosts[host].skew = ms * MS.cast_signed());
}

/// Breaks or repairs one direction of a link. Packets wait, as TCP would repeat them.
pub(crate) fn set_link(from: usize, to: usize, is_up: bool) {
    with(|state| if is_up { state.network.cuts.remove(&(from, to)) } else { state.network.cuts.insert((from, to)) });
}

/// Makes a port of a host refuse new connections, or ends that.
pub(crate) fn set_port(host: usize, port: u16, is_open: bool) {
    with(|State { network: tcp::Network { closed_ports, .. }, .. }| match is_open {
        true => closed_ports.remove(&(host, port)),
        false => closed_ports.insert((host, port)),
    });
}

/// Returns true if packets pass between two hosts, in both directions.
pub(crate) fn are_linked(first: usize, second: usize) -> bool {
    with(|state| [(first, second), (second, first)].iter().all(|link| !state.network.cuts.contains(link)))
}

/// Lets the hosts see their Ethernet.
pub(crate) fn add_lan() {
    with(|state| state.lan.is_present = true);
}

pub(crate) fn has_lan() -> bool {
    with(|state| state.lan.is_present)
}

/// Returns the hosts that have an address, and the one to which the router sends its packets.
pub(crate) fn holders(ip: Ipv4Addr) -> (Vec<usize>, Option<usize>) {
    with(|State { lan, hosts, .. }| {
        ((0..hosts.len()).filter(|host| lan.has(*host, ip)).collect(), lan.neighbours.get(&ip).copied())
    })
}

/// Returns a hash of the order and the times in which all threads have run, and of their traffic.
pub(crate) fn history() -> u64 {
    with(|state| state.scheduler.history ^ state.network.digest)
}

impl State {
    fn kill(&mut self, pid: Pid) {
        self.processes[pid].is_killed = true;
        self.scheduler.forget(pid);
        let owned = self.descriptors.iter().filter(|(_, descriptor)| descriptor.owner == pid);
        for fd in Vec::from_iter(owned.map(|(fd, _)| *fd)) {
            self.closed(fd);
            // The number stays taken, because a static of another library may still write to it.
            calls::replace_with_null(fd);
        }
    }

    fn power_off(&mut self, host: usize) {
        self.network.forget(host);
        self.lan.forget(host);
        for pid in 0..self.processes.len() {
            if self.processes[pid].host == Some(host) && !self.processes[pid].is_killed {
                self.kill(pid);
            }
        }
        let host = &mut self.hosts[host];
        host.disk.lose_unsynced(&mut self.random);
        host.is_off = true;
        host.is_paused = false;
    }

    fn closed(&mut self, fd: RawFd) {
        self.lan.close(fd);
        if let Some(Descriptor { kind: kind @ Kind::Tcp(socket), .. }) = self.descriptors.remove(&fd)
            && self.descriptors.values().all(|other| other.kind != kind)
        {
            self.network.close(socket);
        }
    }

    fn own_host(&self) -> Option<usize> {
        self.processes[threads::PROCESS.get()].host
    }

    fn register(&mut self, fd: RawFd, kind: Kind) {
        self.descriptors.insert(fd, Descriptor { owner: threads::PROCESS.get(), kind });
    }
}
