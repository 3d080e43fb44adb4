//! node_exporter's metrics of processors, memory, clocks and the kernel.

use super::files::{Files, TICKS_PER_SECOND, VERSION, numbers, pairs, processors, value_of};
use text::prometheus::{Exposition, Kind, label_name};

pub(super) fn cpu(files: &Files, page: &mut Exposition) -> Option<()> {
    const MODES: [&str; 8] = ["user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal"];
    for (cpu, ticks) in processors(&files.text("proc/stat")?) {
        let mut seconds = ticks.iter().map(|ticks| ticks / TICKS_PER_SECOND);
        for (mode, seconds) in MODES.into_iter().zip(&mut seconds) {
            let help = "Time that the processor spent in each mode.";
            page.add("node_cpu_seconds_total", help, &[("cpu", cpu), ("mode", mode)], seconds);
        }
        for (mode, seconds) in ["user", "nice"].into_iter().zip(seconds) {
            let help = "Time that the processor ran virtual machines.";
            page.add("node_cpu_guest_seconds_total", help, &[("cpu", cpu), ("mode", mode)], seconds);
        }
    }
    Some(())
}

pub(super) fn kernel_counters(files: &Files, page: &mut Exposition) -> Option<()> {
    let text = files.text("proc/stat")?;
    for (key, name, help) in [
        ("btime", "node_boot_time_seconds", "Time of the boot since the Unix epoch."),
        ("ctxt", "node_context_switches_total", "Context switches."),
        ("intr", "node_intr_total", "Interrupts that were handled."),
        ("processes", "node_forks_total", "Processes and threads that were created."),
        ("procs_running", "node_procs_running", "Threads that run or wait for a processor."),
        ("procs_blocked", "node_procs_blocked", "Threads that wait for I/O."),
    ] {
        page.add(name, help, &[], value_of(&text, key)?);
    }
    Some(())
}

pub(super) fn scheduler(files: &Files, page: &mut Exposition) -> Option<()> {
    for (cpu, columns) in processors(&files.text("proc/schedstat")?) {
        let labels = [("cpu", cpu)];
        let &[running, waiting, slices] = columns.get(6..)?.first_chunk()?;
        page.add("node_schedstat_running_seconds_total", "Time that threads ran.", &labels, running / 1e9);
        page.add("node_schedstat_waiting_seconds_total", "Time that threads waited to run.", &labels, waiting / 1e9);
        page.add("node_schedstat_timeslices_total", "Time slices that the processor ran.", &labels, slices);
    }
    Some(())
}

pub(super) fn load(files: &Files, page: &mut Exposition) -> Option<()> {
    for (minutes, load) in [1, 5, 15].into_iter().zip(numbers(&files.text("proc/loadavg")?)) {
        page.add(&format!("node_load{minutes}"), &format!("Load average over {minutes} min."), &[], load);
    }
    Some(())
}

pub(super) fn processes(files: &Files, page: &mut Exposition) -> Option<()> {
    let threads = numbers(files.text("proc/loadavg")?.split_once('/')?.1).next()?;
    let entries = std::fs::read_dir(files.path("proc")).ok()?.flatten();
    let pids = entries.filter(|entry| entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit)).count();
    page.add("node_processes_threads", "Threads that exist.", &[], threads);
    page.add("node_processes_pids", "Processes that exist.", &[], pids as f64);
    page.add("node_processes_max_threads", "Limit on threads.", &[], files.number("proc/sys/kernel/threads-max")?);
    page.add("node_processes_max_processes", "Limit on process ids.", &[], files.number("proc/sys/kernel/pid_max")?);
    Some(())
}

/// Adds the metrics that every Prometheus client library has about its own process.
pub(super) fn own_process(files: &Files, page: &mut Exposition) -> Option<()> {
    let [stat, status, limits] = ["stat", "status", "limits"].map(|name| files.text(&format!("proc/self/{name}")));
    let stat = stat?;
    let status = status?;
    // Fields are counted as in `proc_pid_stat(5)`. The second, the name, may hold spaces.
    let seconds = |field: usize| Some(numbers(stat.rsplit_once(") ")?.1).nth(field - 4)? / TICKS_PER_SECOND);
    let limit = numbers(limits?.split_once("Max open files")?.1).next()?;
    let boot = value_of(&files.text("proc/stat")?, "btime")?;
    for (name, help, value) in [
        ("cpu_seconds_total", "CPU time of this process.", seconds(14)? + seconds(15)?),
        ("start_time_seconds", "Start of this process since the Unix epoch.", boot + seconds(22)?),
        ("resident_memory_bytes", "Resident memory of this process.", value_of(&status, "VmRSS")? * 1024.0),
        ("virtual_memory_bytes", "Address space of this process.", value_of(&status, "VmSize")? * 1024.0),
        ("open_fds", "Open files of this process.", files.path("proc/self/fd").read_dir().ok()?.count() as f64),
        ("max_fds", "Limit on the open files of this process.", limit),
    ] {
        page.add(&format!("process_{name}"), help, &[], value);
    }
    Some(())
}

pub(super) fn memory(files: &Files, page: &mut Exposition) -> Option<()> {
    for line in files.text("proc/meminfo")?.lines() {
        let Some((key, value)) = pairs(line).next() else { continue };
        let (unit, factor) = if line.ends_with(" kB") { ("_bytes", 1024.0) } else { ("", 1.0) };
        let name = format!("node_memory_{}{unit}", label_name(key.trim_end_matches(')')));
        page.add(&name, &format!("{key} in /proc/meminfo."), &[], value * factor);
    }
    Some(())
}

pub(super) fn paging(files: &Files, page: &mut Exposition) -> Option<()> {
    const KEYS: [&str; 7] = ["oom_kill", "pgfault", "pgmajfault", "pgpgin", "pgpgout", "pswpin", "pswpout"];
    for (key, value) in pairs(&files.text("proc/vmstat")?).filter(|(key, _)| KEYS.contains(key)) {
        page.add_as(Kind::Untyped, &format!("node_vmstat_{key}"), &format!("{key} in /proc/vmstat."), &[], value);
    }
    Some(())
}

pub(super) fn pressure(files: &Files, page: &mut Exposition) -> Option<()> {
    for resource in ["cpu", "io", "memory"] {
        for line in files.text(&format!("proc/pressure/{resource}"))?.lines() {
            let (state, threads) = match line.split(' ').next()? {
                "some" => ("waiting", "some threads"),
                "full" if resource != "cpu" => ("stalled", "all busy threads"),
                _ => continue,
            };
            let micros: f64 = line.split_once("total=")?.1.parse().ok()?;
            let help = format!("Time in which {threads} waited for {resource}.");
            page.add(&format!("node_pressure_{resource}_{state}_seconds_total"), &help, &[], micros / 1e6);
        }
    }
    Some(())
}

pub(super) fn file_descriptors(files: &Files, page: &mut Exposition) -> Option<()> {
    let columns: Vec<f64> = numbers(&files.text("proc/sys/fs/file-nr")?).collect();
    page.add("node_filefd_allocated", "Open files.", &[], *columns.first()?);
    page.add("node_filefd_maximum", "Limit on open files.", &[], *columns.get(2)?);
    Some(())
}

pub(super) fn entropy(files: &Files, page: &mut Exposition) -> Option<()> {
    let read = |name| files.number(&format!("proc/sys/kernel/random/{name}"));
    page.add("node_entropy_available_bits", "Entropy in the kernel's pool.", &[], read("entropy_avail")?);
    page.add("node_entropy_pool_size_bits", "Size of the kernel's pool of entropy.", &[], read("poolsize")?);
    Some(())
}

pub(super) fn time(files: &Files, page: &mut Exposition) -> Option<()> {
    page.add("node_time_seconds", "Time since the Unix epoch.", &[], kernel::time::now() as f64 / 1e9);
    for (file, state) in [("available_clocksource", "available"), ("current_clocksource", "current")] {
        let names = files.text(&format!("sys/devices/system/clocksource/clocksource0/{file}")).unwrap_or_default();
        for name in names.split_whitespace() {
            let labels = [("clocksource", name), ("device", "0")];
            let help = format!("1 for each {state} clock.");
            page.add(&format!("node_time_clocksource_{state}_info"), &help, &labels, 1.0);
        }
    }
    Some(())
}

pub(super) fn clock_discipline(_: &Files, page: &mut Exposition) -> Option<()> {
    /// The status flag which says that the offset is in nanoseconds and not in microseconds.
    const STA_NANO: i32 = 0x2000;
    /// The kernel's unit of frequency is 2^-16 parts per million.
    const FREQUENCY_UNITS: f64 = 65_536e6;
    let (clock, is_synchronised) = kernel::time::clock_discipline().ok()?;
    let per_second = if clock.status & STA_NANO == 0 { 1e6 } else { 1e9 };
    for (name, help, value) in [
        ("sync_status", "1 if the clock is synchronised.", f64::from(is_synchronised)),
        ("status", "Status flags of the clock.", f64::from(clock.status)),
        ("offset_seconds", "Offset from the reference clock.", clock.offset as f64 / per_second),
        ("frequency_adjustment_ratio", "Correction of the frequency.", 1.0 + clock.freq as f64 / FREQUENCY_UNITS),
        ("maxerror_seconds", "Largest possible error of the clock.", clock.maxerror as f64 / 1e6),
        ("estimated_error_seconds", "Estimated error of the clock.", clock.esterror as f64 / 1e6),
        ("loop_time_constant", "Time constant of the phase-locked loop.", clock.constant as f64),
        ("tick_seconds", "Time between two ticks of the clock.", clock.tick as f64 / 1e6),
        ("tai_offset_seconds", "Offset of International Atomic Time.", f64::from(clock.tai)),
    ] {
        page.add(&format!("node_timex_{name}"), help, &[], value);
    }
    Some(())
}

pub(super) fn uname(files: &Files, page: &mut Exposition) -> Option<()> {
    // Kernels before 6.1 lack this file.
    let machine = files.text("proc/sys/kernel/arch").unwrap_or_else(|| std::env::consts::ARCH.to_owned());
    let labels: [(&str, &str); 6] = [
        ("domainname", &files.kernel("domainname")),
        ("machine", &machine),
        ("nodename", &files.kernel("hostname")),
        ("release", &files.kernel("osrelease")),
        ("sysname", &files.text("proc/sys/kernel/ostype")?),
        ("version", &files.kernel("version")),
    ];
    page.add("node_uname_info", "1, with the output of uname in the labels.", &labels, 1.0);
    // Dashboards look for this metric to list the hosts.
    page.add("node_exporter_build_info", "1, with the version of shoal in a label.", &[("version", VERSION)], 1.0);
    Some(())
}

pub(super) fn os(files: &Files, page: &mut Exposition) -> Option<()> {
    let keys = ["id", "id_like", "name", "pretty_name", "variant", "variant_id", "version", "version_codename"];
    let keys = [&keys[..], &["version_id", "build_id", "image_id", "image_version"]].concat();
    let values: Vec<String> = keys.iter().map(|key| files.os_release(&key.to_uppercase())).collect();
    let labels: Vec<(&str, &str)> = keys.into_iter().zip(values.iter().map(String::as_str)).collect();
    values.iter().any(|value| !value.is_empty()).then(|| {
        page.add("node_os_info", "1, with the fields of /etc/os-release in the labels.", &labels, 1.0);
    })
}
