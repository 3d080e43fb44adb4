//! Converts an app's labels. Those of marathon-lb become routes and published ports.

use super::ports::Port;
use crate::file::{push, set};
use crate::input::Field;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const PREFIX: &str = "HAPROXY_";

/// The labels of one port that have not been converted yet, without their prefix.
type Labels<'a> = BTreeMap<&'a str, Field<'a>>;

pub(super) fn convert(labels: &Field<'_>, ports: &[Port<'_>], service: &mut Value) {
    let mut by_port: Vec<Labels<'_>> = vec![Labels::new(); ports.len()];
    let mut has_group = false;
    for (key, label) in labels.entries() {
        let Some(setting) = key.strip_prefix(PREFIX) else {
            service["deploy"]["labels"][key] = label.text().unwrap_or_default().into();
            continue;
        };
        let indexed = setting.split_once('_').and_then(|(index, name)| Some((index.parse::<usize>().ok()?, name)));
        match indexed {
            Some((index, name)) if index < ports.len() => drop(by_port[index].insert(name, label)),
            Some((index, _)) => label.omit(format!("not carried over: the app has no port with the index {index}")),
            None if setting == "GROUP" => has_group = group(&label),
            None if setting.starts_with("DEPLOYMENT_") => label.omit("use a blue-green rollout: x-mesh.rollout"),
            None => label.omit("not carried over; see the options of `shoal route create`"),
        }
    }
    for (port, mut labels) in ports.iter().zip(by_port) {
        let has_group = labels.remove("GROUP").map_or(has_group, |label| group(&label));
        let is_enabled = labels.remove("ENABLED").and_then(|label| label.flag()) != Some(false);
        if has_group && is_enabled {
            expose(port, &mut labels, service);
        } else {
            if let Some(number) = port.service.filter(|number| port.host != Some(*number)) {
                port.field.note(format!(
                    "no load balancer offered service port {number}, so it is not published; if clients outside the \
                     mesh need it, add {number}:{} to `ports`",
                    port.target
                ));
            }
            labels
                .values()
                .for_each(|label| label.omit("not carried over: the port is in no HAPROXY_GROUP, or disabled"));
        }
    }
}

/// Returns true if the label names a group of load balancers.
fn group(label: &Field<'_>) -> bool {
    let name = label.text();
    if name.as_ref().is_some_and(|name| name != "external") {
        label.note("every node serves the routes and ports; limit their clients with allow_ip or a firewall");
    }
    name.is_some()
}

/// Publishes a port and adds its route, as far as that opens no access that was restricted.
fn expose(port: &Port<'_>, labels: &mut Labels<'_>, service: &mut Value) {
    let is_restricted = labels.keys().any(|name| name.contains("AUTH") || name.contains("ALLOWED_ACL"));
    let is_limited = is_restricted || labels.contains_key("BIND_ADDR") || labels.contains_key("SSL_CERT");
    let published = labels.remove("PORT").and_then(|label| label.integer()).or(port.service);
    let route = route(port, labels);
    match published.filter(|number| port.host != Some(*number)) {
        Some(number) if is_limited => {
            port.field.note(format!("port {number} is not published: that would bypass its restrictions or its TLS"));
        }
        Some(number) => port.publish(number, "ingress", service),
        None if route.is_none() && port.host.is_none() => {
            port.field.note(format!("Marathon chose its service port; add NUMBER:{} to `ports`", port.target));
        }
        None => {}
    }
    match (route, labels.keys().any(|name| name.contains("AUTH"))) {
        (Some(_), true) => port.field.note("its route is left out, because it needs a login; add it with basic_auth"),
        (Some(route), false) => push(service, "x-mesh.routes", route),
        (None, _) => {}
    }
    for (name, label) in labels {
        label.omit(match *name {
            "SSL_CERT" => "shoal obtains certificates itself; for your own, use `shoal route cert create`",
            _ => "not carried over; see the options of `shoal route create`",
        });
    }
}

/// Returns the route of a port that has virtual hosts, and removes the labels that it uses.
fn route(port: &Port<'_>, labels: &mut Labels<'_>) -> Option<Value> {
    if labels.get("MODE").is_some_and(|mode| mode.peek() == "tcp") && !labels.contains_key("VHOST") {
        labels.remove("MODE")?.text();
    }
    let hosts = labels.remove("VHOST")?.text()?;
    let words = |text: &str| -> Value { text.split([',', ' ']).filter(|word| !word.is_empty()).collect() };
    let mut route = json!({"host": words(&hosts), "port": port.target});
    let mut flag = |name: &str| labels.remove(name).and_then(|label| label.flag()) == Some(true);
    set(&mut route, "tls", if flag("REDIRECT_TO_HTTPS") { "auto" } else { "optional" });
    set(&mut route, "sticky", flag("STICKY").then_some("cookie"));
    if flag("USE_HSTS") {
        push(&mut route, "response_header", "Strict-Transport-Security: max-age=15768000");
    }
    let mut take = |name: &str, convert: &dyn Fn(&str) -> Option<Value>| {
        let value = convert(labels.get(name)?.peek().as_str()?)?;
        labels.remove(name)?.text().map(|_| value)
    };
    let path = |text: &str| Some(text.trim_start_matches("-i ").trim()).filter(|it| !it.contains(' ')).map(Value::from);
    set(&mut route, "path", take("PATH", &path));
    let prefix = route["path"].as_str().unwrap_or_default().trim_end_matches('/').to_owned();
    let strips = |text: &str| (!prefix.is_empty() && text.trim_end_matches('/') == prefix).then(|| true.into());
    set(&mut route, "strip_prefix", take("HTTP_BACKEND_PROXYPASS_PATH", &strips));
    set(&mut route, "balance", take("BALANCE", &|text| balance(text).map(Value::from)));
    set(&mut route, "allow_ip", take("BACKEND_NETWORK_ALLOWED_ACL", &|text| Some(words(text))));
    take("MODE", &|text| (text == "http").then_some(Value::Null));
    Some(route)
}

fn balance(algorithm: &str) -> Option<&'static str> {
    match algorithm {
        "roundrobin" | "static-rr" => Some("round_robin"),
        "leastconn" => Some("least_conn"),
        "source" => Some("hash:address"),
        "uri" => Some("hash:path"),
        _ => None,
    }
}
