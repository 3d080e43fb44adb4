//! `run --batch ID=BUNDLE…`: starts many detached containers from one process.
//!
//! Prints one JSON line per container in input order: `{"id":…,"pid":…}` or `{"id":…,"error":…}`. A
//! container that fails is cleaned up and does not affect the others. The exit code is 1 if any
//! failed.

use super::create::{Flags, detached, prepare};
use super::{Context, Failure};
use serde::Serialize;
use std::io::Read;

/// The JSON output line for one container.
#[derive(Debug, Serialize)]
struct Line<'a> {
    id: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pid: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// Maximum number of bytes read from stdin: enough for 10,000 containers with 1 KiB paths.
const INPUT_LEN_MAX: u64 = 10 << 20;

/// Starts every container listed in `flags.batch` and returns the exit code.
pub(crate) fn run(context: &Context<'_>, flags: &Flags) -> Result<u8, Failure> {
    for (given, flag) in [
        (flags.bundle.is_some(), "--bundle"),
        (flags.console_socket.is_some(), "--console-socket"),
        (flags.pidfd_socket.is_some(), "--pidfd-socket"),
        (flags.pid_file.is_some(), "--pid-file"),
        (flags.plan, "--plan"),
        (flags.keep, "--keep"),
    ] {
        if given {
            return Err(Failure::usage(format!(
                "{flag} applies to a single container and cannot be used with --batch"
            )));
        }
    }
    let words = words(flags.batch.clone().unwrap_or_default())?;
    if words.is_empty() {
        return Err(Failure::usage("--batch requires ID=BUNDLE arguments, or - to read them from stdin"));
    }
    let mut code = 0;
    for word in &words {
        let id = word.split_once('=').map_or(word.as_str(), |(id, _)| id);
        let line = match one(context, flags, word) {
            Ok(pid) => Line { id, pid: Some(pid), error: None },
            Err(failure) => {
                code = 1;
                Line { id, pid: None, error: Some(failure.error) }
            }
        };
        println!("{}", serde_json::to_string(&line)?);
    }
    Ok(code)
}

fn words(given: Vec<String>) -> Result<Vec<String>, Failure> {
    if given != ["-"] {
        return Ok(given);
    }
    let mut text = String::new();
    let mut input = std::io::stdin().lock().take(INPUT_LEN_MAX);
    input
        .read_to_string(&mut text)
        .map_err(|cause| Failure::usage(format!("read the batch: {}", runtime::error::words(&cause))))?;
    Ok(text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect())
}

fn one(context: &Context<'_>, flags: &Flags, word: &str) -> Result<i32, Failure> {
    let request = flags.batch_request(context, word)?;
    let prepared = prepare(context, &request)?;
    detached(context, &request, &prepared)
}
