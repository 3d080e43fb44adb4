//! Fetches one page over HTTP from inside a container's network namespace.

use super::failure::Failure;
use super::target::PATH_BYTES_MAX;
use kernel::process::ProcessId;
use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};
use url::{Position, Url};

/// Maximum size of an answer, and of its page after decompression. 10,000 series take about 1 MiB.
const PAGE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of header fields in an answer.
const HEADERS_MAX: usize = 64;
/// Maximum size of the header of an answer.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Maximum time to connect to one address. The addresses are local, so only a full backlog or a
/// firewall delays the answer.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of redirects in a row, as in Prometheus.
const REDIRECTS_MAX: usize = 10;

/// The header fields that tell where a body ends and how it is encoded.
#[derive(Debug)]
struct Head {
    length: Option<usize>,
    is_chunked: bool,
    is_gzip: bool,
}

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

fn get(mut stream: TcpStream, path: &str, deadline: Instant) -> Result<String, Failure> {
    let host = stream.peer_addr().map_err(|_| Failure::Protocol)?;
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: shoal/{}\r\nAccept: text/plain;version=0.0.4,*/*;q=0.1\r\n\
         Accept-Encoding: identity\r\nConnection: close\r\n\r\n",
        env!("CARGO_PKG_VERSION")
    );
    // The request fits into the socket's buffer, so this does not block.
    stream.write_all(request.as_bytes()).map_err(|_| Failure::Protocol)?;
    read_page(|buffer| {
        let left = deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero());
        stream.set_read_timeout(Some(left.ok_or(Failure::Timeout)?)).map_err(|_| Failure::Protocol)?;
        stream.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Failure::Timeout,
            _ => Failure::Protocol,
        })
    })
}

fn read_page(mut read: impl FnMut(&mut [u8]) -> Result<usize, Failure>) -> Result<String, Failure> {
    let (mut bytes, mut buffer) = (Vec::new(), vec![0; 64 << 10]);
    // Returns false at the end of the stream.
    let mut more = |bytes: &mut Vec<u8>| {
        let count = read(&mut buffer)?;
        bytes.extend_from_slice(&buffer[..count]);
        within_limit(bytes).map(|()| count > 0)
    };
    let head = loop {
        match take_head(&mut bytes)? {
            Some(head) => break head,
            None if bytes.len() < HEAD_BYTES_MAX && more(&mut bytes)? => {}
            None => return Err(Failure::Protocol),
        }
    };
    let is_complete = |bytes: &[u8]| match head.length {
        _ if head.is_chunked => bytes.ends_with(b"\n0\r\n\r\n") || bytes == b"0\r\n\r\n",
        length => length.is_some_and(|length| bytes.len() >= length),
    };
    while !is_complete(&bytes) && more(&mut bytes)? {}
    match head.length {
        _ if head.is_chunked => bytes = unchunk(&bytes).ok_or(Failure::Protocol)?,
        Some(length) if bytes.len() < length => return Err(Failure::Protocol),
        length => bytes.truncate(length.unwrap_or(usize::MAX)),
    }
    if head.is_gzip {
        let packed = std::mem::take(&mut bytes);
        let mut decoder = flate2::read::GzDecoder::new(packed.as_slice()).take(PAGE_BYTES_MAX as u64 + 1);
        decoder.read_to_end(&mut bytes).map_err(|_| Failure::Protocol)?;
        within_limit(&bytes)?;
    }
    String::from_utf8(bytes).map_err(|_| Failure::Syntax("it is not UTF-8"))
}

fn within_limit(bytes: &[u8]) -> Result<(), Failure> {
    if bytes.len() > PAGE_BYTES_MAX { Err(Failure::Size(PAGE_BYTES_MAX >> 20)) } else { Ok(()) }
}

/// Removes the header from `bytes` once it is complete.
fn take_head(bytes: &mut Vec<u8>) -> Result<Option<Head>, Failure> {
    let mut fields = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut fields);
    let mut config = httparse::ParserConfig::default();
    config.allow_obsolete_multiline_headers_in_responses(true).allow_spaces_after_header_name_in_responses(true);
    let httparse::Status::Complete(size) =
        config.parse_response(&mut response, bytes).map_err(|_| Failure::Protocol)?
    else {
        return Ok(None);
    };
    let location = response.headers.iter().find(|field| field.name.eq_ignore_ascii_case("location"));
    if let (Some(301..=303 | 307 | 308), Some(location)) = (response.code, location) {
        return Err(Failure::Redirect(String::from_utf8_lossy(location.value).into_owned()));
    }
    if response.code != Some(200) {
        return Err(Failure::Status(response.code.unwrap_or(0)));
    }
    let field = |name: &str| {
        let found = response.headers.iter().find(|field| field.name.eq_ignore_ascii_case(name))?;
        Some(String::from_utf8_lossy(found.value).trim().to_ascii_lowercase())
    };
    let head = Head {
        length: field("content-length").map(|text| text.parse()).transpose().map_err(|_| Failure::Protocol)?,
        is_chunked: field("transfer-encoding").is_some_and(|coding| coding == "chunked"),
        is_gzip: field("content-encoding").is_some_and(|coding| coding == "gzip"),
    };
    bytes.drain(..size);
    Ok(Some(head))
}

fn unchunk(mut bytes: &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let httparse::Status::Complete((start, size)) = httparse::parse_chunk_size(bytes).ok()? else { return None };
        if size == 0 {
            return Some(body);
        }
        let (chunk, rest) = bytes[start..].split_at_checked(usize::try_from(size).ok()?)?;
        body.extend_from_slice(chunk);
        bytes = rest.strip_prefix(b"\r\n")?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(mut answer: impl Read) -> Result<String, Failure> {
        read_page(|buffer| Ok(answer.read(buffer).unwrap()))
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
