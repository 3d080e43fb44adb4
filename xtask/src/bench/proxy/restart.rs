//! Kills the proxy of a real node, and measures the time until a new connection gets an answer.

use super::programs::{self, hosts};
use crate::bench::figure::Figures;
use crate::bench::observe::rig::Host;
use crate::shell::{self, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const KILLS: usize = 20;
/// The life of each process. The node takes a death during the start for a broken program, and
/// pauses before the next start.
const LIFE: Duration = Duration::from_millis(200);
const PATIENCE: Duration = Duration::from_secs(30);

pub(super) fn run(figures: &mut Figures) -> Result<()> {
    let root = std::env::temp_dir().join(format!("shoal-bench-restart-{}", std::process::id()));
    let host = Host::new(&shell::bin_dir().join("shoal"), root.to_string_lossy().into_owned())?;
    host.start_node()?;
    for (_, name) in hosts() {
        host.shoal(&["route", "add", &name, "--tls", "off", "--redirect", "https://example.com/"])?;
    }
    let mut times = Vec::new();
    for _ in 0..KILLS {
        await_answer()?;
        std::thread::sleep(LIFE);
        let status = programs::status(host.path("run/edge").as_ref())?;
        let pid = status["pid"].as_i64().and_then(|pid| pid.try_into().ok()).ok_or("the proxy named no process")?;
        let began = Instant::now();
        // From here on the process runs no more code, so any answer comes from its successor.
        kill(Pid::from_raw(pid), Signal::SIGKILL).map_err(|error| format!("failed to kill the proxy: {error}"))?;
        await_answer()?;
        times.push(began.elapsed().as_secs_f64() * 1e3);
    }
    figures.bound("median-answer-after-kill", "ms", super::median(&times), 1_000.0);
    figures.bound(&format!("slowest-answer-after-{KILLS}-kills"), "ms", times.into_iter().fold(0.0, f64::max), 1_000.0);
    Ok(())
}

/// Opens new connections until the last route answers on one.
fn await_answer() -> Result<()> {
    let (_, host) = hosts().last().unwrap_or_default();
    let is_answered = || {
        let mut stream = TcpStream::connect("127.0.0.1:80")?;
        let mut start = [0; 11];
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes())?;
        stream.read_exact(&mut start).map(|()| start == *b"HTTP/1.1 30")
    };
    let began = Instant::now();
    while !is_answered().unwrap_or(false) {
        if began.elapsed() > PATIENCE {
            return Err(format!("the node's proxy did not answer within {PATIENCE:?}"));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}
