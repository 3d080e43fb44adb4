//! The values of `--security-opt`.

use crate::setting::{Setting, SettingError};
use std::str::FromStr;

/// One security option, given as `KEY=VALUE` or `KEY:VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecurityOption {
    NoNewPrivileges(bool),
    SeccompUnconfined,
    SeccompDefault,
    /// The path of a seccomp profile. Clients of Docker's API send the profile itself instead.
    SeccompFile(String),
    AppArmorUnconfined,
    /// The name of an AppArmor profile. A bare `apparmor` has none, and keeps the default.
    AppArmor(Option<String>),
    /// A part of an SELinux label, such as `type:svirt_t`, or `disable`.
    Label(String),
    /// `systempaths=unconfined`.
    UnmaskAll,
    Unmask(Vec<String>),
    Mask(Vec<String>),
}

impl FromStr for SecurityOption {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let (key, value) = text.split_once(['=', ':']).unwrap_or((text, ""));
        let has_value = key != text;
        Ok(match (key, value) {
            ("no-new-privileges", "" | "true" | "false") => Self::NoNewPrivileges(value != "false"),
            ("seccomp", "unconfined") => Self::SeccompUnconfined,
            ("seccomp", "builtin" | "default") => Self::SeccompDefault,
            ("seccomp", file) if has_value => Self::SeccompFile(file.to_owned()),
            ("apparmor", "unconfined") => Self::AppArmorUnconfined,
            ("apparmor", profile) => Self::AppArmor(has_value.then(|| profile.to_owned())),
            ("label", part) => Self::Label(part.to_owned()),
            ("systempaths", "unconfined") => Self::UnmaskAll,
            ("unmask", paths) => Self::Unmask(paths.split(':').map(str::to_owned).collect()),
            ("mask", paths) => Self::Mask(paths.split(':').map(str::to_owned).collect()),
            _ => {
                let hint = "use seccomp=, apparmor=, label=, no-new-privileges, systempaths=, mask= or unmask=";
                return Err(SettingError::new("--security-opt", text, hint));
            }
        })
    }
}

impl Setting<SecurityOption> {
    /// Returns the path of the seccomp profile that the option names, if any.
    pub fn seccomp_file(&self) -> Option<&str> {
        if let SecurityOption::SeccompFile(file) = self.value()? { Some(file) } else { None }
    }
}
