//! End-to-end tests of a three-host mesh, with real processes and kernel networking.
//!
//! Covers joining and leaving, replicated keys, service routing, DNS, image transfer between peers,
//! node failures and updates under load.

mod corpus;
mod data;
pub(crate) mod disks;
mod faults;
mod health;
mod homes;
mod hosts;
mod isolation;
mod jobs;
mod lifecycle;
mod load;
mod logs;
mod mirrors;
mod networks;
mod old_state;
mod openapi;
mod options;
mod paths;
mod recovery;
mod releases;
mod removal;
pub(crate) mod rig;
mod schedules;
mod secrets;
mod services;
mod sharing;
mod spread;
mod stack_plans;
mod stack_releases;
mod stacks;
mod status;
mod transfers;
mod trust;
mod volumes;
