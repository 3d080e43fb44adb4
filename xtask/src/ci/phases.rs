//! Measures the elapsed time and the CPU time of each phase of a run.

use std::sync::Mutex;
use std::time::Instant;

/// The unit of the times in `/proc/stat` and `/proc/PID/stat`.
pub(super) const TICKS_PER_SECOND: f64 = 100.0;

/// The rows of the finished phases.
static ROWS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Runs `work` as the phase `name`, and prints its times.
pub(super) fn run<T>(name: &str, work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let busy_before = busy_seconds();
    let result = work();
    let elapsed = began.elapsed().as_secs_f64();
    let cpu = busy_seconds() - busy_before;
    println!("ci: {name}: ended after {elapsed:.0} s");
    ROWS.lock().expect("no holder of the lock panics").push(format!("{elapsed:8.0} {cpu:8.0}  {name}"));
    result
}

/// Prints the times of all finished phases.
pub(super) fn print() {
    println!("ci: phases, with the CPU time of the whole machine\n seconds      cpu  phase");
    ROWS.lock().expect("no holder of the lock panics").iter().for_each(|row| println!("{row}"));
}

/// Returns the CPU time of the machine since it started. It includes the kernel's work for tests,
/// such as mounts and packets.
fn busy_seconds() -> f64 {
    // The columns user, nice, system, irq and softirq of proc_stat(5).
    const BUSY: [usize; 5] = [1, 2, 3, 6, 7];
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let columns: Vec<&str> = stat.lines().next().unwrap_or_default().split_whitespace().collect();
    BUSY.iter().filter_map(|at| columns.get(*at)?.parse::<f64>().ok()).sum::<f64>() / TICKS_PER_SECOND
}
