//! References from a service to the secrets and configs that its containers get as files.

use super::rendering::{RENDERED_FOLDER, Rendering};
use container::Mount;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use strum_macros::Display;
use thiserror::Error;

/// Maximum length of the name of a secret or config. Stacks add their name as a prefix.
const NAME_BYTES_MAX: usize = 128;
/// Maximum length of a version id.
const VERSION_BYTES_MAX: usize = 64;
/// Maximum length of a target path, Linux's `PATH_MAX`.
const TARGET_BYTES_MAX: usize = 4_096;

/// Distinguishes secrets from configs. The API returns the value of a config, but never of a
/// secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Display)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum FileKind {
    Secret,
    Config,
}

/// A secret or config that is mounted into a service's containers as a read-only file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct FileRef {
    pub kind: FileKind,
    /// The name of the secret or config.
    pub source: String,
    /// The id of the version to mount. If it is empty in a request, the node fills in the current
    /// version.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// The path in the container; `source` if empty. A relative path starts at `/run/secrets` for
    /// a secret and at `/` for a config.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub target: String,
    /// The file's owner.
    #[serde(default)]
    pub uid: u32,
    /// The file's group.
    #[serde(default)]
    pub gid: u32,
    /// The file's permission bits, at most 0777.
    #[serde(default = "readable_by_all")]
    pub mode: u32,
    /// True if the value is a Go template, which is rendered for each instance. The node sets it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub templated: bool,
    /// Present if the config is a template in consul-template's syntax.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rendering: Option<Rendering>,
}

/// An invalid name of a secret or config, or an invalid reference to one.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FileError {
    #[error(
        "{name:?} is not a valid {kind} name (letters, digits, - _ and . between letters or digits, at most {NAME_BYTES_MAX})"
    )]
    Name { kind: FileKind, name: String },
    #[error("{version:?} is not a version id")]
    Version { version: String },
    #[error("target {target:?} is not the path of a file, or contains `..`")]
    Target { target: String },
    #[error("mode {mode:#o} is greater than 0o777")]
    Mode { mode: u32 },
    #[error("{id} is not a valid user or group id")]
    Owner { id: u32 },
    #[error("{path} is the target of more than one secret, config or mount")]
    Twice { path: String },
    #[error("unknown template driver {name:?}: the only one is golang")]
    TemplateDriver { name: String },
    #[error("{name} cannot be rendered: {reason}")]
    Rendering { name: String, reason: &'static str },
}

impl FileKind {
    /// Both kinds, secrets first.
    pub const ALL: [Self; 2] = [Self::Secret, Self::Config];

    /// Returns the maximum size of a value in bytes. The limits are docker's.
    #[must_use]
    pub fn bytes_max(self) -> usize {
        match self {
            Self::Secret => 500 * 1024,
            Self::Config => 1000 * 1024,
        }
    }

    /// Validates the name of a secret or config.
    pub fn check_name(self, name: &str) -> Result<(), FileError> {
        if super::name::is_name(name, NAME_BYTES_MAX) {
            return Ok(());
        }
        Err(FileError::Name { kind: self, name: name.to_owned() })
    }
}

impl FileRef {
    /// Creates a reference to the current version with docker's defaults: the default target, owner
    /// root and mode 0444.
    #[must_use]
    pub fn new(kind: FileKind, source: &str) -> Self {
        let source = source.to_owned();
        Self {
            kind,
            source,
            version: String::new(),
            target: String::new(),
            uid: 0,
            gid: 0,
            mode: readable_by_all(),
            templated: false,
            rendering: None,
        }
    }

    /// Returns true if this is a reference to the given secret or config.
    #[must_use]
    pub fn refers_to(&self, kind: FileKind, name: &str) -> bool {
        self.kind == kind && self.source == name
    }

    /// Returns `target`, or its default if it is empty.
    #[must_use]
    pub fn file_name(&self) -> &str {
        if self.target.is_empty() { &self.source } else { &self.target }
    }

    /// Returns the absolute path of the file in the container.
    #[must_use]
    pub fn path(&self) -> String {
        match (self.kind, self.file_name()) {
            (FileKind::Secret, name) if !name.starts_with('/') => normalized(&format!("/run/secrets/{name}")),
            (_, name) => normalized(name),
        }
    }

    fn check(&self) -> Result<(), FileError> {
        let Self { kind, source, version, target, uid, gid, mode, templated, rendering } = self;
        kind.check_name(source)?;
        let fault = rendering.as_ref().and_then(|rendering| match kind {
            FileKind::Secret => Some("only configs can be such templates"),
            FileKind::Config if *templated => Some("it has the template driver golang, which has another syntax"),
            FileKind::Config => rendering.fault(),
        });
        if let Some(reason) = fault {
            return Err(FileError::Rendering { name: source.clone(), reason });
        }
        if version.len() > VERSION_BYTES_MAX || !version.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err(FileError::Version { version: version.clone() });
        }
        let is_unsafe = target.contains('\0') || target.split('/').any(|part| part == "..");
        if is_unsafe || target.len() > TARGET_BYTES_MAX || normalized(self.file_name()).is_empty() {
            return Err(FileError::Target { target: target.clone() });
        }
        if *mode > 0o777 {
            return Err(FileError::Mode { mode: *mode });
        }
        // Reject `u32::MAX` as a uid or gid, because chown(2) treats it as "leave the owner
        // unchanged".
        if [*uid, *gid].contains(&u32::MAX) {
            return Err(FileError::Owner { id: u32::MAX });
        }
        Ok(())
    }
}

/// Returns true for the template driver `golang`, and false for an empty name.
pub fn is_templated(driver: &str) -> Result<bool, FileError> {
    match driver {
        "" => Ok(false),
        "golang" => Ok(true),
        _ => Err(FileError::TemplateDriver { name: driver.to_owned() }),
    }
}

/// Validates a template's references, and checks that their targets differ from each other and from
/// those of `mounts`.
pub(super) fn check(files: &[FileRef], mounts: &[Mount]) -> Result<(), FileError> {
    let mut taken: BTreeSet<String> = mounts.iter().map(|mount| normalized(&mount.target)).collect();
    let mut rendered = BTreeSet::new();
    for file in files.iter().filter(|file| file.rendering.is_some()) {
        if !rendered.insert(&file.source) {
            return Err(FileError::Twice { path: format!("{RENDERED_FOLDER}/{}", file.source) });
        }
    }
    if !rendered.is_empty() && !taken.insert(RENDERED_FOLDER.to_owned()) {
        return Err(FileError::Twice { path: RENDERED_FOLDER.to_owned() });
    }
    for file in files {
        file.check()?;
        if !taken.insert(file.path()) {
            return Err(FileError::Twice { path: file.path() });
        }
    }
    Ok(())
}

/// Returns an absolute path without empty and `.` components. The root directory becomes "".
fn normalized(path: &str) -> String {
    path.split('/').filter(|part| !matches!(*part, "" | ".")).flat_map(|part| ["/", part]).collect()
}

fn readable_by_all() -> u32 {
    0o444
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(kind: FileKind, target: &str) -> FileRef {
        FileRef { target: target.to_owned(), ..FileRef::new(kind, "app_site.yml") }
    }

    #[test]
    fn targets_have_the_defaults_of_docker() {
        assert_eq!(at(FileKind::Secret, "").path(), "/run/secrets/app_site.yml");
        assert_eq!(at(FileKind::Secret, "tls/key").path(), "/run/secrets/tls/key");
        assert_eq!(at(FileKind::Secret, "/etc//key").path(), "/etc/key");
        assert_eq!(at(FileKind::Config, "").path(), "/app_site.yml");
        assert_eq!(at(FileKind::Config, "./etc/site").path(), "/etc/site");
    }

    #[test]
    fn invalid_references_are_rejected() {
        let good = at(FileKind::Secret, "");
        assert_eq!(check(std::slice::from_ref(&good), &[]), Ok(()));
        for bad in [
            FileRef::new(FileKind::Secret, "a/b"),
            FileRef::new(FileKind::Secret, ""),
            FileRef { version: "1/2".to_owned(), ..good.clone() },
            FileRef { mode: 0o4755, ..good.clone() },
            FileRef { gid: u32::MAX, ..good.clone() },
            FileRef { rendering: Some(Rendering::default()), ..good.clone() },
            at(FileKind::Secret, "../x"),
            at(FileKind::Config, "/"),
        ] {
            assert!(check(std::slice::from_ref(&bad), &[]).is_err(), "{bad:?}");
        }
        let twice = Err(FileError::Twice { path: good.path() });
        assert_eq!(check(&[good.clone(), at(FileKind::Config, &good.path())], &[]), twice);
        let mount = Mount { target: good.path(), ..Mount::default() };
        assert_eq!(check(&[good], &[mount]), twice);
    }
}
