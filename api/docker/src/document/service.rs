//! Converts services to docker's JSON schema.
//!
//! The fields follow the section "Services" of the Docker Engine API. Times are in RFC 3339 format
//! and durations in nanoseconds.
//!
//! The spec is plain JSON. Templates need its null fields, stored hashes cover its values, and
//! `bollard_stubs` lacks shoal's own options and spells `Healthcheck` differently from dockerd.

use super::catalog::Catalog;
use super::container::mounts::{PROPAGATION, long_form};
use super::container::settings::{device, device_request, healthcheck, ulimit};
use super::container::types;
use super::model::{MS, extended, time, version};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bollard_stubs::models::{
    Service, ServiceJobStatus, ServiceServiceStatus, ServiceUpdateStatus, ServiceUpdateStatusStateEnum as UpdateState,
};
use client::view::ServiceView;
use container::{Amount, ContainerConfig, HOST_GATEWAY, Limits, Mount, SecurityOption, Setting};
use serde_json::{Value, json};
use service::{
    FileKind, Mode, Placement, Port, PortMode, RolloutState, ServiceRow, ServiceSpec, Template, UpdateConfig,
};

/// The beginning of the constraint that stands for docker's `Placement.Platforms`. A list of
/// architectures and `)` follow.
pub const PLATFORMS_CONSTRAINT: &str = "node.platform.arch in (";

/// Returns a service as `docker service inspect` shows it.
pub fn service(view: &ServiceView, catalog: &Catalog) -> Value {
    let row = &view.service;
    // The node increments `force` for each run of a job.
    let job = ServiceJobStatus {
        job_iteration: version(row.spec.template.force),
        last_execution: Some(time(row.updated_ms)),
    };
    let service = Service {
        id: Some(row.id.clone()),
        version: version(row.generation),
        created_at: Some(time(row.created_ms)),
        updated_at: Some(time(row.updated_ms)),
        service_status: Some(status(view)),
        job_status: row.spec.mode.is_job().then_some(job),
        ..Service::default()
    };
    let extra = json!({
        "Spec": spec(&row.spec, catalog),
        "Endpoint": {
            "Spec": endpoint(&row.spec),
            "Ports": ports(&row.spec.ports),
            "VirtualIPs": virtual_ips(view, catalog),
        },
        // Include these fields even when they are null, because templates may refer to them.
        "PreviousSpec": row.previous.as_deref().map(|previous| spec(previous, catalog)),
        "UpdateStatus": update_status(view),
    });
    extended(json!(service), extra)
}

fn status(view: &ServiceView) -> ServiceServiceStatus {
    let (desired, completed) = match view.job {
        Some(job) => (job.total.saturating_sub(job.completed + job.failed), job.completed),
        None => (view.wanted, view.finished),
    };
    ServiceServiceStatus {
        running_tasks: Some(view.running as u64),
        desired_tasks: Some(desired as u64),
        completed_tasks: Some(completed as u64),
    }
}

/// Returns the `UpdateStatus`. As in docker, an update that has ended is shown only until the next
/// change of the service. Otherwise docker's client would take it for the result of that change.
fn update_status(view: &ServiceView) -> Option<ServiceUpdateStatus> {
    let rollout = view.rollout.as_ref()?;
    let ServiceRow { generation, previous, .. } = &view.service;
    let has_ended = matches!(rollout.state, RolloutState::Completed | RolloutState::RollbackCompleted);
    if has_ended && (rollout.generation < *generation || previous.is_none()) {
        return None;
    }
    // Docker's client stops waiting at `paused`, which is right only if a command must follow.
    let spec = &view.service.spec;
    let (state, message) = match rollout.state {
        RolloutState::AwaitingPromotion if view.awaits_promotion() && spec.rollout.auto_promote_ms.is_none() => {
            (rollout.state, format!("the update awaits `shoal service promote {}`", spec.name))
        }
        RolloutState::AwaitingPromotion if rollout.message.is_empty() => (RolloutState::Updating, String::new()),
        state => (state, rollout.message.clone()),
    };
    Some(ServiceUpdateStatus {
        state: Some(state_word(state)),
        started_at: Some(time(rollout.started_ms)),
        completed_at: has_ended.then(|| time(rollout.changed_ms)),
        message: Some(message),
    })
}

/// Returns docker's name for the state of an update.
pub fn state_word(state: RolloutState) -> UpdateState {
    match state {
        RolloutState::Updating => UpdateState::UPDATING,
        RolloutState::Paused | RolloutState::AwaitingPromotion => UpdateState::PAUSED,
        RolloutState::Completed => UpdateState::COMPLETED,
        RolloutState::RollbackStarted => UpdateState::ROLLBACK_STARTED,
        RolloutState::RollbackPaused => UpdateState::ROLLBACK_PAUSED,
        RolloutState::RollbackCompleted => UpdateState::ROLLBACK_COMPLETED,
    }
}

/// Returns docker's `ServiceSpec`.
pub fn spec(spec: &ServiceSpec, catalog: &Catalog) -> Value {
    json!({
        "Name": spec.name,
        "Labels": spec.labels,
        "TaskTemplate": task_template(spec, catalog),
        "Mode": match spec.mode {
            Mode::Replicated { replicas } => json!({"Replicated": {"Replicas": replicas}}),
            Mode::Global => json!({"Global": {}}),
            Mode::ReplicatedJob { completions, max_concurrent: _ } => json!({"ReplicatedJob": {
                "MaxConcurrent": spec.mode.max_concurrent().unwrap_or(completions),
                "TotalCompletions": completions,
            }}),
            Mode::GlobalJob => json!({"GlobalJob": {}}),
        },
        "UpdateConfig": update(&spec.update),
        "RollbackConfig": update(&spec.rollback),
        "EndpointSpec": endpoint(spec),
    })
}

/// Returns docker's `TaskSpec`.
fn task_template(spec: &ServiceSpec, catalog: &Catalog) -> Value {
    let Template { container: config, restart, force, generic_resources, overlays: _, files: _, ready: _, extra: _ } =
        &spec.template;
    let resources = &config.resources;
    let generic = generic_resources.iter().map(|(kind, count)| generic_resource((kind, &count.to_string())));
    let reservations = amount(&resources.reservations, generic);
    json!({
        "ContainerSpec": container(&spec.template, catalog),
        "Resources": {"Limits": limits(&resources.limits), "Reservations": reservations},
        "RestartPolicy": {
            "Condition": restart.condition,
            "Delay": nanos(restart.delay_ms),
            "MaxAttempts": restart.max_attempts,
            "Window": nanos(restart.window_ms),
        },
        "Placement": placement(&spec.placement),
        "Networks": networks(spec, catalog),
        "LogDriver": {"Name": config.logging.driver(), "Options": config.logging.options},
        "ForceUpdate": force,
        "Runtime": "container",
    })
}

fn placement(placement: &Placement) -> Value {
    let Placement { constraints, preferences, sites: _, max_replicas_per_node } = placement;
    let spread = |text: &String| json!({"Spread": {"SpreadDescriptor": text.strip_prefix("spread=").unwrap_or(text)}});
    // Only the last constraint can stand for `Platforms`, because that is where the API puts it.
    let architectures = constraints.last().and_then(|text| text.strip_prefix(PLATFORMS_CONSTRAINT)?.strip_suffix(')'));
    let platforms = architectures.into_iter().flat_map(|list| list.split(','));
    json!({
        "Constraints": constraints[..constraints.len() - usize::from(architectures.is_some())],
        "Preferences": preferences.iter().map(spread).collect::<Vec<_>>(),
        "MaxReplicas": max_replicas_per_node,
        "Platforms": platforms.map(|name| json!({"Architecture": name.trim(), "OS": "linux"})).collect::<Vec<_>>(),
    })
}

/// Lists the networks that a service names. `spec.aliases` apply on all its overlay networks.
fn networks(spec: &ServiceSpec, catalog: &Catalog) -> Vec<Value> {
    let overlays = Catalog::named_overlays(spec).into_iter().map(|(name, own)| {
        let further = own.aliases.iter().filter(|alias| !spec.aliases.contains(alias));
        json!({"Target": catalog.network_id(&name), "Aliases": Vec::from_iter(spec.aliases.iter().chain(further))})
    });
    let local = spec.template.container.networks.iter().map(|network| {
        let name = network.to_string();
        let own = spec.template.container.endpoints.get(&name).map(|own| &own.aliases);
        let aliases = if network.is_exclusive() { Some(&spec.aliases) } else { own };
        match aliases.filter(|aliases| !aliases.is_empty()) {
            Some(aliases) => json!({"Target": catalog.network_id(&name), "Aliases": aliases}),
            None => json!({"Target": catalog.network_id(&name)}),
        }
    });
    overlays.chain(local).collect()
}

/// Returns the `ContainerSpec`. Options that docker's services lack have the names that docker
/// gives them in the `HostConfig` of a container.
fn container(template: &Template, catalog: &Catalog) -> Value {
    let config = &template.container;
    let hosts = config.hosts.iter().filter_map(Setting::value);
    let hosts =
        hosts.map(|host| format!("{} {}", host.address.as_ref().map_or(HOST_GATEWAY, Setting::as_str), host.name));
    json!({
        "Image": config.image,
        "Command": config.entrypoint,
        "Args": config.args,
        "Env": config.env,
        "Labels": config.labels,
        "Hostname": config.hostname,
        "User": config.user,
        "Dir": config.workdir,
        "Mounts": config.mounts.iter().map(mount).collect::<Vec<_>>(),
        "Secrets": files(template, FileKind::Secret, catalog),
        "Configs": files(template, FileKind::Config, catalog),
        "Healthcheck": config.healthcheck.clone().map(healthcheck),
        "StopGracePeriod": config.stop_grace_ms.map(nanos),
        "StopSignal": config.stop_signal,
        "Init": config.init,
        "ReadOnly": config.read_only,
        "CapabilityAdd": config.cap_add,
        "CapabilityDrop": config.cap_drop,
        "Ulimits": config.ulimits.iter().filter_map(Setting::value).cloned().map(ulimit).collect::<Vec<_>>(),
        "Sysctls": config.sysctls,
        "TTY": config.tty,
        "Hosts": hosts.collect::<Vec<_>>(),
        "DNSConfig": {"Nameservers": config.dns, "Search": config.dns_search, "Options": config.dns_options},
        "Groups": config.group_add,
        "OpenStdin": config.interactive,
        "OomScoreAdj": config.oom_score_adj.unwrap_or(0),
        "Privileges": privileges(config),
        "Isolation": "default",
        "ShmSize": config.shm_size,
        "Devices": config.devices.iter().cloned().map(device).collect::<Vec<_>>(),
        "DeviceRequests": config.device_requests.iter().map(device_request).collect::<Vec<_>>(),
        "Privileged": config.privileged,
        "SecurityOpt": config.security_opt,
        "PidMode": config.pid,
        "IpcMode": config.ipc,
    })
}

/// Returns those security options that docker's `Privileges` can express.
fn privileges(config: &ContainerConfig) -> Value {
    let mut document = json!({"CredentialSpec": null, "SELinuxContext": null, "NoNewPrivileges": false});
    for option in config.security_options() {
        match option {
            SecurityOption::NoNewPrivileges(value) => document["NoNewPrivileges"] = json!(value),
            SecurityOption::AppArmorUnconfined => document["AppArmor"] = json!({"Mode": "disabled"}),
            SecurityOption::SeccompUnconfined => document["Seccomp"] = json!({"Mode": "unconfined"}),
            SecurityOption::SeccompDefault | SecurityOption::SeccompFile(_) => {
                let custom = |profile| json!({"Mode": "custom", "Profile": BASE64.encode(profile)});
                document["Seccomp"] = json!(config.seccomp_profile.as_ref().map(custom));
            }
            SecurityOption::Label(part) if part == "disable" => document["SELinuxContext"]["Disable"] = json!(true),
            SecurityOption::Label(part) => {
                let (key, value) = part.split_once(':').unwrap_or_default();
                if let Some(field) =
                    ["User", "Role", "Type", "Level"].iter().find(|name| name.eq_ignore_ascii_case(key))
                {
                    document["SELinuxContext"][field] = json!(value);
                }
            }
            _ => {}
        }
    }
    document
}

/// Returns a template's references to secrets or to configs.
fn files(template: &Template, kind: FileKind, catalog: &Catalog) -> Vec<Value> {
    let (id_field, name_field) = match kind {
        FileKind::Secret => ("SecretID", "SecretName"),
        FileKind::Config => ("ConfigID", "ConfigName"),
    };
    let each = template.files.iter().filter(|file| file.kind == kind).map(|file| {
        json!({
            "File": {"Name": file.file_name(), "UID": file.uid.to_string(), "GID": file.gid.to_string(), "Mode": file.mode},
            id_field: catalog.file_id(kind, &file.source),
            name_field: file.source,
        })
    });
    each.collect()
}

/// Converts a mount. A propagation mode that docker lacks, such as `unbindable`, is left out.
fn mount(mount: &Mount) -> types::Mount {
    let mut shown = long_form(mount);
    for options in shown.bind_options.iter_mut().filter(|options| !PROPAGATION.contains(&options.propagation.as_str()))
    {
        options.propagation.clear();
    }
    shown
}

/// Returns docker's `Resources`.
pub(super) fn amount(amount: &Amount, generic: impl Iterator<Item = Value>) -> Value {
    json!({
        "NanoCPUs": amount.cpu_nanos,
        "MemoryBytes": amount.memory_bytes,
        "Pids": amount.pids,
        "GenericResources": generic.collect::<Value>(),
    })
}

/// Returns docker's `GenericResource` for a kind with a count or a name.
pub(super) fn generic_resource((kind, value): (&str, &str)) -> Value {
    match scheduler::generic_resource::count(value) {
        Some(count) => json!({"DiscreteResourceSpec": {"Kind": kind, "Value": count}}),
        None => json!({"NamedResourceSpec": {"Kind": kind, "Value": value}}),
    }
}

fn limits(limits: &Limits) -> Value {
    json!({"NanoCPUs": limits.cpu_nanos, "MemoryBytes": limits.memory_bytes, "Pids": limits.pids})
}

fn update(config: &UpdateConfig) -> Value {
    json!({
        "Parallelism": config.parallelism,
        "Delay": nanos(config.delay_ms),
        "FailureAction": config.failure_action,
        "Monitor": nanos(config.monitor_ms),
        "MaxFailureRatio": config.max_failure_ratio,
        "Order": config.order,
    })
}

fn endpoint(spec: &ServiceSpec) -> Value {
    json!({"Mode": spec.endpoint_mode, "Ports": ports(&spec.ports)})
}

/// Lists the service's virtual addresses on each of its overlay networks.
fn virtual_ips(view: &ServiceView, catalog: &Catalog) -> Vec<Value> {
    let mut entries = Vec::new();
    for network in catalog.overlays_of(&view.service.spec) {
        let addresses = catalog.addresses(&network, &view.virtual_addresses);
        entries.extend(addresses.into_iter().map(|address| json!({"NetworkID": network.id, "Addr": address})));
    }
    entries
}

/// Returns a list of docker's `PortConfig`.
pub(super) fn ports(ports: &[Port]) -> Vec<Value> {
    let each = ports.iter().map(|port| {
        let mut document = json!({
            "Protocol": port.protocol.name(),
            "TargetPort": port.target,
            "PublishedPort": port.published,
            "PublishMode": if port.mode == PortMode::Host { "host" } else { "ingress" },
        });
        if let Some(address) = port.host_ip {
            document["HostIp"] = json!(address);
        }
        document
    });
    each.collect()
}

/// Converts a duration to nanoseconds, limited to the largest number that Go's clients can read.
fn nanos(ms: u64) -> u64 {
    ms.saturating_mul(MS).min(i64::MAX.unsigned_abs())
}
