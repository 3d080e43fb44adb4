//! The hidden command with which `mesh add` checks a host. It changes nothing there.
//!
//! It opens the ports of a node, and prints a [`Report`]. It then reads a list of [`Peer`]s, tries
//! their ports, and prints those that it cannot reach. Its own ports stay open until stdin ends.
//! Each message is one line of JSON.

use super::super::saved_settings::{SavedSettings, is_member};
use crate::commands::Global;
use crate::commands::connection::{local_client, roots};
use crate::doctor;
use crate::error::Error;
use client::request;
use container::overlay::PORT as TUNNEL_PORT;
use serde::{Deserialize, Serialize};
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

/// The time that a port has to answer.
const DIAL_WITHIN: Duration = Duration::from_secs(3);
/// The number of datagrams that are sent in that time.
const DATAGRAMS: u32 = 3;
/// Maximum number of one peer's addresses that are tried, each by its own thread.
const ADDRESSES_MAX: usize = 16;

/// Check this host for `mesh add`
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The text with which the ports answer
    proof: String,
    /// The port of the API
    api_port: u16,
}

/// A reason why a host cannot be added.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Fault {
    pub(super) cause: String,
    pub(super) remedy: String,
}

/// The state of a host.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Report {
    /// The name of its node, or else of the host.
    pub(super) name: String,
    /// The time on its clock, in ms since 1970.
    pub(super) time_ms: u64,
    /// The id of the mesh of which it is a member.
    pub(super) mesh: Option<String>,
    pub(super) is_running: bool,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) faults: Vec<Fault>,
    /// The ports that its own firewall seems to block.
    pub(super) closed: Vec<Fault>,
}

/// Another host, or the members of a mesh. One of its addresses must answer.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Peer {
    pub(super) name: String,
    pub(super) addresses: Vec<SocketAddr>,
    /// The answer of a host that is being checked. Several hosts can have one private address.
    pub(super) proof: Option<String>,
}

pub(crate) fn run(global: &Global, Args { proof, api_port }: &Args) -> Result<(), Error> {
    let time_ms = kernel::time::now_ms();
    let roots = roots(global)?;
    let folder = roots.data.join("mesh");
    let stored = if is_member(&folder) { p2p::disk::Folder::open(&folder)?.cluster()? } else { None };
    let status = local_client(global)?.call(&request::Status).ok().map(|view| view.status);
    let addresses = network::host::host_addresses()?.into_iter().map(|own| own.addr()).filter(IpAddr::is_ipv4);
    let mut report = Report {
        is_running: status.is_some(),
        name: (status.map(|status| status.name).or(SavedSettings::load(&folder)?.name))
            .unwrap_or_else(kernel::machine::hostname),
        time_ms,
        mesh: stored.map(|file| file.cluster.to_string()),
        addresses: addresses.collect(),
        faults: Vec::new(),
        closed: Vec::new(),
    };
    if report.mesh.is_none() {
        let failed = doctor::new_node(&roots).into_iter().filter(|check| !check.ok);
        report.faults.extend(failed.map(|check| Fault { cause: check.what, remedy: check.hint.unwrap_or_default() }));
        let opened = [
            (format!("{}/tcp", doctor::PORT), answer_tcp(doctor::PORT, proof.clone())),
            (format!("{api_port}/tcp"), answer_tcp(*api_port, proof.clone())),
            (format!("{TUNNEL_PORT}/udp"), answer_udp(proof.clone())),
        ];
        report.faults.extend(opened.into_iter().filter_map(|(port, opened)| {
            let cause = format!("failed to open port {port}: {}", crate::error::plain(&opened.err()?.to_string()));
            Some(Fault {
                cause,
                remedy: "stop the program that `ss -lntup` shows there, and name each host once".to_owned(),
            })
        }));
        let settings = SavedSettings { api: Some(format!("0.0.0.0:{api_port}")), ..SavedSettings::default() };
        report
            .closed
            .extend(settings.closed_ports().into_iter().map(|it| Fault { cause: it.cause, remedy: it.remedy }));
    }
    println!("{}", serde_json::to_string(&report)?);
    for line in io::stdin().lines() {
        let mut peers: Vec<Peer> = serde_json::from_str(&line?)?;
        peers.retain(|peer| peer.proof.as_ref() != Some(proof));
        println!("{}", serde_json::to_string(&Vec::from_iter(peers.iter().flat_map(closed_ports)))?);
    }
    Ok(())
}

fn answer_tcp(port: u16, proof: String) -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?;
    let answer = move || listener.incoming().flatten().for_each(|mut stream| drop(stream.write_all(proof.as_bytes())));
    std::thread::Builder::new().spawn(answer).map(drop)
}

fn answer_udp(proof: String) -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, TUNNEL_PORT))?;
    let answer = move || {
        while let Ok((_, from)) = socket.recv_from(&mut [0]) {
            let _ = socket.send_to(proof.as_bytes(), from);
        }
    };
    std::thread::Builder::new().spawn(answer).map(drop)
}

/// Returns the ports of `peer` that answer on none of its addresses, each with the peer's name.
fn closed_ports(peer: &Peer) -> Vec<(String, String)> {
    let on_any = |answers: &(dyn Fn(SocketAddr) -> bool + Sync)| {
        std::thread::scope(|scope| {
            let addresses = peer.addresses.iter().take(ADDRESSES_MAX);
            let attempts = Vec::from_iter(addresses.map(|address| scope.spawn(move || answers(*address))));
            attempts.into_iter().any(|attempt| attempt.join().unwrap_or(false))
        })
    };
    let proof = peer.proof.as_deref();
    let tcp = (!on_any(&|address| answers_tcp(address, proof))).then(|| format!("{}/tcp", doctor::PORT));
    let udp = proof.filter(|proof| !on_any(&|address| answers_udp(address.ip(), proof)));
    tcp.into_iter().chain(udp.map(|_| format!("{TUNNEL_PORT}/udp"))).map(|port| (peer.name.clone(), port)).collect()
}

/// Returns true if `address` accepts a connection, and sends `proof` if there is one.
pub(super) fn answers_tcp(address: SocketAddr, proof: Option<&str>) -> bool {
    let Ok(mut stream) = TcpStream::connect_timeout(&address, DIAL_WITHIN) else { return false };
    let expected = proof.unwrap_or_default().as_bytes();
    let mut answer = vec![0; expected.len()];
    stream.set_read_timeout(Some(DIAL_WITHIN)).and_then(|()| stream.read_exact(&mut answer)).is_ok()
        && answer == expected
}

fn answers_udp(ip: IpAddr, proof: &str) -> bool {
    let attempt = || -> io::Result<bool> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.set_read_timeout(Some(DIAL_WITHIN / DATAGRAMS))?;
        socket.send_to(proof.as_bytes(), (ip, TUNNEL_PORT))?;
        let mut answer = vec![0; proof.len()];
        socket.recv_from(&mut answer).map(|_| answer == proof.as_bytes())
    };
    (0..DATAGRAMS).any(|_| attempt().unwrap_or(false))
}
