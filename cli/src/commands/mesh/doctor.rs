//! `shoal mesh doctor`: checks this host, and prints the health conditions of the whole mesh.

use super::saved_settings::SavedSettings;
use crate::commands::Global;
use crate::commands::connection::{HostFlag, roots};
use crate::doctor::{Check, diagnose};
use crate::error::Error;
use crate::output::conditions;
use crate::output::listing::{Form, print_document};
use clap::Args;
use engine::{Engine, Roots};
use std::process::ExitCode;
use std::time::Duration;

/// Time limit for reading local files. The node reports a disk that takes longer.
const DISK_PATIENCE: Duration = Duration::from_secs(3);

/// Check this host and show the health conditions of the whole mesh
///
/// Exits with 1 if a check fails, if a service is not served as specified, or if the state of a
/// node is unknown. `shoal status` shows missing backups and other risks.
#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Form::Table)]
    output: Form,
    #[command(flatten)]
    at: HostFlag,
}

/// Runs all checks. Returns exit code 1 if one fails or the mesh has a problem.
pub(crate) fn run(global: &Global, doctor: &Doctor) -> Result<ExitCode, Error> {
    let roots = roots(global)?;
    let mut diagnosis = diagnose(&doctor.at.client(global)?, &roots)?;
    diagnosis.checks.extend(conditions::routing_block(&Engine::open_existing(&roots)));
    diagnosis.checks.extend(conditions::host_firewall(&Engine::open_existing(&roots)));
    diagnosis.checks.extend(from_disk(&roots));
    let failed = diagnosis.checks.iter().filter(|check| !check.ok).map(|check| check.what.clone());
    let problems = diagnosis.conditions.iter().filter(|condition| condition.is_problem()).map(conditions::line);
    let found: Vec<String> = failed.chain(problems).collect();
    match doctor.output {
        Form::Table => {
            conditions::print_checks(&diagnosis.checks);
            diagnosis.conditions.iter().for_each(|condition| println!("{}", conditions::block(condition)));
        }
        Form::Name => found.iter().for_each(|line| println!("{line}")),
        form => print_document(form, &diagnosis)?,
    }
    eprintln!(
        "{} checks, {} bad; `shoal status` shows the risks",
        diagnosis.checks.len() + diagnosis.conditions.len(),
        found.len()
    );
    Ok(if found.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Checks the node's own ports, and the backups of containers that belong to no service, unless the
/// data disk stalls.
fn from_disk(roots: &Roots) -> Vec<Check> {
    let (done, checks) = std::sync::mpsc::sync_channel(1);
    let engine = Engine::open_existing(roots);
    std::thread::spawn(move || {
        let settings = SavedSettings::load(&engine.roots().data.join("mesh")).ok();
        let _ = done.send((settings, crate::commands::volume::backup::host::checks(&engine)));
    });
    let (settings, backups) = checks.recv_timeout(DISK_PATIENCE).unwrap_or_default();
    let closed = settings.iter().flat_map(SavedSettings::closed_ports);
    closed.map(conditions::note).chain(backups).collect()
}
