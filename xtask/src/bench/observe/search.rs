//! Compares `shoal grep` with `rg` on one log file in the page cache, and measures the archive.

use super::programs::print_version;
use super::rig::{Host, IMAGE, Rig, at_least, bytes_in, debian, median};
use crate::bench::figure::Figures;
use crate::bench::measured::cost;
use crate::shell::{self, Result};
use std::ffi::OsString;
use std::io::Write;

const ROUNDS: usize = 7;
/// The lines that each search finds. They are few, so that both programs read the whole file.
const RARE_LINES: u32 = 20;
/// The lines of 1 GB in the format `json-file`.
const LINES: u32 = 4_900_000;

type Arguments = &'static [&'static str];

/// The name of each search, our query, the arguments of `rg`, and the goal.
const SEARCHES: [(&str, Arguments, Arguments, Option<f64>); 4] = [
    ("word", &["Deadlock"], &["-F", "Deadlock"], Some(2.0)),
    ("ignoring-case", &["-i", "deadlock"], &["-iF", "deadlock"], None),
    ("regex", &["/Dead[a-z]+ in shard [0-9]+/"], &["Dead[a-z]+ in shard [0-9]+"], None),
    ("json-field", &["level:fatal"], &["-F", r#"\"level\":\"fatal\""#], None),
];

pub(super) fn run(rig: &Rig, figures: &mut Figures) -> Result<()> {
    print_version("rg", "ripgrep", "--version")?;
    let host = rig.host("search", "")?;
    let source = rig.path("lines");
    write_lines(&source, if rig.is_quick { LINES / 100 } else { LINES })
        .map_err(|error| format!("failed to write {source}: {error}"))?;
    let mount = format!("{source}:/lines:ro");
    host.shoal(&["run", "-d", "--name", "shop", "--log-opt", "max-size=-1", "-v", &mount, IMAGE, "cat", "/lines"])?;
    host.shoal(&["wait", "shop"])?;
    let log = host.shoal(&["inspect", "-f", "{{.LogPath}}", "shop"])?;
    let text_bytes = bytes_in(&[&source])?;
    let log_bytes = bytes_in(&[&log])?;
    // Writing back would compete with the searches.
    shell::output("sync", &[&source, &log])?;
    let rg = debian("rg", "ripgrep")?;
    let size = format!("{:.0}MB", log_bytes / 1e6);
    for (name, query, pattern, goal) in SEARCHES {
        let [ours, theirs] = compare([&grep(&host, query), &[&[rg.as_str()], pattern, &[&log]].concat()])?;
        figures.ratio(&format!("search-{size}-{name}-cpu"), "ms", ours.0, "rg", theirs.0, goal);
        figures.ratio(&format!("search-{size}-{name}-elapsed"), "ms", ours.1, "rg", theirs.1, None);
    }
    host.shoal(&["rm", "shop"])?;
    host.shoal(&["system", "compact"])?;
    let archive_mb = bytes_in(&[&host.path("data/observe/logs"), &host.path("data/observe/removed")])? / 1e6;
    figures.ratio("archive-of-log-file", "MB", archive_mb, "json-file", log_bytes / 1e6, Some(0.2));
    figures.ratio("archive-of-text", "MB", archive_mb, "text", text_bytes / 1e6, None);
    let (_, query, pattern, _) = SEARCHES[0];
    let [ours, theirs] = compare([&grep(&host, query), &[&[rg.as_str()], pattern, &[&source]].concat()])?;
    figures.ratio("search-archive-word-cpu", "ms", ours.0, "rg-on-text", theirs.0, None);
    std::fs::remove_file(&source).map_err(|error| format!("failed to remove {source}: {error}"))
}

fn grep<'a>(host: &'a Host, query: &[&'a str]) -> Vec<&'a str> {
    host.line(&[&["grep", "--since", "1d"], query].concat())
}

/// Checks that both commands find the rare lines. Returns the CPU time and elapsed time of each.
fn compare(commands: [&[&str]; 2]) -> Result<[(f64, f64); 2]> {
    for line in commands {
        let found = shell::output(line[0], &line[1..])?.matches("Deadlock").count();
        at_least(found, RARE_LINES, &format!("lines are found by {}", line.join(" ")))?;
    }
    let mut results = [(Vec::new(), Vec::new()), (Vec::new(), Vec::new())];
    for _ in 0..ROUNDS {
        for (line, (cpu, elapsed)) in commands.iter().zip(&mut results) {
            let cost = cost(&line.iter().map(OsString::from).collect::<Vec<_>>())?;
            cpu.push(cost.cpu_ms);
            elapsed.push(cost.elapsed_ms);
        }
    }
    Ok(results.map(|(cpu, elapsed)| (median(&cpu), median(&elapsed))))
}

/// Writes a mix of access log lines, JSON lines with random request ids, and plain messages.
fn write_lines(path: &str, count: u32) -> std::io::Result<()> {
    const PATHS: [&str; 6] = ["/", "/cart", "/api/items", "/api/orders", "/static/app.js", "/login"];
    const AGENTS: [&str; 3] = ["Mozilla/5.0 (X11; Linux x86_64) Firefox/140.0", "curl/8.14.1", "okhttp/5.1.0"];
    let mut file = std::io::BufWriter::new(std::fs::File::create(path)?);
    let mut state = 0x9e37_79b9_7f4a_7c15u64;
    let mut below = |bound: usize| {
        // Marsaglia's xorshift generator.
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        usize::try_from(state % bound as u64).unwrap_or(0)
    };
    for number in 0..count {
        let time = format!("2026-01-02T{:02}:{:02}:{:02}", number / 360_000, number / 6000 % 60, number / 100 % 60);
        let path = PATHS[below(6)];
        let item = below(5000);
        let status = [200, 200, 200, 200, 304, 404, 500][below(7)];
        match below(10) {
            _ if number % (count / RARE_LINES) == 7 => {
                writeln!(file, r#"{{"time":"{time}Z","level":"fatal","msg":"Deadlock in shard {item}"}}"#)
            }
            0..5 => {
                let client = below(60_000);
                let bytes = below(20_000);
                let agent = AGENTS[below(3)];
                let client = format!("10.0.{}.{}", client / 250, client % 250);
                writeln!(
                    file,
                    r#"{client} - - [{time}] "GET {path}?item={item} HTTP/1.1" {status} {bytes} "-" "{agent}""#
                )
            }
            5..9 => {
                let level = if status == 500 { "error" } else { "info" };
                let id = below(1 << 48);
                let ms = below(300);
                let fields =
                    format!(r#""request_id":"{id:012x}","path":"{path}","status":{status},"duration_ms":{ms}"#);
                writeln!(file, r#"{{"time":"{time}Z","level":"{level}","msg":"request finished",{fields}}}"#)
            }
            _ => writeln!(
                file,
                "{time} INFO worker-{} refreshed the price of item {item} in {} ms",
                below(16),
                below(90)
            ),
        }?;
    }
    file.flush()
}
