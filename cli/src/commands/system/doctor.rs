//! `shoal system doctor`: checks a host that needs no mesh.

use crate::commands::volume::backup::host::checks;
use crate::doctor::Check;
use crate::error::Error;
use crate::output::conditions::print_checks;
use engine::Engine;
use scheduler::workload::LABEL_INSTANCE;
use std::process::ExitCode;

/// Check this host's programs, disk, packet filters, containers and backups; exits with 1 if a
/// check fails
#[derive(Debug, clap::Args)]
pub(crate) struct Args {}

pub(crate) fn run(engine: &Engine, _args: &Args) -> Result<ExitCode, Error> {
    let mut all = crate::doctor::one_host(engine.roots());
    all.push(filters(engine));
    all.extend(links(engine));
    all.extend(probes(engine));
    all.extend(crate::output::conditions::host_firewall(engine));
    all.extend(checks(engine));
    all.extend(crate::output::conditions::routing_block(engine));
    all.extend(down_containers(engine));
    print_checks(&all);
    let bad = all.iter().filter(|check| !check.ok).count();
    eprintln!("{} checks, {bad} bad", all.len());
    Ok(ExitCode::from(u8::from(bad > 0)))
}

fn links(engine: &Engine) -> Vec<Check> {
    let networks = engine.networks();
    let mut broken = networks.broken_links().unwrap_or_else(|error| vec![error.to_string()]);
    if networks.has_stale_mesh_table() {
        broken.push("table inet shoal-mesh comes from a saved ruleset, and takes the ports of its services".to_owned());
    }
    let broken = broken.into_iter().map(|what| (what, "repair it: shoal network reload".to_owned()));
    let conflicts = networks.recurring_repairs().into_iter().chain(networks.dhcpcd_conflict());
    let conflicts = conflicts.map(|advice| (advice.cause, advice.remedy));
    broken.chain(conflicts).map(|(what, hint)| Check { ok: false, what, hint: Some(hint) }).collect()
}

fn probes(engine: &Engine) -> Vec<Check> {
    let is_replica = |id: &str| engine.load(id).is_ok_and(|own| own.record.label(LABEL_INSTANCE).is_some());
    let Some(failures) = engine.networks().probe(is_replica) else { return Vec::new() };
    if failures.is_empty() {
        return vec![Check { ok: true, what: "no probe from the containers' side is lost".to_owned(), hint: None }];
    }
    failures.into_iter().map(|advice| Check { ok: false, what: advice.cause, hint: Some(advice.remedy) }).collect()
}

fn filters(engine: &Engine) -> Check {
    let bad = |what: String| Check { ok: false, what, hint: Some("restore them: shoal network reload".to_owned()) };
    match engine.networks().missing_filters() {
        Ok(missing) if missing.is_empty() => {
            Check { ok: true, what: "no packet filter is missing".to_owned(), hint: None }
        }
        Ok(missing) => bad(format!("packet filters are missing: {}", missing.join(", "))),
        Err(error) => bad(format!("packet filters may be missing: {error}")),
    }
}

fn down_containers(engine: &Engine) -> Vec<Check> {
    let containers = match engine.all() {
        Ok((containers, _)) => containers,
        Err(error) => return vec![Check { ok: false, what: format!("containers may be down: {error}"), hint: None }],
    };
    let check = |container: &engine::Container| {
        let name = container.name();
        let hint = if container.abandoned || container.monitored {
            format!("remove the cause, and shoal tries again; or end the attempts: shoal stop {name}")
        } else {
            format!("start it: shoal start {name}")
        };
        let what = format!("container {name} is down despite its restart policy: {}", container.state.error);
        Check { ok: false, what, hint: Some(hint) }
    };
    containers.iter().filter(|container| engine::boot::is_down(container)).map(check).collect()
}
