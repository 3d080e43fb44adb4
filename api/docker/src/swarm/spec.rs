//! Translates docker's `ServiceSpec` to the scheduler's.
//!
//! [`document::service`](crate::document::service) translates in the other direction.

use super::container_spec::ContainerSpec;
use crate::document::catalog::Catalog;
use crate::document::model::MS;
use crate::document::service::PLATFORMS_CONSTRAINT;
use crate::error::ApiError;
use crate::mesh_node::refuse;
use container::overlay::{Membership, Memberships, NETWORK};
use container::{Amount, Endpoint, InterfaceSettings, LogConfig};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use service::{Mode, Placement, Port, RestartPolicy, ServiceSpec, Template, UpdateConfig};
use std::collections::{BTreeMap, BTreeSet};

/// Docker's `ServiceSpec`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct DockerSpec {
    name: String,
    labels: BTreeMap<String, String>,
    task_template: TaskSpec,
    mode: DockerMode,
    update_config: Option<DockerUpdate>,
    rollback_config: Option<DockerUpdate>,
    /// The place of the networks before API version 1.25.
    networks: Vec<Attachment>,
    endpoint_spec: EndpointSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct TaskSpec {
    container_spec: ContainerSpec,
    resources: Resources,
    restart_policy: DockerRestart,
    placement: DockerPlacement,
    networks: Vec<Attachment>,
    log_driver: LogDriver,
    force_update: u64,
    runtime: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct DockerMode {
    replicated: Option<Counts>,
    global: Option<IgnoredAny>,
    replicated_job: Option<Counts>,
    global_job: Option<IgnoredAny>,
}

/// The members of the modes `Replicated` and `ReplicatedJob`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Counts {
    replicas: Option<u32>,
    max_concurrent: Option<u32>,
    total_completions: Option<u32>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct DockerUpdate {
    parallelism: u32,
    delay: u64,
    failure_action: String,
    monitor: u64,
    max_failure_ratio: f32,
    order: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct DockerRestart {
    condition: String,
    delay: Option<u64>,
    max_attempts: u32,
    window: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Resources {
    limits: Quantities,
    reservations: Quantities,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Quantities {
    #[serde(rename = "NanoCPUs")]
    nano_cpus: u64,
    memory_bytes: u64,
    pids: i64,
    generic_resources: Vec<GenericResource>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct GenericResource {
    discrete_resource_spec: Option<DiscreteResource>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct DiscreteResource {
    kind: String,
    value: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct DockerPlacement {
    constraints: Vec<String>,
    preferences: Vec<Preference>,
    max_replicas: u32,
    platforms: Vec<Platform>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Preference {
    spread: Spread,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Spread {
    spread_descriptor: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Platform {
    architecture: String,
    #[serde(rename = "OS")]
    os: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Attachment {
    target: String,
    aliases: Vec<String>,
    driver_opts: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct LogDriver {
    name: String,
    options: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct EndpointSpec {
    mode: String,
    ports: Vec<PortConfig>,
}

/// A published port.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct PortConfig {
    /// Only describes the port to a reader.
    #[serde(rename = "Name")]
    _name: String,
    protocol: String,
    target_port: u16,
    published_port: u16,
    publish_mode: String,
}

/// Translates specs, and collects warnings about settings that have no effect.
#[derive(Debug)]
pub(crate) struct Translator<'a> {
    catalog: &'a Catalog,
    pub(super) warnings: Vec<String>,
}

impl<'a> Translator<'a> {
    pub(crate) fn new(catalog: &'a Catalog) -> Self {
        Self { catalog, warnings: Vec::new() }
    }

    /// Translates a spec. The node validates the result.
    pub(crate) fn service(&mut self, given: DockerSpec) -> Result<ServiceSpec, ApiError> {
        let DockerSpec { name, labels, task_template, mode, update_config, rollback_config, networks, endpoint_spec } =
            given;
        let EndpointSpec { mode: endpoint_mode, ports } = endpoint_spec;
        let mut spec = ServiceSpec::new(&name, "");
        spec.labels = labels;
        spec.mode = mode.translate()?;
        spec.update = update_config.map(DockerUpdate::translate).transpose()?.unwrap_or_default();
        spec.rollback = rollback_config.map(DockerUpdate::translate).transpose()?.unwrap_or_default();
        spec.endpoint_mode = word("EndpointSpec.Mode", &endpoint_mode)?;
        spec.ports = ports.into_iter().map(PortConfig::translate).collect::<Result<_, _>>()?;
        self.task(task_template, networks, &mut spec)?;
        Ok(spec)
    }

    fn task(&mut self, task: TaskSpec, old_networks: Vec<Attachment>, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        let TaskSpec {
            container_spec,
            resources,
            restart_policy,
            placement,
            networks,
            log_driver,
            force_update,
            runtime,
        } = task;
        refuse(&[(!["", "container"].contains(&runtime.as_str()), "Runtime: only containers are supported")])?;
        let (mut container, files) = container_spec.translate(self.catalog, &mut self.warnings)?;
        let generic_resources = resources.generic()?;
        container.resources = resources.translate();
        let LogDriver { name, options } = log_driver;
        container.logging =
            LogConfig { driver: if name == LogConfig::default().driver() { String::new() } else { name }, options };
        let restart = restart_policy.translate()?;
        spec.template = Template {
            container,
            overlays: Memberships::new(),
            files,
            generic_resources,
            ready: None,
            restart,
            force: force_update,
            extra: BTreeMap::new(),
        };
        spec.placement = placement.translate()?;
        self.attach(if networks.is_empty() { old_networks } else { networks }, spec)
    }

    /// Sets the networks of `spec`.
    fn attach(&mut self, attachments: Vec<Attachment>, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        let mut overlays = Memberships::new();
        for Attachment { target, aliases, driver_opts } in attachments {
            let overlay = self.catalog.find_overlay(&target);
            // All overlay networks share the first interface. The local ones follow in order.
            let index = if overlay.is_some() { 0 } else { spec.template.container.networks.len() + 1 };
            for (key, value) in driver_opts {
                let sysctls = interface_sysctls(&key, value, index)?;
                if sysctls.is_empty() {
                    self.warnings.push(format!("the option {key} of network {target} has no effect"));
                }
                spec.template.container.sysctls.extend(sysctls);
            }
            match overlay {
                Some(overlay) => overlays.entry(overlay.name.clone()).or_default().aliases.extend(aliases),
                None => {
                    let local = self.catalog.local_networks.iter().find(|(_, id)| **id == target);
                    let network = container::NetworkRef::from(local.map_or(&target, |(name, _)| name));
                    spec.add_local_aliases(&network, aliases);
                    spec.template.container.networks.push(network);
                }
            }
        }
        for aliases in overlays.values_mut().map(|own| &mut own.aliases) {
            aliases.sort();
            aliases.dedup();
        }
        // The node stores a service that is only on `mesh` without networks.
        if overlays != [(NETWORK.to_owned(), Membership::default())].into() {
            spec.template.overlays = overlays;
        }
        Ok(())
    }
}

/// Returns the sysctls that a driver option sets on the interface with this number.
fn interface_sysctls(key: &str, value: String, index: usize) -> Result<Vec<(String, String)>, ApiError> {
    let endpoint = Endpoint { driver_options: [(key.to_owned(), value)].into(), ..Endpoint::default() };
    let settings = InterfaceSettings::of(&endpoint).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let interface = format!("eth{index}");
    let name = |path: &str| path.trim_start_matches("/proc/sys/").replace('/', ".");
    Ok(settings.sysctls(&interface).map(|(path, value)| (name(&path), value.to_owned())).collect())
}

/// Parses the value of an enumeration that docker and the scheduler spell alike. An empty text
/// selects the default.
fn word<T: DeserializeOwned + Default>(field: &str, text: &str) -> Result<T, ApiError> {
    if text.is_empty() {
        return Ok(T::default());
    }
    let parsed = serde_json::from_value(text.to_ascii_lowercase().into());
    parsed.map_err(|error| ApiError::bad_request(format!("invalid {field}: {error}")))
}

impl DockerMode {
    fn translate(self) -> Result<Mode, ApiError> {
        match self {
            Self { replicated, global: None, replicated_job: None, global_job: None } => {
                Ok(Mode::Replicated { replicas: replicated.and_then(|counts| counts.replicas).unwrap_or(1) })
            }
            Self { replicated: None, global: Some(_), replicated_job: None, global_job: None } => Ok(Mode::Global),
            Self { replicated: None, global: None, replicated_job: Some(counts), global_job: None } => {
                let max_concurrent = counts.max_concurrent.unwrap_or(1);
                Ok(Mode::ReplicatedJob {
                    completions: counts.total_completions.unwrap_or(max_concurrent),
                    max_concurrent,
                })
            }
            Self { replicated: None, global: None, replicated_job: None, global_job: Some(_) } => Ok(Mode::GlobalJob),
            _ => Err(ApiError::bad_request("must specify only one service mode")),
        }
    }
}

impl DockerUpdate {
    fn translate(self) -> Result<UpdateConfig, ApiError> {
        let Self { parallelism, delay, failure_action, monitor, max_failure_ratio, order } = self;
        refuse(&[(!(0.0..=1.0).contains(&max_failure_ratio), "MaxFailureRatio must be between 0 and 1")])?;
        Ok(UpdateConfig {
            parallelism,
            delay_ms: delay.div_ceil(MS),
            order: word("Order", &order)?,
            monitor_ms: if monitor == 0 { UpdateConfig::default().monitor_ms } else { monitor.div_ceil(MS) },
            failure_action: word("FailureAction", &failure_action)?,
            max_failure_ratio,
        })
    }
}

impl DockerRestart {
    fn translate(self) -> Result<RestartPolicy, ApiError> {
        let Self { condition, delay, max_attempts, window } = self;
        Ok(RestartPolicy {
            condition: word("RestartPolicy.Condition", &condition)?,
            delay_ms: delay.map_or_else(|| RestartPolicy::default().delay_ms, |nanos| nanos.div_ceil(MS)),
            max_attempts,
            window_ms: window.div_ceil(MS),
        })
    }
}

impl Resources {
    fn generic(&self) -> Result<BTreeMap<String, u64>, ApiError> {
        let given = &self.reservations.generic_resources;
        let counts = given.iter().filter_map(|resource| resource.discrete_resource_spec.as_ref());
        let counts: BTreeMap<_, _> = counts.map(|count| (count.kind.clone(), count.value)).collect();
        refuse(&[(counts.len() < given.len(), "GenericResources: expected one DiscreteResourceSpec for each kind")])?;
        Ok(counts)
    }

    fn translate(self) -> container::Resources {
        let Self { limits, reservations } = self;
        let mut resources = container::Resources {
            reservations: Amount {
                cpu_nanos: reservations.nano_cpus,
                memory_bytes: reservations.memory_bytes,
                pids: 0,
            },
            limits: container::Limits::default(),
        };
        resources.limits.cpu_nanos = limits.nano_cpus;
        resources.limits.memory_bytes = limits.memory_bytes;
        resources.limits.pids = limits.pids.max(0);
        resources
    }
}

impl DockerPlacement {
    fn translate(self) -> Result<Placement, ApiError> {
        let Self { mut constraints, preferences, max_replicas, platforms } = self;
        let of_linux = platforms.iter().filter(|platform| ["", "linux"].contains(&platform.os.as_str()));
        let architectures: BTreeSet<&str> = of_linux.map(Platform::oci_architecture).collect();
        refuse(&[(architectures.is_empty() && !platforms.is_empty(), "Platforms: all nodes of a mesh run Linux")])?;
        // An empty architecture allows every node.
        if !architectures.is_empty() && !architectures.contains("") {
            constraints.push(format!("{PLATFORMS_CONSTRAINT}{})", Vec::from_iter(architectures).join(", ")));
        }
        let preferences = preferences.into_iter().map(|preference| preference.spread.spread_descriptor).collect();
        Ok(Placement { constraints, preferences, sites: Vec::new(), max_replicas_per_node: max_replicas })
    }
}

impl Platform {
    fn oci_architecture(&self) -> &str {
        service::oci_architecture(&self.architecture).unwrap_or(&self.architecture)
    }
}

impl PortConfig {
    fn translate(self) -> Result<Port, ApiError> {
        let Self { _name: _, protocol, target_port, published_port, publish_mode } = self;
        Ok(Port {
            target: target_port,
            published: published_port,
            protocol: word("Protocol", &protocol)?,
            mode: word("PublishMode", &publish_mode)?,
            host_ip: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::service;
    use container::overlay::Overlay;
    use serde_json::{Value, json};

    fn translate(document: Value, catalog: &Catalog) -> Result<ServiceSpec, ApiError> {
        Translator::new(catalog).service(crate::json::decode(document)?)
    }

    /// Asserts that `shown` has every value of `given`.
    fn assert_contains(shown: &Value, given: &Value, path: &str) {
        match given {
            Value::Object(members) => {
                members
                    .iter()
                    .for_each(|(name, value)| assert_contains(&shown[name], value, &format!("{path}.{name}")));
            }
            Value::Array(list) => {
                assert_eq!(shown.as_array().map(Vec::len), Some(list.len()), "{path}");
                list.iter().enumerate().for_each(|(index, value)| assert_contains(&shown[index], value, path));
            }
            _ => assert_eq!(shown, given, "{path}"),
        }
    }

    #[test]
    fn inspect_shows_every_setting_that_create_got() {
        let given: Value = serde_json::from_str(include_str!("full_spec.json")).unwrap();
        let overlay = Overlay { id: "n1".to_owned(), name: "front".to_owned(), ..Overlay::default() };
        let mut catalog = Catalog::default();
        catalog.overlays.networks.push(overlay);
        let spec = translate(given.clone(), &catalog).unwrap();
        assert_eq!(spec.template.overlays["front"].aliases, ["www"]);
        assert_contains(&service::spec(&spec.accept_new().unwrap().spec, &catalog), &given, "");
    }

    #[test]
    fn a_minimal_spec_gets_the_defaults_of_the_mesh() {
        let given = json!({"name": "web", "tasktemplate": {"containerspec": {"image": "a", "env": null}}});
        assert_eq!(translate(given, &Catalog::default()), Ok(ServiceSpec::new("web", "a")));
    }

    #[test]
    fn unsupported_settings_are_refused_by_name() {
        for (mut task, word) in [
            (json!({"Runtime": "plugin"}), "Runtime"),
            (json!({"RestartPolicy": {"Condition": "sometimes"}}), "Condition"),
            (json!({"Resources": {"Reservations": {"GenericResources": [{}]}}}), "GenericResources"),
            (json!({"ContainerSpec": {"Isolation": "hyperv"}}), "Isolation"),
            (json!({"ContainerSpec": {"Secrets": [{"SecretName": "a", "File": {"UID": "ann"}}]}}), "UID"),
        ] {
            task["ContainerSpec"]["Image"] = json!("a");
            let error = translate(json!({"TaskTemplate": task}), &Catalog::default()).unwrap_err();
            assert!(error.status == 400 && error.message.contains(word), "{error:?}");
        }
    }
}
