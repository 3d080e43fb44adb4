//! Stores accounts and projects, and authenticates callers.

mod authentication;
pub mod file;
mod handle;
pub mod oidc;
mod oidc_sessions;
mod passwords;
mod registry;
mod store;

pub use authentication::{Credentials, Issued, LOGIN_LIFETIME};
pub use handle::{Edit, Identity};
pub use passwords::AuthError;
pub use store::{ApiGrant, Store, StoreError};
