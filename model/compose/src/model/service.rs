//! A service and its smaller sections.

use super::{
    Balancing, Build, Bytes, Cpus, Deploy, Develop, DeviceRequest, FileMode, Nanos, Port, Ready, RouteEntry,
    ServiceVolume, deploy, port,
};
use crate::read::{Item, Merge, Origin, Reader, append, forms, keywords, merge_entries, merge_keys, sections};
use serde::Serialize;
use std::collections::BTreeMap;
use yaml::{Node, Value};

sections! {
    /// One entry of `services`.
    pub struct Service {
        profiles: Vec<String>,
        annotations: BTreeMap<String, String> = forms::labels,
        attach: Option<bool>,
        build: Option<Build>,
        develop: Option<Develop> = forms::nullable,
        blkio_config: Option<BlkioConfig>,
        cap_add: Vec<String>,
        cap_drop: Vec<String>,
        cgroup_parent: String,
        cgroup: Option<CgroupNamespace>,
        cpu_count: u32,
        cpu_percent: u32,
        cpu_period: i64,
        cpu_quota: i64,
        cpu_rt_period: i64,
        cpu_rt_runtime: i64,
        cpus: Cpus,
        cpuset: String,
        cpu_shares: i64,
        /// `None` and an empty list keep the image's command, unless `entrypoint` is set.
        command: Option<Vec<String>> = forms::command,
        configs: Vec<FileReference>,
        container_name: String,
        credential_spec: BTreeMap<String, String>,
        /// After loading, this also includes the services that are referred to by `links`, by
        /// `volumes_from` or by a value of the form `service:NAME`.
        depends_on: BTreeMap<String, Dependency> = dependencies,
        deploy: Option<Deploy> = forms::nullable,
        device_cgroup_rules: Vec<String>,
        devices: Vec<DeviceMapping>,
        dns: Vec<String> = forms::one_or_many,
        dns_opt: Vec<String>,
        dns_search: Vec<String> = forms::one_or_many,
        domainname: String,
        /// `None` keeps the image's entrypoint. An empty list clears it.
        entrypoint: Option<Vec<String>> = forms::command,
        provider: Option<Provider>,
        /// After loading, a value is `None` only if both the file and the user's environment give
        /// none.
        environment: BTreeMap<String, Option<String>> = forms::environment,
        /// Empty after loading, which moves the variables of these files into `environment`.
        env_file: Vec<EnvFile> = forms::one_or_many,
        expose: Vec<String> = forms::scalars,
        external_links: Vec<String>,
        /// Entries of the form `NAME=ADDRESS`.
        extra_hosts: Vec<String> = forms::hosts,
        group_add: Vec<String> = forms::scalars,
        gpus: Vec<DeviceRequest> = deploy::gpus,
        hostname: String,
        healthcheck: Option<HealthCheck>,
        image: String,
        init: Option<bool>,
        ipc: String,
        isolation: String,
        labels: BTreeMap<String, String> = forms::labels,
        /// Empty after loading, which moves the labels of these files into `labels`.
        label_file: Vec<EnvFile> = forms::one_or_many,
        links: Vec<String>,
        logging: Option<Logging> = logging,
        mem_limit: Bytes,
        mem_reservation: Bytes,
        memswap_limit: Bytes,
        mem_swappiness: Bytes,
        mac_address: String,
        models: BTreeMap<String, Option<ModelReference>> = forms::names_or_settings,
        network_mode: String,
        /// After loading, this holds `default` if the service names no network and no mode.
        networks: BTreeMap<String, Option<ServiceNetwork>> = forms::names_or_settings,
        oom_kill_disable: bool,
        oom_score_adj: i64,
        pid: String = forms::nullable,
        pids_limit: i64,
        platform: String,
        ports: Vec<Port> = port::ports,
        privileged: bool,
        pull_policy: String,
        pull_refresh_after: String,
        read_only: bool,
        restart: String,
        runtime: String,
        scale: Option<u32>,
        secrets: Vec<FileReference> = secrets,
        security_opt: Vec<String>,
        shm_size: Bytes,
        stdin_open: bool,
        stop_grace_period: Option<Nanos>,
        stop_signal: String,
        storage_opt: BTreeMap<String, String> = forms::options,
        sysctls: BTreeMap<String, String> = forms::labels,
        tmpfs: Vec<String> = forms::tmpfs,
        tty: bool,
        ulimits: BTreeMap<String, Ulimit>,
        use_api_socket: bool,
        user: String,
        userns_mode: String,
        uts: String,
        volumes: Vec<ServiceVolume>,
        volumes_from: Vec<String>,
        working_dir: String,
        post_start: Vec<Hook>,
        pre_stop: Vec<Hook>,
        /// Always `None` after loading, which copies the other service's settings into this one.
        extends: Option<Extends>,
        mesh as "x-mesh": Option<MeshOptions> = forms::nullable,
    }

    /// shoal's own settings for a whole stack.
    pub struct StackOptions {
        on_failure: Option<OnFailure>,
        quota: Option<QuotaOptions>,
        /// The sites of the services that name none.
        sites: Option<Vec<String>> = sites,
    }

    /// The `quota` key, which limits the sum of a stack's services.
    pub struct QuotaOptions {
        cpus: Option<Cpus>,
        memory: Option<Bytes>,
        replicas: Option<u32>,
    }

    /// shoal's own settings for a service, for which Compose has no keys.
    pub struct MeshOptions {
        /// How long a node may be suspected of having failed before its instances are replaced.
        lost_after: Option<Nanos>,
        /// How long a new replica of an update may take to become ready.
        update_deadline: Option<Nanos>,
        rollout: Option<Rollout>,
        partition: Option<PartitionClass>,
        hold_for: Option<Nanos>,
        stop_after: Option<Nanos>,
        lease: Option<Nanos>,
        priority: Option<service::Priority>,
        /// The access of the containers to Consul's API.
        consul: Option<container::consul::ConsulAccess>,
        rebalance: Option<RebalanceOptions>,
        umask: Option<FileMode> = umask,
        routes: Vec<RouteEntry> = forms::one_or_many,
        lb: Option<Balancing>,
        ready: Option<Ready>,
        job: Option<Job>,
        autoscale: Option<super::Autoscale>,
        backup: Option<super::Backup>,
        standby: Option<StandbyOptions>,
        /// The sites at which the service may run, the preferred one first.
        sites: Option<Vec<String>> = sites,
    }

    /// The `standby` key, which keeps a copy of the volumes on another node.
    pub struct StandbyOptions {
        every: Option<Nanos>,
        max_loss: Option<Nanos>,
    }

    /// The `rebalance` key, which limits the moves of replicas to less loaded nodes.
    pub struct RebalanceOptions {
        auto: Option<bool>,
        after: Option<Nanos>,
        max_moves_per_min: Option<u32>,
    }

    /// The strategy of a service's updates.
    pub struct Rollout {
        strategy: Option<Strategy>,
        canary: Option<u32>,
        auto_promote: Option<Nanos>,
        max_error_ratio: Option<f32>,
        min_requests: Option<u32>,
    }

    /// The schedule on which a service runs as a job.
    pub struct Job {
        cron: Vec<String> = forms::one_or_many,
        time_zone: String,
        after: Vec<String> = forms::one_or_many,
        overlap: String,
        catch_up: String,
        deadline: Option<Nanos>,
        retries: u32,
        history: Option<u32>,
    }

    /// The `extends` key, which names the service whose settings this service inherits.
    pub struct Extends = forms::first_key_or_all {
        service: String,
        file: String = forms::path,
    }

    /// One entry of `depends_on`. After loading, `condition` and `required` are always set.
    pub struct Dependency {
        condition: Option<Condition>,
        restart: bool,
        required: Option<bool>,
    }

    /// The settings of a service on one network.
    pub struct ServiceNetwork {
        aliases: Vec<String>,
        driver_opts: BTreeMap<String, String> = forms::options,
        gw_priority: i64,
        interface_name: String,
        ipv4_address: String,
        ipv6_address: String,
        link_local_ips: Vec<String>,
        mac_address: String,
        priority: i64,
    }

    /// The `healthcheck` of a service.
    pub struct HealthCheck {
        test: Vec<String> = forms::test,
        timeout: Option<Nanos>,
        interval: Option<Nanos>,
        retries: Option<u32>,
        start_period: Option<Nanos>,
        start_interval: Option<Nanos>,
        disable: bool,
    }

    /// The log driver of a service.
    pub struct Logging {
        driver: String,
        options: BTreeMap<String, String> = forms::options,
    }

    /// One entry of a service's `secrets` or `configs`. `source` names an entry of the top-level
    /// `secrets` or `configs`.
    pub struct FileReference = forms::first_key_or_all {
        source: String,
        target: String,
        uid: String,
        gid: String,
        mode: Option<FileMode>,
        mesh as "x-mesh": Option<FileOptions>,
    }

    /// shoal's own settings for an entry of a service's `configs`.
    pub struct FileOptions {
        template: Option<TemplateOptions>,
    }

    /// The settings of a config that is a template in consul-template's syntax.
    pub struct TemplateOptions {
        /// `none`, `restart` or a signal.
        on_change: String,
        check: Option<Vec<String>> = forms::command,
        keys: Vec<String>,
    }

    /// One entry of `devices`. `source` is a path on the host or the name of a CDI device.
    pub struct DeviceMapping = device {
        source: String,
        target: String,
        permissions: String,
    }

    /// One entry of `env_file` or `label_file`.
    pub struct EnvFile = forms::first_key_or_all {
        path: String = forms::path,
        required: Option<bool>,
        format: String,
    }

    /// A command that runs in the container after it starts or before it stops.
    pub struct Hook {
        command: Option<Vec<String>> = forms::command,
        user: String,
        privileged: bool,
        working_dir: String,
        environment: BTreeMap<String, Option<String>> = forms::variables,
    }

    /// The limits on block I/O.
    pub struct BlkioConfig {
        weight: u16,
        weight_device: Vec<DeviceWeight>,
        device_read_bps: Vec<DeviceRate>,
        device_read_iops: Vec<DeviceRate>,
        device_write_bps: Vec<DeviceRate>,
        device_write_iops: Vec<DeviceRate>,
    }

    /// The share of one block device's bandwidth.
    pub struct DeviceWeight {
        path: String,
        weight: u16,
    }

    /// The limit of one block device, in bytes or operations per second.
    pub struct DeviceRate {
        path: String,
        rate: Bytes,
    }

    /// A Docker plugin that manages the service in place of a container.
    pub struct Provider {
        kind as "type": String,
        options: BTreeMap<String, Vec<String>> = provider_options,
    }

    /// The variables through which a service finds an AI model.
    pub struct ModelReference {
        endpoint_var: String,
        model_var: String,
    }
}

keywords! {
    /// The state that a service must reach before the services that depend on it start.
    pub enum Condition {
        Started = "service_started",
        Healthy = "service_healthy",
        CompletedSuccessfully = "service_completed_successfully",
    }

    /// The reaction to a failed release of a stack.
    pub enum OnFailure {
        Stop = "stop",
        Rollback = "rollback",
    }

    /// The cgroup namespace of a container.
    pub enum CgroupNamespace {
        Private = "private",
        Host = "host",
    }

    /// The way in which an update introduces a new revision.
    pub enum Strategy {
        Rolling = "rolling",
        Canary = "canary",
        BlueGreen = "blue-green",
    }

    /// The behaviour of a service in a network partition.
    pub enum PartitionClass {
        Available = "available",
        Hold = "hold",
        Majority = "majority",
        Single = "single",
    }
}

impl Service {
    /// Returns the number of containers that the file asks for.
    #[must_use]
    pub fn replicas(&self) -> u32 {
        self.scale.or_else(|| self.deploy.as_ref()?.replicas).unwrap_or(1)
    }
}

impl FileReference {
    /// Returns the absolute path of the file in the container. A relative target is in
    /// `/run/secrets` for a secret, and in `/` for a config.
    #[must_use]
    pub fn path(&self, is_secret: bool) -> String {
        let target = if self.target.is_empty() { &self.source } else { &self.target };
        crate::path::join(if is_secret { "/run/secrets" } else { "/" }.as_ref(), target).to_string_lossy().into_owned()
    }
}

impl Dependency {
    /// Creates a required dependency that is met once the other service has started.
    pub(crate) fn started(origin: Origin) -> Self {
        Self { condition: Some(Condition::Started), required: Some(true), origin, ..Self::default() }
    }

    /// Returns false if the service may start without the other service.
    #[must_use]
    pub fn is_required(&self) -> bool {
        self.required != Some(false)
    }
}

/// One entry of `ulimits`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Ulimit {
    /// One value for the soft and the hard limit.
    Both(i64),
    Separate {
        soft: i64,
        hard: i64,
    },
}

impl Ulimit {
    /// Returns the limit `name` in the syntax of `--ulimit`.
    #[must_use]
    pub fn flag(self, name: &str) -> String {
        match self {
            Self::Both(limit) => format!("{name}={limit}"),
            Self::Separate { soft, hard } => format!("{name}={soft}:{hard}"),
        }
    }
}

impl Default for Ulimit {
    fn default() -> Self {
        Self::Both(0)
    }
}

impl Merge for Ulimit {
    fn merge(&mut self, node: &Node, reader: &mut Reader<'_>) {
        match (node.get("soft"), node.get("hard"), &node.value) {
            (Some(soft), Some(hard), _) => *self = Self::Separate { soft: reader.read(soft), hard: reader.read(hard) },
            (_, _, Value::Map(_)) => reader.fail(&node.place, "soft and hard are both required"),
            _ => *self = Self::Both(reader.read(node)),
        }
    }
}

impl Item for Hook {}
impl Item for DeviceWeight {}
impl Item for DeviceRate {}

impl Item for EnvFile {
    fn identity(&self) -> Option<String> {
        Some(self.path.clone())
    }
}

impl Item for DeviceMapping {
    fn identity(&self) -> Option<String> {
        Some(self.target.clone())
    }
}

impl Item for FileReference {
    fn identity(&self) -> Option<String> {
        Some(if self.target.is_empty() { format!("/{}", self.source) } else { self.target.clone() })
    }
}

/// Reads the secrets of a service. A secret without a target is mounted in `/run/secrets`.
fn secrets(secrets: &mut Vec<FileReference>, node: &Node, reader: &mut Reader<'_>) {
    let with_target = |mut secret: FileReference| {
        if secret.target.is_empty() {
            secret.target = secret.path(true);
        }
        secret
    };
    append(secrets, reader.list(node).into_iter().map(|node| with_target(reader.read(node))));
}

fn dependencies(map: &mut BTreeMap<String, Dependency>, node: &Node, reader: &mut Reader<'_>) {
    let Value::List(nodes) = &node.value else { return Merge::merge(map, node, reader) };
    for node in nodes {
        if let Some(name) = reader.text(node) {
            let restart = map.get(name).is_some_and(|earlier| earlier.restart);
            map.insert(name.to_owned(), Dependency { restart, ..Dependency::started(Origin::at(&node.place)) });
        }
    }
}

/// Reads `logging`. The options of earlier files are dropped if `node` names another driver.
fn logging(logging: &mut Option<Logging>, node: &Node, reader: &mut Reader<'_>) {
    let driver = node.get("driver").and_then(Node::text);
    logging.take_if(|earlier| !earlier.driver.is_empty() && driver.is_some_and(|driver| driver != earlier.driver));
    logging.merge(node, reader);
}

/// Reads `sites`. Their order matters, so a later file replaces the whole list.
fn sites(sites: &mut Option<Vec<String>>, node: &Node, reader: &mut Reader<'_>) {
    *sites = Some(reader.read(node));
}

/// Reads a umask. Unlike a file mode, it is octal with or without a leading 0.
fn umask(umask: &mut Option<FileMode>, node: &Node, reader: &mut Reader<'_>) {
    let parse = |text: &str| container::ContainerConfig::parse_umask(text).map_err(|error| error.reason);
    let digits = match node.value {
        Value::Octal(mask) => Node { value: Value::Text(format!("{mask:o}")), ..node.clone() },
        _ => node.clone(),
    };
    *umask = reader.parse(&digits, parse).map(FileMode);
}

/// Reads a device. The short form is `SOURCE[:TARGET[:PERMISSIONS]]`.
fn device(device: &mut DeviceMapping, node: &Node, reader: &mut Reader<'_>) {
    let Some(text) = node.text() else {
        merge_keys(device, node, reader);
        if device.source.is_empty() || device.target.is_empty() {
            reader.fail(&node.place, "source and target are both required");
        }
        return;
    };
    let (source, target, permissions) = match text.split(':').collect::<Vec<_>>()[..] {
        [source] => (source, source, "rwm"),
        [source, target] => (source, target, "rwm"),
        [source, target, permissions] => (source, target, permissions),
        _ => return reader.fail(&node.place, "expected SOURCE[:TARGET[:PERMISSIONS]]"),
    };
    (device.source, device.target, device.permissions) = (source.into(), target.into(), permissions.into());
}

fn provider_options(map: &mut BTreeMap<String, Vec<String>>, node: &Node, reader: &mut Reader<'_>) {
    merge_entries(map, node, reader, |values, node, reader| {
        append(values, forms::items(node).iter().filter_map(|node| reader.scalar(node)));
    });
}
