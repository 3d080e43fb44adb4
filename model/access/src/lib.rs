//! Roles, principals, tokens and password hashes.

pub mod authorization;
pub mod caller;
pub mod directory;
mod message;
pub mod oidc;
pub mod password;
pub mod registry;
pub mod rights;
mod role;
pub mod session;
mod throttle;
pub mod token;

pub use caller::{Caller, Credential, Limit, Subject};
pub use message::Message;
pub use rights::{ProjectRole, Rights};
pub use role::Role;
pub use throttle::Throttle;
