//! A conformance suite for any OCI runtime.
//!
//! Usage: `cargo test -p integration --test runtime -- [--runtime PATH] [--table]`.
//!
//! Every case also passes with Debian's `runc` and, where it can run, `crun`, unless the case's
//! `differs` list explains why not. `--table` runs all three runtimes and prints one JSON line per
//! case, which `cargo xtask table runtime` turns into a table.

mod bad_input;
mod case;
mod cgroups;
mod details;
mod exec;
mod extras;
mod generated;
mod hooks;
mod hostile;
mod lifecycle;
mod mounts;
mod namespaces;
mod notify;
mod process;
mod runc_compat;
mod seccomp;
mod security;
mod subject;
mod terminal;
mod traced;

use case::Case;
use libtest_mimic::{Arguments, Failed, Trial};
use std::path::PathBuf;
use subject::Subject;

fn main() -> std::process::ExitCode {
    let (ours, libtest): (Vec<String>, Vec<String>) = split(std::env::args().collect());
    let arguments = Arguments::from_iter(libtest);
    let cases = all();
    if ours.iter().any(|arg| arg == "--table") {
        return table(&cases, arguments.filter.as_deref().unwrap_or_default());
    }
    if let Some(wanted) = generated(&ours) {
        return generated::compare(&wanted);
    }
    let path = ours
        .iter()
        .find_map(|arg| arg.strip_prefix("--runtime="))
        .map_or_else(integration::binaries::runtime, PathBuf::from);
    let subject = Subject::new(path);
    let trials = cases
        .into_iter()
        .map(|case| {
            let subject = subject.clone();
            let differs = case.differs_for(&subject.name).is_some();
            Trial::test(case.name, move || judge(&case, &subject).map_err(Failed::from)).with_ignored_flag(differs)
        })
        .collect();
    libtest_mimic::run(&arguments, trials).exit_code()
}

fn all() -> Vec<Case> {
    [
        lifecycle::CASES,
        process::CASES,
        namespaces::CASES,
        mounts::CASES,
        cgroups::CASES,
        seccomp::CASES,
        hooks::CASES,
        exec::CASES,
        terminal::CASES,
        notify::CASES,
        security::CASES,
        details::CASES,
        hostile::CASES,
        traced::CASES,
        bad_input::CASES,
        extras::CASES,
        runc_compat::CASES,
    ]
    .concat()
}

/// Parses the options for `--generated` mode, which runs random configurations with several
/// runtimes and compares the results. `--peer` selects the runtimes to compare shoal with; the
/// default is runc and crun.
fn generated(ours: &[String]) -> Option<generated::Generated> {
    let values = |name: &str| {
        let prefix = format!("{name}=");
        ours.iter().filter_map(move |arg| arg.strip_prefix(&prefix)).map(str::to_owned).collect::<Vec<_>>()
    };
    let number = |name: &str| values(name).first().and_then(|text| text.parse().ok());
    let count = number("--generated")?;
    let mut peers: Vec<PathBuf> = values("--peer").into_iter().map(PathBuf::from).collect();
    if peers.is_empty() {
        peers = ["runc", "crun"].map(|name| integration::binaries::tool(name, name)).to_vec();
    }
    let user = values("--user").first().and_then(|text| text.parse().ok());
    let ours = values("--runtime").first().map_or_else(integration::binaries::runtime, PathBuf::from);
    Some(generated::Generated { count, seed: number("--seed").unwrap_or(1), ours, peers, user })
}

/// Splits the arguments into this suite's own options and those for libtest.
fn split(args: Vec<String>) -> (Vec<String>, Vec<String>) {
    let mut ours = Vec::new();
    let mut libtest = Vec::new();
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--table" => ours.push(arg),
            "--runtime" | "--generated" | "--seed" | "--peer" | "--user" => {
                ours.push(format!("{arg}={}", args.next().unwrap_or_default()));
            }
            _ if arg.starts_with("--runtime=") => ours.push(arg),
            _ => libtest.push(arg),
        }
    }
    (ours, libtest)
}

fn judge(case: &Case, subject: &Subject) -> Result<(), String> {
    let judged = std::panic::catch_unwind(|| (case.check)(subject));
    judged.map_err(|panic| {
        panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
            .unwrap_or_else(|| "panicked".to_owned())
    })
}

/// Runs the test cases with runc, crun and shoal-runtime, and prints one JSON line per case. Each
/// line holds every runtime's failure message (`null` if it passed) and the case's list of expected
/// failures.
fn table(cases: &[Case], filter: &str) -> std::process::ExitCode {
    std::panic::set_hook(Box::new(|_| {}));
    let subjects = [
        Subject::new(integration::binaries::tool("runc", "runc")),
        Subject::new(integration::binaries::tool("crun", "crun")),
        Subject::new(integration::binaries::runtime()),
    ];
    let mut failed = 0;
    for case in cases.iter().filter(|case| case.name.contains(filter)) {
        let verdicts = subjects.each_ref().map(|subject| judge(case, subject).err());
        failed += usize::from(verdicts[2].is_some());
        let differs: Vec<_> =
            case.differs.iter().map(|(peer, why)| serde_json::json!({"peer": peer, "why": why})).collect();
        let [runc, crun, ours] = verdicts;
        println!(
            "{}",
            serde_json::json!({"case": case.name, "runc": runc, "crun": crun, "ours": ours, "differs": differs})
        );
    }
    if failed == 0 { std::process::ExitCode::SUCCESS } else { std::process::ExitCode::FAILURE }
}
