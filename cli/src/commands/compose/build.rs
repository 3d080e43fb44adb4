//! `compose build`.

use super::console;
use super::lifecycle::Services;
use crate::commands::Global;
use crate::commands::build::progress::Mode;
use crate::commands::build::session;
use crate::error::Error;
use builder::host::batch::Job;
use project::build;
use std::process::ExitCode;

/// Build the images of services
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Also build the images of the services that the named ones depend on
    #[arg(long)]
    with_dependencies: bool,
    /// Print only errors
    #[arg(short, long)]
    quiet: bool,
    /// Style of progress output
    #[arg(long, value_enum, hide = true)]
    progress: Option<Mode>,
    #[command(flatten)]
    overrides: Overrides,
    #[command(flatten)]
    names: Services,
}

/// Flags that apply on top of each `build` section.
#[derive(Debug, clap::Args)]
#[group(id = "build-overrides")]
struct Overrides {
    /// Set a build argument; without a value, it comes from the environment
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// Run every step even if the cache has its result
    #[arg(long)]
    no_cache: bool,
    /// Ask the registry for newer base images
    #[arg(long)]
    pull: bool,
    /// Upload the images of services that have `image`
    #[arg(long)]
    push: bool,
    /// Offer an ssh agent or keys to the steps (`default` is $SSH_AUTH_SOCK)
    #[arg(long, value_name = "ID[=PATH]")]
    ssh: Vec<String>,
    /// Memory limit of each step
    #[arg(short, long, value_name = "BYTES", value_parser = text::quantity::parse_bytes)]
    memory: Option<u64>,
    /// Attach a record of how each image was built
    #[arg(long, value_name = "BOOL|mode=MODE")]
    provenance: Option<String>,
    /// Attach an SPDX list of each image's packages
    #[arg(long, value_name = "BOOL")]
    sbom: Option<String>,
    /// Check the Dockerfiles instead of building
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    _builder: session::BuilderFlag,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let session = console::load(global, &args.names.services)?;
    let graph = session.selection(&args.names.services, !args.with_dependencies);
    let project = &session.files()?.project;
    let names: Vec<&str> = graph.services().filter(|name| project.services[*name].build.is_some()).collect();
    if names.is_empty() {
        if !args.quiet {
            eprintln!("No services to build");
        }
        return Ok(ExitCode::SUCCESS);
    }
    let Overrides { build_arg, no_cache, pull, push, ssh, memory, provenance, sbom, check: _, _builder } =
        &args.overrides;
    let overrides = build::Overrides {
        args: build_arg,
        no_cache: *no_cache,
        pull: *pull,
        push: *push,
        ssh,
        memory: *memory,
        provenance: provenance.as_deref(),
        sbom: sbom.as_deref(),
        for_containers: false,
    };
    let jobs = build::jobs(&session, &names, &overrides)?;
    let mode = args.progress.filter(|_| !args.quiet).unwrap_or_else(|| console::build_mode(global, args.quiet));
    if args.overrides.check {
        return check(&console::builder(global, mode)?, &jobs);
    }
    let progress = session.progress.quiet_if(matches!(mode, Mode::None | Mode::Quiet));
    build::step(&progress, &jobs, || console::builder(global, mode)?.build(&jobs).map(drop))?;
    Ok(ExitCode::SUCCESS)
}

fn check(builder: &session::Session, jobs: &[Job]) -> Result<ExitCode, Error> {
    let mut count = 0;
    for job in jobs {
        count += builder.inspect(job, builder::Builder::check)?.0.len();
    }
    println!("Check complete, {count} warnings found.");
    Ok(if count == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
