//! Runs compose projects on one host, and migrates from Docker.
//!
//! An operation acts on a [`Session`], which comes from compose files or from the labels of
//! existing containers. `up` is [`converge::run`], which creates containers, followed by
//! [`order::start`] or [`foreground::run`]. They work on independent services in parallel.
//!
//! The crate prints nothing. It sends each [`Event`] to a [`Frontend`].

pub mod build;
pub mod converge;
pub mod down;
mod error;
pub mod foreground;
mod frontend;
pub mod images;
pub mod lifecycle;
mod lock;
pub mod logs;
mod member;
pub mod migrate;
pub mod one_off;
pub mod order;
mod parallel;
mod progress;
mod resources;
mod session;
mod source;
mod template;
pub mod watch;

pub use error::{Error, ErrorKind};
pub use frontend::{Event, Frontend, Object};
pub use member::Member;
pub use progress::Progress;
pub use session::{Host, OneOffs, Session, Timeout};
pub use source::{Hook, Policy, Source};
pub use template::{config_hash, in_file_terms};

#[cfg(test)]
mod tests;
