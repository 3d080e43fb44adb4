//! Prints health conditions. Every status command uses these functions.

use crate::doctor::Check;
use container::{HostPort, Protocol};
use kernel::time::now_ms;
use network::host::{Delivery, HostFirewall, ProxyPorts, port_advice};
use scheduler::condition::{Condition, Severity};
use std::time::Duration;
use text::quantity::show_duration;

/// Formats a condition as one line with its subject and cause.
pub(crate) fn line(condition: &Condition) -> String {
    format!("{}: {}", condition.subject, condition.cause)
}

/// Formats a condition as three lines: the cause, the remedy, and its kind, age and services.
pub(crate) fn block(condition: &Condition) -> String {
    let Condition { kind, severity, remedy, since_ms, affects, caused_by, .. } = condition;
    let mark = match severity {
        Severity::Info => "note",
        Severity::Unknown => "??? ",
        Severity::Warning | Severity::Critical => "BAD ",
    };
    let age = show_duration(Duration::from_secs(now_ms().saturating_sub(*since_ms) / 1_000));
    let others: Vec<&str> =
        affects.iter().map(String::as_str).filter(|name| **name != condition.subject.name).collect();
    let relation = match caused_by {
        Some(root) => format!(", caused by {} of {}", root.kind, root.subject),
        None if others.is_empty() => String::new(),
        None => format!(", affects {}", others.join(", ")),
    };
    format!("{mark} {}\n     hint: {remedy}\n     {kind} ({severity}) for {age}{relation}", line(condition))
}

/// Formats the column `HEALTH`: the kind of the most severe condition, or `ok`.
pub(crate) fn cell(conditions: &[Condition]) -> String {
    match conditions {
        [] => "ok".to_owned(),
        [first, ..] if first.is_problem() => first.kind.to_string(),
        [first, ..] => format!("ok ({})", first.kind),
    }
}

/// Prints the checks of a `doctor` command.
pub(crate) fn print_checks(checks: &[Check]) {
    for check in checks {
        let mark = match (check.ok, &check.hint) {
            (true, None) => "ok  ",
            (true, Some(_)) => "note",
            (false, _) => "BAD ",
        };
        println!("{mark} {}", check.what);
        if let Some(hint) = &check.hint {
            println!("     hint: {hint}");
        }
    }
}

/// Reports that the host does not route. That is the default, so the check passes.
pub(crate) fn routing_block(engine: &engine::Engine) -> Option<Check> {
    engine.networks().routing_block().map(|what| Check { ok: true, what, hint: None })
}

/// Checks the exceptions in the host's firewall, and says how it treats published and proxied
/// ports.
pub(crate) fn host_firewall(engine: &engine::Engine) -> Vec<Check> {
    let good = |what: String| Check { ok: true, what, hint: None };
    let bad = |what: String| Check {
        ok: false,
        what,
        hint: Some("update them: shoal network reload --host-firewall".to_owned()),
    };
    let exceptions = HostFirewall::find().map(|firewall| match firewall.has_exceptions() {
        Ok(true) => good("the host's firewall lacks no exception for containers".to_owned()),
        Ok(false) => bad("the exceptions for containers in the host's firewall are out of date".to_owned()),
        Err(error) => bad(format!("the exceptions for containers may be missing: {error}")),
    });
    let mut ports = match engine.networks().published_ports() {
        Ok(ports) => ports,
        Err(error) => {
            return exceptions
                .into_iter()
                .chain([good(format!("the published ports were not checked: {error}"))])
                .collect();
        }
    };
    let of_proxy = ProxyPorts::read(&engine.roots().run).all.into_iter().map(|port| HostPort::any(port, Protocol::Tcp));
    let of_proxy = Vec::from_iter(of_proxy.filter(|port| !ports.iter().any(|(own, _)| own.overlaps(port))));
    ports.extend(host::listening::held(&of_proxy, &[]).iter().map(|own| (own.port, Delivery::Local)));
    let zone = HostFirewall::find().and_then(|firewall| firewall.zone_advice());
    exceptions.into_iter().chain(zone.into_iter().chain(port_advice(ports)).map(note)).collect()
}

/// Makes a note of advice. The administrator may want it as it is, so no check fails.
pub(crate) fn note(advice: network::Advice) -> Check {
    Check { ok: true, what: advice.cause, hint: Some(advice.remedy) }
}
