//! The description of a build. The command line, bake, compose and the Docker API all produce it.

mod options;

pub use options::attestation;

use crate::error::BuildError;
use crate::graph::Network;
use container::{Limits, Ulimit};
use image::layer::compression::Compression;
use oci::{Platform, Reference};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// One build. The default builds the `Dockerfile` of the current directory into the store.
#[derive(Debug, Clone, Default)]
pub struct Request {
    pub context: Source,
    pub dockerfile: DockerfileSource,
    pub named_contexts: BTreeMap<String, Source>,
    pub args: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub target: Option<String>,
    /// Empty means the host's platform. Several platforms make an index.
    pub platforms: Vec<Platform>,
    pub no_cache: bool,
    /// The stages to which `no_cache` applies on its own.
    pub no_cache_stages: Vec<String>,
    /// Ask the registry for base images even if the store has them.
    pub pull: bool,
    /// The images that the same command has just built. `pull` does not apply to them.
    pub just_built: Vec<Reference>,
    pub run: RunSettings,
    pub tags: Vec<Reference>,
    /// Empty means one [`Output::Image`] without a push.
    pub outputs: Vec<Output>,
    pub export: ExportSettings,
    pub cache_from: Vec<CacheLocation>,
    pub cache_to: Vec<CacheExport>,
    pub provenance: Option<Detail>,
    /// Attach an SPDX list of the image's packages.
    pub sbom: bool,
    /// Values of `--annotation`: `[LEVEL,…:]KEY=VALUE`.
    pub annotations: Vec<String>,
}

impl Request {
    /// Returns true if an output is an image.
    #[must_use]
    pub fn makes_image(&self) -> bool {
        let is_image =
            |output: &Output| !matches!(output, Output::Local { .. } | Output::Tar { .. } | Output::CacheOnly);
        self.outputs.is_empty() || self.outputs.iter().any(is_image)
    }

    /// Returns true if the build puts an image with its tags into the store.
    #[must_use]
    pub fn stores_image(&self) -> bool {
        self.outputs.is_empty() || self.outputs.iter().any(|output| matches!(output, Output::Image { .. }))
    }

    /// Returns the build argument `SOURCE_DATE_EPOCH`, in seconds since 1970.
    pub fn epoch(&self) -> Result<Option<i64>, BuildError> {
        let Some(text) = self.args.get("SOURCE_DATE_EPOCH").filter(|text| !text.is_empty()) else { return Ok(None) };
        let invalid = || BuildError::invalid(format!("SOURCE_DATE_EPOCH must be seconds since 1970, not {text:?}"));
        text.parse().ok().filter(|seconds| *seconds >= 0).map(Some).ok_or_else(invalid)
    }

    /// Returns the latest time that a file in a new layer or in an output may have.
    pub fn file_epoch(&self) -> Result<Option<i64>, BuildError> {
        Ok(self.epoch()?.filter(|_| self.export.rewrite_timestamp != Some(false)))
    }
}

/// The location of a context.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    Directory(PathBuf),
    /// Standard input: a tar archive or a Dockerfile.
    Stdin,
    /// A local tar archive, which may be compressed.
    Archive(PathBuf),
    /// A tar archive or a Dockerfile at an HTTP address.
    Url(String),
    Git(String),
    /// `docker-image://REFERENCE`.
    Image(String),
    /// `oci-layout://PATH[:TAG][@DIGEST]`.
    Layout(String),
}

impl Default for Source {
    fn default() -> Self {
        Self::Directory(PathBuf::from("."))
    }
}

/// The location of the Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum DockerfileSource {
    /// `Dockerfile`, `dockerfile` or `Containerfile` in the context.
    #[default]
    Default,
    /// A path on the host if the context is a directory, and otherwise a path in the context.
    Path(PathBuf),
    Text(String),
}

/// Settings for every RUN step.
#[derive(Debug, Clone, Default)]
pub struct RunSettings {
    pub secrets: BTreeMap<String, SecretSource>,
    /// The agent socket or key files of each id. An empty list means `$SSH_AUTH_SOCK`.
    pub ssh: BTreeMap<String, Vec<PathBuf>>,
    /// The network of steps that name none.
    pub network: Network,
    /// The network of this host, or `container:NAME`, that replaces the default network.
    pub network_name: Option<String>,
    /// Lets a step change its own `/etc/hosts` and `/etc/resolv.conf`, as the classic builder does.
    pub has_writable_hosts: bool,
    /// Entries for `/etc/hosts` as `NAME:ADDRESS`.
    pub extra_hosts: Vec<String>,
    pub ulimits: Vec<Ulimit>,
    /// The size of `/dev/shm` in bytes.
    pub shm_size: Option<u64>,
    pub limits: Limits,
    /// The values of `--allow`.
    pub entitlements: Vec<Entitlement>,
    /// Open a shell on the terminal in a step that failed.
    pub shell_on_failure: bool,
}

/// A privilege that a Dockerfile gets only if the user allows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum_macros::Display, strum_macros::EnumString)]
pub enum Entitlement {
    #[strum(serialize = "network.host")]
    NetworkHost,
    #[strum(serialize = "security.insecure")]
    SecurityInsecure,
    #[strum(serialize = "device")]
    Device,
}

/// The location of a secret's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretSource {
    File(PathBuf),
    Env(String),
    /// The value itself, such as a variable of a compose project's `.env`.
    Value(String),
}

/// A destination for the result. The path `-` means standard output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// An image in the store, named by [`Request::tags`].
    Image {
        push: bool,
    },
    /// The files of the result in a directory.
    Local {
        destination: PathBuf,
    },
    /// The files of the result in a tar archive.
    Tar {
        destination: PathBuf,
    },
    Oci {
        destination: PathBuf,
        tar: bool,
    },
    Docker {
        destination: PathBuf,
    },
    CacheOnly,
}

impl Output {
    /// Returns true if the output is an archive on standard output.
    #[must_use]
    pub fn is_stdout(&self) -> bool {
        self.destination().is_some_and(|path| path.as_os_str() == "-")
    }

    /// Returns the file or directory that the output writes.
    #[must_use]
    pub fn destination(&self) -> Option<&Path> {
        match self {
            Self::Local { destination }
            | Self::Tar { destination }
            | Self::Oci { destination, .. }
            | Self::Docker { destination } => Some(destination),
            Self::Image { .. } | Self::CacheOnly => None,
        }
    }
}

/// The options of `--output` and `--cache-to` that apply to all outputs of a build.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExportSettings {
    /// The compression of new layers that leave the store.
    pub compression: Option<Compression>,
    pub compression_level: Option<u8>,
    /// Also convert the layers of base images to `compression`.
    pub force_compression: bool,
    /// `Some(false)` keeps the times of files that are later than `SOURCE_DATE_EPOCH`.
    pub rewrite_timestamp: Option<bool>,
    /// `Some(false)` asks for docker's media types.
    pub oci_media_types: Option<bool>,
    /// Push to the repositories of the tags without setting a tag there.
    pub push_by_digest: bool,
    /// Push without verifying the registry's certificate, or over HTTP.
    pub insecure: bool,
    /// The caches in registries that are read and written in that way.
    pub insecure_caches: Vec<Reference>,
    /// Give each platform a subdirectory in file outputs. That is the default for several.
    pub platform_split: Option<bool>,
    /// Only warn if a cache cannot be exported.
    pub ignore_cache_errors: bool,
}

/// The location of an exported cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CacheLocation {
    Registry(Reference),
    Local(PathBuf),
    /// In the configuration of the built image.
    Inline,
}

/// A value of `--cache-to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheExport {
    pub location: CacheLocation,
    /// [`Detail::Max`] includes the layers of all stages.
    pub mode: Detail,
}

/// The `mode` of a cache export or of provenance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    Min,
    Max,
}
