//! Signal names and numbers.

use crate::setting::SettingError;
use std::str::FromStr;

/// Signal names in order of their Linux numbers, starting at 1. Valid on all supported
/// architectures.
const SIGNALS: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM", "TERM",
    "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO",
    "PWR", "SYS",
];

/// The number of a signal, given as `TERM`, `SIGTERM`, `15` or `RTMIN+3`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Signal(pub i32);

impl FromStr for Signal {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let refuse = || SettingError::Signal { text: text.to_owned() };
        if let Ok(number) = text.parse::<i32>() {
            return if (1..=64).contains(&number) { Ok(Self(number)) } else { Err(refuse()) };
        }
        let upper = text.to_ascii_uppercase();
        let bare = upper.strip_prefix("SIG").unwrap_or(&upper);
        for (base, number) in [("RTMIN", 34), ("RTMAX", 64)] {
            if let Some(rest) = bare.strip_prefix(base) {
                let offset: i32 = if rest.is_empty() { 0 } else { rest.parse().map_err(|_| refuse())? };
                return offset
                    .checked_add(number)
                    .filter(|number| (34..=64).contains(number))
                    .map(Self)
                    .ok_or_else(refuse);
            }
        }
        let alias = match bare {
            "CLD" => "CHLD",
            "POLL" => "IO",
            "IOT" => "ABRT",
            other => other,
        };
        let at = SIGNALS.iter().position(|name| *name == alias).ok_or_else(refuse)?;
        i32::try_from(at + 1).map(Self).map_err(|_| refuse())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_are_read_in_every_spelling() {
        for (text, number) in [("9", 9), ("KILL", 9), ("sigterm", 15), ("RTMIN+3", 37), ("SIGRTMAX", 64), ("WINCH", 28)]
        {
            assert_eq!(text.parse(), Ok(Signal(number)), "{text}");
        }
        for bad in ["0", "65", "SIGFOO", "", "RTMIN+99", "-1"] {
            assert!(bad.parse::<Signal>().is_err(), "{bad}");
        }
    }
}
