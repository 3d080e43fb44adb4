//! The clients of the proxy benchmark.

use crate::shell::{self, Result};
use nix::poll::{PollFd, PollFlags, ppoll};
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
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
    let url = format!("http://127.0.0.1:{port}{PATH}");
    let host = format!("Host: {HOST}");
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
        let mut answer = [0; 2048];
        let mut length = 0;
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

/// A backend that runs in the thread of the clients, so that neither waits for the other's CPU.
pub(super) struct Responder {
    listener: TcpListener,
    connections: Vec<TcpStream>,
    response: String,
}

impl Responder {
    pub(super) fn bind(port: u16) -> io::Result<Self> {
        let response =
            format!("HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {}\r\n\r\n{BODY}", BODY.len());
        Ok(Self { listener: TcpListener::bind(("127.0.0.1", port))?, connections: Vec::new(), response })
    }

    /// Returns the connections, and then the listener.
    fn sockets(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.connections.iter().map(AsFd::as_fd).chain([self.listener.as_fd()])
    }

    /// Serves the readable socket with this index in [`Responder::sockets`].
    fn serve(&mut self, index: usize) -> io::Result<()> {
        let Some(connection) = self.connections.get_mut(index) else {
            self.connections.push(self.listener.accept()?.0);
            return Ok(());
        };
        let mut request = [0; 2048];
        match connection.read(&mut request) {
            Ok(length) if request[..length].ends_with(b"\r\n\r\n") => connection.write_all(self.response.as_bytes())?,
            // The proxy closed the connection. If it split a request instead, that request fails.
            _ => drop(self.connections.swap_remove(index)),
        }
        Ok(())
    }
}

/// The clients of one proxy for runs at a fixed rate.
pub(super) struct Pacer {
    port: u16,
    idle: VecDeque<Client>,
}

impl Pacer {
    pub(super) fn connect(port: u16) -> io::Result<Self> {
        Ok(Self { port, idle: (0..PACED_CONNECTIONS).map(|_| Client::connect(port)).collect::<io::Result<_>>()? })
    }

    /// Sends `rate` requests a second until `is_over` returns true. A latency counts from the time
    /// at which the request was due, so a stall also shows in the requests that it delays.
    ///
    /// One thread drives all connections, and `backend` if it is given. With a thread for each,
    /// they would queue for their CPU, and this wait would hide the proxy's latency.
    pub(super) fn run(
        &mut self,
        rate: f64,
        mut backend: Option<&mut Responder>,
        is_over: impl Fn() -> bool,
    ) -> io::Result<Outcome> {
        nix::sys::prctl::set_timerslack(1)?;
        let mut waiting: Vec<(Client, Instant)> = Vec::new();
        let mut outcome = Outcome::default();
        let mut due = Instant::now();
        loop {
            let may_send = !is_over() && !self.idle.is_empty();
            if !may_send && waiting.is_empty() {
                return Ok(outcome);
            }
            let pause = if may_send { due.saturating_duration_since(Instant::now()) } else { TIMEOUT };
            let clients = waiting.iter().map(|(client, _)| client.stream.as_fd());
            let count = waiting.len();
            let ready = readable(clients.chain(backend.iter().flat_map(|backend| backend.sockets())), pause)?;
            for index in ready.into_iter().rev() {
                if let Some((backend, index)) = backend.as_mut().zip(index.checked_sub(count)) {
                    backend.serve(index)?;
                    continue;
                }
                let (mut client, was_due) = waiting.swap_remove(index);
                if client.receive().is_err() {
                    outcome.failed += 1;
                    client = Client::connect(self.port)?;
                }
                outcome.latencies.push(was_due.elapsed());
                self.idle.push_back(client);
            }
            if may_send
                && due <= Instant::now()
                && let Some(mut client) = self.idle.pop_front()
            {
                // After a failed write, `receive` fails too, and the request is counted there.
                let _ = client.send();
                waiting.push((client, due));
                due += Duration::from_secs_f64(1.0 / rate);
            }
        }
    }
}

/// Waits up to `pause` for input. Returns the indices of the sockets that can read, ascending.
fn readable<'a>(sockets: impl Iterator<Item = BorrowedFd<'a>>, pause: Duration) -> io::Result<Vec<usize>> {
    let mut sockets: Vec<_> = sockets.map(|socket| PollFd::new(socket, PollFlags::POLLIN)).collect();
    if ppoll(&mut sockets, Some(pause.into()), None)? == 0 && pause == TIMEOUT {
        return Err(io::ErrorKind::TimedOut.into());
    }
    Ok((0..sockets.len()).filter(|index| sockets[*index].any() == Some(true)).collect())
}
