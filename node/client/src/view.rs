//! The bodies of requests and responses.
//!
//! Readers see only the text that a type marks as public; see [`crate::public`].

mod accounts;
mod alerts;
mod backup_status;
mod capacity;
mod certificates;
mod cluster;
mod fleet;
mod forwarding;
mod locks;
mod mesh_backups;
mod networks;
mod notifications;
mod oidc;
mod panels;
mod proxy;
mod query;
mod quotas;
mod recovery;
mod registry;
mod routes;
mod secrets;
mod services;
mod sessions;
mod stacks;
mod standby;
mod templates;
mod volume_backups;

pub use self::accounts::*;
pub use self::alerts::*;
pub use self::backup_status::*;
pub use self::capacity::*;
pub use self::certificates::*;
pub use self::cluster::*;
pub use self::fleet::*;
pub use self::forwarding::*;
pub use self::locks::*;
pub use self::mesh_backups::*;
pub use self::networks::*;
pub use self::notifications::*;
pub use self::oidc::*;
pub use self::panels::*;
pub use self::proxy::*;
pub use self::query::*;
pub use self::quotas::*;
pub use self::recovery::*;
pub use self::registry::*;
pub use self::routes::*;
pub use self::secrets::*;
pub use self::services::*;
pub use self::sessions::*;
pub use self::stacks::*;
pub use self::standby::*;
pub use self::templates::*;
pub use self::volume_backups::*;
