//! Settings that protect the host and containers from the packets on an interface.

use crate::plan::PORT_GROUP;
use kernel::netlink::{Socket, link};
use std::fs;
use std::io;
use std::path::Path;

/// Makes the host's end of a veth pair a pure bridge port, which takes no IP packets itself.
pub(super) fn seal(host: &mut Socket, port: &str) -> io::Result<()> {
    link::set_group(host, port, PORT_GROUP)?;
    // A kernel without traffic control must still run containers. The doctors report the dhcpcd.
    let _ = super::dhcpcd::drop_requests(host, port);
    disable_router_advertisements(port, false)
}

/// Gives an interface IPv6 without router advertisements, or no IPv6 if `ipv6` is false.
///
/// Otherwise any container on the link could make itself the default router of the host and the
/// other containers.
pub(super) fn disable_router_advertisements(interface: &str, ipv6: bool) -> io::Result<()> {
    let folder = Path::new("/proc/sys/net/ipv6/conf").join(interface);
    let values: &[(&str, &str)] =
        if ipv6 { &[("accept_ra", "0"), ("autoconf", "0"), ("disable_ipv6", "0")] } else { &[("disable_ipv6", "1")] };
    match values.iter().try_for_each(|(name, value)| set(&folder.join(name).to_string_lossy(), value)) {
        // The kernel has no IPv6 support, so there is nothing to disable.
        Err(_) if !folder.exists() => Ok(()),
        done => done,
    }
}

/// Maximum size of the sysctl values that this module compares, which are single numbers.
const SYSCTL_BYTES_MAX: u64 = 64;

/// Returns true if the sysctl at `path` has `value`.
pub(super) fn is(path: &str, value: &str) -> bool {
    kernel::file::read(Path::new(path), SYSCTL_BYTES_MAX).is_ok_and(|text| text.trim_ascii() == value.as_bytes())
}

/// Sets the sysctl at `path`.
pub(super) fn set(path: &str, value: &str) -> io::Result<()> {
    if is(path, value) { Ok(()) } else { fs::write(path, value) }
}
