//! Tests `shoal build` and the tools that use it.

mod cache;
mod clients;
mod command;
mod compose;
mod copy;
mod export;
mod hostile;
mod language;
mod mesh;
mod oci_spec;
mod project;
mod run;
mod running;
mod sources;
mod store;
