//! Parser for `--ulimit NAME=SOFT[:HARD]`.

use crate::ParseError;
use std::fmt;
use std::str::FromStr;

/// The resource names that `--ulimit` accepts: those of `setrlimit(2)`, in lower case and without
/// the `RLIMIT_` prefix.
const NAMES: [&str; 16] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

/// One resource limit; -1 stands for unlimited.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ulimit {
    /// Resource name, such as `nofile` or `nproc`.
    pub name: String,
    /// The soft limit, which the kernel enforces.
    pub soft: i64,
    /// The maximum to which the container may raise the soft limit.
    pub hard: i64,
}

impl fmt::Display for Ulimit {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}={}:{}", self.name, self.soft, self.hard)
    }
}

impl FromStr for Ulimit {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, values) = text.split_once('=').ok_or_else(|| ParseError::new(text, "expected NAME=SOFT[:HARD]"))?;
        if !NAMES.contains(&name) {
            return Err(ParseError::new(text, format!("known limits are {}", NAMES.join(", "))));
        }
        let number = |value: &str| match value {
            "unlimited" | "-1" => Ok(-1),
            _ => value
                .parse::<i64>()
                .ok()
                .filter(|number| *number >= 0)
                .ok_or_else(|| ParseError::new(text, "expected a number, -1 or unlimited")),
        };
        let (soft, hard) = values.split_once(':').unwrap_or((values, values));
        let soft = number(soft)?;
        let hard = number(hard)?;
        if hard != -1 && (soft == -1 || soft > hard) {
            return Err(ParseError::new(text, "the soft limit is above the hard limit"));
        }
        Ok(Self { name: name.to_owned(), soft, hard })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn soft_and_hard_are_read_and_checked() {
        let limit: Ulimit = "nofile=1024:2048".parse().unwrap();
        assert_eq!((limit.soft, limit.hard), (1024, 2048));
        assert_eq!("core=-1".parse::<Ulimit>().unwrap().hard, -1);
        for bad in ["nofile", "nofile=2:1", "files=1", "nofile=x", "nofile=-1:5"] {
            assert!(bad.parse::<Ulimit>().is_err(), "{bad}");
        }
    }
}
