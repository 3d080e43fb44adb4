//! `shoal-backup`, which writes and reads backups.

use std::process::ExitCode;

const USAGE: &str = "\
Writes and reads repositories in restic's format. `shoal backup create` and nodes start it.

Usage: shoal-backup < REQUEST

It reads one request in JSON, and prints events and the result as lines of JSON.";

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    match &arguments[..] {
        [flag] if flag == "--version" || flag == "-V" => println!("shoal-backup {}", env!("CARGO_PKG_VERSION")),
        [flag] if flag == "--help" || flag == "-h" => println!("{USAGE}"),
        [] if restic::serve() => {}
        [] => return ExitCode::FAILURE,
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}
