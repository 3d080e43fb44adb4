//! Plans the device nodes and symlinks to create in the container's `/dev`. See "Devices", "Default
//! Devices" and "Dev symbolic links" in the runtime-spec.

use oci::spec::LinuxDevice;
use serde::Serialize;

use super::Step;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::facts::HostFacts;
use crate::namespaces::Kind;
use text::path::clean;

/// One device node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Node {
    /// The path inside the container.
    pub path: String,
    /// `S_IFCHR`, `S_IFBLK` or `S_IFIFO`.
    pub kind: u32,
    pub major: u64,
    pub minor: u64,
    pub mode: u32,
    /// The owner, as a container uid.
    pub uid: u32,
    /// The group, as a container gid.
    pub gid: u32,
    /// If true, the host's device node is bind-mounted instead of creating a new one. This is
    /// needed in a user namespace, where mknod is not permitted.
    pub bind: bool,
}

/// The device nodes created in every container, as (path, major, minor).
const DEFAULT: [(&str, u64, u64); 6] = [
    ("/dev/null", 1, 3),
    ("/dev/zero", 1, 5),
    ("/dev/full", 1, 7),
    ("/dev/random", 1, 8),
    ("/dev/urandom", 1, 9),
    ("/dev/tty", 5, 0),
];

/// The symlinks created in every container's `/dev`, as (target, link path).
const LINKS: [(&str, &str); 4] = [
    ("/proc/self/fd", "/dev/fd"),
    ("/proc/self/fd/0", "/dev/stdin"),
    ("/proc/self/fd/1", "/dev/stdout"),
    ("/proc/self/fd/2", "/dev/stderr"),
];

/// Appends the steps that populate `/dev`, unless `/dev` is a bind mount.
pub fn steps(container: &Container, facts: &HostFacts, steps: &mut Vec<Step>) -> Result<()> {
    let mounts: Vec<_> = steps
        .iter()
        .filter_map(|step| match step {
            Step::Mount(mount) => Some((clean(&mount.destination), mount)),
            _ => None,
        })
        .collect();
    if mounts.iter().any(|(path, mount)| path == "/dev" && mount.is_bind()) {
        return Ok(());
    }
    let bound = |path: &str| mounts.iter().any(|(other, mount)| other == path && mount.is_bind());
    let bind = container.namespaces.has(Kind::User) || facts.in_user_namespace;
    let configured = container.spec.linux.as_ref().map_or(&[][..], |linux| &linux.devices[..]);
    let configured: Vec<Node> =
        configured.iter().enumerate().map(|(index, device)| node(index, device, bind)).collect::<Result<_>>()?;
    let default = DEFAULT.iter().map(|(path, major, minor)| Node {
        path: (*path).to_owned(),
        kind: libc::S_IFCHR,
        major: *major,
        minor: *minor,
        mode: 0o666,
        uid: 0,
        gid: 0,
        bind,
    });
    let default: Vec<Node> = default.filter(|node| !configured.iter().any(|other| other.path == node.path)).collect();
    // Do not create a device node at a path where the configuration has a bind mount. docker
    // implements `--device` with such mounts when the container has a user namespace.
    let nodes: Vec<Step> =
        default.into_iter().chain(configured).filter(|node| !bound(&node.path)).map(Step::Device).collect();
    let core = facts.has_kcore.then_some(("/proc/kcore", "/dev/core"));
    let links = LINKS.iter().copied().chain(core);
    let links = links.map(|(target, path)| Step::Link { target: target.into(), path: path.into(), replace: false });
    let multiplexer = Step::Link { target: "pts/ptmx".into(), path: "/dev/ptmx".into(), replace: true };
    let added: Vec<Step> = nodes.into_iter().chain([multiplexer]).chain(links).collect();
    steps.extend(added);
    Ok(())
}

fn node(index: usize, device: &LinuxDevice, bind: bool) -> Result<Node> {
    let field = format!("linux.devices[{index}]");
    let kind = match device.kind.as_str() {
        "c" | "u" => libc::S_IFCHR,
        "b" => libc::S_IFBLK,
        "p" => libc::S_IFIFO,
        other => return Err(Error::refusal(format!("{field}.type"), format!("{other:?} is not one of c, b, u, p"))),
    };
    if !device.path.starts_with('/') || device.path.contains('\0') {
        return Err(Error::refusal(format!("{field}.path"), format!("{:?} is not an absolute path", device.path)));
    }
    let number = |name: &str, value: Option<i64>, bits: u32| match value {
        // A FIFO needs no major or minor number, but every other device type does. See "Devices" in
        // the runtime-spec's config-linux.md.
        None if kind == libc::S_IFIFO => Ok(0),
        None => Err(Error::refusal(format!("{field}.{name}"), "is required for this type of device")),
        Some(value) => u64::try_from(value)
            .ok()
            .filter(|value| *value < 1 << bits)
            .ok_or_else(|| Error::refusal(format!("{field}.{name}"), format!("{value} is not a valid device number"))),
    };
    // The kernel's `dev_t` would truncate longer numbers to those of another device.
    let major = number("major", device.major, 12)?;
    let minor = number("minor", device.minor, 20)?;
    let mode = device.file_mode.unwrap_or(0o666) & 0o7777;
    let uid = device.uid.unwrap_or(0);
    let gid = device.gid.unwrap_or(0);
    super::process::real_id(&format!("{field}.uid"), uid)?;
    super::process::real_id(&format!("{field}.gid"), gid)?;
    Ok(Node { path: clean(&device.path), kind, major, minor, mode, uid, gid, bind })
}
