//! The service scheduler: desired state, placement, reconciliation and routes.
//!
//! The crate does no I/O. Time, randomness and ids are passed in, so a simulator can run a thousand
//! nodes deterministically. [`core::Core`] makes the decisions for one node, and the crate
//! `services` carries them out.

pub mod autoscale;
pub mod condition;
pub mod conflict;
pub mod core;
pub mod discovery;
pub mod disruption;
pub mod failure;
pub mod fair;
pub mod fairness;
pub mod generic_resource;
pub mod health;
pub mod home;
pub mod instance;
pub mod lease;
pub mod one_off;
pub mod place;
pub mod placeholder;
pub mod preempt;
pub mod presence;
pub mod quota;
pub mod reconcile;
pub mod release;
pub mod relocate;
pub mod rollout;
pub mod schedule;
pub mod steward;
pub mod trial;
pub mod volume_wait;
pub mod workload;
