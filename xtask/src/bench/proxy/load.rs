//! The clients of the proxy benchmark.

use crate::shell::{self, Result};
use std::io::{self, Read, Write};
use std::net::TcpStream;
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
/// The connections of a run at a fixed rate. Each has a thread.
const PACED_CONNECTIONS: u32 = 16;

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
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        Ok(Self { stream, request: format!("GET {PATH} HTTP/1.1\r\nHost: {HOST}\r\n{}\r\n\r\n", HEADERS.join("\r\n")) })
    }

    /// Sends one request. Any answer other than the backend's is an error.
    pub(super) fn request(&mut self) -> io::Result<()> {
        self.stream.write_all(self.request.as_bytes())?;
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
    pub(super) fn requests(&self) -> usize {
        self.latencies.len()
    }

    pub(super) fn p99_us(mut self) -> f64 {
        self.latencies.sort();
        self.latencies.get(self.latencies.len() * 99 / 100).map_or(f64::NAN, |latency| latency.as_secs_f64() * 1e6)
    }
}

/// Sends `rate` requests a second until `stop` is set. A latency counts from the time at which the
/// request was due, so a stall also shows in the requests that it delays.
pub(super) fn paced(port: u16, rate: f64, stop: &AtomicBool) -> Outcome {
    let step = Duration::from_secs_f64(1.0 / rate);
    let start = Instant::now() + Duration::from_millis(50);
    let run = |number: u32| {
        let mut outcome = Outcome::default();
        let mut client = Client::connect(port).and_then(|mut client| client.request().map(|()| client));
        let mut due = start + step * number;
        while !stop.load(Ordering::Relaxed) {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            if !client.as_mut().is_ok_and(|client| client.request().is_ok()) {
                outcome.failed += 1;
                client = Client::connect(port);
            }
            outcome.latencies.push(due.elapsed());
            due += step * PACED_CONNECTIONS;
        }
        outcome
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..PACED_CONNECTIONS).map(|number| scope.spawn(move || run(number))).collect();
        let mut all = Outcome::default();
        for Outcome { latencies, failed } in threads.into_iter().map(|thread| thread.join().expect("no panic")) {
            all.latencies.extend(latencies);
            all.failed += failed;
        }
        all
    })
}
