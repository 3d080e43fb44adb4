//! Benchmarks encryption against wireguard-go, and floating addresses against keepalived.
//!
//! Each part creates hosts on a bridge, in private network and mount namespaces.

mod address;
pub(super) mod lan;
mod throughput;

use super::figure::Figures;
use crate::shell::Result;

/// A part of the benchmark. Its first argument is true for `--quick`.
type Part = fn(bool, &mut Figures) -> Result<()>;

const PARTS: [(&str, Part); 3] =
    [("throughput", throughput::run), ("outage", address::outage), ("load", address::load)];

/// Runs the parts that `args` name, or all. `SHOAL_BIN_DIR` selects binaries that already exist.
pub(super) fn run(args: &[String]) -> Result<()> {
    let json = super::value(args, "--json");
    let is_flag = |arg: &str| ["--quick", "--json"].contains(&arg) || Some(arg) == json;
    let names: Vec<&str> = args.iter().map(String::as_str).filter(|arg| !is_flag(arg)).collect();
    if let Some(name) = names.iter().find(|name| PARTS.iter().all(|(part, _)| part != *name)) {
        return Err(format!("bench network has no part {name}; the parts are throughput, outage and load"));
    }
    if std::env::var_os("SHOAL_BIN_DIR").is_none() {
        crate::build::all()?;
    }
    // The download cannot happen after the isolation.
    crate::clients::wireguard_go()?;
    super::observe::isolate()?;
    let mut figures = Figures::default();
    for (_, part) in PARTS.iter().filter(|(name, _)| names.is_empty() || names.contains(name)) {
        part(args.iter().any(|arg| arg == "--quick"), &mut figures)?;
    }
    match json {
        Some(file) => std::fs::write(file, figures.json()?).map_err(|error| format!("failed to write {file}: {error}")),
        None => Ok(()),
    }
}
