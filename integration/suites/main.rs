//! All integration suites except `runtime`. They share one program, so that their fixtures are
//! compiled and linked once.
//!
//! To run one suite: `cargo test -p integration --test suites engine::`.

mod api;
mod backups;
mod build;
mod clients;
mod compose;
mod consul;
mod contract;
mod crash;
mod dist;
mod docs;
mod doctor;
mod dropin;
mod earlier_build;
mod edge;
mod engine;
mod labels;
mod layers;
mod locks;
mod membership;
mod mesh;
mod network;
mod nfs;
mod observe;
mod operator;
mod page;
mod production;
mod registry;
mod remote;
mod rootless;
mod routes;
mod systemd;
mod teams;
mod upgrade;
mod vm;
