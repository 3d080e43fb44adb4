//! Flags shared by commands that access a registry, and their conversion to client settings.

use crate::error::{Error, plain};
use crate::progress::Mode;
use crate::remote::caller;
use clap::{ArgAction, Args};
use image::policy::Policy;
use image::pull::PullOptions;
use image::remote::Settings;
use image::remote::auth::{self, Credentials};
pub(crate) use image::remote::environment;
use std::path::PathBuf;

const CREDS_VARIABLE: &str = "SHOAL_REGISTRY_CREDS";

/// Authentication and TLS flags for registry access.
#[derive(Debug, Args)]
pub(crate) struct RegistryArgs {
    /// Read credentials from this file [default: $REGISTRY_AUTH_FILE, Podman's auth.json,
    /// ~/.docker/config.json]
    #[arg(long, value_name = "FILE")]
    pub(crate) authfile: Option<PathBuf>,
    /// Credentials for the registry
    #[arg(long, value_name = "USER:PASSWORD", env = CREDS_VARIABLE, hide_env_values = true)]
    pub(crate) creds: Option<String>,
    /// Verify TLS certificates and require HTTPS (loopback registries may use HTTP)
    #[arg(long, value_name = "BOOL", default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    pub(crate) tls_verify: bool,
    /// Search this directory first for registry certificates and hosts.toml (DIR/HOST[:PORT]/…)
    #[arg(long, value_name = "DIR")]
    pub(crate) cert_dir: Option<PathBuf>,
}

/// Flags that control progress output.
#[derive(Debug, Args)]
pub(crate) struct ProgressArgs {
    /// Do not print progress
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Style of progress output
    #[arg(long, value_enum, default_value_t)]
    pub(crate) progress: Mode,
}

impl RegistryArgs {
    /// Loads the host's registry settings and applies these flags. Retries are reported on stderr.
    pub(crate) fn settings(&self) -> Result<Settings, Error> {
        let Settings { mut config, mut identity, mut limits } = Settings::of_host(environment)?;
        config.insecure = !self.tls_verify;
        if let Some(folder) = &self.cert_dir {
            config.certs_folder(folder);
        }
        match caller::logins() {
            // A remote client has read its own `--authfile`. Its logins come before this host's.
            Some(of_client) => identity.files.insert(0, of_client),
            None => identity.files = auth::default_files(self.authfile.as_deref(), environment),
        }
        identity.explicit = self.creds.as_deref().map(Credentials::from_pair);
        limits.on_delay = Some(|text| eprintln!("shoal: {}", plain(text)));
        Ok(Settings { config, identity, limits })
    }
}

/// Returns the options of a pull without flags: the host's registries, logins and policy.
pub(crate) fn default_pull_options() -> Result<PullOptions, Error> {
    let flags = RegistryArgs { authfile: None, creds: environment(CREDS_VARIABLE), tls_verify: true, cert_dir: None };
    Ok(PullOptions::new(flags.settings()?, policy(None)?))
}

/// Loads the signature policy from `explicit`, or the host's policy if no path is given.
pub(crate) fn policy(explicit: Option<&PathBuf>) -> Result<Option<Policy>, Error> {
    Ok(match explicit {
        Some(path) => Some(Policy::read(path)?),
        None => Policy::of_host(environment)?,
    })
}

/// Runs a future that transfers images.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> Result<T, Error> {
    image::remote::block_on(future).map_err(|error| Error::new(format!("failed to start the network runtime: {error}")))
}
