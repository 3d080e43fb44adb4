//! The keys of `x-mesh` that decide which requests reach a service: `routes`, `lb` and `ready`.

use super::Nanos;
use crate::read::{Entry, Item, Merge, Reader, forms, keywords, merge_keys, sections};
use crate::report::suggestion;
use routes::options::RouteOptions;
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;
use yaml::{Node, Place, Value};

sections! {
    /// The `lb` key, which has defaults for all routes of a service.
    pub struct Balancing {
        algorithm: String,
        local_first: bool,
        client_ip: Option<ClientIp>,
        slow_start: Option<Nanos>,
    }

    /// The `ready` key. It needs exactly one of `http`, `tcp`, `grpc` and `cmd`.
    pub struct Ready {
        http: Option<HttpProbe>,
        tcp: Option<TcpProbe>,
        grpc: Option<GrpcProbe>,
        cmd: Vec<String> = forms::test,
        interval: Option<Nanos>,
        timeout: Option<Nanos>,
        success: Option<u32>,
        failure: Option<u32>,
    }

    /// A check by an HTTP request. The short form is the path.
    pub struct HttpProbe = forms::first_key_or_all {
        path: String,
        port: Option<u16>,
        method: String,
        headers: BTreeMap<String, String> = forms::options,
        /// A status, or a range such as `200-299`.
        status: String = forms::scalar,
    }

    /// A check by a TCP connection. The short form is the port.
    pub struct TcpProbe = tcp_probe {
        port: Option<u16>,
    }

    /// A check by gRPC's health checking protocol.
    pub struct GrpcProbe {
        port: Option<u16>,
        service: String,
    }
}

keywords! {
    /// The source address that a service sees on its published ports.
    pub enum ClientIp {
        Preserve = "preserve",
    }
}

/// One entry of `routes`. The short form is `HOST[/PATH]`.
#[derive(Debug, Clone, Default)]
pub struct RouteEntry {
    pub options: RouteOptions,
    /// The position of the entry.
    pub(crate) place: Place,
    /// The position of each key that the entry has.
    pub(crate) keys: BTreeMap<String, Place>,
    /// True if reading the entry reported an error. Further errors would only follow from it.
    pub(crate) has_errors: bool,
}

impl PartialEq for RouteEntry {
    fn eq(&self, other: &Self) -> bool {
        self.options == other.options
    }
}

impl Serialize for RouteEntry {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        self.options.serialize(out)
    }
}

impl Item for RouteEntry {
    fn identity(&self) -> Option<String> {
        self.options.name.clone().or_else(|| serde_json::to_string(&self.options).ok())
    }
}

impl Merge for RouteEntry {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        self.place = node.place.clone();
        if let Some(address) = node.text() {
            if address.contains("://") {
                reader.fail(&node.place, "expected HOST or HOST/PATH, without a scheme");
            }
            let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
            self.options.host.extend((!host.is_empty()).then(|| host.to_owned()));
            self.options.path = (!path.is_empty()).then(|| path.to_owned());
            return;
        }
        let mut valid = serde_json::Map::new();
        let entries = reader.entries(node);
        for &Entry { key, place, node } in &entries {
            // Each key is parsed alone, so that its error has its position.
            let value = serde_json::to_value(node).unwrap_or_default();
            match serde_json::from_value::<RouteOptions>(serde_json::json!({key: value})) {
                Ok(_) => {
                    valid.insert(key.to_owned(), value);
                    self.keys.insert(key.to_owned(), place.clone());
                }
                Err(error) if RouteOptions::KEYS.contains(&key) => reader.fail(&node.place, format!("{key}: {error}")),
                Err(_) => {
                    reader.report.expected_keys = RouteOptions::KEYS;
                    let hint = suggestion(key, RouteOptions::KEYS.iter().copied());
                    reader.fail(place, format!("unknown key {key}{hint}"));
                }
            }
        }
        self.has_errors = valid.len() < entries.len();
        self.options = serde_json::from_value(valid.into()).unwrap_or_default();
    }
}

fn tcp_probe(probe: &mut TcpProbe, node: &Node, reader: &mut Reader<'_>) {
    match node.value {
        Value::Map(_) => merge_keys(probe, node, reader),
        _ => probe.port.merge(node, reader),
    }
}
