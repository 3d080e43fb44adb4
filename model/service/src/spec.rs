//! Service specs and their validation.
//!
//! A [`ServiceSpec`] is untrusted input from a user or a peer, so its names, numbers and lists are
//! checked here. The scheduler trusts the resulting [`Service`].

mod autoscale;
mod backup;
mod expression;
mod files;
mod job;
mod name;
mod networks;
mod one_off;
mod owner;
mod partition;
mod placeholder;
mod port;
mod priority;
mod rendering;
mod routes;
mod schedule;
mod standby;
mod strategy;
mod withheld;

pub use autoscale::{Autoscale, AutoscaleError, parse_percent};
pub use backup::{BackupHistory, BackupPolicy, BackupPolicyError, BackupTarget, Retention};
pub(crate) use expression::Test;
pub use expression::{Constraint, ExpressionError, Field, Preference, oci_architecture};
pub use files::{FileError, FileKind, FileRef, is_templated};
pub use name::{DOMAIN, NameError, PROJECT_LABEL, STACK_LABEL, check_alias, check_name, check_new_name};
pub use one_off::ONE_OFF_LABEL;
pub use owner::PROJECT_ID_LABEL;
pub use partition::{PartitionClass, PartitionPolicy};
pub use placeholder::{Placeholder, PlaceholderError, walk_placeholders};
pub use port::{GIVEN_PORTS, Port, PortMode};
pub use priority::{Priority, PriorityError};
pub use rendering::{OnChange, OnChangeError, RENDERED_FOLDER, Rendering};
pub use schedule::{CatchUp, Overlap, Schedule};
pub use standby::StandbyPolicy;
pub use strategy::{ErrorLimit, RolloutPolicy, RolloutStrategy};

use crate::rebalance::RebalanceConfig;
use ::routes::Route;
use ::routes::declared::Readiness;
use container::overlay::Memberships;
use container::{ContainerConfig, Mount, MountKind};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use thiserror::Error;

/// Maximum number of replicas of one service, so that a typo cannot fill the mesh.
pub const REPLICAS_MAX: u32 = 10_000;
/// Maximum number of entries in each list of a spec (environment, mounts, ports, labels). This
/// bounds the size of a spec, which is replicated to every node.
pub const LIST_MAX: usize = 1_000;
/// Maximum length of one argument or environment entry, in bytes.
pub const TEXT_BYTES_MAX: usize = 65_536;

/// Default time between the stop signal and SIGKILL, as in docker.
pub const STOP_GRACE_MS: u64 = 10_000;

/// Default time that a rollout may go without progress. It covers the pull of a large image, and is
/// below the 10 minutes for which commands wait.
const UPDATE_DEADLINE_MS: u64 = 300_000;

/// A service as the user specified it. Unknown fields are preserved, so that a node can scale a
/// service that a newer release created without losing settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = false))]
pub struct ServiceSpec {
    /// The service's name; unique in the mesh.
    #[schemars(extend("x-public" = true))]
    pub name: String,
    /// User-defined labels of the service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("x-public" = [STACK_LABEL]))]
    pub labels: BTreeMap<String, String>,
    /// A fixed number of replicas, or one per node.
    #[serde(default)]
    pub mode: Mode,
    /// Lets the mesh choose the number of replicas. Changing it replaces no instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<Autoscale>,
    /// Makes a replicated job with one task run repeatedly. Changing it replaces no instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// Backs up the volumes of each replica on a schedule. Changing it replaces no instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupPolicy>,
    /// Keeps a copy of each replica's volumes on another node. Changing it replaces no instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbyPolicy>,
    /// The template from which instances are created.
    pub template: Template,
    /// Rules for choosing nodes.
    #[serde(default)]
    pub placement: Placement,
    /// From 0 to 100; the default is 50. A replica that fits nowhere preempts replicas of a lower
    /// priority. Changing it replaces no instance.
    #[serde(default, skip_serializing_if = "Priority::is_default")]
    pub priority: Priority,
    /// Selects whether the service's DNS name resolves to a virtual IP or to the instances'
    /// addresses.
    #[serde(default, skip_serializing_if = "EndpointMode::is_default")]
    pub endpoint_mode: EndpointMode,
    /// Additional DNS names of the service. They apply within its stack, like its short name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-public" = true))]
    pub aliases: Vec<String>,
    /// The service's virtual addresses in the subnets of its networks. The node assigns them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(extend("x-public" = true))]
    pub virtual_addresses: BTreeSet<std::net::IpAddr>,
    /// Published ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// HTTP routes that belong to the service. Changing them replaces no instance.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
    /// Settings for rolling updates.
    #[serde(default)]
    pub update: UpdateConfig,
    /// Settings for rollbacks.
    #[serde(default)]
    pub rollback: UpdateConfig,
    /// The strategy of updates, if they wait for a promotion.
    #[serde(default, skip_serializing_if = "RolloutPolicy::is_default")]
    pub rollout: RolloutPolicy,
    /// Milliseconds within which a new replica of an update or a rollback must be ready; 0 for no
    /// limit. The default is 5 minutes plus the start period of the health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update_deadline_ms: Option<u64>,
    /// Milliseconds from when a node is first suspected until its instances are replaced. They are
    /// never replaced before the node is declared down.
    #[serde(default = "lost_after_default")]
    pub lost_after_ms: u64,
    /// The behaviour in a network partition. A change of the lease replaces the instance.
    #[serde(default, skip_serializing_if = "PartitionPolicy::is_default")]
    pub partition: PartitionPolicy,
    /// Limits for moves to less loaded nodes.
    #[serde(default, skip_serializing_if = "RebalanceConfig::is_default")]
    pub rebalance: RebalanceConfig,
    /// The fields that a client of the Docker API spelled differently, by JSON pointer. Each value
    /// is a hash of the stored field, a space and the client's JSON. Only that API reads them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub docker_spelling: BTreeMap<String, String>,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

/// Selects what a service's DNS name resolves to inside the mesh. In either mode, `tasks.NAME`
/// resolves to the addresses of all instances.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum EndpointMode {
    /// The service's name resolves to a virtual IP, which forwards each connection to a random
    /// instance.
    #[default]
    Vip,
    /// DNS round robin: the service's name resolves to the addresses of all instances, in random
    /// order.
    Dnsrr,
}

impl EndpointMode {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The replication mode of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// A fixed number of replicas.
    Replicated {
        /// The number of replicas, which may be 0.
        replicas: u32,
    },
    /// One instance on every eligible node.
    Global,
    /// A job with a fixed number of tasks, each of which runs until it succeeds.
    ReplicatedJob {
        /// The number of tasks that must complete.
        completions: u32,
        /// Maximum number of tasks that run at a time; 0 for no limit.
        #[serde(default)]
        max_concurrent: u32,
    },
    /// A job with one task on every eligible node, including nodes that join later.
    GlobalJob,
}

impl Default for Mode {
    fn default() -> Self {
        Self::Replicated { replicas: 1 }
    }
}

/// The template from which a service's instances are created. Any change to the template triggers a
/// rolling update.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = false))]
pub struct Template {
    /// The container configuration used for each instance.
    #[serde(flatten)]
    pub container: ContainerConfig,
    /// The overlay networks of the instances, by name. Without any, they are on `mesh`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("x-public" = true))]
    pub overlays: Memberships,
    /// The secrets and configs that each instance gets as files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<FileRef>,
    /// The number of generic resources of each kind that an instance reserves on its node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("x-public" = true))]
    pub generic_resources: BTreeMap<String, u64>,
    /// A check that an instance must pass to get traffic. A failure does not restart the instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<Readiness>,
    /// The policy for restarting instances that exit.
    #[serde(default)]
    pub restart: RestartPolicy,
    /// A counter that `service update --force` increments. This changes the template, so all
    /// instances are replaced.
    #[serde(default)]
    pub force: u64,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

/// The policy for restarting instances that exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RestartPolicy {
    /// The kinds of exit that cause a restart.
    pub condition: RestartCondition,
    /// Milliseconds before the first restart. Each further failure doubles the delay, up to a
    /// minute.
    pub delay_ms: u64,
    /// Maximum number of consecutive restarts; 0 for no limit.
    pub max_attempts: u32,
    /// Milliseconds that an instance must run to reset the failure count; 0 means ten seconds.
    pub window_ms: u64,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self { condition: RestartCondition::Any, delay_ms: 1_000, max_attempts: 0, window_ms: 0 }
    }
}

/// The kinds of exit that cause a restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RestartCondition {
    /// Never restart.
    None,
    /// Restart after a failure, such as a non-zero exit code.
    OnFailure,
    /// Always restart.
    #[default]
    Any,
}

/// Rules for choosing the nodes that run a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Placement {
    /// Expressions that must all hold for a node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<String>,
    /// Node attributes, such as `node.site`, across which instances are spread evenly. The most
    /// important comes first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preferences: Vec<String>,
    /// The only sites at which instances run, unless it is empty. A replica starts at the first
    /// of them that has a node for it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<String>,
    /// Maximum number of instances per node; 0 for no limit.
    #[serde(default)]
    pub max_replicas_per_node: u32,
}

/// Settings for a rolling update or a rollback.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UpdateConfig {
    /// Number of replicas to update at a time. 0 updates all at once.
    pub parallelism: u32,
    /// Milliseconds between two batches.
    pub delay_ms: u64,
    /// The order in which the old instance stops and the new one starts.
    pub order: UpdateOrder,
    /// Milliseconds for which a new instance must stay healthy before its update counts as
    /// successful.
    pub monitor_ms: u64,
    /// The action to take when too many new instances fail.
    pub failure_action: FailureAction,
    /// The fraction of replicas, from 0 to 1, that may fail during an update before
    /// `failure_action` is taken.
    pub max_failure_ratio: f32,
}

impl Default for UpdateConfig {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay_ms: 0,
            order: UpdateOrder::StopFirst,
            monitor_ms: 5_000,
            failure_action: FailureAction::Pause,
            max_failure_ratio: 0.0,
        }
    }
}

/// The order in which an update stops the old instance and starts the new one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum UpdateOrder {
    /// Stop the old instance, then start the new one.
    #[default]
    StopFirst,
    /// Start the new instance, and stop the old one once the new one works.
    StartFirst,
}

/// The action to take when too many new instances fail during an update.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum FailureAction {
    /// Pause the update.
    #[default]
    Pause,
    /// Continue the update.
    Continue,
    /// Roll back to the previous spec.
    Rollback,
}

/// An error from validating a service spec.
#[derive(Debug, Clone, PartialEq, Error)]
#[error("service {service}: {field}: {reason}")]
pub struct ServiceError {
    /// The service name, which may itself be invalid.
    pub service: String,
    /// The path of the invalid field, such as `placement.constraints`.
    pub field: String,
    pub reason: String,
}

/// A spec whose every field has been checked, with its expressions parsed.
#[derive(Debug, Clone, PartialEq)]
pub struct Service {
    pub spec: ServiceSpec,
    /// The parsed `placement.constraints`, and one for `placement.sites`.
    pub constraints: Vec<Constraint>,
    /// The parsed `placement.preferences`.
    pub preferences: Vec<Preference>,
    /// A hash of the template and host ports. Instances are replaced when it changes.
    pub revision: String,
}

impl ServiceSpec {
    /// Creates a spec with the given name and image, and defaults for everything else.
    #[must_use]
    pub fn new(name: &str, image: &str) -> Self {
        Self {
            name: name.to_owned(),
            labels: BTreeMap::new(),
            mode: Mode::default(),
            schedule: None,
            backup: None,
            standby: None,
            autoscale: None,
            template: Template {
                container: ContainerConfig {
                    image: image.to_owned(),
                    stop_grace_ms: Some(STOP_GRACE_MS),
                    ..ContainerConfig::default()
                },
                ..Template::default()
            },
            placement: Placement::default(),
            priority: Priority::default(),
            endpoint_mode: EndpointMode::default(),
            aliases: Vec::new(),
            virtual_addresses: BTreeSet::new(),
            ports: Vec::new(),
            routes: Vec::new(),
            update: UpdateConfig::default(),
            rollback: UpdateConfig::default(),
            rollout: RolloutPolicy::default(),
            update_deadline_ms: None,
            lost_after_ms: lost_after_default(),
            partition: PartitionPolicy::default(),
            rebalance: RebalanceConfig::default(),
            docker_spelling: BTreeMap::new(),
            extra: BTreeMap::new(),
        }
    }

    /// Checks every field. Unknown fields are accepted here (a newer node may have written them);
    /// [`Self::accept_new`] refuses them.
    pub fn accept(self) -> Result<Service, ServiceError> {
        check_name(&self.name).map_err(|error| self.error("name", error))?;
        let image = &self.template.container.image;
        image.parse::<oci::Reference>().map_err(|error| self.error("image", format!("{image:?}: {error}")))?;
        if let Some(replicas) = self.replicas()
            && replicas > REPLICAS_MAX
        {
            return Err(self.error("replicas", format!("{replicas} is more than {REPLICAS_MAX}")));
        }
        self.check_lists().map_err(|(field, reason)| self.error(field, reason))?;
        port::check(&self.ports, &self.template.container.networks).map_err(|reason| self.error("ports", reason))?;
        self.check_aliases().map_err(|error| self.error("aliases", error))?;
        self.check_networks().map_err(|reason| self.error("networks", reason))?;
        self.check_template().map_err(|(field, reason)| self.error(field, reason))?;
        self.check_routes().map_err(|(field, reason)| self.error(field, reason))?;
        self.check_schedule().map_err(|(field, reason)| self.error(field, reason))?;
        self.check_partition().map_err(|(field, reason)| self.error(field, reason))?;
        let scaling = self.autoscale.iter().try_for_each(|autoscale| autoscale.check(&self));
        scaling.map_err(|error| self.error(&format!("autoscale.{}", error.key), error))?;
        self.check_backup().map_err(|error| self.error(&format!("backup.{}", error.key), error))?;
        self.check_standby().map_err(|reason| self.error("standby", reason))?;
        self.check_rollout().map_err(|reason| self.error("rollout", reason))?;
        for (field, config) in [("update", &self.update), ("rollback", &self.rollback)] {
            if !(0.0..=1.0).contains(&config.max_failure_ratio) {
                let reason = format!("max_failure_ratio {} is not between 0 and 1", config.max_failure_ratio);
                return Err(self.error(field, reason));
            }
        }
        let mut constraints = Constraint::parse_all(&self.placement.constraints)
            .map_err(|reason| self.error("placement.constraints", reason))?;
        constraints.extend(self.placement.site_constraint().map_err(|reason| self.error("placement.sites", reason))?);
        let preferences = parse_all::<Preference>(&self.placement.preferences)
            .map_err(|reason| self.error("placement.preferences", reason))?;
        let revision = self.revision();
        Ok(Service { spec: self, constraints, preferences, revision })
    }

    /// Validates a spec submitted by a user. Unlike [`Self::accept`], it rejects unknown and
    /// unsupported fields.
    pub fn accept_new(self) -> Result<Service, ServiceError> {
        let unknown = self.extra.keys().next().or_else(|| self.template.extra.keys().next());
        if let Some(field) = unknown {
            return Err(self.error(field, "this version of shoal does not know the field"));
        }
        let refused = self.template.container.unsupported_in_services();
        if let Some(field) = refused.first() {
            return Err(self.error(field, "not supported in services"));
        }
        self.check_placeholders()?;
        self.check_constraints()?;
        self.routes
            .iter()
            .try_for_each(|route| route.rule.check_hosts())
            .map_err(|error| self.error("routes", error))?;
        self.accept()
    }

    /// Rejects constraints whose regular expressions are too large. Call this only for user input,
    /// because a stored spec must stay readable.
    pub fn check_constraints(&self) -> Result<(), ServiceError> {
        Constraint::parse_all(&self.placement.constraints)
            .and_then(|all| all.iter().try_for_each(Constraint::check_cost))
            .map_err(|reason| self.error("placement.constraints", reason))
    }

    /// Applies the stricter naming rules for newly created services. A stored service that breaks
    /// them stays usable, but its bare name does not resolve.
    pub fn check_creation(&self) -> Result<(), ServiceError> {
        check_new_name(&self.name).map_err(|error| self.error("name", error))
    }

    /// Rejects unknown `{{…}}` template variables. Call this only for user input, because a spec
    /// replicated from a newer shoal release may use variables that this release does not know.
    pub fn check_placeholders(&self) -> Result<(), ServiceError> {
        placeholder::check(&self.template).map_err(|(field, reason)| self.error(field, reason))
    }

    /// Returns the number of replicas, or `None` for a global service.
    #[must_use]
    pub fn replicas(&self) -> Option<u32> {
        self.mode.replicas()
    }

    /// Returns whether the old and new instance of a replica must not run at the same time, because
    /// they would need the same host port or address, write to the same volume, share a lease or do
    /// the same task of a job.
    #[must_use]
    pub fn excludes_overlap(&self) -> bool {
        let host_port = self.ports.iter().any(|port| port.mode == PortMode::Host && port.published != 0);
        self.mode.is_job() || host_port || self.fixed_addresses().next().is_some() || self.stops_before_moving()
    }

    /// Returns whether two instances of a replica could write to the same data.
    ///
    /// A writable bind mount counts only if the service has a single replica. With several
    /// replicas, the application must already cope with concurrent writers.
    pub fn has_exclusive_mount(&self) -> bool {
        let single = self.replicas() == Some(1);
        let writes = |mount: &Mount| match mount.kind {
            MountKind::Volume => {
                !mount.read_only && (single || (!mount.source.is_empty() && self.replicas().is_some()))
            }
            MountKind::Bind => !mount.read_only && single,
            MountKind::Tmpfs => false,
        };
        self.template.container.mounts.iter().any(writes)
    }

    /// Returns the milliseconds that a rollout may go without progress, or `None` for no limit.
    pub fn update_deadline(&self) -> Option<u64> {
        let start_ms = self.template.container.healthcheck.as_ref().map_or(0, |check| check.start_period / 1_000_000);
        Some(self.update_deadline_ms.unwrap_or(UPDATE_DEADLINE_MS + start_ms)).filter(|deadline_ms| *deadline_ms != 0)
    }

    /// Returns the effective update order, which is `stop-first` if instances must not overlap.
    /// The strategies `canary` and `blue-green` always use `start-first`.
    #[must_use]
    pub fn order(&self, config: &UpdateConfig) -> UpdateOrder {
        if !self.rollout.is_rolling() {
            return UpdateOrder::StartFirst;
        }
        if self.excludes_overlap() { UpdateOrder::StopFirst } else { config.order }
    }

    /// Returns a warning if updates or rollbacks ask for `start-first` but will run `stop-first`.
    #[must_use]
    pub fn order_warning(&self) -> Option<String> {
        if self.mode.is_job() {
            return self.job_warning();
        }
        let overridden = |config: &UpdateConfig| self.rollout.is_rolling() && self.order(config) != config.order;
        let reason = "the old and the new instance would share a host port, an address or a writable mount";
        (overridden(&self.update) || overridden(&self.rollback))
            .then(|| format!("service {} uses stop-first instead of start-first: {reason}", self.name))
    }

    /// Returns the stack that the service's label names.
    #[must_use]
    pub fn stack(&self) -> Option<&str> {
        self.labels.get(STACK_LABEL).map(String::as_str)
    }

    /// Returns the DNS names that the service's stack has declared, whether they exist or not.
    pub fn declared_names(&self) -> impl Iterator<Item = &str> {
        let list = self.stack().and_then(|_| self.labels.get(container::DECLARED_NAMES));
        list.into_iter().flat_map(|list| list.split(','))
    }

    /// Returns the service's stack and its name within the stack, such as `shop` and `web` for
    /// `shop_web`. Without the label [`STACK_LABEL`], the name is split at the first `_`.
    #[must_use]
    pub fn stack_and_name(&self) -> Option<(&str, &str)> {
        let Some(stack) = self.labels.get(STACK_LABEL) else { return self.name.split_once('_') };
        let inner = self.name.strip_prefix(stack.as_str()).and_then(|rest| rest.strip_prefix('_'));
        Some((stack.as_str(), inner.unwrap_or(&self.name)))
    }

    /// Hashes the template, the host-mode ports and the time of the lease.
    ///
    /// The revision of a confined service decides whether a member may enter a replica, and a
    /// member chooses its text. It is therefore a cryptographic hash, and longer than any other.
    pub fn revision(&self) -> String {
        if let Some(revision) = self.withheld_revision() {
            return revision.to_owned();
        }
        let host_ports: Vec<&Port> = self.ports.iter().filter(|port| port.mode == PortMode::Host).collect();
        let value = serde_json::to_value((&self.template, host_ports)).expect("the value serializes to JSON");
        let mut text = String::new();
        canonical(&value, &mut text);
        // `canonical` leaves out the networks that have no settings.
        text.extend(self.template.overlays.keys().map(|name| format!("{name:?}")));
        text.extend(self.partition.lease().map(|lease_ms| format!("lease{lease_ms}")));
        match self.project() {
            Some(_) => crate::random::digest(&text),
            None => format!("{:016x}", crate::random::mix("revision", &text)),
        }
    }

    fn error(&self, field: &str, reason: impl ToString) -> ServiceError {
        ServiceError { service: self.name.clone(), field: field.to_owned(), reason: reason.to_string() }
    }

    fn check_lists(&self) -> Result<(), (&'static str, String)> {
        let container = &self.template.container;
        let lists = [
            ("labels", self.labels.len()),
            (container::DECLARED_NAMES, self.declared_names().count()),
            ("docker_spelling", self.docker_spelling.len()),
            ("ports", self.ports.len()),
            ("routes", self.routes.len()),
            ("aliases", self.aliases.len()),
            ("placement.constraints", self.placement.constraints.len()),
            ("placement.preferences", self.placement.preferences.len()),
            ("files", self.template.files.len()),
            ("generic_resources", self.template.generic_resources.len()),
            ("env", container.env.len()),
            ("args", container.args.len()),
            ("mounts", container.mounts.len()),
            ("networks", container.networks.len()),
            ("cap_add", container.cap_add.len()),
            ("cap_drop", container.cap_drop.len()),
            ("device_requests", container.device_requests.len()),
            ("ulimits", container.ulimits.len()),
            ("sysctls", container.sysctls.len()),
            ("hosts", container.hosts.len()),
            ("annotations", container.annotations.len()),
            ("group_add", container.group_add.len()),
            ("dns", container.dns.len()),
            ("dns_search", container.dns_search.len()),
            ("dns_options", container.dns_options.len()),
            ("devices", container.devices.len()),
            ("device_cgroup_rules", container.device_cgroup_rules.len()),
            ("security_opt", container.security_opt.len()),
            ("logging.options", container.logging.options.len()),
        ];
        for (field, len) in lists {
            if len > LIST_MAX {
                return Err((field, format!("{len} entries exceed the limit of {LIST_MAX}")));
            }
        }
        let entrypoint = container.entrypoint.iter().flatten();
        for text in container.args.iter().chain(&container.env).chain(entrypoint) {
            if text.len() > TEXT_BYTES_MAX {
                return Err(("template", format!("an entry of {} bytes is longer than {TEXT_BYTES_MAX}", text.len())));
            }
            if text.contains('\0') {
                return Err(("template", "an entry holds a NUL byte".to_owned()));
            }
        }
        for entry in &container.env {
            if entry.starts_with('=') || !entry.contains('=') {
                return Err(("env", format!("{entry:?} is not KEY=VALUE")));
            }
        }
        Ok(())
    }

    fn check_aliases(&self) -> Result<(), NameError> {
        self.aliases.iter().try_for_each(|alias| check_alias(alias))?;
        let has_no_stack = self.stack_and_name().is_none();
        let shadowing = self.aliases.iter().find(|alias| has_no_stack && alias.contains('.'));
        shadowing.map_or(Ok(()), |alias| Err(NameError::DottedAlias { name: alias.clone() }))
    }

    fn check_template(&self) -> Result<(), (&'static str, String)> {
        let container = &self.template.container;
        if container.stop_grace_ms.is_none() {
            return Err(("stop_grace_ms", "a number of milliseconds is needed".to_owned()));
        }
        let mut targets = BTreeSet::new();
        for mount in &container.mounts {
            if !mount.target.starts_with('/') {
                return Err(("mounts", format!("target {:?} is not an absolute path", mount.target)));
            }
            if !targets.insert(&mount.target) {
                return Err(("mounts", format!("{} is mounted twice", mount.target)));
            }
            if mount.kind == MountKind::Bind && !mount.source.starts_with('/') {
                return Err(("mounts", format!("bind source {:?} is not an absolute path", mount.source)));
            }
            let has_volume_options = mount.no_copy
                || !mount.subpath.is_empty()
                || !mount.driver.is_empty()
                || !mount.driver_options.is_empty();
            if mount.kind != MountKind::Volume && has_volume_options {
                return Err(("mounts", format!("{} is not a volume but has volume options", mount.target)));
            }
        }
        files::check(&self.template.files, &container.mounts)
            .map_err(|error| ("secrets and configs", error.to_string()))?;
        for (kind, count) in &self.template.generic_resources {
            check_name(kind).map_err(|error| ("generic_resources", error.to_string()))?;
            i64::try_from(*count).map_err(|_| ("generic_resources", format!("{count} is too large")))?;
        }
        for request in &container.device_requests {
            request.check().map_err(|error| ("device_requests", error.to_string()))?;
        }
        if let Some(check) = &container.healthcheck {
            let known = matches!(check.test.first().map(String::as_str), None | Some("CMD" | "CMD-SHELL" | "NONE"));
            if !known {
                return Err(("healthcheck.test", "the first element must be CMD, CMD-SHELL or NONE".to_owned()));
            }
        }
        let reserved = &container.resources.reservations;
        let limit = &container.resources.limits;
        if limit.memory_bytes != 0 && reserved.memory_bytes > limit.memory_bytes {
            return Err(("resources", "more memory is reserved than the limit allows".to_owned()));
        }
        if limit.cpu_nanos != 0 && reserved.cpu_nanos > limit.cpu_nanos {
            return Err(("resources", "more CPU is reserved than the limit allows".to_owned()));
        }
        Ok(())
    }
}

fn parse_all<T: std::str::FromStr>(texts: &[String]) -> Result<Vec<T>, T::Err> {
    texts.iter().map(|text| text.parse()).collect()
}

fn lost_after_default() -> u64 {
    500
}

/// Serializes a value in a form that is stable across shoal versions. Keys are sorted, and empty or
/// zero fields are omitted because another version may not have them.
fn canonical(value: &serde_json::Value, out: &mut String) {
    use serde_json::Value;
    match value {
        Value::Array(list) => {
            out.push('[');
            for entry in list {
                canonical(entry, out);
                out.push(',');
            }
            out.push(']');
        }
        Value::Object(fields) => {
            let sorted: BTreeMap<&String, &Value> = fields.iter().collect();
            out.push('{');
            for (key, value) in sorted {
                let mut text = String::new();
                canonical(value, &mut text);
                if !matches!(text.as_str(), "null" | "false" | "0" | "\"\"" | "[]" | "{}") {
                    out.push_str(&format!("{key:?}:{text},"));
                }
            }
            out.push('}');
        }
        plain => out.push_str(&plain.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_revision_of_a_confined_service_never_equals_that_of_another() {
        let mut spec = ServiceSpec::new("web", "a");
        assert_eq!(spec.revision().len(), 16);
        spec.template.container.labels.insert(crate::PROJECT_LABEL.to_owned(), "shop".to_owned());
        assert_eq!(spec.revision().len(), 32);
    }

    #[test]
    fn the_declared_names_are_limited() {
        let mut spec = ServiceSpec::new("shop_web", "a");
        spec.labels.insert(STACK_LABEL.to_owned(), "shop".to_owned());
        spec.labels.insert(container::DECLARED_NAMES.to_owned(), "a,".repeat(LIST_MAX) + "a");
        assert_eq!(spec.check_lists().unwrap_err().0, container::DECLARED_NAMES);
    }

    /// The expected revision comes from a build that kept these settings as plain text.
    #[test]
    fn unusual_spellings_keep_their_revision() {
        let spec = serde_json::json!({"name": "web", "template": {
            "image": "a", "networks": ["default"], "hosts": ["db=[FD00::1]"], "ulimits": ["core=unlimited"],
            "security_opt": ["no-new-privileges:true"], "stop_signal": "int", "pid": "private", "userns": "host",
        }});
        let spec: ServiceSpec = serde_json::from_value(spec).unwrap();
        assert_eq!(spec.accept().unwrap().revision, "26ce954846edd152");
    }

    #[test]
    fn a_plain_spec_is_accepted_and_scaling_keeps_its_revision() {
        let spec = ServiceSpec::new("web", "shop/web:1");
        let first = spec.clone().accept_new().unwrap();
        let mut more = spec;
        more.mode = Mode::Replicated { replicas: 9 };
        assert_eq!(first.revision, more.clone().accept_new().unwrap().revision);
        more.template.force += 1;
        assert_ne!(first.revision, more.accept_new().unwrap().revision);
    }

    #[test]
    fn start_first_warns_only_if_it_is_overridden() {
        let mut spec = ServiceSpec::new("web", "a");
        spec.update.order = UpdateOrder::StartFirst;
        assert_eq!(spec.order_warning(), None);
        spec.ports = vec![Port { mode: PortMode::Host, ..Port::new(8080, 80) }];
        assert!(spec.order_warning().unwrap().starts_with("service web uses stop-first"));
        spec.update.order = UpdateOrder::StopFirst;
        assert_eq!(spec.order_warning(), None);
        spec.rollback.order = UpdateOrder::StartFirst;
        assert!(spec.order_warning().is_some());
    }

    #[test]
    fn unknown_fields_are_rejected_from_users_and_preserved_from_peers() {
        let text = r#"{"name":"web","template":{"image":"a/b:1"},"colour":"red"}"#;
        let spec: ServiceSpec = serde_json::from_str(text).unwrap();
        assert!(spec.clone().accept().is_ok());
        assert!(serde_json::to_string(&spec).unwrap().contains("colour"));
        assert_eq!(spec.accept_new().unwrap_err().field, "colour");
    }

    #[test]
    fn bad_names_ports_and_mounts_say_what_is_wrong() {
        for name in ["", "-a", "a b", "a/b", &"x".repeat(64)] {
            assert_eq!(ServiceSpec::new(name, "a").accept().unwrap_err().field, "name");
        }
        for name in ["api.stripe.com", "localhost", "LocalHost", "web.", "_web"] {
            assert_eq!(ServiceSpec::new(name, "a").check_creation().unwrap_err().field, "name", "{name}");
        }
        assert!(ServiceSpec::new("api.stripe.com", "a").accept_new().is_ok(), "an existing service can be changed");
        assert!(ServiceSpec::new("shop_web-1", "a").check_creation().is_ok());
        let mut spec = ServiceSpec::new("web", "a");
        spec.ports = vec![Port::new(8080, 80); 2];
        assert_eq!(spec.clone().accept().unwrap_err().reason, "8080/tcp is published twice");
        spec.ports = serde_json::from_str(r#"[{"target": 80, "protocol": "sctp"}]"#).unwrap();
        assert_eq!(spec.accept().unwrap_err().reason, "80/sctp: services can publish only tcp and udp");
        let mut spec = ServiceSpec::new("web", "a");
        spec.template.container.env = vec!["NOVALUE".to_owned()];
        assert_eq!(spec.accept().unwrap_err().field, "env");
    }

    /// A service template as rows and backups store it. Its revision is a hash of this JSON.
    const TEMPLATE: &str = r#"{
        "image": "shop/web:1", "entrypoint": ["/run"], "args": ["-v"], "env": ["A=1"], "labels": {"a": "b"},
        "hostname": "web-{{.Task.Slot}}", "user": "7:8", "workdir": "/srv", "networks": ["back"],
        "mounts": [{"kind": "tmpfs", "source": "", "target": "/t", "read_only": false, "tmpfs_bytes": 4096}],
        "healthcheck": {"test": ["CMD", "x"], "interval_ms": 5000, "timeout_ms": 30000, "retries": 3,
            "start_period_ms": 0, "start_interval_ms": 1},
        "resources": {"reservations": {"cpu_nanos": 1, "memory_bytes": 2, "pids": 0},
            "limits": {"cpu_nanos": 250000000, "memory_bytes": 4, "pids": 5}},
        "restart": {"condition": "on-failure", "delay_ms": 1000, "max_attempts": 2, "window_ms": 0},
        "stop_grace_ms": 1500, "stop_signal": "INT", "init": true, "read_only": false, "cap_add": ["NET_ADMIN"],
        "cap_drop": ["ALL"], "ulimits": ["nofile=1024", "core=unlimited"], "sysctls": {"net.core.somaxconn": "9"},
        "hosts": ["db:10.0.0.5"], "tty": true, "logging": {"driver": "json-file", "options": {"max-size": "1m"}},
        "force": 2, "tomorrow": {"a": 1}
    }"#;

    #[test]
    fn a_stored_template_is_written_back_unchanged() {
        let written: serde_json::Value = serde_json::from_str(TEMPLATE).unwrap();
        let template: Template = serde_json::from_str(TEMPLATE).unwrap();
        assert_eq!(template.extra.keys().collect::<Vec<_>>(), ["tomorrow"]);
        assert_eq!(serde_json::to_value(&template).unwrap(), written);
        // Omitted fields are serialized with their default values.
        let plain: Template = serde_json::from_str(r#"{"image": "a", "healthcheck": {"test": ["NONE"]}}"#).unwrap();
        let amount = serde_json::json!({"cpu_nanos": 0, "memory_bytes": 0, "pids": 0});
        let whole = serde_json::json!({
            "image": "a",
            "healthcheck": {"test": ["NONE"], "interval_ms": 30000, "timeout_ms": 30000, "retries": 3,
                "start_period_ms": 0, "start_interval_ms": 0},
            "resources": {"reservations": amount, "limits": amount},
            "restart": {"condition": "any", "delay_ms": 1000, "max_attempts": 0, "window_ms": 0},
            "stop_grace_ms": 10000, "init": false, "read_only": false, "force": 0,
        });
        assert_eq!(serde_json::to_value(&plain).unwrap(), whole);
    }

    #[test]
    fn unsupported_container_fields_are_rejected_by_name() {
        for (field, value) in
            [("rootfs", "true"), ("pid", "\"container:a\""), ("remove", "true"), ("publish", "[\"80\"]")]
        {
            let text = format!(r#"{{"name": "web", "template": {{"image": "a", "{field}": {value}}}}}"#);
            let spec: ServiceSpec = serde_json::from_str(&text).unwrap();
            assert_eq!(spec.accept_new().unwrap_err().field, field);
        }
        let text = r#"{"name": "web", "template": {"image": "a", "shm_size": 1024, "dns": ["10.0.0.1"]}}"#;
        assert!(serde_json::from_str::<ServiceSpec>(text).unwrap().accept_new().is_ok());
    }
}
