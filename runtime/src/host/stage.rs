//! The setup steps that the parent and child processes run to create a container.

pub mod become_process;
mod confine;
pub mod init;
pub mod parent;
pub mod streams;
pub mod tree;
mod views;
