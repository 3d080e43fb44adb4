//! `shoal system doctor`: checks a host that needs no mesh.

use crate::commands::volume::backup::host::checks;
use crate::error::Error;
use crate::output::conditions::print_checks;
use engine::Engine;
use std::process::ExitCode;

/// Check this host's programs, disk and backups; exits with 1 if a check fails
#[derive(Debug, clap::Args)]
pub(crate) struct Args {}

pub(crate) fn run(engine: &Engine, _args: &Args) -> Result<ExitCode, Error> {
    let mut all = client::doctor::one_host(engine.roots());
    all.extend(checks(engine));
    print_checks(&all);
    let bad = all.iter().filter(|check| !check.ok).count();
    eprintln!("{} checks, {bad} bad", all.len());
    Ok(ExitCode::from(u8::from(bad > 0)))
}
