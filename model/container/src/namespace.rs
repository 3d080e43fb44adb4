//! The values of `--network`, `--pid`, `--ipc`, `--uts`, `--cgroupns` and `--userns`.
//!
//! [`NamespaceMode`] and [`NetworkRef`] accept any text and print it back unchanged.

use crate::setting::SettingError;
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;

/// The prefix of a value that names another container.
const CONTAINER: &str = "container:";
/// Number of ids that `--userns auto` maps by default.
const AUTO_IDS: u32 = 65_536;

/// The PID, IPC, UTS or cgroup namespace of a container. Not every kind supports every mode.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub enum NamespaceMode {
    #[default]
    Unset,
    Private,
    Host,
    /// A private IPC namespace without `/dev/shm`.
    None,
    /// A private IPC namespace that other containers may join.
    Shareable,
    /// The namespace of the container with this name or id.
    Container(String),
    /// Any other text. The engine refuses to start such a container.
    Unknown(String),
}

impl NamespaceMode {
    /// Returns the name or id of the container whose namespace is joined.
    pub fn container(&self) -> Option<&str> {
        if let Self::Container(name) = self { Some(name) } else { None }
    }

    /// Returns `default` if the mode is unset.
    #[must_use]
    pub fn or(self, default: Self) -> Self {
        if self == Self::Unset { default } else { self }
    }
}

impl<S: AsRef<str>> From<S> for NamespaceMode {
    fn from(text: S) -> Self {
        match text.as_ref() {
            "" => Self::Unset,
            "private" => Self::Private,
            "host" => Self::Host,
            "none" => Self::None,
            "shareable" => Self::Shareable,
            text => joined(text).map_or_else(|| Self::Unknown(text.to_owned()), Self::Container),
        }
    }
}

impl fmt::Display for NamespaceMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unset => "",
            Self::Private => "private",
            Self::Host => "host",
            Self::None => "none",
            Self::Shareable => "shareable",
            Self::Container(name) => return write!(f, "{CONTAINER}{name}"),
            Self::Unknown(text) => text,
        })
    }
}

impl Serialize for NamespaceMode {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.collect_str(self)
    }
}

/// One value of `--network`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub enum NetworkRef {
    /// The network that a container gets without `--network`.
    Default,
    Host,
    /// A namespace with nothing but loopback.
    None,
    /// The namespace of the container with this name or id.
    Container(String),
    /// A network's name or id, or one of [`USER_NETWORKS`](crate::USER_NETWORKS) with its options.
    Named(String),
}

impl NetworkRef {
    /// Returns the name of the network, unless the value is a mode.
    pub fn name(&self) -> Option<&str> {
        if let Self::Named(name) = self { Some(name) } else { None }
    }

    /// Returns true for the modes that cannot be combined with a network.
    pub fn is_exclusive(&self) -> bool {
        matches!(self, Self::Host | Self::None | Self::Container(_))
    }
}

impl<S: AsRef<str>> From<S> for NetworkRef {
    fn from(text: S) -> Self {
        match text.as_ref() {
            "default" => Self::Default,
            "host" => Self::Host,
            "none" => Self::None,
            text => joined(text).map_or_else(|| Self::Named(text.to_owned()), Self::Container),
        }
    }
}

impl fmt::Display for NetworkRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Default => "default",
            Self::Host => "host",
            Self::None => "none",
            Self::Container(name) => return write!(f, "{CONTAINER}{name}"),
            Self::Named(name) => name,
        })
    }
}

impl Serialize for NetworkRef {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.collect_str(self)
    }
}

fn joined(text: &str) -> Option<String> {
    text.strip_prefix(CONTAINER).map(str::to_owned)
}

/// The user namespace of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserNamespace {
    Host,
    /// Maps a rootless user's id to itself. podman's options, such as `uid=`, are not applied.
    KeepId {
        has_options: bool,
    },
    /// Maps `size` ids to a range that no other container uses.
    Auto {
        size: u32,
    },
}

impl FromStr for UserNamespace {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        match text.split_once(':').unwrap_or((text, "")) {
            ("" | "host", _) => Ok(Self::Host),
            ("keep-id", _) => Ok(Self::KeepId { has_options: text.contains(':') }),
            ("auto", "") => Ok(Self::Auto { size: AUTO_IDS }),
            ("auto", options) => match options.strip_prefix("size=").map(str::parse) {
                Some(Ok(size)) => Ok(Self::Auto { size }),
                _ => Err(SettingError::UserNamespaceSize { text: text.to_owned() }),
            },
            (mode, _) => Err(SettingError::new("--userns", mode, "use host, auto or keep-id")),
        }
    }
}
