//! Converts services and nodes to docker's JSON schema for `inspect` and its templates.
//!
//! The fields follow the "Services" and "Nodes" sections of the Docker Engine API. Times are in RFC
//! 3339 format and durations in nanoseconds.

use super::wait::state_word;
use crate::commands::engine::flags::pairs;
use api::docker::document::container::device_request;
use container::{Amount, Device, HealthCheck, Limits, Mount, MountKind};
use node::api::view::{NodeView, ServiceView};
use scheduler::model::{NodeLiveness, RolloutState};
use scheduler::service::{FileKind, Mode, Port, PortMode, ServiceSpec, Template, UpdateConfig};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::IpAddr;

const MS: u64 = 1_000_000;

/// Returns a service as `docker service inspect` shows it.
pub(super) fn service(view: &ServiceView) -> Value {
    let row = &view.service;
    let mut document = json!({
        "ID": row.id,
        "Version": {"Index": row.generation},
        "CreatedAt": time(row.created_ms),
        "UpdatedAt": time(row.updated_ms),
        "Spec": spec(&row.spec),
        "Endpoint": {
            "Spec": endpoint(&row.spec),
            "Ports": ports(&row.spec.ports),
            "VirtualIPs": virtual_ips(&view.virtual_addresses),
        },
        "ServiceStatus": {"RunningTasks": view.running, "DesiredTasks": view.wanted, "CompletedTasks": view.finished},
        // Include these fields even when they are null, because templates may refer to them.
        "PreviousSpec": row.previous.as_deref().map(spec),
        "UpdateStatus": null,
    });
    if let Some(rollout) = &view.rollout {
        let ended = matches!(rollout.state, RolloutState::Completed | RolloutState::RollbackCompleted);
        document["UpdateStatus"] = json!({
            "State": state_word(rollout.state),
            "StartedAt": time(rollout.started_ms),
            "Message": rollout.message,
        });
        if ended {
            document["UpdateStatus"]["CompletedAt"] = time(rollout.changed_ms);
        }
    }
    document
}

/// Returns a node as `docker node inspect` shows it. All nodes except read-only ones are reported
/// as managers.
pub(super) fn node(view: &NodeView) -> Value {
    let state = match view.liveness {
        NodeLiveness::Alive => "ready",
        NodeLiveness::Suspect => "unknown",
        NodeLiveness::Down => "down",
        NodeLiveness::Left => "disconnected",
    };
    let address = view.addresses.iter().find_map(|text| host_and_port(text));
    let (host, port) = address.unwrap_or_default();
    let mut document = json!({
        "ID": view.id,
        "Spec": {
            "Role": if view.reader { "worker" } else { "manager" },
            "Availability": view.availability.word().to_lowercase(),
            "Labels": view.labels,
        },
        "Description": {
            "Hostname": view.name,
            "Platform": {"Architecture": view.arch, "OS": "linux"},
            "Resources": amount(&view.capacity),
            "Engine": {"EngineVersion": view.version, "Labels": view.labels},
        },
        "Status": {"State": state, "Addr": host},
    });
    if !view.reader {
        document["ManagerStatus"] = json!({
            "Reachability": if view.liveness == NodeLiveness::Alive { "reachable" } else { "unreachable" },
            "Addr": format!("{host}:{port}"),
        });
    }
    document
}

fn spec(spec: &ServiceSpec) -> Value {
    let resources = &spec.template.container.resources;
    let restart = &spec.template.restart;
    let spread = |text: &String| json!({"Spread": {"SpreadDescriptor": text.strip_prefix("spread=").unwrap_or(text)}});
    json!({
        "Name": spec.name,
        "Labels": spec.labels,
        "TaskTemplate": {
            "ContainerSpec": container(&spec.template),
            "Resources": {"Limits": limits(&resources.limits), "Reservations": amount(&resources.reservations)},
            "RestartPolicy": {
                "Condition": restart.condition,
                "Delay": restart.delay_ms * MS,
                "MaxAttempts": restart.max_attempts,
                "Window": restart.window_ms * MS,
            },
            "Placement": {
                "Constraints": spec.placement.constraints,
                "Preferences": spec.placement.preferences.iter().map(spread).collect::<Vec<_>>(),
                "MaxReplicas": spec.placement.max_replicas_per_node,
            },
            "Networks": networks(spec),
            "LogDriver": {"Name": spec.template.container.logging.driver(), "Options": spec.template.container.logging.options},
            "ForceUpdate": spec.template.force,
            "Runtime": "container",
        },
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

/// Lists the networks of a service. Its aliases are shown on the network `mesh`.
fn networks(spec: &ServiceSpec) -> Vec<Value> {
    let has_aliases = !spec.aliases.is_empty();
    let mesh = has_aliases.then(|| json!({"Target": "mesh", "Aliases": spec.aliases}));
    let named = spec.template.container.networks.iter().filter(|name| !has_aliases || *name != "mesh");
    mesh.into_iter().chain(named.map(|name| json!({"Target": name}))).collect()
}

/// Returns the `ContainerSpec`. Options that docker's services lack have the names that docker
/// gives them in the `HostConfig` of a container.
fn container(template: &Template) -> Value {
    let config = &template.container;
    let device = |device: &Device| json!({"PathOnHost": device.host, "PathInContainer": device.container, "CgroupPermissions": device.access});
    let hosts = template.container.hosts.iter().filter_map(|entry| entry.split_once(':'));
    let hosts = hosts.map(|(name, address)| format!("{address} {name}"));
    json!({
        "Image": template.container.image,
        "Command": template.container.entrypoint,
        "Args": template.container.args,
        "Env": template.container.env,
        "Labels": template.container.labels,
        "Hostname": template.container.hostname,
        "User": template.container.user,
        "Dir": template.container.workdir,
        "Mounts": template.container.mounts.iter().map(mount).collect::<Vec<_>>(),
        "Secrets": files(template, FileKind::Secret),
        "Configs": files(template, FileKind::Config),
        "HealthCheck": template.container.healthcheck.as_ref().map(health),
        "StopGracePeriod": template.container.stop_grace_ms.map(|ms| ms.saturating_mul(MS)),
        "StopSignal": template.container.stop_signal,
        "Init": template.container.init,
        "ReadOnly": template.container.read_only,
        "CapabilityAdd": template.container.cap_add,
        "CapabilityDrop": template.container.cap_drop,
        "Ulimits": template.container.ulimits.iter().filter_map(|limit| ulimit(limit)).collect::<Vec<_>>(),
        "Sysctls": template.container.sysctls,
        "TTY": template.container.tty,
        "Hosts": hosts.collect::<Vec<_>>(),
        "DNSConfig": {"Nameservers": config.dns, "Search": config.dns_search, "Options": config.dns_options},
        "Groups": config.group_add,
        "OpenStdin": config.interactive,
        "OomScoreAdj": config.oom_score_adj.unwrap_or(0),
        "ShmSize": config.shm_size,
        "Devices": config.devices.iter().map(device).collect::<Vec<_>>(),
        "DeviceRequests": config.device_requests.iter().map(device_request).collect::<Vec<_>>(),
        "Privileged": config.privileged,
        "SecurityOpt": config.security_opt,
        "PidMode": config.pid,
        "IpcMode": config.ipc,
    })
}

/// Returns a template's references to secrets or to configs. Docker's id of the secret or config is
/// left out, because a service refers to it by name.
fn files(template: &Template, kind: FileKind) -> Vec<Value> {
    let name_field = match kind {
        FileKind::Secret => "SecretName",
        FileKind::Config => "ConfigName",
    };
    let each = template.files.iter().filter(|file| file.kind == kind).map(|file| {
        json!({
            "File": {"Name": file.file_name(), "UID": file.uid.to_string(), "GID": file.gid.to_string(), "Mode": file.mode},
            name_field: file.source,
        })
    });
    each.collect()
}

fn ulimit(text: &str) -> Option<Value> {
    let limit: container::Ulimit = text.parse().ok()?;
    Some(json!({"Name": limit.name, "Soft": limit.soft, "Hard": limit.hard}))
}

fn mount(mount: &Mount) -> Value {
    let mut document =
        json!({"Type": mount.kind.name(), "Source": mount.source, "Target": mount.target, "ReadOnly": mount.read_only});
    let is_propagation = |option: &&String| ["shared", "slave", "private"].contains(&option.trim_start_matches('r'));
    let (key, options) = match mount.kind {
        MountKind::Bind => {
            let propagation = mount.options.iter().find(is_propagation).map_or("rprivate", String::as_str);
            ("BindOptions", json!({"Propagation": propagation, "CreateMountpoint": mount.create_source}))
        }
        MountKind::Volume => {
            let options: BTreeMap<String, String> = pairs(&mount.driver_options).collect();
            let driver = json!({"Name": mount.driver, "Options": options});
            ("VolumeOptions", json!({"NoCopy": mount.no_copy, "Subpath": mount.subpath, "DriverConfig": driver}))
        }
        MountKind::Tmpfs => {
            let options: Vec<Vec<&str>> = mount.options.iter().map(|option| option.splitn(2, '=').collect()).collect();
            ("TmpfsOptions", json!({"SizeBytes": mount.tmpfs_bytes.unwrap_or(0), "Options": options}))
        }
    };
    document[key] = options;
    document
}

fn health(check: &HealthCheck) -> Value {
    json!({
        "Test": check.test,
        "Interval": check.interval,
        "Timeout": check.timeout,
        "Retries": check.retries,
        "StartPeriod": check.start_period,
        "StartInterval": check.start_interval,
    })
}

fn amount(amount: &Amount) -> Value {
    json!({"NanoCPUs": amount.cpu_nanos, "MemoryBytes": amount.memory_bytes, "Pids": amount.pids})
}

fn limits(limits: &Limits) -> Value {
    json!({"NanoCPUs": limits.cpu_nanos, "MemoryBytes": limits.memory_bytes, "Pids": limits.pids})
}

fn update(config: &UpdateConfig) -> Value {
    json!({
        "Parallelism": config.parallelism,
        "Delay": config.delay_ms * MS,
        "FailureAction": config.failure_action,
        "Monitor": config.monitor_ms * MS,
        "MaxFailureRatio": config.max_failure_ratio,
        "Order": config.order,
    })
}

fn endpoint(spec: &ServiceSpec) -> Value {
    json!({"Mode": spec.endpoint_mode, "Ports": ports(&spec.ports)})
}

/// Builds the `VirtualIPs` field with one entry per virtual IP address of the service. This differs
/// from docker, which has one entry per network.
fn virtual_ips(addresses: &[IpAddr]) -> Vec<Value> {
    let whole = |address: &IpAddr| if address.is_ipv4() { 32 } else { 128 };
    addresses
        .iter()
        .map(|address| json!({"NetworkID": "mesh", "Addr": format!("{address}/{}", whole(address))}))
        .collect()
}

fn ports(ports: &[Port]) -> Vec<Value> {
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

pub(super) fn time(ms: u64) -> Value {
    engine::time::rfc3339(ms.saturating_mul(MS)).into()
}

/// Extracts the host and port from a multiaddr such as `/ip4/ADDR/tcp/PORT`.
fn host_and_port(address: &str) -> Option<(String, String)> {
    let mut words = address.split('/').skip(2);
    let (host, _, port) = (words.next()?, words.next()?, words.next()?);
    Some((host.to_owned(), port.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::template::Template;

    fn shown(document: &Value, text: &str) -> String {
        Template::parse(text).unwrap().render(document).unwrap()
    }

    #[test]
    fn common_docker_templates_work() {
        let mut spec = ServiceSpec::new("web", "shop/web:1");
        spec.ports = vec![Port::new(8080, 80)];
        spec.template.restart.delay_ms = 5_000;
        let view: ServiceView = serde_json::from_value(json!({
            "service": {"v": 1, "id": "i1", "generation": 3, "spec": spec, "created_ms": 0, "updated_ms": 0},
            "revision": "r", "running": 2, "wanted": 3, "current": 2, "guarantee": "",
        }))
        .unwrap();
        let document = service(&view);
        for (template, wanted) in [
            ("{{.Spec.Name}}", "web"),
            ("{{.Spec.TaskTemplate.ContainerSpec.Image}}", "shop/web:1"),
            ("{{.Spec.Mode.Replicated.Replicas}}", "1"),
            ("{{range .Endpoint.Ports}}{{.PublishedPort}}{{end}}", "8080"),
            ("{{.Spec.TaskTemplate.RestartPolicy.Delay}}", "5000000000"),
            ("{{.Version.Index}}", "3"),
            ("{{if .UpdateStatus}}x{{else}}none{{end}}", "none"),
        ] {
            assert_eq!(shown(&document, template), wanted, "{template}");
        }
    }

    #[test]
    fn a_node_has_dockers_state_and_availability() {
        let view: NodeView = serde_json::from_value(json!({
            "id": "n", "name": "n1", "site": "a", "liveness": "down", "availability": "drain", "labels": {"disk": "ssd"},
            "arch": "amd64", "capacity": {}, "reserved": {}, "instances": 0, "version": "1",
            "addresses": ["/ip4/10.0.0.2/tcp/4700"], "is_self": false,
        }))
        .unwrap();
        let document = node(&view);
        let template = "{{.Status.State}} {{.Spec.Availability}} {{.Description.Hostname}} {{.Status.Addr}} \
                        {{.ManagerStatus.Addr}} {{.Spec.Labels.disk}}";
        assert_eq!(shown(&document, template), "down drain n1 10.0.0.2 10.0.0.2:4700 ssd");
    }
}
