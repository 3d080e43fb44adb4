//! Simulates WAN latency between benchmark hosts.
//!
//! The benchmark machine's kernel has no netem, so connections between nodes go through a delaying
//! proxy in this process.

use super::rig::{PORT, Rig, SITES};
use crate::shell::{Result, output};
use nix::sched::{CloneFlags, setns};
use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

/// The first port of the latency proxy. The proxy for node `n` listens on `FIRST + n`.
const FIRST: u16 = 20_000;
/// Maximum number of chunks in flight per direction of a connection.
const UNDER_WAY: usize = 1_024;
/// One-way delay between sites in ms, as (minimum, maximum extra). Round trips take up to 300 ms.
const ONE_WAY: (u64, u64) = (20, 130);

/// Returns the one-way delay between two hosts: zero within a site, and fixed for each pair of
/// sites.
fn one_way(from: usize, to: usize) -> Duration {
    let a = (from % SITES).min(to % SITES);
    let b = (from % SITES).max(to % SITES);
    if a == b {
        return Duration::ZERO;
    }
    let spread = ((a * SITES + b) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    Duration::from_millis(ONE_WAY.0 + spread % ONE_WAY.1)
}

/// Redirects all new connections between nodes through the delaying proxy.
pub(super) fn apart(rig: &Rig) -> Result<()> {
    let netns = format!("/run/netns/{}", rig.switch);
    let mut rules = String::from("table ip far {\n chain arriving {\n type nat hook prerouting priority -100;\n");
    let mut addresses = Vec::new();
    for (number, node) in rig.nodes.iter().enumerate() {
        let port = FIRST + u16::try_from(number).map_err(|_| "too many nodes")?;
        rules += &format!(" ip daddr {} tcp dport {PORT} redirect to :{port}\n", node.address);
        let address: IpAddr = node.address.parse().map_err(|_| format!("{} is not a valid address", node.address))?;
        addresses.push((port, SocketAddr::new(address, PORT)));
    }
    let file = rig.folder.join("far.nft");
    std::fs::write(&file, rules + " }\n}\n").map_err(|error| format!("{}: {error}", file.display()))?;
    // Start the latency proxy from a new thread that enters the router's network namespace.
    // setns(2) affects only that thread, and the sockets and threads that it creates inherit the
    // namespace.
    let inside = std::thread::spawn(move || -> Result<()> {
        let switch = File::open(&netns).map_err(|error| format!("{netns}: {error}"))?;
        setns(switch, CloneFlags::CLONE_NEWNET).map_err(|error| format!("{netns}: {error}"))?;
        for (number, (port, node)) in addresses.into_iter().enumerate() {
            let listener = TcpListener::bind(("0.0.0.0", port)).map_err(|error| format!("port {port}: {error}"))?;
            std::thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    std::thread::spawn(move || lead(stream, node, number));
                }
            });
        }
        Ok(())
    });
    inside.join().map_err(|_| "the proxy setup thread panicked")??;
    output("ip", &["netns", "exec", &rig.switch, "nft", "-f", &file.to_string_lossy()]).map(drop)
}

/// Proxies a connection to a node, adding the delay between the two hosts.
fn lead(from: TcpStream, node: SocketAddr, number: usize) {
    let Ok(SocketAddr::V4(peer)) = from.peer_addr() else { return };
    let delay = one_way(usize::from(peer.ip().octets()[3]).saturating_sub(1), number);
    relay(from, node, delay);
}

/// Proxies a connection to `node`, adding `delay` in each direction.
pub(crate) fn relay(from: TcpStream, node: SocketAddr, delay: Duration) {
    // Wait for one round trip before connecting, to simulate the TCP handshake over the slow link.
    std::thread::sleep(delay * 2);
    let Ok(to) = TcpStream::connect(node) else { return };
    let (Ok(back), Ok(forth)) = (from.try_clone(), to.try_clone()) else { return };
    let _ = (from.set_nodelay(true), to.set_nodelay(true));
    std::thread::spawn(move || carry(from, forth, delay));
    carry(to, back, delay);
}

/// Copies bytes in one direction, delaying each chunk by `delay`.
fn carry(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (sender, pieces): (_, Receiver<(Instant, Vec<u8>)>) = sync_channel(UNDER_WAY);
    let writer = std::thread::spawn(move || {
        for (due, piece) in pieces {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&piece).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
    let mut buffer = vec![0; 16 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
            break;
        }
    }
    drop(sender);
    let _ = writer.join();
    let _ = from.shutdown(Shutdown::Both);
}
