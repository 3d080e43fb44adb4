//! The service scheduler: desired state, placement, reconciliation and routes.
//!
//! The crate is pure: time, randomness and ids are arguments, so one simulator can run a thousand
//! nodes from one seed. [`core::Core`] holds the decisions of one node. The crate `node` carries
//! them out.

pub mod compose;
pub mod conflict;
pub mod core;
pub mod exec;
pub mod health;
pub mod home;
pub mod instance;
pub mod mirror;
pub mod model;
pub mod place;
pub mod placeholder;
pub mod port;
pub mod presence;
pub mod random;
pub mod reconcile;
pub mod relocate;
pub mod rollout;
pub mod route;
pub mod service;
pub mod steward;
