//! Converts an app's network and ports, in the formats before and since Marathon 1.5.
//!
//! Every replica gets its own address, so a port that Marathon chose at random gets a fixed number.

use crate::file::{push, set};
use crate::input::Field;
use serde_json::{Value, json};
use service::check_alias;

/// The first of the numbers for ports that Marathon would choose.
const FIRST_CHOSEN: u16 = 8080;

/// One port of an app. Labels and checks refer to it by its index.
pub(super) struct Port<'a> {
    pub(super) field: Field<'a>,
    pub(super) name: Option<String>,
    /// The port on which the container listens.
    pub(super) target: u16,
    /// The port on the replica's node.
    pub(super) host: Option<u16>,
    /// The port on which a load balancer would offer the app.
    pub(super) service: Option<u16>,
    pub(super) protocols: Vec<String>,
}

pub(super) fn convert<'a>(app: &Field<'a>, id: &[String], service: &mut Value) -> Vec<Port<'a>> {
    let container = app.get("container");
    let mut mappings = container.get("portMappings").items();
    if mappings.is_empty() {
        mappings = container.get("docker").get("portMappings").items();
    }
    let is_on_host = is_on_host(app) && mappings.is_empty();
    let mut ports: Vec<Port<'a>> = if mappings.is_empty() {
        definitions(app, is_on_host)
    } else {
        // Marathon derives these fields from the mappings.
        app.ignore(&["ports", "portDefinitions", "requirePorts"]);
        mappings.iter().map(mapping).collect()
    };
    if is_on_host && ports.is_empty() {
        set(service, "network_mode", "host");
        return ports;
    }
    if is_on_host && ports.iter().any(|port| port.host.is_none()) {
        app.note("it used the host's network, and now has its own address; let it listen on $PORT0, or add `ports`");
    }
    let reversed: Vec<&str> = id.iter().rev().map(String::as_str).collect();
    alias(format!("{}.marathon.mesos", reversed.join("-")), service);
    let text = app.peek().to_string();
    for index in 0..ports.len() {
        let is_chosen = ports[index].target == 0;
        if is_chosen {
            let is_free = |number: &u16| ports.iter().all(|port| port.target != *number);
            ports[index].target = (FIRST_CHOSEN..u16::MAX).find(is_free).unwrap_or(FIRST_CHOSEN);
        }
        let port = &ports[index];
        let named = port.name.as_ref().map(|name| format!("PORT_{}", name.to_ascii_uppercase()));
        for variable in
            [Some(format!("PORT{index}")), (index == 0).then(|| "PORT".to_owned()), named].into_iter().flatten()
        {
            let is_used = is_on_host || is_chosen || text.contains(&variable);
            if is_used && service.get("environment").is_none_or(|set| set[&variable].is_null()) {
                service["environment"][variable] = port.target.to_string().into();
            }
        }
        if let Some(host) = port.host {
            port.publish(host, "host", service);
        }
        port.labels(service);
    }
    ports
}

impl Port<'_> {
    /// Publishes the port as `published`, in the mode `host` or `ingress`.
    pub(super) fn publish(&self, published: u16, mode: &str, service: &mut Value) {
        for protocol in &self.protocols {
            let entry = json!({"target": self.target, "published": published, "protocol": protocol, "mode": mode});
            push(service, "ports", entry);
        }
    }

    /// Turns each named virtual address of DC/OS into an alias.
    fn labels(&self, service: &mut Value) {
        for (key, label) in self.field.get("labels").entries() {
            let address = key.starts_with("VIP").then(|| label.text()).flatten().unwrap_or_default();
            let named = address.rsplit_once(':').filter(|(name, _)| name.parse::<std::net::IpAddr>().is_err());
            let Some((name, port)) = named else {
                label.omit("not carried over; clients reach the service by its name");
                continue;
            };
            let name = format!("{}.marathon.l4lb.thisdcos.directory", name.replace('/', ""));
            if !alias(name, service) || port != self.target.to_string() {
                label.note(format!("let clients connect to the service's name, at port {}", self.target));
            }
        }
    }
}

/// Adds a DNS name to the service. Returns false if it is not valid.
fn alias(name: String, service: &mut Value) -> bool {
    let is_valid = check_alias(&name).is_ok();
    if is_valid {
        push(service, "networks.default.aliases", name);
    }
    is_valid
}

/// Returns true if the app uses the network of its host, which is Marathon's default.
fn is_on_host(app: &Field<'_>) -> bool {
    let mut modes = Vec::from_iter(app.get("container").get("docker").get("network").text());
    let shared = "all services of the file share the stack's network; add `networks` to keep them apart";
    let address = app.get("ipAddress");
    address.get("networkName").omit(shared);
    for network in app.get("networks").items() {
        modes.push(network.get("mode").text().unwrap_or_else(|| "container".to_owned()));
        network.get("name").omit(shared);
    }
    for owner in app.get("networks").items().into_iter().chain([address]) {
        for key in ["labels", "groups"] {
            owner.get(key).omit("shoal has no network plugins; use `networks` to keep services apart");
        }
    }
    !app.has("ipAddress") && modes.iter().all(|mode| mode.eq_ignore_ascii_case("host"))
}

fn mapping<'a>(field: &Field<'a>) -> Port<'a> {
    let number = |key: &str| field.get(key).integer::<u16>().filter(|number| *number != 0);
    field.get("networkNames").omit("the port is reachable on all networks of the service");
    let host = number("hostPort");
    // A container port of 0 stands for the host port.
    Port { host, service: number("servicePort"), ..port(field, number("containerPort").or(host).unwrap_or(0)) }
}

/// Returns the ports of an app without mappings. A target of 0 means any number.
fn definitions<'a>(app: &Field<'a>, is_on_host: bool) -> Vec<Port<'a>> {
    let is_required = app.get("requirePorts").flag() == Some(true);
    let defined = |number: &Field<'a>, port: Port<'a>| {
        let number = number.integer::<u16>().filter(|number| *number != 0);
        Port { target: number.unwrap_or(0), host: number.filter(|_| is_required), service: number, ..port }
    };
    let mut ports: Vec<Port<'a>> =
        app.get("portDefinitions").items().iter().map(|entry| defined(&entry.get("port"), port(entry, 0))).collect();
    if ports.is_empty() {
        ports.extend(app.get("ports").items().iter().map(|entry| defined(entry, port(entry, 0))));
    } else {
        app.ignore(&["ports"]);
    }
    let discovered = app.get("ipAddress").get("discovery").get("ports").items();
    ports.extend(discovered.iter().map(|entry| port(entry, entry.get("number").integer().unwrap_or(0))));
    // An app that defines no ports gets one. It matters only if something refers to it.
    let text = app.peek().to_string();
    let is_used = ["$PORT", "${PORT", "portIndex", "HAPROXY_0", "\"path\""].into_iter().any(|word| text.contains(word));
    if ports.is_empty() && is_on_host && is_used && !app.has("portDefinitions") && !app.has("ports") {
        ports.push(port(&app.get("portDefinitions"), 0));
    }
    ports
}

fn port<'a>(field: &Field<'a>, target: u16) -> Port<'a> {
    let protocols = field.get("protocol").text().unwrap_or_else(|| "tcp".to_owned()).to_ascii_lowercase();
    let protocols = protocols.split(',').map(|protocol| protocol.trim().to_owned()).collect();
    Port { field: field.clone(), name: field.get("name").text(), target, host: None, service: None, protocols }
}
