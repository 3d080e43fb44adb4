//! Safe wrappers around Linux system calls and netlink.
//!
//! This crate contains no policy, runs no initialization code and depends on no other workspace
//! crate, so that the small helper binaries can link it.

pub mod boot;
pub mod checksum;
pub mod child;
pub mod deadline;
pub mod descriptor;
pub mod file;
pub mod heap;
pub mod machine;
pub mod memory;
pub mod mount;
pub mod netlink;
pub mod nftables;
pub mod parallel;
pub mod poll;
pub mod process;
pub mod random;
pub mod readlink;
pub mod seccomp;
pub mod socket;
pub mod sync;
pub mod tap;
pub mod terminal;
pub mod time;
pub mod trace;
pub mod user;
