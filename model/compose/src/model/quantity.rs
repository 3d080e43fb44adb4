//! Sizes, durations, CPU counts and file modes, printed as docker compose prints them.

use crate::read::{Merge, Reader};
use serde::ser::Error;
use serde::{Serialize, Serializer};
use std::fmt;
use text::quantity::{CPU_NANOS, parse_cpus, parse_duration_nanos, parse_limit, show_cpus};
use yaml::{Node, Value};

/// A size in bytes. -1 means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bytes(pub i64);

impl Bytes {
    /// Returns the size, or 0 if it is unlimited.
    #[must_use]
    pub fn or_zero(self) -> u64 {
        self.0.try_into().unwrap_or(0)
    }
}

impl Merge for Bytes {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        self.0 = reader.parse(node, parse_limit).unwrap_or(self.0);
    }
}

impl Serialize for Bytes {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(&self.0)
    }
}

/// A duration in nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Nanos(pub u64);

impl Nanos {
    /// Returns the duration in milliseconds, rounded up.
    #[must_use]
    pub fn millis(self) -> u64 {
        self.0.div_ceil(1_000_000)
    }
}

impl Merge for Nanos {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        self.0 = reader.parse(node, parse_duration_nanos).unwrap_or(self.0);
    }
}

/// Formats the duration as Go does: `500ms`, `1m30s`, `1h0m0s`.
impl fmt::Display for Nanos {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MINUTE: u64 = 60_000_000_000;
        // Reuse `show_cpus` to format nanoseconds as seconds. It divides by one billion and prints
        // the result without trailing zeros.
        let minutes = self.0 / MINUTE;
        let seconds = show_cpus(self.0 % MINUTE);
        match self.0 {
            1..1_000 => write!(out, "{}ns", self.0),
            1_000..1_000_000 => write!(out, "{}µs", show_cpus(self.0 * 1_000_000)),
            1_000_000..1_000_000_000 => write!(out, "{}ms", show_cpus(self.0 * 1_000)),
            _ if minutes == 0 => write!(out, "{seconds}s"),
            _ if minutes < 60 => write!(out, "{minutes}m{seconds}s"),
            _ => write!(out, "{}h{}m{seconds}s", minutes / 60, minutes % 60),
        }
    }
}

impl Serialize for Nanos {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

/// A number of CPUs, in billionths of a CPU.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cpus(pub u64);

impl Merge for Cpus {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        self.0 = reader.parse(node, parse_cpus).unwrap_or(self.0);
    }
}

impl Serialize for Cpus {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.0 % CPU_NANOS {
            0 => out.serialize_u64(self.0 / CPU_NANOS),
            _ => out.serialize_f64(show_cpus(self.0).parse().map_err(S::Error::custom)?),
        }
    }
}

/// The permission bits of a file. In a compose file, a string holds octal digits, and a number is
/// octal only if it starts with 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileMode(pub u32);

impl Merge for FileMode {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        let radix = if matches!(node.value, Value::Text(_)) { 8 } else { 10 };
        let parse = |text: &str| u32::from_str_radix(text, radix).map_err(|_| "expected a mode such as 0440");
        self.0 = reader.parse(node, parse).unwrap_or(self.0);
    }
}

impl Serialize for FileMode {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(&format_args!("0{:o}", self.0))
    }
}
