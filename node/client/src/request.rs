//! The requests of the API, one type for each endpoint.
//!
//! These declarations are the only description of the endpoints. The client, the server's router,
//! the permission check and the OpenAPI document are derived from them. `endpoint.rs` explains the
//! syntax.

mod accounts;
mod alerts;
mod cluster;
mod connections;
mod fleet;
mod forwarding;
mod locks;
mod mesh_backups;
mod networks;
mod notifications;
mod oidc;
mod panels;
mod quotas;
mod registry;
mod resources;
mod risks;
mod routes;
mod services;
mod storage;
mod templates;
mod volume_backups;

pub use self::accounts::*;
pub use self::alerts::*;
pub use self::cluster::*;
pub use self::connections::*;
pub use self::fleet::*;
pub use self::forwarding::*;
pub use self::locks::*;
pub use self::mesh_backups::*;
pub use self::networks::*;
pub use self::notifications::*;
pub use self::oidc::*;
pub use self::panels::*;
pub use self::quotas::*;
pub use self::registry::*;
pub use self::resources::*;
pub use self::risks::*;
pub use self::routes::*;
pub use self::services::*;
pub use self::storage::*;
pub use self::templates::*;
pub use self::volume_backups::*;
