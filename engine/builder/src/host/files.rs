//! Reads contexts and layers in place, and writes the layers of COPY, ADD and WORKDIR.
//!
//! A COPY has three phases. [`Tree::select`] lists its files and yields the digest for the cache
//! key. [`copy`] then decides in memory which paths the layer gets, and writes them in parallel.

mod archive;
mod content;
mod context;
pub(super) mod entry;
mod error;
mod export;
mod index;
mod layout;
mod manifest;
mod parallel;
mod select;
mod selection;
mod step;
mod stored;
#[cfg(test)]
mod tests;
mod view;
mod walk;
mod write;

pub(crate) use context::{Context, Contexts, read_ignore};
pub(crate) use error::is_changed;
pub(crate) use export::{file_digests, paths, write_directory, write_tar};
pub(crate) use select::Tree;
pub(crate) use selection::{Selection, Tally};
pub(crate) use step::{Target, bind_source, copy, workdir};
pub(crate) use view::View;
