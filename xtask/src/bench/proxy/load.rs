//! The clients of the proxy benchmark.

use crate::shell::{self, Result};
use nix::poll::{PollFd, PollFlags, ppoll};
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The host of the route that gets the load.
pub(super) const HOST: &str = "app50.example.com";
/// The backend's answer. Its last byte appears nowhere else in a response.
pub(super) const BODY: &str = "The quick brown fox jumps over the lazy dog, and a proxy passes the news on.~";
const PATH: &str = "/products/42?view=full";
const HEADERS: [&str; 3] =
    ["User-Agent: Mozilla/5.0 (X11; Linux x86_64) Gecko/20100101", "Accept: */*", "Cookie: session=0123456789abcdef"];
/// The connections of a run at the highest rate.
const CONNECTIONS: &str = "64";
/// The connections of a run at a fixed rate.
const PACED_CONNECTIONS: u32 = 16;
/// The longest wait for an answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Sends as many requests as possible with `wrk`, and returns their number.
pub(super) fn saturate(port: u16, time: Duration) -> Result<f64> {
    let (url, host) = (format!("http://127.0.0.1:{port}{PATH}"), format!("Host: {HOST}"));
    let seconds = time.as_secs().to_string();
    let mut args = vec!["-t1", "-c", CONNECTIONS, "-d", &seconds, "-H", &host, &url];
    args.extend(HEADERS.iter().flat_map(|header| ["-H", header]));
    let report = shell::output("wrk", &args).map_err(|error| format!("{error}; run: apt-get install wrk"))?;
    let count = report.lines().find_map(|line| line.trim().split_once(" requests in ")?.0.parse().ok());
    let is_clean = !report.contains("Non-2xx") && !report.contains("Socket errors");
    count.filter(|_| is_clean).ok_or_else(|| format!("requests to port {port} failed:\n{report}"))
}

/// One keep-alive connection.
pub(super) struct Client {
    stream: TcpStream,
    request: String,
}

impl Client {
    pub(super) fn connect(port: u16) -> io::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self { stream, request: format!("GET {PATH} HTTP/1.1\r\nHost: {HOST}\r\n{}\r\n\r\n", HEADERS.join("\r\n")) })
    }

    /// Sends one request. Any answer other than the backend's is an error.
    pub(super) fn request(&mut self) -> io::Result<()> {
        self.send().and_then(|()| self.receive())
    }

    fn send(&mut self) -> io::Result<()> {
        self.stream.write_all(self.request.as_bytes())
    }

    fn receive(&mut self) -> io::Result<()> {
        let (mut answer, mut length) = ([0; 2048], 0);
        while !answer[..length].ends_with(BODY.as_bytes()) {
            let bytes = self.stream.read(&mut answer[length..])?;
            length += bytes;
            if bytes == 0 || !answer.starts_with(b"HTTP/1.1 200") {
                return Err(io::Error::other(String::from_utf8_lossy(&answer[..length]).into_owned()));
            }
        }
        Ok(())
    }
}

/// The result of a run at a fixed rate.
#[derive(Default)]
pub(super) struct Outcome {
    latencies: Vec<Duration>,
    pub(super) failed: u32,
}

impl Outcome {
    /// Combines several runs into one.
    pub(super) fn joined(runs: Vec<Self>) -> Self {
        let failed = runs.iter().map(|run| run.failed).sum();
        Self { latencies: runs.into_iter().flat_map(|run| run.latencies).collect(), failed }
    }

    pub(super) fn requests(&self) -> usize {
        self.latencies.len()
    }

    pub(super) fn percentile_us(&mut self, percent: usize) -> f64 {
        self.latencies.sort();
        self.latencies.get(self.latencies.len() * percent / 100).map_or(f64::NAN, |latency| latency.as_secs_f64() * 1e6)
    }
}

/// Sends `rate` requests a second until `stop` is set. A latency counts from the time at which the
/// request was due, so a stall also shows in the requests that it delays.
///
/// One thread drives all connections. With a thread for each, they would queue for the CPU that
/// they share with the backend, and this wait would hide the proxy's latency.
pub(super) fn paced(port: u16, rate: f64, stop: &AtomicBool) -> io::Result<Outcome> {
    nix::sys::prctl::set_timerslack(1)?;
    let open = || Client::connect(port).and_then(|mut client| client.request().map(|()| client));
    let mut idle = (0..PACED_CONNECTIONS).map(|_| open()).collect::<io::Result<VecDeque<_>>>()?;
    let mut waiting: Vec<(Client, Instant)> = Vec::new();
    let (mut outcome, mut due) = (Outcome::default(), Instant::now());
    while !stop.load(Ordering::Relaxed) || !waiting.is_empty() {
        let may_send = !stop.load(Ordering::Relaxed) && !idle.is_empty();
        let pause = if may_send { due.saturating_duration_since(Instant::now()) } else { TIMEOUT };
        for index in answered(&waiting, pause)?.into_iter().rev() {
            let (mut client, was_due) = waiting.swap_remove(index);
            if client.receive().is_err() {
                outcome.failed += 1;
                client = open()?;
            }
            outcome.latencies.push(was_due.elapsed());
            idle.push_back(client);
        }
        if may_send
            && due <= Instant::now()
            && let Some(mut client) = idle.pop_front()
        {
            // After a failed write, `receive` fails too, and the request is counted there.
            let _ = client.send();
            waiting.push((client, due));
            due += Duration::from_secs_f64(1.0 / rate);
        }
    }
    Ok(outcome)
}

/// Waits up to `pause` for answers. Returns the indices of the clients that can read, ascending.
fn answered(waiting: &[(Client, Instant)], pause: Duration) -> io::Result<Vec<usize>> {
    if waiting.is_empty() && pause == TIMEOUT {
        return Ok(Vec::new());
    }
    let mut sockets: Vec<_> =
        waiting.iter().map(|(client, _)| PollFd::new(client.stream.as_fd(), PollFlags::POLLIN)).collect();
    if ppoll(&mut sockets, Some(pause.into()), None)? == 0 && pause == TIMEOUT {
        return Err(io::ErrorKind::TimedOut.into());
    }
    Ok((0..sockets.len()).filter(|index| sockets[*index].any() == Some(true)).collect())
}
