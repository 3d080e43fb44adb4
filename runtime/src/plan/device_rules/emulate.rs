//! A model of the cgroup v1 devices controller, which stores a default and a list of exceptions.
//!
//! It computes the minimal writes between two states. Unchanged rules are not rewritten, so a
//! running container never loses access to a device temporarily. See
//! Documentation/admin-guide/cgroup-v1/devices.rst.

use std::collections::BTreeMap;

use super::{Access, DeviceError, Devices, Kind, Rule};

/// The state of a v1 devices cgroup: a default policy and its exceptions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Emulated {
    /// True if devices without an exception are allowed.
    pub allow: bool,
    exceptions: BTreeMap<Devices, Access>,
}

/// One write to `devices.allow` or `devices.deny`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    /// True for `devices.allow`, false for `devices.deny`.
    pub allow: bool,
    /// The line to write, such as `c 1:3 rwm`.
    pub text: String,
}

impl Emulated {
    /// Builds the state that `rules` describe.
    pub fn from_rules(rules: &[Rule]) -> Result<Self, DeviceError> {
        let mut state = Self { allow: false, exceptions: BTreeMap::new() };
        for rule in rules {
            match *rule {
                Rule::Everything { allow } => state = Self { allow, exceptions: BTreeMap::new() },
                Rule::Some { allow, devices, access } if allow == state.allow => state.remove(devices, access)?,
                Rule::Some { devices, access, .. } => state.add(devices, access),
            }
        }
        Ok(state)
    }

    /// Parses the contents of `devices.list`. If the cgroup allows devices by default, the kernel
    /// does not list the denied ones, so the result has no exceptions.
    pub fn from_list(text: &str) -> Result<Self, DeviceError> {
        let mut state = Self { allow: false, exceptions: BTreeMap::new() };
        for line in text.lines().filter(|line| !line.is_empty()) {
            match parse_line(line).ok_or_else(|| DeviceError::List { line: line.to_owned() })? {
                None => state = Self { allow: true, exceptions: BTreeMap::new() },
                Some((devices, access)) if !state.allow => state.add(devices, access),
                Some(_) => {}
            }
        }
        Ok(state)
    }

    fn add(&mut self, devices: Devices, access: Access) {
        let entry = self.exceptions.entry(devices).or_default();
        *entry = entry.or(access);
    }

    /// Removes the permissions in `access` from every exception that lies within `devices`. Fails
    /// if `devices` matches only part of a wildcard exception, because cgroup v1 cannot express the
    /// remainder.
    fn remove(&mut self, devices: Devices, access: Access) -> Result<(), DeviceError> {
        for (wide, has) in &self.exceptions {
            if wide.overlaps(&devices) && !devices.covers(wide) && !has.and(access).is_empty() {
                return Err(DeviceError::Hole { rule: format!("{devices} {access}"), wide: format!("{wide} {has}") });
            }
        }
        for (found, has) in &mut self.exceptions {
            if devices.covers(found) {
                *has = has.minus(access);
            }
        }
        self.exceptions.retain(|_, access| !access.is_empty());
        Ok(())
    }

    /// Returns the writes that change this state into `target`.
    pub fn transition(&self, target: &Self) -> Vec<Line> {
        let mut lines = Vec::new();
        // Decide whether to reset the cgroup's device rules (by writing `a`) and write all of them
        // again, instead of writing only the differences. A reset is the only way to change the
        // default policy. It is also needed if the current default is "allow": the kernel then does
        // not list the existing deny rules, so the differences are unknown.
        let start_over = self.allow || self.allow != target.allow;
        if start_over {
            lines.push(Line { allow: target.allow, text: "a".to_owned() });
        }
        let none = BTreeMap::new();
        let old = if start_over { &none } else { &self.exceptions };
        let mut push = |allow, from: &BTreeMap<Devices, Access>, to: &BTreeMap<Devices, Access>| {
            for (devices, has) in from {
                let only_here = has.minus(to.get(devices).copied().unwrap_or_default());
                if !only_here.is_empty() {
                    lines.push(Line { allow, text: format!("{devices} {only_here}") });
                }
            }
        };
        push(target.allow, old, &target.exceptions);
        push(!target.allow, &target.exceptions, old);
        lines
    }

    /// Returns `true` if the kernel's device list matches the rules in `self`. `shown` is the
    /// parsed content of `devices.list`.
    pub fn is_shown_by(&self, shown: &Self) -> bool {
        self.allow == shown.allow && (self.allow || self.exceptions == shown.exceptions)
    }
}

/// Parses a line such as `c 1:3 rwm`. Returns `Some(None)` for the allow-all line `a *:* rwm`.
fn parse_line(line: &str) -> Option<Option<(Devices, Access)>> {
    let mut words = line.split_ascii_whitespace();
    let kind = match words.next()? {
        "a" => return Some(None),
        "b" => Kind::Block,
        "c" => Kind::Char,
        _ => return None,
    };
    let number = |text: &str| if text == "*" { Some(None) } else { text.parse().ok().map(Some) };
    let (major, minor) = words.next()?.split_once(':')?;
    let devices = Devices { major: number(major)?, minor: number(minor)?, kind };
    let access = Access::parse(words.next()?).filter(|access| !access.is_empty())?;
    Some(Some((devices, access)))
}
