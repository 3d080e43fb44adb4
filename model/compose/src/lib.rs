//! Reads compose files into a [`Project`], as docker compose 2.40 reads them.
//!
//! [`load`] finds the files, expands variables, merges overrides, follows `include` and `extends`,
//! fills in defaults and checks the result. It does not stop at the first problem: every error and
//! warning goes into a [`Report`], with file, line and column. [`Project::container`] then turns a
//! service into the configuration of a container.
//!
//! [`graph`], [`plan`] and [`readiness`] hold the decisions of `shoal compose up`: the order of
//! services, the containers to recreate, and whether a dependency is ready.
//!
//! The crate does no I/O. The caller passes the environment and a function that reads files.

mod check;
mod convert;
mod dotenv;
pub mod graph;
pub mod labels;
mod load;
pub mod model;
mod normalize;
mod options;
mod path;
pub mod plan;
mod print;
mod read;
pub mod readiness;
mod report;
mod select;
pub mod stack;
mod variable;

pub use convert::API_SOCKET;
pub use load::{ProjectNameError, check_project_name, documents, load};
pub use model::{Project, Service};
pub use options::{Environment, Options, ReadFile, STDIN};
pub use read::words::split_command;
pub use report::{Diagnostic, Report};
pub use select::SelectError;
pub use variable::{Variable, variables};
pub use yaml::Place;

#[cfg(test)]
mod tests;
