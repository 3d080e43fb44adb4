//! The mechanisms that the features of a node share. A feature brings types and decisions, and
//! this crate follows its tables, runs its controllers and carries its calls to peers.

mod clock;
pub mod collector;
pub mod controller;
pub mod journal;
pub mod keyed_locks;
pub mod party;
pub mod peers;
pub mod poll;
pub mod request_slots;
pub mod streams;
pub mod symptoms;
pub mod tables;
pub mod tasks;

pub use clock::Clock;
