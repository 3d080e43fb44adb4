//! Asks the servers of NFS volumes whether they are there.
//!
//! While a server is away, the kernel blocks a mount for minutes, and any access to a mounted
//! volume for good. shoal therefore calls the server itself before it does either.

use super::Volumes;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

/// The port of NFS, unless the option `port` names another.
const PORT: u16 = 2049;
/// Time that a server has to accept the connection, and again to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(4);
/// A call of the procedure NULL of NFS version 4, with its record mark (RFC 5531, sections 9 and
/// 11). A server that has only version 3 rejects the call, which is an answer too.
const NULL_CALL: [u32; 11] = [0x8000_0028, 1, 0, 2, 100_003, 4, 0, 0, 0, 0, 0];
/// The port of rpcbind, which knows the port of an NFS 3 server.
const RPCBIND_PORT: u16 = 111;
/// A call of rpcbind's procedure GETPORT for NFS 3 over TCP (RFC 1833, section 3).
const PORT_CALL: [u32; 15] = [0x8000_0038, 1, 0, 2, 100_000, 2, 3, 0, 0, 0, 0, 100_003, 3, 6, 0];

impl Volumes {
    /// Calls the servers of all mounted NFS volumes. Returns those that do not answer, each with
    /// the names of its volumes. Blocks for up to 8 s per server.
    pub fn absent_servers(&self) -> BTreeMap<SocketAddr, Vec<String>> {
        let (Ok(mounts), Ok(folder)) = (fs::read("/proc/self/mounts"), self.data.canonicalize()) else {
            return BTreeMap::new();
        };
        let mut servers = mounted(&String::from_utf8_lossy(&mounts), &folder);
        servers.retain(|server, _| ping(*server).is_err());
        servers
    }
}

/// Groups the NFS volumes below `folder` by their server. `mounts` has the format of fstab(5).
fn mounted(mounts: &str, folder: &Path) -> BTreeMap<SocketAddr, Vec<String>> {
    let entry = |line: &str| {
        let [_, target, "nfs" | "nfs4", options, ..] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        let target = target.replace("\\040", " ");
        let volume = Path::new(&target).strip_prefix(folder).ok()?.iter().next()?.to_str()?.to_owned();
        Some((server(options)?, volume))
    };
    let mut servers: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (address, volume) in mounts.lines().filter_map(entry) {
        servers.entry(address).or_default().push(volume);
    }
    servers
}

/// Returns the server in the mount options of NFS, if it is reached over TCP; see nfs(5).
pub(super) fn server(options: &str) -> Option<SocketAddr> {
    let value = |name| options.split(',').filter_map(|word| word.strip_prefix(name)).next_back();
    let is_tcp = value("proto=").is_none_or(|proto| proto.starts_with("tcp"))
        && !options.split(',').any(|word| matches!(word, "udp" | "rdma"));
    let address: IpAddr = value("addr=").filter(|_| is_tcp)?.parse().ok()?;
    let port = value("port=").and_then(|port| port.parse().ok()).filter(|port| *port != 0);
    Some(SocketAddr::new(address, port.unwrap_or(PORT)))
}

/// Succeeds if the server answers a call, on its port or on the one that its rpcbind names.
pub(super) fn ping(server: SocketAddr) -> io::Result<()> {
    let is_refused = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    match ping_port(server) {
        Err(error) if server.port() == PORT && is_refused(&error) => {
            registered(SocketAddr::new(server.ip(), RPCBIND_PORT)).map_or(Err(error), ping_port)
        }
        result => result,
    }
}

/// Returns the address of the NFS 3 server that is registered at `rpcbind`.
fn registered(rpcbind: SocketAddr) -> Option<SocketAddr> {
    // The record mark and an accepted reply's header take 28 bytes. The port follows as 32 bits.
    let mut reply = [0; 32];
    call(rpcbind, &PORT_CALL).ok()?.read_exact(&mut reply).ok()?;
    let port = u16::from_be_bytes([reply[30], reply[31]]);
    (port != 0).then(|| SocketAddr::new(rpcbind.ip(), port))
}

fn call(server: SocketAddr, words: &[u32]) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&server, ANSWER_WITHIN)?;
    stream.set_read_timeout(Some(ANSWER_WITHIN))?;
    stream.write_all(&words.iter().flat_map(|word| word.to_be_bytes()).collect::<Vec<_>>())?;
    Ok(stream)
}

fn ping_port(server: SocketAddr) -> io::Result<()> {
    let mut stream = call(server, &NULL_CALL)?;
    match stream.read(&mut [0; 64]) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(io::ErrorKind::TimedOut.into()),
        // Some servers hang up on a client without a privileged port, which shows that they run.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_read_from_the_reply_of_rpcbind() {
        let rpcbind = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = rpcbind.local_addr().unwrap();
        let asking = std::thread::spawn(move || registered(address));
        let (mut stream, _) = rpcbind.accept().unwrap();
        stream.read_exact(&mut [0; 4 * PORT_CALL.len()]).unwrap();
        stream.write_all([0x8000_001c, 1, 1, 0, 0, 0, 0, 2050].map(u32::to_be_bytes).as_flattened()).unwrap();
        assert_eq!(asking.join().unwrap(), Some(SocketAddr::new(address.ip(), 2050)));
    }

    #[test]
    fn mounted_volumes_are_grouped_by_server() {
        let mounts = ":/a /my\\040data/a/_data nfs4 rw,proto=tcp,clientaddr=192.0.2.9,addr=192.0.2.1 0 0\n\
                      :/b /my\\040data/b/_data nfs rw,mountaddr=192.0.2.7,mountproto=udp,port=0,addr=192.0.2.1 0 0\n\
                      :/c /my\\040data/c/_data nfs4 rw,proto=tcp6,port=2050,addr=2001:db8::1 0 0\n\
                      :/d /my\\040data/d/_data nfs rw,proto=udp,addr=192.0.2.2 0 0\n\
                      :/e /home nfs4 rw,addr=192.0.2.3 0 0\n";
        let found = format!("{:?}", mounted(mounts, Path::new("/my data")));
        assert_eq!(found, r#"{192.0.2.1:2049: ["a", "b"], [2001:db8::1]:2050: ["c"]}"#);
    }
}
