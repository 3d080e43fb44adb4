//! `cargo xtask corpus [FOLDER]`: compares `shoal compose config` with `docker compose config` on
//! every compose file below a folder, or on the public corpus.
//!
//! A file counts as understood if both programs print the same project, or both refuse the file.

use crate::clients::{COMPOSE, docker_compose};
use crate::shell::{self, Result};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The share of files, in percent, that must be understood.
const GOAL_PERCENT: usize = 95;

const SAME: &str = "both print the same project";
const REFUSED: &str = "both refuse the file";

pub(crate) fn run(args: &[String]) -> Result<()> {
    let folder = match args {
        [] => public()?,
        [folder] => std::path::absolute(folder).map_err(|error| format!("{folder}: {error}"))?,
        _ => return Err("corpus takes at most one folder of compose files".into()),
    };
    let mut files = Vec::new();
    collect(&folder, &mut files)?;
    files.sort();
    let docker = docker_compose()?;
    let shoal = shell::bin_dir().join("shoal");
    let mut reasons: BTreeMap<String, Vec<&Path>> = BTreeMap::new();
    for file in &files {
        let theirs = config(&docker, &[], file)?;
        let ours = config(&shoal, &["compose"], file)?;
        reasons.entry(reason(theirs, ours)).or_default().push(file);
    }
    println!("{:>5}  REASON", "FILES");
    for (reason, files) in &reasons {
        println!("{:>5}  {reason}", files.len());
        for file in files.iter().filter(|_| reason != SAME && reason != REFUSED) {
            println!("         {}", file.display());
        }
    }
    let understood: usize = [SAME, REFUSED].iter().filter_map(|reason| reasons.get(*reason)).map(Vec::len).sum();
    let percent = (understood * 100).checked_div(files.len()).ok_or("the folder has no YAML files")?;
    let summary = format!("{understood} of {} files understood as by {COMPOSE}", files.len());
    println!("corpus: {summary}: {percent} % (goal: {GOAL_PERCENT} %)");
    if percent >= GOAL_PERCENT { Ok(()) } else { Err(format!("only {summary}")) }
}

/// Fetches the missing files of the public corpus, and returns its folder: `SHOAL_CORPUS`, or else
/// `target/corpus`.
pub(crate) fn public() -> Result<PathBuf> {
    let folder = std::env::var_os("SHOAL_CORPUS").map_or_else(|| shell::target().join("corpus"), PathBuf::from);
    shell::run("integration/corpus/fetch", &[&folder])?;
    Ok(shell::top().join(folder))
}

fn collect(folder: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    let entries = std::fs::read_dir(folder).map_err(|error| format!("read {}: {error}", folder.display()))?;
    for path in entries.flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            collect(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "yml" || extension == "yaml") {
            files.push(path);
        }
    }
    Ok(())
}

/// The project that a program printed, or the last line of its error message.
type Answer = std::result::Result<Value, String>;

/// Runs `config` on `file`, in the file's folder and with a fixed environment.
fn config(program: &Path, words: &[&str], file: &Path) -> Result<Answer> {
    let folder = file.parent().unwrap_or(file);
    let mut command = Command::new(program);
    command.args(words).arg("-f").arg(file).arg("config").current_dir(folder);
    command.env_clear().env("HOME", "/home/user").env("PWD", folder);
    let output = command.output().map_err(|error| format!("{}: {error}", program.display()))?;
    let message = String::from_utf8_lossy(&output.stderr).trim().lines().last().unwrap_or_default().to_owned();
    match output.status.code() {
        Some(0) => yaml::from_str(&String::from_utf8_lossy(&output.stdout)).map(Ok).map_err(|error| error.to_string()),
        Some(1 | 15) => Ok(Err(message)),
        // A crash or a usage error is not a refusal of the file.
        _ => Err(format!("{}: {}: {message}", shell::line(&command), output.status)),
    }
}

fn reason(theirs: Answer, ours: Answer) -> String {
    match (theirs, ours) {
        (Err(_), Err(_)) => REFUSED.to_owned(),
        (Err(message), Ok(_)) => format!("only docker compose refuses: {message}"),
        (Ok(_), Err(message)) => format!("only shoal refuses: {message}"),
        (Ok(theirs), Ok(ours)) => {
            difference(&theirs, &ours).map_or_else(|| SAME.to_owned(), |path| format!("differ at {path}"))
        }
    }
}

/// Returns the path to the first difference between two values, followed by both values there.
fn difference(theirs: &Value, ours: &Value) -> Option<String> {
    match (theirs, ours) {
        _ if theirs == ours => None,
        (Value::Object(left), Value::Object(right)) => {
            let keys: BTreeSet<&String> = left.keys().chain(right.keys()).collect();
            keys.into_iter().find_map(|key| match (left.get(key), right.get(key)) {
                (Some(theirs), Some(ours)) => Some(format!(".{key}{}", difference(theirs, ours)?)),
                (Some(_), None) => Some(format!(".{key}: only docker compose prints it")),
                (None, _) => Some(format!(".{key}: only shoal prints it")),
            })
        }
        _ => Some(format!(": docker compose {theirs}, shoal {ours}")),
    }
}
