//! The process that a node starts to answer the build of another member.

use crate::commands::Global;
use crate::error::Error;
use std::io;

/// Answer the build of another member of the mesh, on stdin and stdout
#[derive(Debug, clap::Args)]
pub(crate) struct Args;

pub(crate) fn serve(global: &Global, _: &Args) -> Result<(), Error> {
    let engine = crate::commands::container::open(global)?;
    let platforms = || client::builders::own_platforms(engine.roots());
    builder::host::mesh::serve(&engine, &platforms, io::stdin(), io::stdout())?;
    Ok(())
}
