//! Fetches one page over HTTP from inside a container's network namespace.

use super::failure::Failure;
use super::target::PATH_BYTES_MAX;
use kernel::process::ProcessId;
use percent_encoding::{AsciiSet, utf8_percent_encode};
use serve::blocking::Body;
use std::fs::{self, File};
use std::io::{self, BufRead as _, Read as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};
use url::{Position, Url};

/// Maximum size of an answer, and of its page after decompression. 10,000 series take about 1 MiB.
const PAGE_BYTES_MAX: usize = 8 << 20;
/// Maximum time to connect to one address. The addresses are local, so only a full backlog or a
/// firewall delays the answer.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of redirects in a row, as in Prometheus.
const REDIRECTS_MAX: usize = 10;
/// The characters that hyper refuses in a path or query, as in `/federate?match[]={job="a"}`.
const ESCAPED: &AsciiSet = &AsciiSet::EMPTY.add(b'"').add(b'<').add(b'>').add(b'`');

/// Connects to the first of `addresses` that accepts, as `process` would.
pub(super) fn connect(process: ProcessId, addresses: &[IpAddr], port: u16) -> Result<TcpStream, Failure> {
    let attempt = |address: &IpAddr| TcpStream::connect_timeout(&SocketAddr::new(*address, port), CONNECT_WITHIN).ok();
    let stream = in_network_of(process, || addresses.iter().find_map(attempt));
    stream.map_err(|error| Failure::Namespace(error.kind()))?.ok_or(Failure::Connect(port))
}

fn in_network_of<T: Send>(process: ProcessId, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let namespace = File::open(format!("/proc/{}/ns/net", process.pid))?;
    // Another process may have had the PID when the namespace was opened.
    if !process.alive() {
        return Err(io::ErrorKind::NotFound.into());
    }
    // A rootless user may not enter the host's namespace, even from inside it.
    if namespace.metadata()?.ino() == fs::metadata("/proc/thread-self/ns/net")?.ino() {
        return Ok(work());
    }
    kernel::netlink::in_namespace(Path::new(&format!("/proc/self/fd/{}", namespace.as_raw_fd())), work)
}

/// Requests `path` and returns the page. A redirect may change only the path and the query, so a
/// program cannot make the scraper connect to anything else.
pub(super) fn follow(
    path: &str,
    deadline: Instant,
    connect: impl Fn() -> Result<TcpStream, Failure>,
) -> Result<String, Failure> {
    let mut path = path.to_owned();
    for _ in 0..=REDIRECTS_MAX {
        let stream = connect()?;
        let host = stream.peer_addr().map_err(|_| Failure::Protocol)?;
        match get(stream, &path, deadline) {
            Err(Failure::Redirect(location)) => {
                path = redirected(host, &path, &location).ok_or(Failure::Redirect(location))?
            }
            result => return result,
        }
    }
    Err(Failure::Redirect(path))
}

/// Returns the path and query to which `location` leads from `path`, if it stays on `host`.
fn redirected(host: SocketAddr, path: &str, location: &str) -> Option<String> {
    let from = Url::parse(&format!("http://{host}{path}")).ok()?;
    let to = from.join(location).ok().filter(|to| to[..Position::BeforePath] == from[..Position::BeforePath])?;
    Some(to[Position::BeforePath..Position::AfterQuery].to_owned()).filter(|path| path.len() <= PATH_BYTES_MAX)
}

fn get(stream: TcpStream, path: &str, deadline: Instant) -> Result<String, Failure> {
    let request = serve::Request::get(utf8_percent_encode(path, ESCAPED).to_string())
        .header("host", stream.peer_addr().map_err(failure)?.to_string())
        .header("user-agent", "shoal-check (metrics)")
        .header("accept", "text/plain;version=0.0.4,*/*;q=0.1")
        .header("accept-encoding", "identity")
        .header("connection", "close")
        .body(Vec::new())
        .map_err(|_| Failure::Protocol)?;
    let response = serve::blocking::send(stream, request, Some(time_left(deadline)?));
    let (head, body) = response.map_err(failure)?.into_parts();
    let mut bytes = match (head.status.as_u16(), head.headers.get("location")) {
        (200, _) => read_body(body, deadline)?,
        (301..=303 | 307 | 308, Some(location)) => {
            return Err(Failure::Redirect(String::from_utf8_lossy(location.as_bytes()).into_owned()));
        }
        (status, _) => return Err(Failure::Status(status)),
    };
    if head.headers.get("content-encoding").is_some_and(|coding| coding.as_bytes().eq_ignore_ascii_case(b"gzip")) {
        let packed = std::mem::take(&mut bytes);
        let mut decoder = flate2::read::GzDecoder::new(packed.as_slice()).take(PAGE_BYTES_MAX as u64 + 1);
        decoder.read_to_end(&mut bytes).map_err(failure)?;
        within_limit(&bytes)?;
    }
    String::from_utf8(bytes).map_err(|_| Failure::Syntax("it is not UTF-8"))
}

fn read_body(mut body: Body, deadline: Instant) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    loop {
        body.set_timeout(Some(time_left(deadline)?));
        let chunk = body.fill_buf().map_err(failure)?;
        bytes.extend_from_slice(chunk);
        within_limit(&bytes)?;
        match chunk.len() {
            0 => return Ok(bytes),
            count => body.consume(count),
        }
    }
}

fn time_left(deadline: Instant) -> Result<Duration, Failure> {
    deadline.checked_duration_since(Instant::now()).ok_or(Failure::Timeout)
}

fn failure(error: io::Error) -> Failure {
    if error.kind() == io::ErrorKind::TimedOut { Failure::Timeout } else { Failure::Protocol }
}

fn within_limit(bytes: &[u8]) -> Result<(), Failure> {
    if bytes.len() > PAGE_BYTES_MAX { Err(Failure::Size(PAGE_BYTES_MAX >> 20)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(mut answer: impl io::Read + Send) -> Result<String, Failure> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| io::copy(&mut answer, &mut server).and_then(|_| server.shutdown(std::net::Shutdown::Write)));
            get(client, "/", Instant::now() + Duration::from_secs(60))
        })
    }

    #[test]
    fn a_body_ends_by_length_by_chunks_or_with_the_connection() {
        for (rest, expected) in [
            ("200 OK\r\n\r\na 1\n", Ok("a 1\n")),
            ("200 OK\r\nContent-Length: 4\r\n\r\na 1\nmore", Ok("a 1\n")),
            ("200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n3\r\n 1\n\r\n0\r\n\r\n", Ok("a 1\n")),
            ("200 OK\r\nContent-Length: 5\r\n\r\na 1\n", Err(Failure::Protocol)),
            ("200 OK\r\nTransfer-Encoding: chunked\r\n\r\n9\r\na 1\n", Err(Failure::Protocol)),
            ("200 OK\r\n", Err(Failure::Protocol)),
            ("302 Found\r\n\r\n", Err(Failure::Status(302))),
        ] {
            assert_eq!(page(format!("HTTP/1.1 {rest}").as_bytes()), expected.map(str::to_owned), "{rest}");
        }
    }

    #[test]
    fn a_page_is_bounded_before_and_after_decompression() {
        assert_eq!(page(b"HTTP/1.1 200 OK\r\n\r\n".chain(io::repeat(b'\n'))), Err(Failure::Size(8)));
        let packed = flate2::read::GzEncoder::new(io::repeat(b'\n').take(9 << 20), flate2::Compression::fast());
        assert_eq!(page(b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\n\r\n".chain(packed)), Err(Failure::Size(8)));
    }

    #[test]
    fn a_redirect_stays_on_the_port_of_the_program() {
        let from = |location| redirected(([127, 0, 0, 1], 8000).into(), "/app/metrics", location);
        for location in ["/app/metrics/?A", "metrics/?A#b", "http://127.0.0.1:8000/app/metrics/?A"] {
            assert_eq!(from(location).as_deref(), Some("/app/metrics/?A"));
        }
        for location in ["//example.com:8000/", "http://127.0.0.1:22/", "https://127.0.0.1:8000/"] {
            assert_eq!(from(location), None);
        }
    }

    #[test]
    fn a_silent_program_runs_into_the_deadline() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert_eq!(get(stream, "/", Instant::now() + Duration::from_millis(20)), Err(Failure::Timeout));
    }
}
