//! Converts health and readiness checks. A service has one check by command, and one over the
//! network.

use super::ports::Port;
use crate::file::set;
use crate::input::Field;
use crate::task::{script, seconds};
use serde_json::{Value, json};

/// The time for which Marathon ignores a new task's failures, and for which shoal's updates wait.
const GRACE_SECONDS: f64 = 300.0;
const TAKEN: &str = "not carried over: a service has only one such check; combine them in `healthcheck`";

pub(super) fn convert(app: &Field<'_>, ports: &[Port<'_>], service: &mut Value) {
    for check in app.get("readinessChecks").items() {
        match service.pointer("/x-mesh/ready") {
            Some(_) => check.omit(TAKEN),
            None => set(service, "x-mesh.ready", readiness(&check, ports)),
        }
    }
    for check in app.get("healthChecks").items() {
        let protocol = check.get("protocol").text().unwrap_or_else(|| "HTTP".to_owned());
        match protocol.trim_start_matches("MESOS_") {
            "COMMAND" if service.get("healthcheck").is_none() => set(service, "healthcheck", command(&check)),
            kind @ ("HTTP" | "HTTPS" | "TCP") if service.pointer("/x-mesh/ready").is_none() => {
                set(service, "x-mesh.ready", network(&check, kind, ports));
                let grace = check.get("gracePeriodSeconds").number().filter(|grace| *grace > GRACE_SECONDS);
                set(service, "x-mesh.update_deadline", grace.map(seconds));
            }
            "COMMAND" | "HTTP" | "HTTPS" | "TCP" => check.omit(TAKEN),
            _ => check.omit("not carried over: unknown protocol; write a `healthcheck`"),
        }
        check.omit_unless("delaySeconds", 15, "the first check does not wait; early failures do no harm");
        check.omit_unless("ipProtocol", "IPv4", "checks use IPv4; let the program listen there");
        check.omit_unless("ignoreHttp1xx", false, "a check waits for the final status; nothing to set");
    }
}

fn readiness(check: &Field<'_>, ports: &[Port<'_>]) -> Option<Value> {
    let name = check.get("portName").text().unwrap_or_else(|| "http-api".to_owned());
    let Some(port) = ports.iter().find(|port| port.name.as_ref() == Some(&name)) else {
        check.omit(format!("not carried over: the app has no port {name}; write x-mesh.ready by hand"));
        return None;
    };
    check.ignore(&["name"]);
    check.omit_unless("preserveLastResponse", false, "`shoal service explain` shows why the check fails");
    let listed = check.get("httpStatusCodesForReady");
    let mut codes: Vec<u16> = listed.items().iter().filter_map(Field::integer).collect();
    codes.sort_unstable();
    let status = match codes[..] {
        [] => "200".to_owned(),
        [only] => only.to_string(),
        [first, .., last] => format!("{first}-{last}"),
    };
    if codes.windows(2).any(|pair| pair[1] - pair[0] > 1) {
        listed.note(format!("a check takes one range, so all of {status} pass; narrow it if needed"));
    }
    let protocol = check.get("protocol").text().unwrap_or_else(|| "HTTP".to_owned());
    let mut ready = probe(check, &protocol, port.target, &status);
    timing(check, 30.0, 10.0, &mut ready);
    Some(ready)
}

fn command(check: &Field<'_>) -> Option<Value> {
    let given = check.get("command");
    let Some(line) = script(&if given.peek().is_object() { given.get("value") } else { given }) else {
        check.omit("not carried over: it has no command");
        return None;
    };
    let mut health = json!({"test": ["CMD-SHELL", line]});
    timing(check, 60.0, 20.0, &mut health);
    set(&mut health, "start_period", seconds(check.get("gracePeriodSeconds").number().unwrap_or(GRACE_SECONDS)));
    let failures = check.get("maxConsecutiveFailures");
    match failures.integer::<u32>() {
        Some(0) => failures.note("a failing healthcheck restarts the replica; to avoid that, use x-mesh.ready.cmd"),
        count => set(&mut health, "retries", count),
    }
    Some(health)
}

fn network(check: &Field<'_>, protocol: &str, ports: &[Port<'_>]) -> Option<Value> {
    let index = check.get("portIndex").integer::<usize>().unwrap_or(0);
    let Some(port) = check.get("port").integer().or_else(|| Some(ports.get(index)?.target)) else {
        check.omit(format!("not carried over: the app has no port with the index {index}; write x-mesh.ready by hand"));
        return None;
    };
    let mut ready = probe(check, protocol, port, "200-399");
    timing(check, 60.0, 20.0, &mut ready);
    let failures = check.get("maxConsecutiveFailures").integer::<u32>().unwrap_or(3);
    if failures > 0 {
        set(&mut ready, "failure", failures);
        check.note("a failing replica gets no traffic, but is not restarted; for that, add a `healthcheck` command");
    }
    Some(ready)
}

fn probe(check: &Field<'_>, protocol: &str, port: u16, status: &str) -> Value {
    if protocol == "HTTP" {
        let path = check.get("path").text().unwrap_or_default();
        return json!({"http": {"path": format!("/{}", path.trim_start_matches('/')), "port": port, "status": status}});
    }
    if protocol != "TCP" {
        check.get("protocol").note("the check only connects to the port; for more, add a `healthcheck` command");
    }
    check.omit_unless("path", "/", "a check that only connects has no path");
    json!({"tcp": {"port": port}})
}

/// Copies the interval and the timeout, with Marathon's defaults.
fn timing(check: &Field<'_>, interval: f64, timeout: f64, converted: &mut Value) {
    set(converted, "interval", seconds(check.get("intervalSeconds").number().unwrap_or(interval)));
    set(converted, "timeout", seconds(check.get("timeoutSeconds").number().unwrap_or(timeout)));
}
