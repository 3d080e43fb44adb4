//! Compiles `linux.resources.devices` to cgroup v1 lines or to an eBPF program for cgroup v2.
//!
//! The last matching rule decides, separately for read, write and mknod. Anything unmatched is
//! denied. The default devices are appended last, so they are always allowed. See runtime-spec
//! config-linux.md, "Device allow list".

mod emulate;
mod program;

use oci::spec::LinuxDeviceCgroup;

pub use emulate::{Emulated, Line};
pub use program::program;

/// Character or block device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    Char,
    Block,
}

/// A set of mknod, read and write permissions, stored as `BPF_DEVCG_ACC_*` bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Access(u8);

impl Access {
    /// Read, write and mknod.
    pub const ALL: Self = Self(7);
    /// Permission to create a device node.
    pub const MKNOD: Self = Self(1);
    /// Permission to read.
    pub const READ: Self = Self(2);
    /// Permission to write.
    pub const WRITE: Self = Self(4);

    /// Parses any combination of `r`, `w` and `m`.
    pub fn parse(text: &str) -> Option<Self> {
        text.bytes().try_fold(Self(0), |access, byte| match byte {
            b'm' => Some(Self(access.0 | 1)),
            b'r' => Some(Self(access.0 | 2)),
            b'w' => Some(Self(access.0 | 4)),
            // Ignore `a`, as runc does. It is a device type ("all") and not a permission, but some
            // container engines include it in the access string.
            b'a' => Some(access),
            _ => None,
        })
    }

    /// Returns the `BPF_DEVCG_ACC_*` bits.
    pub fn bits(self) -> u8 {
        self.0
    }

    /// Returns the intersection of both sets.
    pub fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Returns the union of both sets.
    pub fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns this set without the permissions in `other`.
    pub fn minus(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns `true` if the set has no permissions.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }
}

impl std::fmt::Display for Access {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (bit, letter) in [(2, "r"), (4, "w"), (1, "m")] {
            if self.0 & bit != 0 {
                out.write_str(letter)?;
            }
        }
        Ok(())
    }
}

/// A set of devices of one kind. A `None` major or minor number is a wildcard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Devices {
    pub major: Option<u32>,
    pub minor: Option<u32>,
    pub kind: Kind,
}

impl Devices {
    /// Returns `true` if this set includes all of `other`.
    pub fn covers(&self, other: &Self) -> bool {
        self.kind == other.kind
            && (self.major.is_none() || self.major == other.major)
            && (self.minor.is_none() || self.minor == other.minor)
    }

    /// Returns `true` if the sets have a device in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        let meet = |a: Option<u32>, b: Option<u32>| a.is_none() || b.is_none() || a == b;
        self.kind == other.kind && meet(self.major, other.major) && meet(self.minor, other.minor)
    }
}

impl std::fmt::Display for Devices {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let number = |number: Option<u32>| number.map_or_else(|| "*".to_owned(), |number| number.to_string());
        let kind = if self.kind == Kind::Char { 'c' } else { 'b' };
        write!(out, "{kind} {}:{}", number(self.major), number(self.minor))
    }
}

/// A rule that allows or denies device access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// Allows or denies all access to all devices, overriding every earlier rule.
    Everything { allow: bool },
    /// Allows or denies specific access to a set of devices.
    Some { allow: bool, devices: Devices, access: Access },
}

/// An error in the device rules.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeviceError {
    /// A rule has an invalid field.
    #[error("linux.resources.devices[{index}]: {field} {value:?}: {reason}")]
    Rule {
        /// The index in `linux.resources.devices`.
        index: usize,
        field: &'static str,
        value: String,
        reason: &'static str,
    },
    /// A rule makes an exception to part of a wildcard rule, for example by denying `c 10:5` after
    /// allowing `c 10:*`. cgroup v1 cannot express this.
    #[error(
        "device rule {rule} cannot be expressed in cgroup v1: it makes a hole in the rule {wide}; list what is to be \
         allowed instead, or use a host with cgroup v2"
    )]
    Hole {
        /// The narrower rule that makes the exception, such as `c 10:5 w`.
        rule: String,
        /// The wildcard rule.
        wide: String,
    },
    /// `devices.list` contains a line in an unknown format.
    #[error("devices.list has an unexpected line {line:?}")]
    List { line: String },
}

const fn allow(kind: Kind, major: Option<u32>, minor: Option<u32>, access: Access) -> Rule {
    Rule::Some { allow: true, devices: Devices { major, minor, kind }, access }
}

/// The device access rules that are appended to every container's configured rules.
///
/// They allow creating any device node, and full access to `/dev/pts/*` and the runtime-spec's
/// "Default Devices". They also allow `/dev/net/tun`, as runc 1.2.4 and later do, because VPN
/// images rely on it.
pub const DEFAULTS: [Rule; 11] = [
    allow(Kind::Char, None, None, Access::MKNOD),
    allow(Kind::Block, None, None, Access::MKNOD),
    allow(Kind::Char, Some(1), Some(3), Access::ALL),
    allow(Kind::Char, Some(1), Some(5), Access::ALL),
    allow(Kind::Char, Some(1), Some(7), Access::ALL),
    allow(Kind::Char, Some(1), Some(8), Access::ALL),
    allow(Kind::Char, Some(1), Some(9), Access::ALL),
    allow(Kind::Char, Some(5), Some(0), Access::ALL),
    allow(Kind::Char, Some(5), Some(2), Access::ALL),
    allow(Kind::Char, Some(136), None, Access::ALL),
    allow(Kind::Char, Some(10), Some(200), Access::ALL),
];

/// Returns a container's rules: deny all, then the configured rules, then [`DEFAULTS`].
pub fn rules(devices: &[LinuxDeviceCgroup]) -> Result<Vec<Rule>, DeviceError> {
    let mut rules = vec![Rule::Everything { allow: false }];
    for (index, device) in devices.iter().enumerate() {
        rules.extend(rule(index, device)?);
    }
    rules.extend(DEFAULTS);
    Ok(rules)
}

fn rule(index: usize, device: &LinuxDeviceCgroup) -> Result<Vec<Rule>, DeviceError> {
    let wrong = |field, value: &str, reason| DeviceError::Rule { index, field, value: value.to_owned(), reason };
    let text = device.access.as_deref().filter(|text| !text.is_empty()).unwrap_or("rwm");
    let access = Access::parse(text).ok_or_else(|| wrong("access", text, "only r, w and m are known"))?;
    let number = |field, value: Option<i64>| match value {
        None | Some(-1) => Ok(None),
        Some(value) => {
            u32::try_from(value).map(Some).map_err(|_| wrong(field, &value.to_string(), "not a device number"))
        }
    };
    let major = number("major", device.major)?;
    let minor = number("minor", device.minor)?;
    let kinds: &[Kind] = match device.kind.as_deref().unwrap_or("a") {
        "a" | "" => &[Kind::Char, Kind::Block],
        "c" | "u" => &[Kind::Char],
        "b" => &[Kind::Block],
        other => return Err(wrong("type", other, "a, b or c expected")),
    };
    let everything = access == Access::ALL || access.is_empty();
    if kinds.len() == 2 && major.is_none() && minor.is_none() && everything {
        return Ok(vec![Rule::Everything { allow: device.allow }]);
    }
    let one = |kind: &Kind| Rule::Some { allow: device.allow, devices: Devices { major, minor, kind: *kind }, access };
    Ok(kinds.iter().map(one).collect())
}

/// Returns `true` if `rules` allow `access` to `device`. The v1 and eBPF back ends are tested
/// against this reference implementation.
pub fn allowed(rules: &[Rule], device: &Devices, access: Access) -> bool {
    let mut left = access;
    for rule in rules.iter().rev() {
        match *rule {
            Rule::Everything { allow } => return allow,
            Rule::Some { allow, devices, access } if devices.covers(device) => {
                if !allow && !left.and(access).is_empty() {
                    return false;
                }
                left = left.minus(access);
                if left.is_empty() {
                    return true;
                }
            }
            Rule::Some { .. } => {}
        }
    }
    false
}

#[cfg(test)]
mod tests;
