//! The trait through which the registry learns of its users and projects.

use crate::error::Refusal;
use access::Rights;
use access::registry::Settings;
use futures::future::BoxFuture;
use std::fmt::Debug;
use std::net::IpAddr;
use std::time::Duration;

/// The secret that a client presents.
#[derive(Clone, Copy)]
pub enum Credentials<'a> {
    Basic { name: &'a str, password: &'a str },
    Bearer(&'a str),
}

impl Debug for Credentials<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials")
    }
}

/// An authenticated client with its current rights.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    pub name: String,
    pub rights: Rights,
}

/// The parts of a project that concern the registry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Project {
    pub name: String,
    /// The time of its creation, in ms since 1970.
    pub created_ms: u64,
    /// Anyone may pull, even without an account.
    pub is_public: bool,
    /// The limit on the size of all its images.
    pub quota_bytes: Option<u64>,
    pub settings: Settings,
}

/// The users and projects of a registry. It asks on every request, so changes apply at once.
pub trait Accounts: Debug + Send + Sync {
    /// Returns true if it is certain that there is neither an account nor a project.
    fn is_empty(&self) -> bool;

    /// Returns true if clients should exchange their password for a token.
    fn issues_tokens(&self) -> bool;

    /// Checks credentials. The refusal has the status 401 for wrong ones and 429 for a guesser.
    fn authenticate<'a>(
        &'a self,
        credentials: Credentials<'a>,
        client: IpAddr,
    ) -> BoxFuture<'a, Result<Account, Refusal>>;

    /// Checks credentials, and returns a bearer token that stands for them for at most `ttl`.
    fn issue_token<'a>(
        &'a self,
        credentials: Credentials<'a>,
        client: IpAddr,
        ttl: Duration,
    ) -> BoxFuture<'a, Result<String, Refusal>>;

    /// Returns the project that owns a repository.
    fn project_of(&self, repository: &str) -> Option<Project>;

    /// Returns all projects.
    fn projects(&self) -> Vec<Project>;
}
