//! `top`: describes the processes of a container as `ps` would, reading them from `/proc`.

use super::{Container, Engine};
use crate::error::EngineError;
use std::fs;
use std::io::Read;

/// Maximum size of the arguments of a row. Thousands of processes can share several MiB of them.
const ARGUMENT_BYTES_MAX: u64 = 16 << 10;

impl Engine {
    /// Returns a row of headings and a row for each process of a container. `options` are those of
    /// `ps`.
    pub fn top(&self, container: &Container, options: &[String]) -> Result<Vec<Vec<String>>, EngineError> {
        Self::describe_processes(&self.processes(container), options, ARGUMENT_BYTES_MAX)
    }

    /// Like [`Self::top`], for the processes `pids`, with up to `argument_bytes` of arguments.
    pub fn describe_processes(
        pids: &[i32],
        options: &[String],
        argument_bytes: u64,
    ) -> Result<Vec<Vec<String>>, EngineError> {
        let columns = columns(options)?;
        let mut rows = vec![columns.iter().map(|column| heading(column).to_owned()).collect::<Vec<_>>()];
        // Skip processes that exited after the list was read.
        for process in pids.iter().filter_map(|pid| Process::read(*pid, argument_bytes)) {
            rows.push(columns.iter().map(|column| process.cell(column)).collect());
        }
        Ok(rows)
    }
}

fn columns(options: &[String]) -> Result<Vec<String>, EngineError> {
    const DEFAULT: [&str; 8] = ["uid", "pid", "ppid", "c", "stime", "tty", "time", "cmd"];
    let mut chosen: Vec<String> = Vec::new();
    let mut rest = options.iter();
    while let Some(option) = rest.next() {
        let list = match option.as_str() {
            "-ef" | "-e" | "-f" | "ef" | "-A" | "ax" | "-ax" => continue,
            "aux" | "-aux" | "axu" | "waux" | "auxw" | "auxww" => {
                "user,pid,%cpu,%mem,vsz,rss,tty,stat,start,bsdtime,args"
            }
            "-o" | "-eo" | "o" | "axo" | "-axo" => rest.next().map_or("", String::as_str),
            other => match other.strip_prefix("-o").or_else(|| other.strip_prefix("-eo")) {
                Some(list) => list,
                None => {
                    return Err(EngineError::Invalid(format!("ps option {other:?} is not supported: use -o COLUMN,…")));
                }
            },
        };
        chosen.extend(list.split(',').map(str::to_lowercase));
    }
    if chosen.is_empty() {
        chosen = DEFAULT.map(str::to_owned).to_vec();
    }
    match chosen.iter().find(|column| heading(column).is_empty()) {
        Some(column) => Err(EngineError::Invalid(format!("unknown column {column:?}"))),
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
    rss_kib: u64,
}

impl Process {
    fn read(pid: i32, argument_bytes: u64) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (head, tail) = stat.rsplit_once(") ")?;
        let comm = plain(head.split_once('(')?.1);
        let mut raw = Vec::new();
        fs::File::open(format!("/proc/{pid}/cmdline")).ok()?.take(argument_bytes).read_to_end(&mut raw).ok()?;
        let args = plain(&String::from_utf8_lossy(&raw).trim_end_matches('\0').replace('\0', " "));
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let value = |key: &str| status.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next());
        let uid = value("Uid:")?.to_owned();
        let rss_kib = value("VmRSS:").and_then(|text| text.parse().ok()).unwrap_or(0);
        Some(Self { pid, fields: tail.split_whitespace().map(str::to_owned).collect(), comm, args, uid, rss_kib })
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
                let share = self.rss_kib as f64 * 1024.0 * 100.0 / kernel::machine::memory_bytes().max(1) as f64;
                format!("{share:.1}")
            }
            "stime" | "start" => {
                let age = self.age(HERTZ);
                let time = text::time::rfc3339(kernel::time::now().saturating_sub(age * 1_000_000_000));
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
            "rss" => self.rss_kib.to_string(),
            "nlwp" => self.number(17).to_string(),
            _ => String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_in_process_names_are_replaced() {
        assert_eq!(plain("a\u{1b}[31mRED\nFAKE 1 2\u{9b}é"), "a?[31mRED?FAKE 1 2?é");
    }

    #[test]
    fn the_arguments_of_a_process_are_cut() {
        let rows = Engine::describe_processes(&[std::process::id().cast_signed()], &["-oargs".to_owned()], 3).unwrap();
        assert_eq!(rows[1][0].len(), 3);
    }
}
