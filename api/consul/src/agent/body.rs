//! The bodies of registrations, and their translation into definitions.

use crate::json::GoDuration;
use crate::reply::Error;
use catalog::definition::{CheckDefinition, Definition, Probe, TIMEOUT_MS};
use catalog::external::{Addition, Edit};
use catalog::registration::Service;
use catalog::{Check, Status, TaggedAddress, Weights};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use std::collections::BTreeMap;
use text::json::Dialect;

type Texts = BTreeMap<String, String>;

/// A service, as the agent's and the catalog's endpoints take it. A field of the type [`Value`]
/// belongs to a feature that shoal lacks, and must be empty.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ServiceBody {
    id: String,
    #[serde(alias = "service")]
    name: String,
    tags: Vec<String>,
    address: String,
    port: u16,
    meta: Texts,
    weights: Option<WeightsBody>,
    enable_tag_override: bool,
    check: Option<CheckBody>,
    checks: Vec<CheckBody>,
    tagged_addresses: BTreeMap<String, TaggedAddress>,
    kind: Value,
    proxy: Value,
    connect: Value,
    socket_path: Value,
    namespace: Value,
    partition: Value,
    locality: Value,
    // Clients repeat their token, and send the rest back from an answer.
    _token: IgnoredAny,
    _create_index: IgnoredAny,
    _modify_index: IgnoredAny,
    _content_hash: IgnoredAny,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct WeightsBody {
    passing: u16,
    warning: u16,
}

/// A check for the node to run.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct CheckBody {
    id: String,
    check_id: String,
    name: String,
    notes: String,
    pub(super) service_id: String,
    status: String,
    http: String,
    method: String,
    header: BTreeMap<String, Vec<String>>,
    body: String,
    tls_skip_verify: bool,
    tcp: String,
    grpc: String,
    grpc_use_tls: bool,
    ttl: GoDuration,
    interval: GoDuration,
    timeout: GoDuration,
    deregister_critical_service_after: GoDuration,
    success_before_passing: u32,
    failures_before_warning: u32,
    failures_before_critical: u32,
    args: Value,
    script_args: Value,
    script: Value,
    shell: Value,
    docker_container_id: Value,
    alias_node: Value,
    alias_service: Value,
    udp: Value,
    h2ping: Value,
    h2ping_use_tls: Value,
    tcp_use_tls: Value,
    tls_server_name: Value,
    disable_redirects: Value,
    output_max_size: Value,
    namespace: Value,
    partition: Value,
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
    }
}

/// Fails if one of `fields` is set. The scope `default` is the only one that exists.
fn refuse(subject: &str, fields: &[(&str, &Value)]) -> Result<(), Error> {
    let is_default = |name: &str, value: &Value| matches!(name, "Namespace" | "Partition") && value == "default";
    let set = fields.iter().find(|(name, value)| !is_empty(value) && !is_default(name, value));
    set.map_or(Ok(()), |(name, _)| Err(Error::unsupported(format_args!("the field {name} of a {subject}"))))
}

fn millis(duration: GoDuration) -> Option<u64> {
    let millis = u64::try_from(duration.0.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
    (millis > 0).then_some(millis)
}

fn initial(status: &str) -> Result<Status, Error> {
    let status = if status.is_empty() { Some(Status::Critical) } else { Status::from_word(status) };
    status.ok_or_else(|| Error::bad_request("Status for checks must 'passing', 'warning', 'critical'"))
}

/// Returns `text`, unless it is empty.
pub(super) fn given(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

impl ServiceBody {
    pub(super) fn definition(self) -> Result<Definition, Error> {
        if self.name.is_empty() {
            return Err(Error::bad_request("Missing service name"));
        }
        // An empty object asks for a sidecar with the default settings.
        let mut connect = self.connect.as_object().into_iter().flatten();
        let sidecar = Value::Bool(
            connect.any(|(key, value)| Dialect::Consul.is_same_name(key, "SidecarService") && !value.is_null()),
        );
        let lacking = [
            ("Kind", &self.kind),
            ("Proxy", &self.proxy),
            ("Connect.SidecarService", &sidecar),
            ("Connect", &self.connect),
            ("SocketPath", &self.socket_path),
            ("Namespace", &self.namespace),
            ("Partition", &self.partition),
            ("Locality", &self.locality),
        ];
        refuse("service", &lacking)?;
        let Self {
            id,
            name,
            tags,
            address,
            port,
            tagged_addresses,
            meta,
            weights,
            enable_tag_override,
            check,
            checks,
            ..
        } = self;
        let weights = weights.map(|WeightsBody { passing, warning }| Weights { passing, warning }).unwrap_or_default();
        let checks = check.filter(|check| *check != CheckBody::default()).into_iter().chain(checks);
        let checks = checks.map(CheckBody::definition).collect::<Result<_, _>>()?;
        let service = Service { id, name, tags, address, port, tagged_addresses, meta, weights, enable_tag_override };
        Ok(Definition { service, checks })
    }
}

impl CheckBody {
    pub(super) fn definition(self) -> Result<CheckDefinition, Error> {
        if ![&self.args, &self.script_args, &self.script, &self.shell, &self.docker_container_id]
            .into_iter()
            .all(is_empty)
        {
            return Err(Error::bad_request(
                "Invalid check: shoal runs no script or Docker checks, because a caller could run any command as root; \
                 use an HTTP, TCP, gRPC or TTL check, or give the container a HEALTHCHECK",
            ));
        }
        let lacking = [
            ("AliasNode", &self.alias_node),
            ("AliasService", &self.alias_service),
            ("UDP", &self.udp),
            ("H2PING", &self.h2ping),
            ("H2PingUseTLS", &self.h2ping_use_tls),
            ("TCPUseTLS", &self.tcp_use_tls),
            ("TLSServerName", &self.tls_server_name),
            ("DisableRedirects", &self.disable_redirects),
            ("OutputMaxSize", &self.output_max_size),
            ("Namespace", &self.namespace),
            ("Partition", &self.partition),
        ];
        refuse("check", &lacking)?;
        let initial = initial(&self.status)?;
        let skips_verify = self.tls_skip_verify;
        // Each value gets a copy of its header's name.
        let header_bytes: usize = self.header.iter().map(|(name, all)| name.len() * all.len()).sum();
        if header_bytes > catalog::registration::REGISTRATION_BYTES_MAX {
            return Err(Error::bad_request("Invalid check: its headers are too large"));
        }
        let headers = self.header.iter().flat_map(|(name, all)| all.iter().map(|value| (name.clone(), value.clone())));
        let headers = headers.collect();
        let probes = [
            given(self.http).map(|url| Probe::Http {
                url,
                method: self.method,
                headers,
                body: self.body,
                skips_verify,
            }),
            given(self.tcp).map(|address| Probe::Tcp { address }),
            given(self.grpc).map(|target| Probe::Grpc { target, uses_tls: self.grpc_use_tls, skips_verify }),
            millis(self.ttl).map(|_| Probe::Ttl),
        ];
        let invalid = |reason| Error::bad_request(format_args!("Invalid check: {reason}"));
        let [probe] = <[Probe; 1]>::try_from(Vec::from_iter(probes.into_iter().flatten()))
            .map_err(|_| invalid("it needs exactly one of HTTP, TCP, GRPC and TTL"))?;
        let interval_ms = match (millis(self.ttl), millis(self.interval)) {
            (Some(_), Some(_)) => return Err(invalid("Interval and TTL cannot both be specified")),
            (None, None) => return Err(invalid("Interval must be > 0 for Script, HTTP, or TCP checks")),
            (Some(time), None) | (None, Some(time)) => time,
        };
        Ok(CheckDefinition {
            id: given(self.id).unwrap_or(self.check_id),
            name: self.name,
            notes: self.notes,
            probe,
            interval_ms,
            timeout_ms: millis(self.timeout).unwrap_or(TIMEOUT_MS),
            initial,
            successes_before_passing: self.success_before_passing,
            failures_before_warning: self.failures_before_warning,
            failures_before_critical: self.failures_before_critical,
            deregister_after_ms: millis(self.deregister_critical_service_after),
        })
    }
}

/// The body of `catalog/register` and of `catalog/deregister`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ExternalBody {
    pub(super) node: String,
    pub(super) datacenter: String,
    id: String,
    address: String,
    tagged_addresses: Texts,
    node_meta: Texts,
    skip_node_update: bool,
    service: Option<ServiceBody>,
    check: Option<ExternalCheck>,
    checks: Vec<ExternalCheck>,
    service_id: String,
    check_id: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ExternalCheck {
    check_id: String,
    name: String,
    status: String,
    notes: String,
    output: String,
    service_id: String,
    #[serde(rename = "type")]
    kind: String,
    definition: BTreeMap<String, Value>,
}

/// Returns the fields that are set in the `Definition` of an external check, as Consul shows them.
/// A value of a wrong type would keep clients from decoding every answer that has the check.
fn external_definition(fields: BTreeMap<String, Value>) -> Result<BTreeMap<String, Value>, Error> {
    const NAMES: &str = "HTTP Method Header Body TCP UDP GRPC H2PING OSService TLSServerName TLSSkipVerify TCPUseTLS \
        GRPCUseTLS H2PingUseTLS DisableRedirects Interval Timeout DeregisterCriticalServiceAfter TTL";
    let mut definition = BTreeMap::new();
    for (key, value) in fields.into_iter().filter(|(_, value)| !is_empty(value)) {
        let Some(name) = NAMES.split(' ').find(|name| Dialect::Consul.is_same_name(name, &key)) else {
            return Err(Error::unsupported(format_args!("the field {key} of a check's Definition")));
        };
        let parsed = match name {
            "Interval" | "Timeout" | "DeregisterCriticalServiceAfter" | "TTL" => GoDuration::deserialize(&value)
                .map(|GoDuration(time)| Value::from((!time.is_zero()).then(|| text::quantity::show_duration(time)))),
            "TLSSkipVerify" | "TCPUseTLS" | "GRPCUseTLS" | "H2PingUseTLS" | "DisableRedirects" => {
                bool::deserialize(&value).map(Value::Bool)
            }
            "Header" => BTreeMap::<String, Vec<String>>::deserialize(&value).map(Value::from_iter),
            _ => String::deserialize(&value).map(Value::String),
        };
        let parsed =
            parsed.map_err(|error| Error::bad_request(format!("Invalid check: Definition.{name}: {error}")))?;
        if !parsed.is_null() {
            definition.insert(name.to_owned(), parsed);
        }
    }
    Ok(definition)
}

impl ExternalBody {
    pub(super) fn addition(self) -> Result<Edit, Error> {
        let Self { id, address, tagged_addresses, node_meta, skip_node_update, service, check, checks, .. } = self;
        if address.is_empty() && !skip_node_update {
            return Err(Error::new(500, "Must provide address if SkipNodeUpdate is not set"));
        }
        // Go's client sends zeros for weights that its caller has not set.
        let service = service.map(|body| ServiceBody { weights: body.weights.filter(|set| set.passing > 0), ..body });
        let definition = service.map(ServiceBody::definition).transpose()?.map(Definition::completed);
        if definition.as_ref().is_some_and(|definition| !definition.checks.is_empty()) {
            return Err(Error::bad_request("no node runs the checks of an external node; put its status into Checks"));
        }
        let state = |ExternalCheck { check_id, name, status, notes, output, service_id, kind, definition }| {
            let definition = external_definition(definition)?;
            let id = given(check_id).unwrap_or_else(|| name.clone());
            Ok((given(service_id), Check { id, name, kind, status: initial(&status)?, notes, output, definition }))
        };
        Ok(Edit::Register(Box::new(Addition {
            id,
            address,
            tagged_addresses,
            meta: node_meta,
            skips_node: skip_node_update,
            service: definition.map(|definition| definition.service),
            checks: check.into_iter().chain(checks).map(state).collect::<Result<_, Error>>()?,
        })))
    }

    pub(super) fn removal(self) -> Edit {
        let service = given(self.service_id).map(Edit::RemoveService);
        service.or_else(|| given(self.check_id).map(Edit::RemoveCheck)).unwrap_or(Edit::RemoveNode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn definition(body: &str) -> Result<Definition, Error> {
        crate::json::parse::<ServiceBody>(body.as_bytes()).map_err(Error::bad_request)?.definition()
    }

    #[test]
    fn the_bodies_of_patroni_and_of_go_clients_are_accepted() {
        let patroni = r#"{"name": "pg", "id": "pg/p1", "port": 5432, "enabletagoverride": true, "token": "t", "check":
            {"http": "http://p1:8008/primary", "interval": "5s", "DeregisterCriticalServiceAfter": "150.0s"}}"#;
        let Definition { service, checks } = definition(patroni).unwrap().completed();
        assert!(service.enable_tag_override);
        assert_eq!((&*checks[0].id, checks[0].deregister_after_ms), ("service:pg/p1", Some(150_000)));
        let go = r#"{"Service": "db", "Check": {}, "Checks": null, "Connect": {}, "Proxy": {"Expose": {}}, "Kind": "",
            "Namespace": "default", "TaggedAddresses": {}, "CreateIndex": 0, "ModifyIndex": 0, "ContentHash": ""}"#;
        assert_eq!(definition(go).unwrap().checks, []);
    }

    #[test]
    fn large_headers_are_refused_before_they_are_copied() {
        let check = serde_json::json!({"ttl": "1s", "header": {"a".repeat(200): vec![""; 200]}});
        assert!(definition(&format!(r#"{{"name": "a", "check": {check}}}"#)).is_err());
    }

    #[test]
    fn a_part_that_would_have_no_effect_is_refused() {
        for (fields, start) in [
            (r#""chek": {}"#, "unknown field `chek`"),
            (r#""connect": {"native": true}"#, "shoal does not implement the field Connect"),
            (r#""connect": {"sidecar_service": {}}"#, "shoal does not implement the field Connect.SidecarService"),
            (r#""check": {"args": ["true"], "interval": "1s"}"#, "Invalid check: shoal runs no script"),
            (r#""check": {"alias_service": "web"}"#, "shoal does not implement the field AliasService"),
            (r#""check": {"tcp": "a:1", "ttl": "1s"}"#, "Invalid check: it needs exactly one"),
            (r#""checks": [{"tcp": "a:1"}]"#, "Invalid check: Interval must be > 0"),
        ] {
            let error = definition(&format!(r#"{{"name": "web", {fields}}}"#)).unwrap_err();
            assert!(error.text.starts_with(start), "{error}");
        }
    }
}
