//! Tests `shoal build` and the tools that use it.

mod cache;
mod clients;
mod command;
mod compose;
mod copy;
mod emulation;
mod export;
mod hostile;
mod language;
mod oci_spec;
mod project;
mod run;
mod running;
mod sources;
mod store;
