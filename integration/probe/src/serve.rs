//! A small server for mesh tests that serves HTTP/1.1 (with keep-alive) and UDP on one port.
//!
//! Every response is the line `HOSTNAME VERSION CLIENT`. If `LOG` is set, requests are logged to
//! stdout. On SIGTERM the server finishes pending requests, closes keep-alive connections and
//! exits. `STATUS` replaces the status 200.

use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Maximum time to wait for open connections to close at shutdown.
const DRAIN_MAX: Duration = Duration::from_secs(5);

static DRAINING: AtomicBool = AtomicBool::new(false);
static OPEN: AtomicUsize = AtomicUsize::new(0);

/// Serves until SIGTERM.
pub fn run(args: &[&str]) -> ExitCode {
    let Some(port) = args.first().and_then(|text| text.parse::<u16>().ok()) else {
        eprintln!("probe: serve PORT");
        return ExitCode::from(2);
    };
    // Block SIGTERM before spawning threads, so that only `sigwaitinfo` below receives it.
    // SAFETY: the set is a local, initialised by sigemptyset before use.
    let set = unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        libc::sigaddset(&raw mut set, libc::SIGTERM);
        libc::sigprocmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut());
        set
    };
    let any: [IpAddr; 2] = [Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()];
    let Some(listener) = any.iter().find_map(|address| TcpListener::bind((*address, port)).ok()) else {
        eprintln!("probe: port {port} is taken");
        return ExitCode::FAILURE;
    };
    if let Some(socket) = any.iter().find_map(|address| UdpSocket::bind((*address, port)).ok()) {
        std::thread::spawn(move || datagrams(&socket));
    }
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            OPEN.fetch_add(1, Ordering::SeqCst);
            std::thread::spawn(move || {
                let _ = connection(&stream);
                OPEN.fetch_sub(1, Ordering::SeqCst);
            });
        }
    });
    // SIGSTOP and SIGCONT interrupt the wait.
    // SAFETY: `set` was initialized above, and `sigwaitinfo` accepts a null `info` pointer.
    while unsafe { libc::sigwaitinfo(&raw const set, std::ptr::null_mut()) } != libc::SIGTERM {}
    DRAINING.store(true, Ordering::SeqCst);
    let until = Instant::now() + DRAIN_MAX;
    while OPEN.load(Ordering::SeqCst) > 0 && Instant::now() < until {
        std::thread::sleep(Duration::from_millis(5));
    }
    ExitCode::SUCCESS
}

fn line(client: IpAddr, protocol: &str) -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let version = std::env::var("VERSION").unwrap_or_default();
    let client = client.to_canonical();
    if std::env::var_os("LOG").is_some() {
        println!("{protocol} {client}");
    }
    format!("{} {version} {client}\n", name.trim())
}

fn datagrams(socket: &UdpSocket) {
    let mut bytes = [0; 64 * 1024];
    while let Ok((_, from)) = socket.recv_from(&mut bytes) {
        let _ = socket.send_to(line(from.ip(), "udp").as_bytes(), from);
    }
}

fn connection(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let from = stream.peer_addr()?.ip();
    let mut reader = BufReader::new(stream);
    let mut kept = true;
    while kept {
        let mut text = String::new();
        if reader.read_line(&mut text)? == 0 {
            return Ok(());
        }
        kept = text.trim_end().ends_with("HTTP/1.1");
        while reader.read_line(&mut text)? > 2 {}
        kept &= !DRAINING.load(Ordering::SeqCst);
        let body = line(from, "tcp");
        let word = if kept { "keep-alive" } else { "close" };
        let status = std::env::var("STATUS").unwrap_or_else(|_| "200".to_owned());
        let head = format!("HTTP/1.1 {status} OK\r\nContent-Length: {}\r\nConnection: {word}\r\n\r\n", body.len());
        (&mut &*stream).write_all((head + &body).as_bytes())?;
    }
    stream.shutdown(std::net::Shutdown::Write)
}
