//! The place in which the rows of the directory are kept.

use access::Role;
use access::directory::{Refusal, Rows, Write};
use futures::future::BoxFuture;
use std::fmt::Debug;

/// The reason why the directory was not read or changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The disk or the mesh failed. The text is a whole message.
    #[error("{0}")]
    Failed(String),
}

/// A valid token of `shoal mesh token create --api`.
#[derive(Debug, Clone)]
pub struct ApiGrant {
    pub role: Role,
    /// The hash of the secret.
    pub verifier: String,
}

/// A key-value store for the rows of the directory.
pub trait Store: Debug + Send + Sync {
    /// Reads all rows.
    fn load(&self) -> BoxFuture<'_, Result<Rows, StoreError>>;

    /// Makes the writes durable, in their order. The caller holds the [lock](Self::lock).
    fn write(&self, writes: Vec<Write>) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Keeps other processes from writing until the result is dropped. Fails if this store cannot
    /// be written.
    fn lock(&self) -> BoxFuture<'_, Result<Box<dyn Send + Sync>, StoreError>>;

    /// Returns all rows if they have changed since the last call. It runs on every request. A store
    /// without it must call [`crate::Identity::refresh`] after each change.
    fn poll(&self) -> Option<Result<Rows, StoreError>> {
        None
    }

    /// Finds an API token by its id, unless it has expired or was revoked.
    fn api_token<'a>(&'a self, _id: &'a str) -> BoxFuture<'a, Option<ApiGrant>> {
        Box::pin(async { None })
    }
}
