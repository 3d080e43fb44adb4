//! The mechanisms that the features of a node share. A feature brings types and decisions, and
//! this crate follows its tables, runs its controllers and carries its calls to peers.

pub mod collector;
pub mod controller;
pub mod peers;
pub mod poll;
pub mod request_slots;
pub mod symptoms;
pub mod tables;
pub mod tasks;
