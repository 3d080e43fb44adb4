//! Runs compose files, unedited, with stand-in images.
//!
//! CI runs the projects in `integration/corpus`. The ignored tests run the public files that
//! `public.tsv` there lists. `cargo xtask soak corpus` fetches those into the folder
//! `SHOAL_CORPUS`, and selects some with `SHOAL_CORPUS_FILES` and `SHOAL_CORPUS_ONLY`.

mod applications;
mod project;
mod stand_in;
mod swarm;
mod traefik;

use integration::{Cmd, Outcome};
use serde_json::Value;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// The number of files that run at the same time. They mostly wait for health checks.
const WORKERS: usize = 3;

/// The result of a step. The error is the reason that the table shows.
type Checked<T> = Result<T, String>;

/// Returns the folder of the projects that belong to this repository.
fn own_folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")
}

/// Returns the folder of the public files, with a subfolder `OWNER+REPOSITORY` for each project.
fn public_folder() -> PathBuf {
    std::env::var_os("SHOAL_CORPUS").expect("`cargo xtask soak corpus` sets SHOAL_CORPUS").into()
}

/// Runs `check` on each of the `files` that the environment selects, and prints one row for each.
/// `describe` returns the text for a file that passed. A panic fails only the file that caused it.
fn check_each<T: Send>(
    files: &[&str],
    check: impl Fn(&str) -> Checked<T> + Sync,
    describe: fn(&T) -> String,
) -> Vec<Checked<T>> {
    let count = std::env::var("SHOAL_CORPUS_FILES").map_or(1, |count| count.parse().expect("the count is a number"));
    let only = std::env::var("SHOAL_CORPUS_ONLY").unwrap_or_default();
    let width = files.iter().map(|file| file.len()).max().unwrap_or_default();
    println!("\n{:6}  {:width$}  DETAILS", "RESULT", "FILE");
    let row = |file: &&str| {
        let result = catch_unwind(AssertUnwindSafe(|| check(file)));
        let result = result.unwrap_or_else(|_| Err("the test panicked, see above".to_owned()));
        match &result {
            Ok(passed) => println!("{:6}  {file:width$}  {}", "ok", describe(passed)),
            Err(reason) => println!("{:6}  {file:width$}  {}", "FAILED", reason.trim().replace('\n', "\n        ")),
        }
        result
    };
    let queue = Mutex::new(files.iter().filter(|file| file.contains(&only)).take(count));
    let next = || queue.lock().expect("no thread panics while it holds the lock").next();
    std::thread::scope(|scope| {
        let workers = [(); WORKERS].map(|()| scope.spawn(|| std::iter::from_fn(next).map(row).collect::<Vec<_>>()));
        workers.into_iter().flat_map(|worker| worker.join().expect("panics are caught")).collect()
    })
}

/// Runs a command and returns its output, or its error messages if it fails.
fn output(command: &Cmd) -> Checked<String> {
    let outcome = command.attempt()?;
    if outcome.status.success() { Ok(outcome.stdout) } else { Err(errors(&outcome)) }
}

/// Runs a command that prints JSON.
fn json(command: &Cmd) -> Checked<Value> {
    serde_json::from_str(&output(command)?).map_err(|error| format!("{}: {error}", command.line()))
}

/// Returns the last lines of a failed command's error output, without warnings.
fn errors(outcome: &Outcome) -> String {
    let lines: Vec<&str> = outcome.stderr.lines().filter(|line| !line.starts_with("WARNING:")).collect();
    lines[lines.len().saturating_sub(6)..].join("\n")
}

/// Returns the entries of a JSON object. A missing value has none.
fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// Returns the items of a JSON array. A missing value has none.
fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Returns a JSON string. A missing value is empty.
fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
