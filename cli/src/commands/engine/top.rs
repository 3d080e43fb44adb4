//! `top` and `port`.

use super::{explain, open};
use crate::commands::Global;
use crate::error::Error;
use crate::output::table::aligned_to;
use engine::{Container, Engine};
use std::fs;
use std::process::ExitCode;

/// Show the processes of a container
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Container name or ID
    container: String,
    /// Options in `ps` style: aux, -ef or -o COLUMNS (pid, ppid, uid, user, pcpu, pmem, stat, time,
    /// comm, args, vsz, rss, nlwp)
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<String>,
}

/// List the published ports of a container
#[derive(Debug, clap::Args)]
pub(crate) struct PortArgs {
    /// Container name or ID
    container: String,
    /// Show only the mapping of this container port: PORT[/tcp|udp]
    port: Option<String>,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let engine = open(global)?;
    let container = engine.find(&args.container).map_err(explain)?;
    if !container.state.status.is_active() {
        return Err(Error::new(format!("container {} is not running", container.name())));
    }
    print!("{}", aligned_to(WIDTH_MIN, &table(&engine, &container, &args.options)?));
    Ok(ExitCode::SUCCESS)
}

/// Returns a row of headings and a row for each process of a container. `options` are those of
/// `ps`.
pub(crate) fn table(engine: &Engine, container: &Container, options: &[String]) -> Result<Vec<Vec<String>>, Error> {
    let columns = columns(options)?;
    let mut rows = vec![columns.iter().map(|column| heading(column).to_owned()).collect::<Vec<_>>()];
    for pid in engine.processes(container) {
        // Skip processes that exited after the list was read.
        if let Some(process) = Process::read(pid) {
            rows.push(columns.iter().map(|column| process.cell(column)).collect());
        }
    }
    Ok(rows)
}

/// Minimum column width, as in `docker top`.
const WIDTH_MIN: usize = 20;

fn columns(options: &[String]) -> Result<Vec<String>, Error> {
    const DEFAULT: [&str; 8] = ["uid", "pid", "ppid", "c", "stime", "tty", "time", "cmd"];
    let mut chosen: Vec<String> = Vec::new();
    let mut rest = options.iter();
    while let Some(option) = rest.next() {
        let list = match option.as_str() {
            "-ef" | "-e" | "-f" | "ef" => continue,
            "aux" | "-aux" => "user,pid,%cpu,%mem,vsz,rss,tty,stat,start,bsdtime,args",
            "-o" | "-eo" | "o" => rest.next().map_or("", String::as_str),
            other => match other.strip_prefix("-o").or_else(|| other.strip_prefix("-eo")) {
                Some(list) => list,
                None => return Err(Error::new(format!("ps option {other:?} is not supported")).hint("use -o COLUMN,…")),
            },
        };
        chosen.extend(list.split(',').map(str::to_lowercase));
    }
    if chosen.is_empty() {
        chosen = DEFAULT.map(str::to_owned).to_vec();
    }
    match chosen.iter().find(|column| heading(column).is_empty()) {
        Some(column) => Err(Error::new(format!("unknown column {column:?}"))),
        None => Ok(chosen),
    }
}

fn heading(column: &str) -> &'static str {
    match column {
        "pid" => "PID",
        "ppid" => "PPID",
        "uid" => "UID",
        "user" => "USER",
        "c" => "C",
        "%cpu" | "pcpu" => "%CPU",
        "%mem" | "pmem" => "%MEM",
        "stime" => "STIME",
        "start" => "START",
        "tty" | "tt" => "TTY",
        "time" | "bsdtime" => "TIME",
        "cmd" => "CMD",
        "comm" => "COMMAND",
        "args" | "command" => "COMMAND",
        "stat" | "s" => "STAT",
        "vsz" => "VSZ",
        "rss" => "RSS",
        "nlwp" => "NLWP",
        _ => "",
    }
}

/// Replaces control characters with `?`, so that a process in the container cannot inject terminal
/// escape sequences or forged rows into the output of `top`.
fn plain(text: &str) -> String {
    text.chars().map(|letter| if letter.is_control() { '?' } else { letter }).collect()
}

struct Process {
    pid: i32,
    fields: Vec<String>,
    comm: String,
    args: String,
    uid: String,
}

impl Process {
    fn read(pid: i32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (head, tail) = stat.rsplit_once(") ")?;
        let comm = plain(head.split_once('(')?.1);
        let raw = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let args = plain(&String::from_utf8_lossy(&raw).trim_end_matches('\0').replace('\0', " "));
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let uid = status.lines().find_map(|line| line.strip_prefix("Uid:")?.split_whitespace().next())?.to_owned();
        Some(Self { pid, fields: tail.split_whitespace().map(str::to_owned).collect(), comm, args, uid })
    }

    fn number(&self, field: usize) -> u64 {
        self.fields.get(field).and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// Returns the seconds since the process started.
    fn age(&self, hertz: u64) -> u64 {
        let uptime = fs::read_to_string("/proc/uptime").unwrap_or_default();
        let up = uptime.split(['.', ' ']).next().and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        up.saturating_sub(self.number(19) / hertz)
    }

    /// Returns the process's CPU time as a percentage of its lifetime.
    fn cpu_share(&self, hertz: u64) -> f64 {
        let worked = (self.number(11) + self.number(12)) as f64 / hertz as f64;
        worked * 100.0 / self.age(hertz).max(1) as f64
    }

    fn cell(&self, column: &str) -> String {
        /// Clock ticks per second in `/proc` (`USER_HZ`), fixed by the kernel ABI.
        const HERTZ: u64 = 100;
        match column {
            "pid" => self.pid.to_string(),
            "ppid" => self.fields.get(1).cloned().unwrap_or_default(),
            "uid" | "user" => match self.uid.as_str() {
                "0" => "root".to_owned(),
                other => other.to_owned(),
            },
            "c" => format!("{:.0}", self.cpu_share(HERTZ)),
            "%cpu" | "pcpu" => format!("{:.1}", self.cpu_share(HERTZ)),
            "%mem" | "pmem" => {
                let share = self.number(21) as f64 * 4096.0 * 100.0 / super::stats::host_memory().max(1) as f64;
                format!("{share:.1}")
            }
            "stime" | "start" => {
                let age = self.age(HERTZ);
                let time = engine::time::rfc3339(engine::host::clock::now().saturating_sub(age * 1_000_000_000));
                time.get(11..16).unwrap_or_default().to_owned()
            }
            "tty" | "tt" => {
                let device = self.number(4);
                if device == 0 { "?".to_owned() } else { format!("pts/{}", device & 0xff) }
            }
            "time" => {
                let seconds = (self.number(11) + self.number(12)) / HERTZ;
                format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
            }
            "bsdtime" => {
                let seconds = (self.number(11) + self.number(12)) / HERTZ;
                format!("{}:{:02}", seconds / 60, seconds % 60)
            }
            "cmd" | "args" | "command" if !self.args.is_empty() => self.args.clone(),
            "comm" => self.comm.clone(),
            "cmd" | "args" | "command" => format!("[{}]", self.comm),
            "stat" | "s" => self.fields.first().cloned().unwrap_or_default(),
            "vsz" => (self.number(20) / 1024).to_string(),
            "rss" => (self.number(21) * 4).to_string(),
            "nlwp" => self.number(17).to_string(),
            _ => String::new(),
        }
    }
}

pub(crate) fn port(global: &Global, args: &PortArgs) -> Result<ExitCode, Error> {
    let engine = open(global)?;
    let container = engine.find(&args.container).map_err(explain)?;
    let wanted = args.port.as_ref().map(|port| if port.contains('/') { port.clone() } else { format!("{port}/tcp") });
    let mut found = false;
    for port in engine.attachments(&container).iter().flat_map(|attachment| &attachment.ports) {
        let key = format!("{}/{}", port.container_port, port.protocol);
        for address in port.host_addresses() {
            let address = if address.is_ipv6() { format!("[{address}]") } else { address.to_string() };
            match &wanted {
                Some(wanted) if *wanted == key => println!("{address}:{}", port.host_port),
                None => println!("{key} -> {address}:{}", port.host_port),
                Some(_) => continue,
            }
            found = true;
        }
    }
    match wanted {
        Some(wanted) if !found => Err(Error::new(format!("no public port {wanted} published for {}", args.container))),
        _ => Ok(ExitCode::SUCCESS),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_in_process_names_are_replaced() {
        assert_eq!(plain("a\u{1b}[31mRED\nFAKE 1 2\u{9b}é"), "a?[31mRED?FAKE 1 2?é");
    }
}
