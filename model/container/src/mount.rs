//! Parses `-v`, `--mount` and `--tmpfs` into a common [`Mount`] type.

use crate::ParseError;
use serde::{Deserialize, Serialize};
use std::ops::Not;
use std::path::Path;
use std::str::FromStr;
use strum_macros::IntoStaticStr;
use text::quantity::parse_bytes;

/// Kind of a mount's source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, schemars::JsonSchema, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    /// A named or anonymous volume.
    #[default]
    Volume,
    /// A path of the host.
    Bind,
    /// An in-memory file system.
    Tmpfs,
}

impl MountKind {
    /// Returns `volume`, `bind` or `tmpfs`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl FromStr for MountKind {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::Volume, Self::Bind, Self::Tmpfs]
            .into_iter()
            .find(|kind| kind.name() == text)
            .ok_or_else(|| ParseError::new(text, format!("mount type {text:?} is not bind, volume or tmpfs")))
    }
}

/// One mount of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(extend("x-public" = false))]
pub struct Mount {
    /// Kind of the source.
    pub kind: MountKind,
    /// Host path or volume name; empty for tmpfs and anonymous volumes.
    #[serde(default)]
    #[schemars(extend("x-public" = true))]
    pub source: String,
    /// Absolute path inside the container.
    #[schemars(extend("x-public" = true))]
    pub target: String,
    /// Makes the mount read-only.
    #[serde(default)]
    pub read_only: bool,
    /// Size of a tmpfs in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tmpfs_bytes: Option<u64>,
    /// Further mount options: `rro`, `z`, `rshared`, `nosuid`, `mode=…`, …
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
    /// If true, a new volume is not populated with the files that the image has at the mount point.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub no_copy: bool,
    /// Creates the host path if it is missing. This is the default for `-v`, but not for `--mount`.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub create_source: bool,
    /// Path inside the volume to mount instead of the volume's root (`volume-subpath`).
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("x-public" = true))]
    pub subpath: String,
    /// True if the engine generated the volume's name. Such a volume is removed with its container.
    #[serde(default, skip_serializing_if = "Not::not")]
    #[schemars(skip)]
    pub anonymous: bool,
    /// Volume driver (`volume-driver`).
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(extend("x-public" = true))]
    pub driver: String,
    /// `volume-opt`, as `KEY=VALUE`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-public" = "names"))]
    pub driver_options: Vec<String>,
}

impl Mount {
    /// Returns a mount without options. An empty `source` selects an anonymous volume.
    ///
    /// # Errors
    /// Fails if `source` does not suit `kind`, or if `target` cannot be a mount point.
    pub fn new(kind: MountKind, source: &str, target: &str) -> Result<Self, ParseError> {
        let mount = Self { kind, source: source.to_owned(), target: target.to_owned(), ..Self::default() };
        if kind == MountKind::Volume {
            checked_name(source, source)?;
        }
        checked(target, mount)
    }

    /// Returns the mount options in the syntax of `--tmpfs` and `-v`, starting with the tmpfs size.
    #[must_use]
    pub fn all_options(&self) -> Vec<String> {
        let size = self.tmpfs_bytes.map(|bytes| format!("size={bytes}"));
        size.into_iter().chain(self.options.iter().cloned()).collect()
    }
}

/// Options that `-v SOURCE:TARGET:OPTIONS` takes besides `ro`, `rw` and `nocopy`.
const BIND_OPTIONS: [&str; 20] = [
    "z",
    "Z",
    "shared",
    "slave",
    "private",
    "unbindable",
    "rshared",
    "rslave",
    "rprivate",
    "runbindable",
    "rro",
    "rbind",
    "bind",
    "exec",
    "noexec",
    "suid",
    "nosuid",
    "dev",
    "nodev",
    "idmap",
];

/// Mount option that leaves the submounts of a read-only bind mount writable.
pub const SUBMOUNTS_WRITABLE: &str = "bind-recursive=writable";

/// Returns true if the host path ends in `.sock`, and so probably names a socket. Callers use this
/// to avoid creating a directory at such a path when a bind mount's source is missing.
pub fn is_socket(path: &str) -> bool {
    Path::new(path).extension().is_some_and(|extension| extension == "sock")
}

/// Error message for the unsupported `U` option.
const CHOWN: &str = "option U (chown to the container user) is not supported: run chown or use idmap";

/// Parses `-v [SOURCE:]TARGET[:OPTIONS]`. A source that starts with `/` or `.` is a host path,
/// resolved against `folder`.
pub fn parse_volume(text: &str, folder: &Path) -> Result<Mount, ParseError> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => return Err(ParseError::new(text, "expected [SOURCE:]TARGET[:OPTIONS]")),
    };
    if parts.len() > 1 && source.is_empty() {
        return Err(ParseError::new(text, "the source is empty"));
    }
    let mut mount = Mount { target: checked_target(text, target)?, ..Mount::default() };
    if source.contains('/') && !source.starts_with(['/', '.']) {
        return Err(ParseError::new(
            text,
            format!("{source} is not a valid volume name; host paths start with / or ./"),
        ));
    }
    if source.contains('/') || source.starts_with('.') {
        mount.kind = MountKind::Bind;
        mount.create_source = true;
        mount.source = absolute(folder, source);
    } else {
        mount.source = checked_name(text, source)?;
    }
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => mount.read_only = true,
            "rw" => mount.read_only = false,
            "nocopy" => mount.no_copy = true,
            "consistent" | "cached" | "delegated" => {}
            known if BIND_OPTIONS.contains(&known) || known.starts_with("idmap=") => {
                mount.options.push(known.to_owned());
            }
            "U" => return Err(ParseError::new(text, CHOWN)),
            "O" => {
                return Err(ParseError::new(text, "option O (overlay) is not supported: copy the directory or use ro"));
            }
            _ => return Err(ParseError::new(text, format!("unknown volume option {option:?}"))),
        }
    }
    Ok(mount)
}

/// Splits `text` at commas, honouring CSV quoting (RFC 4180). Returns `None` if a quote is not
/// closed.
#[must_use]
pub fn csv_fields(text: &str) -> Option<Vec<String>> {
    let mut all = Vec::new();
    let mut rest = text;
    loop {
        let mut field = String::new();
        if let Some(mut quoted) = rest.strip_prefix('"') {
            loop {
                let (part, after) = quoted.split_once('"')?;
                field.push_str(part);
                match after.strip_prefix('"') {
                    Some(more) => {
                        field.push('"');
                        quoted = more;
                    }
                    None => {
                        rest = after;
                        break;
                    }
                }
            }
        }
        let (plain, after) = rest.split_once(',').map_or((rest, None), |(plain, after)| (plain, Some(after)));
        field.push_str(plain);
        all.push(field);
        match after {
            Some(after) => rest = after,
            None => return Some(all),
        }
    }
}

/// Reads `--mount type=bind,source=/a,target=/b,readonly`. A source that begins with `./` or `../`
/// is relative to `folder`.
pub fn parse_mount(text: &str, folder: &Path) -> Result<Mount, ParseError> {
    let mount = parse_mount_template(text, folder)?;
    if mount.kind == MountKind::Volume {
        checked_name(text, &mount.source)?;
    }
    Ok(mount)
}

/// Like [`parse_mount`], but a volume's name may contain the `{{…}}` variables of a service.
pub fn parse_mount_template(text: &str, folder: &Path) -> Result<Mount, ParseError> {
    let mut mount = Mount::default();
    let refuse = |reason: String| ParseError::new(text, reason);
    for part in &csv_fields(text).ok_or_else(|| refuse("a quote is not closed".to_owned()))? {
        let part = part.as_str();
        let (key, value) = part.split_once('=').map_or((part, None), |(key, value)| (key, Some(value)));
        let needs = || value.ok_or_else(|| refuse(format!("{key} needs a value")));
        let flag = || match value {
            None | Some("true" | "1") => Ok(true),
            Some("false" | "0") => Ok(false),
            Some(other) => Err(refuse(format!("{key} must be true or false, not {other:?}"))),
        };
        match key {
            "type" => mount.kind = needs()?.parse().map_err(|error: ParseError| refuse(error.reason))?,
            "source" | "src" => {
                let source = needs()?;
                // Resolve a relative bind mount source against `folder` only if its first component
                // is `.` or `..`, as docker does.
                mount.source = match source.split('/').next() {
                    Some("." | "..") => absolute(folder, source),
                    _ => source.to_owned(),
                };
            }
            "target" | "destination" | "dst" => needs()?.clone_into(&mut mount.target),
            "readonly" | "ro" => mount.read_only = flag()?,
            "rw" => mount.read_only = !flag()?,
            "bind-propagation" => mount.options.push(needs()?.to_owned()),
            "bind-recursive" => match needs()? {
                "enabled" => {}
                "writable" => mount.options.push(SUBMOUNTS_WRITABLE.into()),
                "disabled" => mount.options.push("bind".into()),
                "readonly" => mount.options.push("rro".into()),
                other => return Err(refuse(format!("invalid bind-recursive {other:?}"))),
            },
            "bind-nonrecursive" => {
                if flag()? {
                    mount.options.push("bind".into());
                }
            }
            "create-host-path" | "bind-create-src" => mount.create_source = flag()?,
            "volume-nocopy" => mount.no_copy = flag()?,
            "volume-subpath" => needs()?.clone_into(&mut mount.subpath),
            "volume-driver" => needs()?.clone_into(&mut mount.driver),
            "volume-opt" => mount.driver_options.push(needs()?.to_owned()),
            "tmpfs-size" => mount.tmpfs_bytes = Some(size(needs()?)?),
            "tmpfs-mode" => mount.options.push(format!("mode={}", needs()?)),
            "consistency" => {}
            "relabel" => mount.options.push(if needs()? == "shared" { "z" } else { "Z" }.into()),
            "idmap" => mount.options.push(value.map_or_else(|| "idmap".to_owned(), |value| format!("idmap={value}"))),
            "U" | "chown" => {
                if flag()? {
                    return Err(refuse(CHOWN.to_owned()));
                }
            }
            _ => return Err(refuse(format!("unknown mount key {key:?}"))),
        }
    }
    checked(text, mount)
}

/// Validates the source and target of a mount. `text` is the input to show in an error.
fn checked(text: &str, mut mount: Mount) -> Result<Mount, ParseError> {
    let refuse = |reason: String| ParseError::new(text, reason);
    mount.target = checked_target(text, &mount.target)?;
    match mount.kind {
        MountKind::Bind if !mount.source.starts_with('/') => {
            Err(refuse("a bind source must be an absolute path".into()))
        }
        MountKind::Tmpfs if !mount.source.is_empty() => Err(refuse("a tmpfs cannot have a source".into())),
        MountKind::Volume if !mount.source.contains("{{") => {
            mount.source = checked_name(text, &mount.source)?;
            Ok(mount)
        }
        _ => Ok(mount),
    }
}

/// Reads `--tmpfs TARGET[:OPTIONS]`.
pub fn parse_tmpfs(text: &str) -> Result<Mount, ParseError> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let mut mount = Mount {
        kind: MountKind::Tmpfs,
        target: checked_target(text, target)?,
        options: options.split(',').filter(|option| !option.is_empty()).map(str::to_owned).collect(),
        ..Mount::default()
    };
    mount.read_only = mount.options.iter().any(|option| option == "ro");
    Ok(mount)
}

/// Resolves `source` against the absolute path `folder` and removes `.` components.
fn absolute(folder: &Path, source: &str) -> String {
    let joined = folder.join(source);
    std::path::absolute(&joined).unwrap_or(joined).to_string_lossy().into_owned()
}

fn checked_target(text: &str, target: &str) -> Result<String, ParseError> {
    if !target.starts_with('/') {
        return Err(ParseError::new(text, "the path inside the container must be absolute"));
    }
    if target.trim_end_matches('/').is_empty() {
        return Err(ParseError::new(text, "the container's root cannot be a mount point"));
    }
    Ok(target.to_owned())
}

/// Validates a volume name, which must be safe to use as a directory name.
fn checked_name(text: &str, name: &str) -> Result<String, ParseError> {
    let good = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let starts = name.bytes().next().is_none_or(|first| first.is_ascii_alphanumeric());
    if starts && name.len() <= 255 && name.bytes().all(good) {
        return Ok(name.to_owned());
    }
    Err(ParseError::new(text, "volume names allow only letters, digits, '_', '.', '-' (host paths start with / or .)"))
}

fn size(text: &str) -> Result<u64, ParseError> {
    parse_bytes(text).map_err(|error| ParseError::new(text, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: &str = "/home/ann";

    #[test]
    fn quoted_fields_may_contain_commas() {
        let mount = parse_mount("type=bind,\"src=/a,b\",dst=/c", HERE.as_ref()).unwrap();
        assert_eq!((mount.source.as_str(), mount.target.as_str()), ("/a,b", "/c"));
        assert_eq!(csv_fields("\"a\"\"b\",,c").unwrap(), ["a\"b", "", "c"]);
        assert!(parse_mount("type=bind,\"src=/a,dst=/c", HERE.as_ref()).is_err());
    }

    #[test]
    fn short_form_distinguishes_volumes_from_paths() {
        let mount = parse_volume("data:/d:ro", HERE.as_ref()).unwrap();
        assert_eq!((mount.kind, mount.source.as_str(), mount.read_only), (MountKind::Volume, "data", true));
        let mount = parse_volume("/h:/d:rshared,z", HERE.as_ref()).unwrap();
        assert_eq!((mount.kind, mount.create_source), (MountKind::Bind, true));
        assert_eq!(mount.options, ["rshared", "z"]);
        assert_eq!(parse_volume("/d", HERE.as_ref()).unwrap().source, "");
        for bad in ["", "/h:/d:O", "/h:/d:U", "a:b", ":/x", "a:/x:sideways", "a:/", "a:b:c:d", "-x:/d", "rel/dir:/d"] {
            assert!(parse_volume(bad, HERE.as_ref()).is_err(), "{bad}");
        }
    }

    #[test]
    fn long_form_rejects_unknown_keys_and_values() {
        let mount = parse_mount("type=tmpfs,dst=/t,tmpfs-size=1m,tmpfs-mode=1777", HERE.as_ref()).unwrap();
        assert_eq!(mount.all_options(), ["size=1048576", "mode=1777"]);
        let mount = parse_mount("type=bind,src=/a,target=/b,readonly", HERE.as_ref()).unwrap();
        assert!(mount.read_only && !mount.create_source);
        assert_eq!(parse_mount("type=bind,src=./a,dst=/b", HERE.as_ref()).unwrap().source, "/home/ann/a");
        for bad in [
            "type=bind,src=a,dst=/b",
            "type=magic,dst=/b",
            "type=volume",
            "dst=/x,colour=red",
            "type=tmpfs,src=/a,dst=/b",
        ] {
            assert!(parse_mount(bad, HERE.as_ref()).is_err(), "{bad}");
        }
    }
}
