//! Runs slirp4netns(1), which gives every namespace the same private subnet. IPv4 ports are
//! published through its API socket.

use super::{Connected, POLL_INTERVAL, Program, TIMEOUT, UsernetError, logged_error, record_process, step};
use crate::PublishedPort;
use ipnet::IpNet;
use kernel::process::ProcessId;
use serde_json::{Value, json};
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

/// The IP address that slirp4netns gives the namespace by default. `GATEWAY` and `NAMESERVER` below
/// are its defaults too.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 100);
const PREFIX: u8 = 24;
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);
const NAMESERVER: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 3);
/// Interface name inside the namespace.
const INTERFACE: &str = "tap0";
const MTU: u32 = 65_520;

const SOCKET: &str = "slirp.sock";
const LOG: &str = "slirp.log";
/// Files to remove when slirp4netns is stopped.
pub(super) const FILES: [&str; 2] = [SOCKET, LOG];
/// Maximum size of an API response.
const ANSWER_BYTES_MAX: u64 = 64 * 1024;

pub(super) fn start(
    program: &Path,
    options: &[String],
    folder: &Path,
    netns: &Path,
    ports: &[PublishedPort],
) -> Result<Connected, UsernetError> {
    let flags = flags(options)?;
    fs::remove_file(folder.join(SOCKET)).ok();
    let log = fs::File::create(folder.join(LOG)).map_err(step("create slirp.log"))?;
    let mut child = Command::new(program)
        .args(["--configure", "--netns-type=path", "--ready-fd=1", "--api-socket", SOCKET])
        .args(flags)
        .arg(netns)
        .arg(INTERFACE)
        .current_dir(folder)
        // Use a new process group, so that Ctrl-C in the terminal does not kill slirp4netns.
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log)
        .spawn()
        .map_err(step("execute slirp4netns"))?;
    let pid = i32::try_from(child.id()).map_err(io::Error::other).map_err(step("get the PID of slirp4netns"))?;
    record_process(
        Program::Slirp,
        folder,
        ProcessId::of(pid).unwrap_or(ProcessId { pid, start: 0 }),
        Some(NAMESERVER.into()),
    )?;
    let mut ready = [0];
    let count = child.stdout.take().map_or(Ok(0), |mut pipe| pipe.read(&mut ready));
    if count.map_err(step("wait for slirp4netns"))? == 0 {
        child.wait().ok();
        return Err(logged_error(Program::Slirp, &[folder.join(LOG)]));
    }
    // In a long-lived process, slirp4netns would otherwise stay a zombie after it has been stopped.
    std::thread::Builder::new()
        .spawn(move || child.wait())
        .map_err(step("start a thread that waits for slirp4netns"))?;
    ports.iter().try_for_each(|port| publish(folder, port))?;
    let address = IpNet::new(ADDRESS.into(), PREFIX).expect("24 is a prefix length of IPv4");
    Ok(Connected {
        program: Program::Slirp,
        interface: INTERFACE.to_owned(),
        addresses: vec![address],
        gateways: vec![GATEWAY.into()],
        nameserver: Some(NAMESERVER.into()),
    })
}

/// Translates podman-style options into slirp4netns flags.
fn flags(options: &[String]) -> Result<Vec<String>, UsernetError> {
    let mut mtu = MTU;
    let mut loopback = false;
    let mut ipv6 = false;
    for option in options {
        let refuse =
            |reason: &str| UsernetError::Invalid { text: format!("slirp4netns:{option}"), reason: reason.to_owned() };
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        let switch = || value.parse::<bool>().map_err(|_| refuse("true or false is expected"));
        match name {
            "mtu" => mtu = value.parse().map_err(|_| refuse("a number of bytes is expected"))?,
            "allow_host_loopback" => loopback = switch()?,
            "enable_ipv6" => ipv6 = switch()?,
            _ => return Err(refuse("only mtu=, allow_host_loopback= and enable_ipv6= are supported")),
        }
    }
    let switches = [(!loopback, "--disable-host-loopback"), (ipv6, "--enable-ipv6")];
    let switches = switches.into_iter().filter(|(on, _)| *on).map(|(_, flag)| flag.to_owned());
    Ok(std::iter::once(format!("--mtu={mtu}")).chain(switches).collect())
}

/// Publishes a port on the host. slirp4netns supports only IPv4 for this.
fn publish(folder: &Path, port: &PublishedPort) -> Result<(), UsernetError> {
    let host_port = port.host_port;
    let Some(IpAddr::V4(address)) = port.host_addresses().into_iter().find(IpAddr::is_ipv4) else { return Ok(()) };
    let protocol = port.protocol.to_string();
    let arguments = json!({
        "proto": protocol, "host_addr": address, "host_port": host_port,
        "guest_addr": ADDRESS, "guest_port": port.container_port,
    });
    call_api(folder, &json!({"execute": "add_hostfwd", "arguments": arguments})).map_err(|error| match error {
        UsernetError::Refused { program, message } => {
            UsernetError::Refused { program, message: format!("publish {address}:{host_port}/{protocol}: {message}") }
        }
        other => other,
    })
}

/// Sends one JSON request over a new API connection and checks the response.
fn call_api(run: &Path, request: &Value) -> Result<(), UsernetError> {
    let speak = || step("send a request to slirp4netns");
    let folder = fs::File::open(run).map_err(speak())?;
    let path = format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd());
    let deadline = Instant::now() + TIMEOUT;
    let mut stream = loop {
        match UnixStream::connect(&path) {
            Ok(stream) => break stream,
            Err(error) if Instant::now() >= deadline => return Err(speak()(error)),
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    };
    stream.set_read_timeout(Some(TIMEOUT)).map_err(speak())?;
    stream.write_all(request.to_string().as_bytes()).map_err(speak())?;
    stream.shutdown(std::net::Shutdown::Write).map_err(speak())?;
    let mut answer = String::new();
    BufReader::new(stream.take(ANSWER_BYTES_MAX)).read_line(&mut answer).map_err(speak())?;
    let answer: Value = serde_json::from_str(&answer).unwrap_or_default();
    match answer["error"]["desc"].as_str() {
        Some(reason) => Err(UsernetError::Refused { program: Program::Slirp.name(), message: reason.to_owned() }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn translates_podman_options_and_rejects_unknown_ones() {
        let read = |option: &str| flags(&[option.to_owned()]).map(|flags| flags.join(" "));
        assert_eq!(read("mtu=1500").unwrap(), "--mtu=1500 --disable-host-loopback");
        assert_eq!(read("allow_host_loopback=true").unwrap(), "--mtu=65520");
        assert!(read("cidr=10.0.0.0/8").unwrap_err().to_string().contains("enable_ipv6= are supported"));
    }
}
