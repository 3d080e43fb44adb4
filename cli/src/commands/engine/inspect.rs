//! `shoal inspect`: builds docker's inspect JSON from a container's record and state.

use super::{explain, open};
use crate::commands::Global;
use crate::error::Error;
use crate::output::template::Template;
use container::{ContainerConfig, DeviceRate, FOREVER, Mount, MountKind, Ulimit};
use engine::container::record::Record;
use engine::container::selinux::Labels;
use engine::network::{Attachment, Mode};
use engine::{Container, Engine, EngineError};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

/// Show details of containers
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Include the disk usage of containers
    #[arg(short, long)]
    size: bool,
    /// Look up only objects of this type
    #[arg(long, value_name = "KIND", value_parser = ["container", "image", "network", "volume"])]
    r#type: Option<String>,
    /// Names or IDs of the objects to inspect
    #[arg(required = true)]
    names: Vec<String>,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let engine = open(global)?;
    let (mut found, mut failed) = (Vec::new(), false);
    for name in &args.names {
        match one(&engine, name, args) {
            Ok(value) => found.push(value),
            Err(error) => {
                error.report();
                failed = true;
            }
        }
    }
    match args.format.as_deref() {
        None | Some("json") if args.format.is_some() => println!("{}", Value::Array(found)),
        None | Some("json") => println!("{}", serde_json::to_string_pretty(&found)?),
        Some(text) => {
            let template = Template::parse(text)?;
            for value in &found {
                println!("{}", template.render(value)?);
            }
        }
    }
    Ok(ExitCode::from(u8::from(failed)))
}

fn one(engine: &Engine, name: &str, args: &Args) -> Result<Value, Error> {
    let kind = args.r#type.as_deref();
    if kind.is_none_or(|kind| kind == "container") {
        match engine.find(name) {
            Ok(container) => return Ok(document(engine, &container, args.size)),
            Err(EngineError::NoSuchContainer { .. }) if kind.is_none() => {}
            Err(error) => return Err(explain(error)),
        }
    }
    if kind.is_none_or(|kind| kind == "network")
        && let Ok(network) = engine.networks().find(name)
    {
        let members = engine.networks().members(&network)?;
        return Ok(crate::commands::network::inspect::document(&network, &members));
    }
    if kind.is_none_or(|kind| kind == "image")
        && let Ok(store) = engine.images()
        && let Ok(image) = store.find(name)
    {
        return crate::commands::image::show::document(&store, &image);
    }
    if kind.is_none_or(|kind| kind == "volume")
        && let Ok(volume) = engine.volumes().find(name)
    {
        return Ok(crate::commands::network::volume::document(&engine.volumes(), &volume));
    }
    Err(Error::new(format!("no such object: {name}")))
}

/// Formats a mount in `-v` syntax: `SOURCE:TARGET[:OPTIONS]`.
fn bind(mount: &Mount) -> String {
    let mut options = mount.options.clone();
    if mount.read_only {
        options.insert(0, "ro".to_owned());
    }
    let options = if options.is_empty() { String::new() } else { format!(":{}", options.join(",")) };
    format!("{}:{}{options}", mount.source, mount.target)
}

/// Converts a mount to an entry of `HostConfig.Mounts`.
fn asked(mount: &Mount) -> Value {
    json!({"Type": mount.kind.name(), "Source": mount.source, "Target": mount.target, "ReadOnly": mount.read_only})
}

/// Returns the mount's propagation mode, `rprivate` by default.
fn propagation(mount: &Mount) -> &str {
    let known = ["shared", "slave", "private", "unbindable", "rshared", "rslave", "rprivate", "runbindable"];
    mount.options.iter().map(String::as_str).find(|option| known.contains(option)).unwrap_or("rprivate")
}

/// Returns the port bindings requested with `-p`, keyed by container port.
fn bindings(publish: &[String]) -> Value {
    let mut bindings = Map::new();
    for port in publish.iter().filter_map(|text| engine::network::publish::parse(text).ok()).flatten() {
        let host = json!({
            "HostIp": port.host_ip.map(|address| address.to_string()).unwrap_or_default(),
            "HostPort": port.host_ports.map(|(low, high)| if low == high { low.to_string() } else { format!("{low}-{high}") }).unwrap_or_default(),
        });
        let key = format!("{}/{}", port.container_port, port.protocol);
        if let Value::Array(known) = bindings.entry(key).or_insert_with(|| json!([])) {
            known.push(host);
        }
    }
    bindings.into()
}

/// Builds `NetworkSettings.Networks` for a container with no active network connection, such as a
/// stopped one. Each configured network gets an entry with empty addresses.
fn unconnected(network_ids: &BTreeMap<String, String>, record: &Record) -> Map<String, Value> {
    let config = &record.config;
    let names = match Mode::parse(&config.networks) {
        Ok(Mode::Networks(names)) => names,
        Ok(Mode::Host) => vec!["host".to_owned()],
        Ok(Mode::None) => vec!["none".to_owned()],
        Ok(Mode::Container(_)) | Err(_) => Vec::new(),
    };
    let endpoint = |name: String| {
        let aliases = config.endpoints.get(&name).map_or(&config.network_aliases, |own| &own.aliases);
        let id = network_ids.get(&name).map_or("", String::as_str);
        let value = json!({
            "IPAMConfig": fixed(record, &name), "Links": null, "DriverOpts": null,
            "NetworkID": id, "EndpointID": "", "MacAddress": "", "IPAddress": "", "IPPrefixLen": 0, "Gateway": "",
            "GlobalIPv6Address": "", "GlobalIPv6PrefixLen": 0, "IPv6Gateway": "", "Aliases": aliases, "DNSNames": null,
        });
        (name, value)
    };
    names.into_iter().map(endpoint).collect()
}

/// Returns the `IPAMConfig` with the static IPv4 address requested on `network`, or null.
fn fixed(record: &Record, network: &str) -> Value {
    let own = record.config.endpoints.get(network);
    let first = record.config.networks.first().is_none_or(|first| first == network);
    let ip = own.and_then(|own| own.ip).map(|ip| ip.to_string());
    ip.or_else(|| record.config.ip.clone().filter(|_| first)).map_or(Value::Null, |ip| json!({"IPv4Address": ip}))
}

/// Returns the container's DNS names on a network, or null on the default network.
fn dns_names(record: &Record, attachment: &Attachment) -> Value {
    if attachment.network == engine::network::DEFAULT {
        return Value::Null;
    }
    let mut names = vec![record.name.as_str()];
    names.extend(attachment.aliases.iter().map(String::as_str));
    names.extend(record.id.get(..12));
    if !names.contains(&attachment.hostname.as_str()) && !attachment.hostname.is_empty() {
        names.push(&attachment.hostname);
    }
    json!(names)
}

/// Converts per-device I/O limits, such as `--device-read-bps`, to docker's JSON.
fn rates(rates: &[DeviceRate]) -> Vec<Value> {
    rates.iter().map(|one| json!({"Path": one.path, "Rate": one.rate})).collect()
}

/// Builds docker's `Healthcheck` object. Durations are in nanoseconds.
fn check(check: &container::HealthCheck) -> Value {
    json!({
        "Test": check.test, "Interval": check.interval, "Timeout": check.timeout, "StartPeriod": check.start_period,
        "StartInterval": check.start_interval, "Retries": check.retries,
    })
}

/// Builds docker's `HostConfig` object. The exhaustive destructuring ensures that no new config
/// field is overlooked.
fn host_config(config: &ContainerConfig) -> Value {
    let ContainerConfig {
        annotations,
        group_add,
        remove,
        init,
        restart_policy,
        logging,
        networks,
        publish,
        publish_all,
        hosts,
        dns,
        dns_search,
        dns_options,
        links,
        mounts,
        volumes_from,
        read_only,
        shm_size,
        privileged,
        cap_add,
        cap_drop,
        security_opt,
        devices,
        device_cgroup_rules,
        device_requests,
        ulimits,
        sysctls,
        pid,
        ipc,
        uts,
        userns,
        cgroupns,
        cgroup_parent,
        oom_score_adj,
        resources,
        // Docker reports these fields outside of `HostConfig`.
        image: _,
        name: _,
        args: _,
        entrypoint: _,
        env: _,
        labels: _,
        workdir: _,
        user: _,
        umask: _,
        tty: _,
        interactive: _,
        detach: _,
        healthcheck: _,
        stop_signal: _,
        stop_grace_ms: _,
        endpoints: _,
        network_aliases: _,
        expose: _,
        ip: _,
        ip6: _,
        mac: _,
        hostname: _,
        domainname: _,
        platform: _,
        // Docker has no field for these.
        rootfs: _,
        timeout: _,
        secrets: _,
        seccomp_profile: _,
    } = config;
    let limits = &resources.limits;
    let mut document = json!({
        "Binds": mounts.iter().filter(|mount| mount.kind != MountKind::Tmpfs && !mount.anonymous).map(bind).collect::<Vec<_>>(),
        "Mounts": mounts.iter().map(asked).collect::<Vec<_>>(),
        "Links": links,
        "LogConfig": {"Type": logging.driver(), "Config": logging.options},
        "NetworkMode": networks.first().map_or("bridge", String::as_str),
        "PortBindings": bindings(publish),
        "RestartPolicy": {"Name": restart_policy.name(), "MaximumRetryCount": match restart_policy { container::RestartPolicy::OnFailure { max } => *max, _ => 0 }},
        "AutoRemove": remove,
        "VolumesFrom": volumes_from,
        "CapAdd": cap_add, "CapDrop": cap_drop,
        "CgroupnsMode": if cgroupns.is_empty() { "private" } else { cgroupns },
        "Dns": dns, "DnsOptions": dns_options, "DnsSearch": dns_search, "ExtraHosts": hosts,
        "GroupAdd": group_add, "IpcMode": if ipc.is_empty() { "private" } else { ipc },
        "OomScoreAdj": oom_score_adj.unwrap_or(0), "PidMode": pid, "Privileged": privileged,
        "PublishAllPorts": publish_all, "ReadonlyRootfs": read_only, "SecurityOpt": security_opt,
        "UTSMode": uts, "UsernsMode": userns, "Isolation": "", "VolumeDriver": "",
        "ShmSize": if *shm_size == 0 { container::conversion::DEFAULT_SHM_BYTES } else { *shm_size },
        "Runtime": "shoal-runtime", "Init": init, "CgroupParent": cgroup_parent,
        "Memory": limits.memory_bytes, "MemorySwap": limits.memory_swap.map_or_else(|| json!(limits.memory_bytes.saturating_mul(2)), Value::from),
        "MemoryReservation": limits.memory_reservation.unwrap_or(0), "NanoCpus": limits.cpu_nanos,
        "CpuShares": limits.cpu_shares.unwrap_or(0), "CpuPeriod": limits.cpu_period.unwrap_or(0), "CpuQuota": limits.cpu_quota.unwrap_or(0),
        "CpusetCpus": limits.cpuset_cpus, "CpusetMems": limits.cpuset_mems, "PidsLimit": Some(limits.pids).filter(|pids| *pids != 0),
        "BlkioWeight": limits.blkio_weight.unwrap_or(0), "OomKillDisable": limits.oom_kill_disable,
        "BlkioWeightDevice": limits.weights.iter().map(|one| json!({"Path": one.path, "Weight": one.rate})).collect::<Vec<_>>(),
        "BlkioDeviceReadBps": rates(&limits.read_bps), "BlkioDeviceWriteBps": rates(&limits.write_bps),
        "BlkioDeviceReadIOps": rates(&limits.read_iops), "BlkioDeviceWriteIOps": rates(&limits.write_iops),
        "MemorySwappiness": limits.memory_swappiness, "DeviceCgroupRules": device_cgroup_rules,
        "Sysctls": sysctls,
        "Tmpfs": mounts.iter().filter(|mount| mount.kind == MountKind::Tmpfs).map(|mount| (mount.target.clone(), mount.all_options().join(",").into())).collect::<Map<String, Value>>(),
        "Ulimits": ulimits.iter().filter_map(|text| text.parse::<Ulimit>().ok()).map(|limit| json!({"Name": limit.name, "Soft": limit.soft, "Hard": limit.hard})).collect::<Vec<_>>(),
        "Devices": devices.iter().map(|device| json!({"PathOnHost": device.host, "PathInContainer": device.container, "CgroupPermissions": device.access})).collect::<Vec<_>>(),
        "MaskedPaths": if *privileged { Vec::new() } else { container::conversion::MASKED_PATHS.to_vec() },
        "ReadonlyPaths": if *privileged { Vec::new() } else { container::conversion::READONLY_PATHS.to_vec() },
    });
    if !annotations.is_empty() {
        document["Annotations"] = json!(annotations);
    }
    let requests: Vec<Value> = device_requests.iter().map(device_request).collect();
    document["DeviceRequests"] = if requests.is_empty() { Value::Null } else { requests.into() };
    document
}

/// Converts a request for devices to docker's `DeviceRequest`.
pub(crate) fn device_request(request: &container::DeviceRequest) -> Value {
    let container::DeviceRequest { driver, selection, capabilities } = request;
    let (count, ids) = match selection {
        container::DeviceSelection::All => (-1, None),
        container::DeviceSelection::Count(count) => (i64::from(*count), None),
        container::DeviceSelection::Ids(ids) => (0, Some(ids)),
    };
    let capabilities = (!capabilities.is_empty()).then_some([capabilities]);
    json!({"Driver": driver, "Count": count, "DeviceIDs": ids, "Capabilities": capabilities, "Options": {}})
}

/// Extra data for `inspect` output that is not stored with the container and must be looked up on
/// the host.
#[derive(Debug, Default)]
pub(super) struct Facts {
    /// The container's current network connections.
    pub(super) attachments: Vec<Attachment>,
    /// Maps network names to IDs. Filled only if `attachments` is empty, because each attachment
    /// already contains its network's ID.
    pub(super) network_ids: BTreeMap<String, String>,
    /// Volume directories by volume name.
    pub(super) volumes: BTreeMap<String, PathBuf>,
    /// The container's AppArmor profile; empty on a host without AppArmor.
    pub(super) apparmor: String,
    pub(super) labels: Labels,
    /// The directory of the container's writable layer.
    pub(super) upper: Option<PathBuf>,
    /// Size of the writable layer and total size including the image, in bytes. Set only with
    /// `--size`.
    pub(super) sizes: Option<(u64, u64)>,
}

impl Facts {
    fn look_up(engine: &Engine, container: &Container, size: bool) -> Self {
        use engine::host::apparmor;
        let config = &container.record.config;
        let attachments = engine.attachments(container);
        let network_ids = match attachments.is_empty() {
            // Get the network IDs with `list` rather than `find`, because `find` creates the
            // default network as a side effect and `inspect` should change nothing.
            true => engine.networks().list().unwrap_or_default().into_iter().map(|one| (one.name, one.id)).collect(),
            false => BTreeMap::new(),
        };
        let volumes = engine.volumes();
        let named = config.mounts.iter().filter(|mount| mount.kind == MountKind::Volume).map(|mount| &mount.source);
        let unconfined = || if apparmor::is_on() { "unconfined".to_owned() } else { String::new() };
        Self {
            attachments,
            network_ids,
            volumes: named.filter_map(|name| Some((name.clone(), volumes.path(&volumes.find(name).ok()?)))).collect(),
            apparmor: engine::container::apparmor::profile(config, apparmor::for_containers())
                .unwrap_or_else(unconfined),
            // Report empty SELinux labels if the lookup fails. That happens when this container
            // takes its labels from another container that has since been removed.
            labels: engine.labels(container).unwrap_or_default(),
            upper: engine.upper(container),
            sizes: size.then(|| super::ps::sizes(engine, container)),
        }
    }
}

/// Returns docker's inspect JSON for a container.
pub(crate) fn document(engine: &Engine, container: &Container, size: bool) -> Value {
    document_of(container, &Facts::look_up(engine, container, size))
}

/// Builds docker's inspect JSON from a container and `facts`, without querying the engine.
pub(super) fn document_of(container: &Container, facts: &Facts) -> Value {
    let Facts { attachments, network_ids, volumes, apparmor, labels, upper, sizes } = facts;
    let (record, state) = (&container.record, &container.state);
    let config = &record.config;
    let time = engine::time::rfc3339;
    let own_command = !config.args.is_empty() || config.entrypoint.is_some();
    let entrypoint = config.entrypoint.as_ref().unwrap_or(&record.defaults.entrypoint);
    let command = if own_command { &config.args } else { &record.defaults.cmd };
    let argv: Vec<&String> = entrypoint.iter().chain(command).collect();
    let mut networks = Map::new();
    let mut ports = Map::new();
    for text in config.expose.iter().chain(&record.defaults.exposed) {
        let key = if text.contains('/') { text.clone() } else { format!("{text}/tcp") };
        ports.insert(key, Value::Null);
    }
    for attachment in attachments {
        let (v4, v6) = (attachment.ipv4(), attachment.ipv6());
        let length = |v6: bool| {
            attachment.addresses.iter().find(|net| net.addr().is_ipv6() == v6).map_or(0, |net| net.prefix_len())
        };
        let gateway = |v6: bool| {
            attachment
                .gateways
                .iter()
                .find(|gateway| gateway.is_ipv6() == v6)
                .map(ToString::to_string)
                .unwrap_or_default()
        };
        networks.insert(
            attachment.network.clone(),
            json!({
                "NetworkID": attachment.network_id,
                "EndpointID": attachment.host_interface,
                "MacAddress": attachment.mac,
                "IPAddress": v4.map(|address| address.to_string()).unwrap_or_default(),
                "IPPrefixLen": length(false),
                "Gateway": gateway(false),
                "GlobalIPv6Address": v6.map(|address| address.to_string()).unwrap_or_default(),
                "GlobalIPv6PrefixLen": length(true),
                "IPv6Gateway": gateway(true),
                "Aliases": attachment.aliases,
                "DNSNames": dns_names(record, attachment),
                "IPAMConfig": fixed(record, &attachment.network),
                "Links": null, "DriverOpts": null,
            }),
        );
        for port in &attachment.ports {
            let hosts: Vec<Value> = port
                .host_addresses()
                .iter()
                .map(|address| json!({"HostIp": address.to_string(), "HostPort": port.host_port.to_string()}))
                .collect();
            let key = format!("{}/{}", port.container_port, port.protocol);
            match ports.get_mut(&key) {
                Some(Value::Array(known)) => known.extend(hosts),
                _ => drop(ports.insert(key, hosts.into())),
            }
        }
    }
    if networks.is_empty() {
        networks = unconnected(network_ids, record);
    }
    let first = attachments.first();
    let mounts: Vec<Value> = config
        .mounts
        .iter()
        .map(|mount| {
            let (kind, source) = match mount.kind {
                MountKind::Bind => ("bind", mount.source.clone()),
                MountKind::Tmpfs => ("tmpfs", String::new()),
                MountKind::Volume => {
                    let folder = volumes.get(&mount.source).map(|folder| folder.to_string_lossy().into_owned());
                    ("volume", folder.unwrap_or_default())
                }
            };
            let mut value = json!({
                "Type": kind, "Source": source, "Destination": mount.target, "Mode": mount.all_options().join(","),
                "RW": !mount.read_only, "Propagation": if mount.kind == MountKind::Bind { propagation(mount) } else { "" },
            });
            if mount.kind == MountKind::Volume {
                value["Name"] = mount.source.clone().into();
                value["Driver"] = if mount.driver.is_empty() { "local".into() } else { mount.driver.clone().into() };
            }
            value
        })
        .collect();
    let status = state.status;
    use engine::container::record::Status;
    let signals = [&config.stop_signal, &record.defaults.stop_signal];
    let stop_signal = signals.into_iter().find(|text| !text.is_empty()).map_or("SIGTERM", String::as_str);
    let mut document = json!({
        "Id": record.id,
        "Created": time(record.created),
        "Path": argv.first(),
        "Args": argv.iter().skip(1).collect::<Vec<_>>(),
        "State": {
            "Status": status.as_str(),
            "Running": matches!(status, Status::Running | Status::Paused | Status::Restarting),
            "Paused": status == Status::Paused,
            "Restarting": status == Status::Restarting,
            "OOMKilled": state.oom_killed,
            "Dead": status == Status::Dead,
            "Pid": if status.is_active() && status != Status::Restarting { state.process.pid } else { 0 },
            "ExitCode": state.exit_code,
            "Error": state.error,
            "Health": null,
            "StartedAt": time(state.started),
            "FinishedAt": time(state.finished),
        },
        "Image": record.image_id,
        "ResolvConfPath": container.data.join("resolv.conf"),
        "HostnamePath": container.data.join("hostname"),
        "HostsPath": container.data.join("hosts"),
        "LogPath": engine::log::file(&config.logging, &container.data),
        "Name": format!("/{}", record.name),
        "RestartCount": state.restart_count,
        "Driver": "overlay2",
        "Platform": "linux",
        "AppArmorProfile": apparmor,
        "ProcessLabel": labels.process.as_deref().unwrap_or_default(),
        "MountLabel": labels.files.as_deref().unwrap_or_default(),
        "ExecIDs": null,
        "HostConfig": host_config(config),
        "GraphDriver": {"Name": "overlay2", "Data": {
            "LowerDir": "", "UpperDir": upper, "MergedDir": container.run.join("rootfs"),
            "WorkDir": upper.as_ref().map(|upper| upper.with_file_name("work")),
        }},
        "Mounts": mounts,
        "Config": {
            "Hostname": if config.hostname.is_empty() { container.short_id() } else { &config.hostname },
            "Domainname": config.domainname,
            "User": if config.user.is_empty() { &record.defaults.user } else { &config.user },
            "AttachStdin": config.interactive && !config.detach, "AttachStdout": !config.detach, "AttachStderr": !config.detach,
            "Tty": config.tty, "OpenStdin": config.interactive, "StdinOnce": config.interactive && !config.detach,
            "Env": container::conversion::environment(&record.defaults.env, &config.env, "", false).into_iter().filter(|entry| !entry.starts_with("HOSTNAME=")).collect::<Vec<_>>(),
            "Cmd": command, "Image": record.image,
            "Volumes": config.mounts.iter().filter(|mount| mount.anonymous).map(|mount| (mount.target.clone(), json!({}))).collect::<Map<String, Value>>(),
            "WorkingDir": if config.workdir.is_empty() { &record.defaults.workdir } else { &config.workdir },
            "Entrypoint": if entrypoint.is_empty() { Value::Null } else { json!(entrypoint) },
            "Labels": record.labels(),
            "StopSignal": stop_signal,
            // `Umask` is a podman field; docker has no equivalent.
            "Umask": format!("{:04o}", config.umask.unwrap_or(0o022)),
            "StopTimeout": config.stop_grace_ms.map(|ms| if ms == FOREVER { json!(-1) } else { json!(ms.div_ceil(1000)) }),
            "Healthcheck": record.health().as_ref().map(check),
            "ExposedPorts": ports.keys().map(|key| (key.clone(), json!({}))).collect::<Map<String, Value>>(),
        },
        "NetworkSettings": {
            "SandboxID": record.id, "SandboxKey": container.run.join("netns"),
            "EndpointID": first.map(|attachment| attachment.host_interface.clone()).unwrap_or_default(),
            "GlobalIPv6PrefixLen": first.and_then(|attachment| attachment.addresses.iter().find(|net| net.addr().is_ipv6())).map_or(0, |net| net.prefix_len()),
            "IPv6Gateway": first.and_then(|attachment| attachment.gateways.iter().find(|gateway| gateway.is_ipv6())).map(ToString::to_string).unwrap_or_default(),
            "Ports": if attachments.is_empty() { Map::new() } else { ports },
            "IPAddress": first.and_then(Attachment::ipv4).map(|address| address.to_string()).unwrap_or_default(),
            "IPPrefixLen": first.and_then(|attachment| attachment.addresses.iter().find(|net| net.addr().is_ipv4())).map_or(0, |net| net.prefix_len()),
            "GlobalIPv6Address": first.and_then(Attachment::ipv6).map(|address| address.to_string()).unwrap_or_default(),
            "MacAddress": first.map(|attachment| attachment.mac.clone()).unwrap_or_default(),
            "Gateway": first.and_then(|attachment| attachment.gateways.first()).map(ToString::to_string).unwrap_or_default(),
            "Networks": networks,
        },
    });
    if let Some(health) = &state.health {
        document["State"]["Health"] = json!({
            "Status": health.status.as_str(),
            "FailingStreak": health.failing_streak,
            "Log": health.log.iter().map(|entry| json!({"Start": time(entry.start), "End": time(entry.end), "ExitCode": entry.exit_code, "Output": entry.output})).collect::<Vec<_>>(),
        });
    }
    if let Some((own, whole)) = *sizes {
        (document["SizeRw"], document["SizeRootFs"]) = (own.into(), whole.into());
    }
    document
}
