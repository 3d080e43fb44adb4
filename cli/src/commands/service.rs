//! The `service`, `node`, `stack`, `secret` and `config` commands.

pub(super) mod change;
mod container_flags;
pub(super) mod create;
pub(super) mod exec;
pub(super) mod explain;
pub(super) mod history;
pub(super) mod list;
pub(super) mod logs;
mod options;
pub(super) mod stats;
pub(super) mod wait;

use crate::error::Error;
use std::process::ExitCode;

/// Calls `act` for each name and prints its result. Continues after errors; returns the last error
/// and prints the earlier ones.
pub(crate) fn each(names: &[String], mut act: impl FnMut(&str) -> Result<String, Error>) -> Result<ExitCode, Error> {
    let mut failed: Option<Error> = None;
    for name in names {
        match act(name) {
            Ok(text) => println!("{text}"),
            Err(error) => {
                if let Some(before) = failed.replace(error) {
                    before.report();
                }
            }
        }
    }
    failed.map_or(Ok(ExitCode::SUCCESS), Err)
}
