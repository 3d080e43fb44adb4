//! The settings from which every registry client is made.

use super::Limits;
use super::client::Repository;
use super::config::{Config, ConfigError};
use super::transport::{Identity, Transport};
use super::{Result, auth};
use oci::Reference;
use std::path::Path;
use std::sync::Arc;

/// The configuration, credentials and limits for access to registries.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// Mirrors, certificates, and insecure and blocked registries.
    pub config: Config,
    /// The source of registry credentials.
    pub identity: Identity,
    /// Timeouts and transfer limits.
    pub limits: Limits,
}

impl Settings {
    /// Reads the host's configuration and uses its logins. A long-lived process calls this for each
    /// operation, so that it follows edits as a new command does.
    pub fn of_host(environment: impl Fn(&str) -> Option<String>) -> Result<Self, ConfigError> {
        let identity = Identity { files: auth::default_files(None, &environment), ..Identity::default() };
        Ok(Self { config: Config::load(&environment)?, identity, limits: Limits::default() })
    }

    /// Opens the repository of `reference` for reading. Processes that name the same image `store`
    /// share their knowledge of failed mirrors.
    pub fn reader(&self, reference: &Reference, store: Option<&Path>) -> Result<Repository> {
        Repository::open(self.transport(store), reference.registry(), reference.repository(), false)
    }

    /// Opens the repository of `reference` for writing.
    pub fn writer(&self, reference: &Reference) -> Result<Repository> {
        Repository::open(self.transport(None), reference.registry(), reference.repository(), true)
    }

    /// Checks that `registry` accepts the credentials.
    pub async fn check_login(&self, registry: &str) -> Result<()> {
        Repository::open(self.transport(None), registry, "", true)?.ping().await
    }

    /// Creates a transport. Repositories that share it share connections, tokens and bandwidth.
    pub fn transport(&self, store: Option<&Path>) -> Arc<Transport> {
        let transport = Transport::new(self.config.clone(), self.identity.clone(), self.limits);
        Arc::new(match store {
            Some(store) => transport.with_store(store),
            None => transport,
        })
    }
}
