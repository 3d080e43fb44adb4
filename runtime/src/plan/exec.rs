//! Builds the process configuration for `exec` from the container's configuration and the command
//! line.

use oci::spec::{Process, User};

use crate::error::{Error, Result};

/// The overrides given by the flags of `exec`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Changes {
    /// Program and arguments.
    pub args: Vec<String>,
    /// Environment variables to add.
    pub env: Vec<String>,
    pub cwd: Option<String>,
    /// Allocate a terminal (`--tty`).
    pub terminal: bool,
    /// The user, as `UID[:GID]`.
    pub user: Option<String>,
    /// Supplementary groups to add.
    pub additional_gids: Vec<u32>,
    /// Capabilities to add.
    pub capabilities: Vec<String>,
    pub no_new_privileges: Option<bool>,
    pub apparmor_profile: Option<String>,
    /// Set by `--process-label`.
    pub selinux_label: Option<String>,
}

impl Changes {
    /// Applies the overrides to `base`, the container's process configuration.
    pub fn apply(self, base: &Process) -> Result<Process> {
        let mut process = base.clone();
        process.args = self.args;
        process.env.extend(self.env);
        process.terminal = self.terminal;
        process.console_size = None;
        if let Some(cwd) = self.cwd {
            process.cwd = cwd;
        }
        if let Some(user) = self.user {
            let (uid, gid) = parse_user(&user)?;
            process.user = User { uid, gid: gid.unwrap_or(process.user.gid), ..process.user };
        }
        process.user.additional_gids.extend(self.additional_gids);
        if !self.capabilities.is_empty() {
            let sets = process.capabilities.get_or_insert_default();
            // Add the `--cap` capabilities to the bounding, effective and permitted sets, but not
            // to the inheritable set. Otherwise an unprivileged process in the container could gain
            // these capabilities by executing a file that has inheritable file capabilities
            // (CVE-2022-29162).
            for set in [&mut sets.bounding, &mut sets.effective, &mut sets.permitted] {
                set.extend(self.capabilities.iter().cloned());
            }
            // If a `--cap` capability is already in the inheritable set, also add it to the ambient
            // set, so that a non-root user keeps it across `execve`.
            let inherited = self.capabilities.iter().filter(|name| sets.inheritable.contains(name));
            sets.ambient.extend(inherited.cloned());
        }
        if let Some(set) = self.no_new_privileges {
            process.no_new_privileges = set;
        }
        process.apparmor_profile = self.apparmor_profile.or(process.apparmor_profile);
        process.selinux_label = self.selinux_label.or(process.selinux_label);
        Ok(process)
    }
}

/// Completes the process configuration from an `exec --process` file. Security settings that the
/// file omits are copied from the container's own process (`base`), so that an omission never
/// grants more privileges.
///
/// `no_new_privileges` is the value in the file, or `None` if the field is absent. It is passed
/// separately because `Process` stores an absent value as `false`.
pub fn complete(mut file: Process, no_new_privileges: Option<bool>, base: &Process) -> Process {
    file.capabilities = file.capabilities.or_else(|| base.capabilities.clone());
    let text =
        |own: Option<String>, other: &Option<String>| own.filter(|own| !own.is_empty()).or_else(|| other.clone());
    file.apparmor_profile = text(file.apparmor_profile, &base.apparmor_profile);
    file.selinux_label = text(file.selinux_label, &base.selinux_label);
    if file.rlimits.is_empty() {
        file.rlimits.clone_from(&base.rlimits);
    }
    file.no_new_privileges = no_new_privileges.unwrap_or(base.no_new_privileges);
    file
}

/// Parses `UID` or `UID:GID`. Accepts only decimal digits, so that no unusual syntax selects
/// another user (CVE-2026-30892).
fn parse_user(text: &str) -> Result<(u32, Option<u32>)> {
    let wrong = || Error::refusal("--user", format!("{text:?} is neither UID nor UID:GID in decimal numbers"));
    let number = |digits: &str| {
        let plain = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        // Reject `u32::MAX`. The kernel treats it as "leave the id unchanged", so the process would
        // remain root.
        digits.parse::<u32>().ok().filter(|id| plain && *id != u32::MAX).ok_or_else(wrong)
    };
    match text.split_once(':') {
        None => Ok((number(text)?, None)),
        Some((uid, gid)) => Ok((number(uid)?, Some(number(gid)?))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_spellings_of_a_user_are_refused() {
        assert_eq!(parse_user("1000").expect("a user"), (1000, None));
        assert_eq!(parse_user("1000:50").expect("a user"), (1000, Some(50)));
        for bad in ["", " 1000", "1000:", ":5", "0x3e8", "+5", "-7", "9999999999", "1:2:3", "root"] {
            assert!(parse_user(bad).is_err(), "{bad}");
        }
        assert!(parse_user(&u32::MAX.to_string()).is_err());
    }

    #[test]
    fn omitted_settings_default_to_the_containers() {
        let sets = |name: &str| {
            let sets = oci::spec::LinuxCapabilities { bounding: vec![name.into()], ..Default::default() };
            Some(sets)
        };
        let base = Process {
            capabilities: sets("CAP_KILL"),
            apparmor_profile: Some("kept".into()),
            selinux_label: Some("label".into()),
            rlimits: vec![Default::default()],
            no_new_privileges: true,
            ..Process::default()
        };
        let short = complete(Process::default(), None, &base);
        assert_eq!(short, base);
        let own = Process {
            capabilities: sets("CAP_CHOWN"),
            apparmor_profile: Some("own".into()),
            rlimits: vec![Default::default(), Default::default()],
            ..Process::default()
        };
        let whole = complete(own.clone(), Some(false), &base);
        assert_eq!(whole, Process { selinux_label: Some("label".into()), ..own });
    }

    #[test]
    fn added_capabilities_are_never_inheritable() {
        let changes = Changes { capabilities: vec!["CAP_KILL".into()], ..Changes::default() };
        let sets = changes.apply(&Process::default()).expect("applies").capabilities.expect("has sets");
        assert!(sets.inheritable.is_empty() && sets.ambient.is_empty());
        assert_eq!(sets.permitted, ["CAP_KILL"]);
        let changes = Changes { capabilities: vec!["CAP_KILL".into(), "CAP_CHOWN".into()], ..Changes::default() };
        let sets = oci::spec::LinuxCapabilities { inheritable: vec!["CAP_KILL".into()], ..Default::default() };
        let base = Process { capabilities: Some(sets), ..Process::default() };
        let sets = changes.apply(&base).expect("applies").capabilities.expect("has sets");
        assert_eq!(sets.ambient, ["CAP_KILL"]);
    }
}
