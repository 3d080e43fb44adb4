//! `shoal inspect`: prints docker's inspect JSON of containers and other objects.

use crate::error::Error;
use docker::document::container::document;
use engine::{Engine, EngineError};
use serde_json::Value;
use std::process::ExitCode;

/// Show details of containers
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    common: ContainerArgs,
    /// Look up only objects of this type
    #[arg(long, value_name = "KIND", value_parser = ["container", "image", "network", "volume"])]
    r#type: Option<String>,
}

/// Show details of containers
#[derive(Debug, clap::Args)]
pub(crate) struct ContainerArgs {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Include the disk usage of containers
    #[arg(short, long)]
    size: bool,
    /// Names or IDs of the objects to inspect
    #[arg(required = true)]
    names: Vec<String>,
}

pub(crate) fn run(engine: &Engine, args: &Args) -> Result<ExitCode, Error> {
    show(engine, &args.common, args.r#type.as_deref())
}

pub(crate) fn containers(engine: &Engine, args: &ContainerArgs) -> Result<ExitCode, Error> {
    show(engine, args, Some("container"))
}

fn show(engine: &Engine, args: &ContainerArgs, kind: Option<&str>) -> Result<ExitCode, Error> {
    crate::output::inspect(&args.names, args.format.as_deref(), &|name| one(engine, name, args, kind))
}

fn one(engine: &Engine, name: &str, args: &ContainerArgs, kind: Option<&str>) -> Result<Value, Error> {
    if kind.is_none_or(|kind| kind == "container") {
        match engine.find(name) {
            Ok(container) => return Ok(document(engine, &container, args.size)),
            Err(EngineError::NoSuchContainer { .. }) if kind.is_none() => {}
            Err(error) => return Err(Error::from(error)),
        }
    }
    if kind.is_none_or(|kind| kind == "network")
        && let Ok(network) = docker::document::network::Entry::find(engine, name)
    {
        return Ok(network.inspect(engine)?);
    }
    if kind.is_none_or(|kind| kind == "image")
        && let Ok(store) = engine.images()
        && let Ok(image) = store.find(name)
    {
        return crate::commands::image::show::document(&store, &image);
    }
    if kind.is_none_or(|kind| kind == "volume") {
        match engine.volumes().find(name) {
            Ok(volume) => return Ok(docker::document::volume::inspect(&engine.volumes(), &volume)),
            Err(engine::volume::Error::NotFound { .. }) => {}
            Err(error) => return Err(Error::from(error)),
        }
    }
    Err(Error::new(format!("no such object: {name}")))
}
