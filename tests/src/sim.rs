//! A deterministic simulator that runs the production node and scheduler state machines in virtual
//! time. It uses no sockets or threads, so a seed always replays identically.

pub mod checks;
pub mod figures;
pub mod inject;
pub mod monitor;
pub mod net;
pub mod old_image;
pub mod placing;
pub mod random;
pub mod scale;
pub mod services;
pub mod swim;
pub mod world;

pub use world::{Bug, Fault, World};
