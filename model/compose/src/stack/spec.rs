//! Translates one service of a compose project.

use super::{Keys, deploy, files, network};
use crate::convert::Runs;
use crate::model::{Project, Service, VolumeOptions};
use container::{ContainerConfig, HealthCheck};
use routes::declared::Declared;
use service::{RestartCondition, RestartPolicy, STACK_LABEL, STOP_GRACE_MS, ServiceSpec};

/// Docker's default timing and retries for a health check. They are written into the service spec
/// if the compose file gives none.
const CHECK_NANOS: u64 = 30_000_000_000;
const CHECK_RETRIES: u32 = 3;

pub(super) fn spec(project: &Project, name: &str, service: &Service, keys: &mut Keys<'_>) -> ServiceSpec {
    let mut spec = ServiceSpec::new(&format!("{}_{name}", project.name), "");
    spec.template.container = container(project, name, service, keys);
    spec.template.files = files::references(project, service, keys);
    spec.template.restart = restart(&service.restart, keys);
    spec.ports = network::ports(service, keys);
    network::apply(project, name, service, &mut spec, keys);
    let Declared { service: _, routes, ready } = project.declared(name, service, keys.report);
    (spec.routes, spec.template.ready) = (routes, ready);
    deploy::apply(service, &mut spec, keys);
    super::job::apply(project, name, service, &mut spec, keys);
    super::order::make_job(project, name, service, &mut spec);
    super::autoscale::apply(service, &mut spec, keys);
    spec.backup = project.backup_policy((name, service), &spec.template.container.mounts, Runs::OnMesh, keys.report);
    spec.update_deadline_ms = service.mesh.as_ref().and_then(|mesh| Some(mesh.update_deadline?.millis()));
    spec.rollout = service.mesh.as_ref().and_then(|mesh| mesh.rollout.as_ref()).map(rollout).unwrap_or_default();
    spec.priority = service.mesh.as_ref().and_then(|mesh| mesh.priority).unwrap_or_default();
    let sites = service.mesh.as_ref().and_then(|mesh| mesh.sites.as_ref()).or(project.mesh.sites.as_ref());
    spec.placement.sites = sites.cloned().unwrap_or_default();
    spec.standby = service.mesh.as_ref().and_then(|mesh| standby(mesh.standby.as_ref()?));
    spec.partition = service.mesh.as_ref().map(partition).unwrap_or_default();
    if let Some(lost_after) = service.mesh.as_ref().and_then(|mesh| mesh.lost_after) {
        spec.lost_after_ms = lost_after.millis();
    }
    if let Some(options) = service.mesh.as_ref().and_then(|mesh| mesh.rebalance.as_ref()) {
        let config = &mut spec.rebalance;
        config.auto = options.auto.unwrap_or(config.auto);
        config.after_ms = options.after.map_or(config.after_ms, |after| after.millis());
        config.max_moves_per_min = options.max_moves_per_min.unwrap_or(config.max_moves_per_min);
    }
    // Turn `platform` into placement constraints. Each node pulls the image for its own platform,
    // so the only way to honour the key is to choose matching nodes.
    let platform = std::mem::take(&mut spec.template.container.platform);
    if let Some(platform) = Some(platform).filter(|text| !text.is_empty())
        && let Some(platform) = keys.check("platform", platform.parse::<oci::Platform>())
    {
        if platform.variant.is_some() {
            keys.warn("platform", "the variant has no effect: nodes are only told apart by their architecture");
        }
        spec.placement.constraints.push(format!("node.platform.os == {}", platform.os));
        spec.placement.constraints.push(format!("node.platform.arch == {}", platform.architecture));
    }
    spec.labels.insert(STACK_LABEL.to_owned(), project.name.clone());
    report_keys_of_one_host(service, keys);
    spec
}

fn partition(options: &crate::model::MeshOptions) -> service::PartitionPolicy {
    use crate::model::{Nanos, PartitionClass};
    let class = match options.partition {
        Some(PartitionClass::Available) | None => service::PartitionClass::Available,
        Some(PartitionClass::Hold) => service::PartitionClass::Hold,
        Some(PartitionClass::Majority) => service::PartitionClass::Majority,
        Some(PartitionClass::Single) => service::PartitionClass::Single,
    };
    service::PartitionPolicy {
        class,
        hold_for_ms: options.hold_for.map(Nanos::millis),
        stop_after_ms: options.stop_after.map(Nanos::millis).filter(|delay_ms| *delay_ms != 0),
        lease_ms: options.lease.map(Nanos::millis),
    }
}

/// Translates `x-mesh.standby`. Zero turns a setting off, for example in an override file.
fn standby(options: &crate::model::StandbyOptions) -> Option<service::StandbyPolicy> {
    let every_ms = options.every.map(crate::model::Nanos::millis);
    let max_loss_ms = options.max_loss.map(crate::model::Nanos::millis).filter(|loss_ms| *loss_ms != 0);
    (every_ms != Some(0)).then(|| service::StandbyPolicy { every_ms: every_ms.unwrap_or(0), max_loss_ms })
}

/// Translates `x-mesh.rollout`. Zero turns `canary` and `auto_promote` off.
fn rollout(section: &crate::model::Rollout) -> service::RolloutPolicy {
    use crate::model::Strategy;
    use service::RolloutStrategy;
    let canary = section.canary.filter(|count| *count != 0 || section.strategy == Some(Strategy::Canary));
    let strategy = match section.strategy {
        Some(Strategy::Canary) => RolloutStrategy::Canary,
        Some(Strategy::BlueGreen) => RolloutStrategy::BlueGreen,
        None if canary.is_some() => RolloutStrategy::Canary,
        Some(Strategy::Rolling) | None => RolloutStrategy::Rolling,
    };
    service::RolloutPolicy {
        strategy,
        canary,
        auto_promote_ms: section.auto_promote.map(|delay| delay.millis()).filter(|delay_ms| *delay_ms != 0),
        max_error_ratio: section.max_error_ratio,
        min_requests: section.min_requests,
    }
}

/// Runs the checks that a node would run on the finished spec.
pub(super) fn validate(spec: &ServiceSpec, keys: &mut Keys<'_>) {
    for field in spec.template.container.unsupported_in_services() {
        keys.fail(key_of(field), "not supported in services");
    }
    if let Err(error) =
        spec.check_placeholders().and_then(|()| spec.check_constraints()).and_then(|()| spec.clone().accept())
    {
        keys.fail(key_of(&error.field), error.reason);
    }
    if let Some(warning) = spec.order_warning() {
        keys.report.warn(keys.origin.of("deploy"), warning);
    }
}

/// Returns the compose key that sets a field of the spec.
fn key_of(field: &str) -> &str {
    match field.split('.').next().unwrap_or(field) {
        _ if field == "placement.sites" => "x-mesh",
        "userns" => "userns_mode",
        "mounts" => "volumes",
        "env" => "environment",
        "args" => "command",
        "routes" | "ready" => "x-mesh",
        "rollout" | "partition" | "hold_for" | "stop_after" | "lease" | "standby" => "x-mesh",
        "aliases" => "networks",
        "schedule" | "backup" => "x-mesh",
        "replicas" | "placement" | "resources" | "generic_resources" | "update" | "rollback" => "deploy",
        key => key,
    }
}

fn container(project: &Project, name: &str, service: &Service, keys: &mut Keys<'_>) -> ContainerConfig {
    let mut config = project.template(name, service, keys.report);
    config.interactive = service.stdin_open;
    config.stop_grace_ms.get_or_insert(STOP_GRACE_MS);
    config.labels.insert(STACK_LABEL.to_owned(), project.name.clone());
    if let Some(HealthCheck { interval, timeout, retries, .. }) =
        config.healthcheck.as_mut().filter(|check| !check.test.is_empty())
    {
        for nanos in [interval, timeout].into_iter().filter(|nanos| **nanos == 0) {
            *nanos = CHECK_NANOS;
        }
        *retries = if *retries == 0 { CHECK_RETRIES } else { *retries };
    }
    for volume in &service.volumes {
        // Create a missing bind source only if the file sets `create_host_path` explicitly. The
        // short form `SOURCE:TARGET` implies that option, but on a mesh it would silently give the
        // service an empty folder on every node that lacks the source.
        let is_explicit = volume.bind.as_ref().is_some_and(|bind| bind.origin.has("create_host_path"));
        let target = volume.target.trim_start_matches('/');
        for mount in config.mounts.iter_mut().filter(|mount| mount.target.trim_start_matches('/') == target) {
            mount.create_source &= is_explicit;
        }
        if volume.origin.has("volume") && volume.volume == Some(VolumeOptions::default()) {
            keys.below("volumes", &volume.origin).warn("volume", "has no effect, because it is empty");
        }
    }
    config
}

/// Translates `restart`, the short form of `deploy.restart_policy`. Without it, a service always
/// restarts.
fn restart(text: &str, keys: &mut Keys<'_>) -> RestartPolicy {
    let policy = if text.is_empty() { None } else { keys.check("restart", text.parse()) };
    let (condition, max_attempts) = match policy {
        Some(container::RestartPolicy::No) => (RestartCondition::None, 0),
        Some(container::RestartPolicy::OnFailure { max }) => (RestartCondition::OnFailure, max),
        Some(container::RestartPolicy::Always | container::RestartPolicy::UnlessStopped) | None => {
            (RestartCondition::Any, 0)
        }
    };
    RestartPolicy { condition, max_attempts, ..RestartPolicy::default() }
}

/// Reports the keys that only have a meaning on one host.
fn report_keys_of_one_host(service: &Service, keys: &mut Keys<'_>) {
    let has_image = !service.image.is_empty();
    let has_policy = service.deploy.as_ref().is_some_and(|deploy| deploy.restart_policy.is_some());
    // `expose` gives routes and checks their default port.
    let has_traffic_keys = service.mesh.as_ref().is_some_and(|mesh| !mesh.routes.is_empty() || mesh.ready.is_some());
    let pulls = !["never", "build"].contains(&service.pull_policy.as_str());
    let harmless = [
        ("attach", service.attach.is_some(), "`stack deploy` prints no logs"),
        ("build", service.build.is_some() && has_image, "the nodes pull the image"),
        ("container_name", !service.container_name.is_empty(), "instances are named STACK_SERVICE.SLOT"),
        ("develop", service.develop.is_some(), "`stack deploy` watches no files"),
        (
            "expose",
            !service.expose.is_empty() && !has_traffic_keys,
            "services on one network reach all of each other's ports",
        ),
        ("links", !service.links.is_empty(), "services find each other by name and by the link's alias"),
        ("restart", !service.restart.is_empty() && has_policy, "deploy.restart_policy overrides it"),
        ("pull_policy", !service.pull_policy.is_empty() && pulls, "--resolve-image decides when tags are looked up"),
        (
            "pull_refresh_after",
            !service.pull_refresh_after.is_empty(),
            "--resolve-image decides when tags are looked up",
        ),
    ];
    for (key, _, reason) in harmless.into_iter().filter(|(_, is_set, _)| *is_set) {
        keys.warn(key, format!("not needed in a stack: {reason}"));
    }
    let other_node = "the other service may run on another node";
    let is_shared = |mode: &str| mode.starts_with("service:");
    let refused = [
        (
            "build",
            service.build.is_some() && !has_image,
            "use `shoal deploy`, or push the image and name it with `image`",
        ),
        ("external_links", !service.external_links.is_empty(), "use the other service's name"),
        ("ipc", is_shared(&service.ipc), other_node),
        ("mac_address", !service.mac_address.is_empty(), "the mesh assigns addresses"),
        ("pid", is_shared(&service.pid), other_node),
        ("post_start", !service.post_start.is_empty(), "run the command from the entrypoint"),
        ("pre_stop", !service.pre_stop.is_empty(), "run the command when the stop signal arrives"),
        ("pull_policy", !pulls, "a node pulls an image that it lacks"),
        ("uts", is_shared(&service.uts), other_node),
        ("volumes_from", !service.volumes_from.is_empty(), other_node),
    ];
    for (key, _, reason) in refused.into_iter().filter(|(_, is_set, _)| *is_set) {
        keys.fail(key, format!("not supported in services: {reason}"));
    }
}
