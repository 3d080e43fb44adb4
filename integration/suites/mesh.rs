//! End-to-end tests of a three-host mesh, with real processes and kernel networking.
//!
//! Covers joining and leaving, replicated keys, service routing, DNS, image transfer between peers,
//! node failures and updates under load.

#[path = "mesh/corpus.rs"]
mod corpus;
#[path = "mesh/data.rs"]
mod data;
#[path = "mesh/disks.rs"]
mod disks;
#[path = "mesh/faults.rs"]
mod faults;
#[path = "mesh/health.rs"]
mod health;
#[path = "mesh/homes.rs"]
mod homes;
#[path = "mesh/hosts.rs"]
mod hosts;
#[path = "mesh/isolation.rs"]
mod isolation;
#[path = "mesh/jobs.rs"]
mod jobs;
#[path = "mesh/lifecycle.rs"]
mod lifecycle;
#[path = "mesh/load.rs"]
mod load;
#[path = "mesh/logs.rs"]
mod logs;
#[path = "mesh/mirrors.rs"]
mod mirrors;
#[path = "mesh/openapi.rs"]
mod openapi;
#[path = "mesh/options.rs"]
mod options;
#[path = "mesh/paths.rs"]
mod paths;
#[path = "mesh/recovery.rs"]
mod recovery;
#[path = "mesh/releases.rs"]
mod releases;
#[path = "mesh/rig.rs"]
mod rig;
#[path = "mesh/secrets.rs"]
mod secrets;
#[path = "mesh/services.rs"]
mod services;
#[path = "mesh/spread.rs"]
mod spread;
#[path = "mesh/stacks.rs"]
mod stacks;
#[path = "mesh/trust.rs"]
mod trust;
#[path = "mesh/volumes.rs"]
mod volumes;
