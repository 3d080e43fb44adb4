//! The process that a node starts to answer the build of another member.

use crate::error::Error;
use std::io;

/// Answer the build of another member of the mesh, on stdin and stdout
#[derive(Debug, clap::Args)]
pub(crate) struct Args;

pub(crate) fn serve(engine: &engine::Engine, _: &Args) -> Result<(), Error> {
    let platforms = || client::builders::own_platforms(engine.roots());
    builder::host::mesh::serve(engine, &platforms, io::stdin(), io::stdout())?;
    Ok(())
}
