//! `shoal build`, and the parts that it shares with `bake` and `compose build`.

pub(super) mod about;
pub(super) mod bake;
pub(super) mod cache;
mod call;
mod flags;
mod interrupt;
pub(crate) mod plugin;
pub(crate) mod progress;
pub(crate) mod session;

use crate::commands::Global;
use crate::error::Error;
use builder::host::Built;
use builder::host::batch::Job;
use builder::request::Output;
use progress::Mode;
use session::Session;
use std::path::PathBuf;
use std::process::ExitCode;

/// Build an image from a Dockerfile
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub(crate) struct Args {
    #[command(flatten)]
    request: flags::Flags,
    /// Print only the image's ID
    #[arg(short, long)]
    quiet: bool,
    /// Write the image's ID to this file
    #[arg(long, value_name = "FILE")]
    iidfile: Option<PathBuf>,
    /// Write the image's names and digests to this file, as JSON
    #[arg(long, value_name = "FILE")]
    metadata_file: Option<PathBuf>,
    #[command(flatten)]
    call: call::Flags,
    #[command(flatten)]
    session: session::Flags,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    session::require_local()?;
    let call = args.call.parse()?;
    let job = Job::new("", args.request.request().map_err(|error| error.code(2))?);
    let mode = match args.session.progress {
        _ if args.quiet => Mode::Quiet,
        // The shell needs the terminal for itself.
        Mode::Auto | Mode::Tty if job.request.run.shell_on_failure => Mode::Plain,
        mode => mode,
    };
    if let Some(call) = call {
        return call.run(&args.session.start(global, call::progress(mode))?, &job);
    }
    if let Some(path) = &args.iidfile {
        if !job.request.makes_image() {
            return Err(Error::new("--iidfile needs an output that is an image").hint("add --load").code(2));
        }
        // A failed build must not leave the ID of an earlier one.
        if path.symlink_metadata().is_ok_and(|found| found.is_file()) {
            std::fs::remove_file(path).ok();
        }
    }
    let uses_stdout = job.request.outputs.iter().any(Output::is_stdout);
    let session: Session = args.session.start(global, mode)?;
    let is_index = job.request.platforms.len() > 1;
    let Built { image_id, sent, metadata } = session.build(&[job])?.pop().unwrap_or_default();
    // As with buildx, scripts use the ID of an index as its digest in the registry.
    let image_id = sent.filter(|_| is_index).map(|index| index.digest).or(image_id);
    if let Some(path) = &args.metadata_file {
        session::write_text(path, &serde_json::to_string_pretty(&metadata)?)?;
    }
    if let Some((path, id)) = args.iidfile.as_ref().zip(image_id) {
        session::write_text(path, &id.to_string())?;
    }
    if let Some(id) = image_id.filter(|_| mode == Mode::Quiet && !uses_stdout) {
        println!("{id}");
    }
    Ok(ExitCode::SUCCESS)
}
