//! Service options that not every release of shoal knows.
//!
//! A node that ignores such an option would start a container without it, or publish a port on too
//! many addresses. Three rules prevent that:
//!
//! - Each node lists its features in [`NodeFacts`](crate::NodeFacts), and placement skips
//!   nodes that lack one.
//! - A service row that needs a feature has version 2 and lists the features. A node does not act
//!   on a row with an unknown version or feature. Release 0.2.0 knows only version 1.
//! - The API refuses to add a feature to a service while a member lacks it, because that member
//!   would keep applying the last row that it understood.

use super::{Constraint, ServiceSpec};
use container::{ContainerConfig, Limits, Mount, NamespaceMode};
use std::collections::BTreeSet;
use strum::VariantArray as _;
use strum_macros::{Display, IntoStaticStr, VariantArray};

/// A group of service options that was added after release 0.2.0.
///
/// To add one, extend this enum and the match below. Never add options to a
/// feature that is already released. Nodes of that release would announce the feature but ignore
/// the new options.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Feature {
    /// A port that is published on one address of the hosts.
    PortAddress,
    /// Additional DNS names of a service.
    Aliases,
    /// Mount settings other than source, target, read-only and tmpfs size.
    MountOptions,
    /// Devices, privileges, host namespaces, an open stdin and further cgroup limits.
    ContainerOptions,
    /// Docker's other spellings in constraints, such as `node.Labels.KEY` and `x86_64`.
    ConstraintSpelling,
    /// Secrets and configs.
    Secrets,
    /// The modes `replicated-job` and `global-job`.
    Jobs,
    /// Requests for GPUs and other CDI devices.
    DeviceRequests,
    /// HTTP routes and readiness checks in a service's spec.
    ServiceRoutes,
    /// Instances that are prepared before their predecessor stops. No spec requires this feature.
    Standby,
    /// Settings for the image's health check, without a command.
    ImageHealthCheck,
    /// Secrets and configs that are Go templates.
    TemplatedFiles,
    /// Reservations of generic resources.
    GenericResources,
    /// A route that passes on repeated slashes.
    KeepSlashes,
    /// Overlay networks that keep services apart.
    Networks,
    /// Jobs that run on a schedule.
    Schedules,
    /// Limits for rebalancing, and moves to a chosen node.
    Rebalance,
    /// A replica count that follows the load.
    Autoscale,
    /// The update strategies `canary` and `blue-green`.
    Promotion,
    /// A priority other than the default.
    Priority,
    /// Quotas of stacks. No spec requires this feature.
    Quotas,
    /// Evaluation of alert rules and delivery of notifications. No spec requires this feature.
    Alerts,
    /// A PromQL expression as a target of autoscaling.
    AutoscaleQuery,
    /// Configs that are rendered from the catalog and from keys.
    RenderedConfigs,
    /// The partition classes `hold`, `majority` and `single`.
    PartitionClasses,
    /// Access of containers to Consul's API.
    ConsulGrant,
    /// Standby copies of volumes.
    VolumeStandby,
    /// Backups of volumes.
    Backups,
    /// Mirror policies of version 2. No spec requires this feature.
    RegistryMirrors,
    /// Services that are confined to a project.
    Confinement,
}

impl Feature {
    /// Returns the name under which the feature is stored and shown. It must never change.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    fn is_used_by(self, spec: &ServiceSpec) -> bool {
        let container = &spec.template.container;
        match self {
            Self::PortAddress => spec.ports.iter().any(|port| port.host_ip.is_some()),
            Self::Autoscale => spec.autoscale.is_some(),
            Self::AutoscaleQuery => spec.autoscale.as_ref().is_some_and(|autoscale| autoscale.query.is_some()),
            Self::ConsulGrant => container.annotations.contains_key(container::consul::ANNOTATION),
            Self::Confinement => spec.project().is_some(),
            Self::Backups => spec.backup.is_some(),
            Self::VolumeStandby => spec.standby.is_some(),
            Self::Aliases => !spec.aliases.is_empty(),
            Self::Rebalance => !spec.rebalance.is_default(),
            Self::Secrets => !spec.template.files.is_empty(),
            Self::Jobs => spec.mode.is_job(),
            Self::Schedules => spec.schedule.is_some(),
            Self::DeviceRequests => !container.device_requests.is_empty(),
            Self::ServiceRoutes => !spec.routes.is_empty() || spec.template.ready.is_some(),
            Self::KeepSlashes => spec.routes.iter().any(|route| route.upstream.keep_slashes),
            Self::Promotion => !spec.rollout.is_rolling(),
            Self::Networks => !spec.template.overlays.is_empty(),
            Self::RegistryMirrors | Self::Standby | Self::Alerts | Self::Quotas => false,
            Self::PartitionClasses => !spec.partition.is_default(),
            Self::Priority => !spec.priority.is_default(),
            Self::GenericResources => !spec.template.generic_resources.is_empty(),
            Self::TemplatedFiles => spec.template.files.iter().any(|file| file.templated),
            Self::RenderedConfigs => spec.template.files.iter().any(|file| file.rendering.is_some()),
            Self::ImageHealthCheck => container.healthcheck.as_ref().is_some_and(|check| check.test.is_empty()),
            Self::MountOptions => container.mounts.iter().any(has_mount_options),
            Self::ContainerOptions => has_container_options(container),
            Self::ConstraintSpelling => {
                let mut constraints = spec.placement.constraints.iter().flat_map(|text| text.parse::<Constraint>());
                constraints.any(|constraint| constraint.is_respelled)
            }
        }
    }

    /// Returns the names of all features of this build, which a node announces to its peers.
    #[must_use]
    pub fn names() -> BTreeSet<String> {
        Self::VARIANTS.iter().map(ToString::to_string).collect()
    }
}

impl ServiceSpec {
    /// Returns the features that a node must know to run this service or to route its traffic.
    #[must_use]
    pub fn required_features(&self) -> BTreeSet<Feature> {
        Feature::VARIANTS.iter().copied().filter(|feature| feature.is_used_by(self)).collect()
    }
}

fn has_mount_options(mount: &Mount) -> bool {
    let Mount {
        kind: _,
        source: _,
        target: _,
        read_only: _,
        tmpfs_bytes: _,
        anonymous: _,
        options,
        no_copy,
        create_source,
        subpath,
        driver,
        driver_options,
    } = mount;
    let has_driver = !driver.is_empty() || !driver_options.is_empty();
    has_driver || *no_copy || *create_source || !options.is_empty() || !subpath.is_empty()
}

fn has_container_options(container: &ContainerConfig) -> bool {
    let namespaces = [&container.pid, &container.ipc, &container.uts, &container.cgroupns];
    let limits = &container.resources.limits;
    let Limits { cpu_nanos, memory_bytes, pids, .. } = *limits;
    container.privileged
        || container.interactive
        || !container.security_opt.is_empty()
        || container.seccomp_profile.is_some()
        || !container.devices.is_empty()
        || !container.device_cgroup_rules.is_empty()
        || container.oom_score_adj.is_some()
        || namespaces.iter().any(|mode| **mode != NamespaceMode::Unset)
        || !container.userns.is_empty()
        || *limits != Limits { cpu_nanos, memory_bytes, pids: pids.max(0), ..Limits::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn required(mut spec: Value) -> Vec<&'static str> {
        spec["name"] = json!("web");
        spec["template"]["image"] = json!("a");
        let spec: ServiceSpec = serde_json::from_value(spec).unwrap();
        spec.accept_new().unwrap().features.into_iter().map(Feature::name).collect()
    }

    #[test]
    fn the_names_that_older_nodes_know_do_not_change() {
        let names = "aliases constraint-spelling container-options device-requests generic-resources \
            image-health-check jobs keep-slashes mount-options port-address secrets service-routes standby \
            templated-files";
        assert!(names.split(' ').all(|name| Feature::names().contains(name)));
    }

    #[test]
    fn options_of_release_0_2_need_no_feature() {
        let template = json!({
            "dns": ["10.0.0.1"], "shm_size": 4096, "logging": {"driver": "local"},
            "mounts": [{"kind": "tmpfs", "target": "/t", "tmpfs_bytes": 1}],
            "resources": {"limits": {"cpu_nanos": 1, "memory_bytes": 2, "pids": 3}},
        });
        let placement = json!({"constraints": ["node.labels.Disk==SSD", "node.platform.arch==amd64"]});
        assert!(required(json!({"template": template, "placement": placement, "ports": [{"target": 80}]})).is_empty());
    }

    #[test]
    fn a_route_that_keeps_slashes_needs_its_own_feature() {
        let mut spec = ServiceSpec::new("web", "a");
        spec.routes.push(routes::Route::from_address("a.test").unwrap());
        assert_eq!(spec.required_features(), BTreeSet::from([Feature::ServiceRoutes]));
        spec.routes[0].upstream.keep_slashes = true;
        assert!(spec.required_features().contains(&Feature::KeepSlashes));
    }

    #[test]
    fn each_newer_option_needs_its_feature() {
        assert_eq!(required(json!({"ports": [{"target": 80, "host_ip": "127.0.0.1"}]})), ["port-address"]);
        assert_eq!(required(json!({"aliases": ["www"]})), ["aliases"]);
        assert_eq!(required(json!({"template": {"files": [{"kind": "config", "source": "a"}]}})), ["secrets"]);
        assert_eq!(required(json!({"autoscale": {"max": 2, "query": "a"}})), ["autoscale", "autoscale-query"]);
        assert_eq!(required(json!({"mode": "global-job"})), ["jobs"]);
        assert_eq!(required(json!({"template": {"device_requests": [{}]}})), ["device-requests"]);
        let mount = json!({"kind": "volume", "source": "data", "target": "/d", "no_copy": true});
        assert_eq!(required(json!({"template": {"mounts": [mount]}})), ["mount-options"]);
        for template in [
            json!({"privileged": true}),
            json!({"pid": "host"}),
            json!({"resources": {"limits": {"cpu_shares": 2}}}),
            json!({"resources": {"limits": {"pids": -1}}}),
        ] {
            assert_eq!(required(json!({"template": template})), ["container-options"]);
        }
        for constraint in ["node.Labels.a==b", "node.platform.arch==x86_64"] {
            assert_eq!(required(json!({"placement": {"constraints": [constraint]}})), ["constraint-spelling"]);
        }
    }
}
