//! Runs pasta(1), which copies the host's addresses and routes into a namespace and forwards ports
//! while preserving client addresses.
//!
//! pasta cannot forward a port for an IP family in which the host has no default route. It also
//! cannot forward the same port on two addresses. The container's monitor process proxies such
//! ports instead.

use super::{Connected, Program, UsernetError, configuration, logged_error, record_process, step};
use crate::PublishedPort;
use crate::host::resolver::host_dns_is_loopback;
use crate::usernet::share;
use container::Protocol;
use kernel::netlink::{Family, Socket, route};
use kernel::process::ProcessId;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

const LOG: &str = "pasta.log";
const ERRORS: &str = "pasta.err";
const PID: &str = "pasta.pid";
/// Files to remove when pasta is stopped.
pub(super) const FILES: [&str; 3] = [LOG, ERRORS, PID];
/// Interface name inside the namespace.
const INTERFACE: &str = "eth0";
/// Address that pasta forwards to the host's first DNS server. Matches podman.
const NAMESERVER: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// Extra pasta arguments for a host without a default route. pasta has no configuration to copy on
/// such a host, so it gets the static addresses that slirp4netns uses. This keeps ports published
/// on loopback working.
const NOWHERE: [&str; 11] =
    ["-4", "-i", "lo", "-a", "10.0.2.100", "-n", "24", "-g", "10.0.2.2", "-M", "02:73:00:00:02:02"];

pub(super) fn start(
    program: &Path,
    options: &[String],
    folder: &Path,
    netns: &Path,
    ports: &[PublishedPort],
) -> Result<Connected, UsernetError> {
    let families = Socket::open(Family::Route).and_then(|mut socket| route::has_default_routes(&mut socket));
    let (ipv4, ipv6) = families.map_err(step("find this host's default routes"))?;
    let errors = fs::File::create(folder.join(ERRORS)).map_err(step("create pasta.err"))?;
    fs::remove_file(folder.join(PID)).ok();
    // With `--dns-forward`, pasta of March 2023 rewrites the sender of all answers from the host's
    // DNS server, and a container that asked that server directly drops them.
    let nameserver = host_dns_is_loopback().then_some(IpAddr::from(NAMESERVER));
    let status = Command::new(program)
        .args(nameserver.iter().flat_map(|address| ["--dns-forward".to_owned(), address.to_string()]))
        .args(arguments(ipv4, ipv6, ports, options))
        .args(["-P", PID, "-l", LOG, "--netns"])
        .arg(netns)
        .current_dir(folder)
        // Use a new process group, so that Ctrl-C in the terminal does not kill pasta.
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(errors)
        // pasta daemonizes once it is ready, so this waits only for the setup.
        .status()
        .map_err(step("execute pasta"))?;
    if !status.success() {
        return Err(logged_error(Program::Pasta, &[folder.join(LOG), folder.join(ERRORS)]));
    }
    let pid = fs::read_to_string(folder.join(PID)).map_err(step("read pasta's PID file"))?;
    let process = pid.trim().parse().ok().and_then(ProcessId::of);
    let process = process.ok_or_else(|| logged_error(Program::Pasta, &[folder.join(LOG)]))?;
    record_process(Program::Pasta, folder, process, nameserver)?;
    let (addresses, gateways) = configuration(netns, INTERFACE).map_err(step("read pasta's network settings"))?;
    Ok(Connected { program: Program::Pasta, interface: INTERFACE.to_owned(), addresses, gateways, nameserver })
}

/// Builds pasta's arguments, except for paths and the DNS address. The user's options come last.
fn arguments(ipv4: bool, ipv6: bool, ports: &[PublishedPort], options: &[String]) -> Vec<String> {
    let words = ["-q", "--config-net", "-I", INTERFACE];
    let mut arguments: Vec<String> = words.into_iter().map(str::to_owned).collect();
    // Pass `--no-map-gw` so that the container cannot reach the host through the gateway address.
    // As in podman, the user can opt out with `--map-gw`. That is not a real pasta option, so it is
    // removed from the list.
    let (maps, options): (Vec<&String>, Vec<&String>) = options.iter().partition(|option| *option == "--map-gw");
    if maps.is_empty() {
        arguments.push("--no-map-gw".to_owned());
    }
    // By default, pasta forwards every port that it sees in use. Disable that by passing "none" for
    // each port option. Skip options that the user has set, because pasta rejects "none" together
    // with another value.
    let names = |short: &str, long: &str| {
        options.iter().any(|option| option.starts_with(short) || option.split('=').next() == Some(long))
    };
    for (flag, long) in [("-T", "--tcp-ns"), ("-U", "--udp-ns")] {
        if !names(flag, long) {
            arguments.extend([flag, "none"].map(str::to_owned));
        }
    }
    let families: &[&str] = match (ipv4, ipv6) {
        (true, true) => &[],
        (true, false) => &["-4"],
        (false, true) => &["-6"],
        (false, false) => &NOWHERE,
    };
    arguments.extend(families.iter().map(|word| (*word).to_owned()));
    let (taken, _) = share(ports, ipv4 || !ipv6, ipv6);
    for (protocol, flag, long) in [(Protocol::Tcp, "-t", "--tcp-ports"), (Protocol::Udp, "-u", "--udp-ports")] {
        let mut of: Vec<String> =
            taken.iter().filter(|port| port.protocol == protocol).map(|port| word(port)).collect();
        if of.is_empty() && !names(flag, long) {
            of.push("none".to_owned());
        }
        arguments.extend(of.into_iter().flat_map(|port| [flag.to_owned(), port]));
    }
    arguments.extend(options.into_iter().cloned());
    arguments
}

/// Formats a port for pasta's `-t` and `-u` options.
fn word(port: &PublishedPort) -> String {
    let address = port.host_ip.map(|address| format!("{address}/")).unwrap_or_default();
    format!("{address}{}:{}", port.host_port, port.container_port)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(text: &str) -> PublishedPort {
        let mapping = container::port::parse(text).unwrap().remove(0);
        let host_port = mapping.host_ports.unwrap().0;
        let host_ip = mapping.host_ip;
        let container_port = mapping.container_port;
        PublishedPort { host_ip, host_port, container_port, protocol: mapping.protocol }
    }

    #[test]
    fn ports_unsupported_by_pasta_are_left_to_the_monitor() {
        let ports = ["8080:80", "127.0.0.1:81:81", "[::1]:81:81", "81:81/udp"].map(port);
        let shared = |ipv4, ipv6| {
            let (taken, left) = share(&ports, ipv4, ipv6);
            let left: Vec<String> = left.iter().map(|(listen, _)| listen.to_string()).collect();
            (taken.into_iter().map(word).collect::<Vec<_>>().join(" "), left.join(" "))
        };
        assert_eq!(shared(true, true), ("8080:80 127.0.0.1/81:81 81:81".into(), "[::1]:81".into()));
        assert_eq!(shared(true, false), ("8080:80 127.0.0.1/81:81 81:81".into(), "[::]:8080 [::1]:81 [::]:81".into()));
    }

    #[test]
    fn arguments_handle_no_default_route_and_no_ports() {
        let line = |ipv4, ipv6, ports: &[PublishedPort]| arguments(ipv4, ipv6, ports, &[]).join(" ");
        assert!(line(false, false, &[port("8080:80")]).ends_with("02:73:00:00:02:02 -t 8080:80 -u none"));
        assert!(line(true, false, &[]).ends_with(" -4 -t none -u none"));
    }

    #[test]
    fn user_port_options_replace_the_defaults() {
        let line = |options: &[&str]| {
            let options: Vec<String> = options.iter().map(|option| (*option).to_owned()).collect();
            arguments(true, true, &[], &options).join(" ")
        };
        assert!(line(&["-T", "5432"]).ends_with("--no-map-gw -U none -t none -u none -T 5432"));
        assert!(line(&["--map-gw", "--tcp-ports=80"]).ends_with("eth0 -T none -U none -u none --tcp-ports=80"));
    }
}
