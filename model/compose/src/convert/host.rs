//! Translates the keys that one host handles differently from a mesh: names, networks, ports,
//! restarts, and secrets that are files on the host.

use super::Keys;
use crate::Report;
use crate::model::{FileReference, FileSource, Project, Service, ServiceNetwork};
use container::{Amount, ContainerConfig, Endpoint, Mount, MountKind, NamespaceMode, NetworkRef, RestartPolicy};
use std::cmp::Reverse;
use std::collections::BTreeSet;

impl Project {
    /// Returns the name of a service's container: `container_name`, or `PROJECT-SERVICE-NUMBER`.
    /// Numbers start at 1.
    #[must_use]
    pub fn container_name(&self, service: &str, number: u32) -> String {
        let known = self.services.get(service).or_else(|| self.disabled.get(service));
        let own = known.map(|service| service.container_name.clone()).filter(|name| !name.is_empty());
        own.unwrap_or_else(|| format!("{}-{service}-{number}", self.name))
    }

    /// Returns the DNS names of all services, also of inactive ones, as the value of
    /// [`container::DECLARED_NAMES`].
    #[must_use]
    pub fn declared_names(&self) -> String {
        let mut names = BTreeSet::new();
        for (name, service) in self.services.iter().chain(&self.disabled) {
            let aliases = service.networks.values().flatten().flat_map(|own| &own.aliases);
            let own = aliases.chain([name, &service.hostname]).map(String::as_str);
            let links = service.links.iter().filter_map(|link| link.split_once(':')).map(|(_, alias)| alias);
            names.extend(own.chain(links).filter(|name| !name.is_empty()).map(str::to_ascii_lowercase));
            names.insert(self.container_name(name, 1).to_ascii_lowercase());
        }
        Vec::from_iter(names).join(",")
    }

    /// Returns the configuration of container `number` of the service `name`, on one host.
    ///
    /// The caller adds the `com.docker.compose.*` labels, the content of a seccomp profile, and the
    /// secrets and configs that come from `environment` or `content`.
    pub fn container(&self, name: &str, service: &Service, number: u32, report: &mut Report) -> ContainerConfig {
        let mut config = self.template(name, service, report);
        let label = self.declared(name, service, report).to_label();
        config.labels.extend(label.map(|value| (routes::declared::LABEL.to_owned(), value)));
        if let Some(mesh) = &service.mesh {
            let only_on_a_mesh =
                ["autoscale", "job", "partition", "priority", "rebalance", "rollout", "sites", "standby"];
            for key in only_on_a_mesh.into_iter().filter(|key| mesh.origin.has(key)) {
                let text = format!("services.{name}.x-mesh.{key}: has no effect on one host; use `shoal stack deploy`");
                report.warn(mesh.origin.of(key), text);
            }
        }
        let policy = self.backup_policy((name, service), &config.mounts, super::Runs::OnHost, report);
        config.annotations.extend(policy.map(|policy| policy.annotation()));
        let keys = &mut Keys { name, service, report };
        config.name = self.container_name(name, number);
        config.detach = true;
        config.interactive = service.stdin_open;
        config.restart_policy = restart_policy(keys);
        config.publish = service.ports.iter().map(|port| port.flag().into()).collect();
        config.expose = service.expose.iter().map(Into::into).collect();
        config.mac = (!service.mac_address.is_empty()).then(|| service.mac_address.as_str().into());
        for (mode, text) in
            [(&mut config.pid, &service.pid), (&mut config.ipc, &service.ipc), (&mut config.uts, &service.uts)]
        {
            *mode = self.joined_container(text).map_or_else(|| text.into(), NamespaceMode::Container);
        }
        config.volumes_from = service.volumes_from.iter().map(|from| self.volumes_from(from)).collect();
        self.connect(&mut config, keys);
        // Reservations only affect scheduling on a mesh, so drop them. As in docker, a memory
        // reservation becomes the container's soft memory limit.
        let Amount { memory_bytes, .. } = std::mem::take(&mut config.resources.reservations);
        if memory_bytes > 0 {
            config.resources.limits.memory_reservation = memory_bytes.try_into().ok();
        }
        for secret in &service.secrets {
            config.mounts.extend(file_mount("secrets", secret, self.secrets.get(&secret.source), keys));
        }
        for file in &service.configs {
            config.mounts.extend(file_mount("configs", file, self.configs.get(&file.source), keys));
        }
        config
    }

    /// Returns the first container of the service that a mode `service:NAME` names.
    fn joined_container(&self, mode: &str) -> Option<String> {
        mode.strip_prefix("service:").map(|service| self.container_name(service, 1))
    }

    /// Translates `SERVICE[:MODE]` or `container:NAME[:MODE]` to `NAME[:MODE]`.
    fn volumes_from(&self, from: &str) -> String {
        match (from.strip_prefix("container:"), from.split_once(':')) {
            (Some(container), _) => container.to_owned(),
            (None, Some((service, mode))) => format!("{}:{mode}", self.container_name(service, 1)),
            (None, None) => self.container_name(from, 1),
        }
    }

    fn connect(&self, config: &mut ContainerConfig, keys: &mut Keys<'_>) {
        let service = keys.service;
        let link = |text: &String, container: &dyn Fn(&str) -> String| {
            let (name, alias) = text.split_once(':').unwrap_or((text, text));
            format!("{}:{alias}", container(name))
        };
        // Skip links without an alias, because DNS on a shared network already resolves service
        // names. A service with `network_mode` is not on the project's networks and keeps all
        // links.
        let links = service.links.iter().filter(|link| link.contains(':') || !service.network_mode.is_empty());
        config.links = links.map(|text| link(text, &|service| self.container_name(service, 1))).collect();
        config.links.extend(service.external_links.iter().map(|text| link(text, &str::to_owned)));
        if !service.network_mode.is_empty() {
            let mode = &service.network_mode;
            config.networks = vec![self.joined_container(mode).map_or_else(|| mode.into(), NetworkRef::Container)];
            return;
        }
        let mut networks: Vec<_> =
            service.networks.iter().map(|(key, own)| (key, own.clone().unwrap_or_default())).collect();
        // Sort the networks by descending priority. The first one provides the default route and
        // gets the service's `mac_address`.
        networks.sort_by_key(|(_, own)| Reverse((own.gw_priority, own.priority)));
        for (key, own) in networks {
            let name = self.networks.get(key).map_or(key, |network| &network.name).clone();
            let network = NetworkRef::from(&name);
            if !matches!(network, NetworkRef::Host | NetworkRef::None) && name != "bridge" {
                let mut endpoint = endpoint(own, keys);
                endpoint.mac = endpoint.mac.or_else(|| config.mac.take());
                config.endpoints.insert(name, endpoint);
            }
            config.networks.push(network);
        }
    }
}

fn endpoint(network: ServiceNetwork, keys: &mut Keys<'_>) -> Endpoint {
    let ServiceNetwork {
        aliases,
        ipv4_address,
        ipv6_address,
        mac_address,
        mut driver_opts,
        interface_name,
        link_local_ips,
        gw_priority,
        priority: _,
        extensions: _,
        origin,
    } = network;
    let subject = format!("services.{}.networks", keys.name);
    if !interface_name.is_empty() {
        driver_opts.insert(container::INTERFACE_NAME_OPTION.to_owned(), interface_name);
    }
    let given = |text: String| Some(text).filter(|text| !text.is_empty());
    Endpoint {
        ip: given(ipv4_address).and_then(|text| keys.report.check(origin.of("ipv4_address"), &subject, text.parse())),
        ip6: given(ipv6_address).and_then(|text| keys.report.check(origin.of("ipv6_address"), &subject, text.parse())),
        aliases: [keys.name.to_owned()].into_iter().chain(aliases).collect(),
        links: Vec::new(),
        mac: given(mac_address).map(Into::into),
        link_local: link_local_ips
            .iter()
            .filter_map(|text| {
                keys.report.check(origin.of("link_local_ips"), &subject, text.parse::<std::net::IpAddr>())
            })
            .collect(),
        driver_options: driver_opts,
        gw_priority: (gw_priority != 0).then_some(gw_priority),
    }
}

/// Returns the policy of `deploy.restart_policy`, or else that of `restart`.
fn restart_policy(keys: &mut Keys<'_>) -> RestartPolicy {
    let service = keys.service;
    let (key, text) = match service.deploy.as_ref().and_then(|deploy| deploy.restart_policy.as_ref()) {
        None => ("restart", service.restart.clone()),
        Some(policy) if policy.condition == "on-failure" => {
            ("deploy", format!("on-failure:{}", policy.max_attempts.unwrap_or(0)))
        }
        Some(policy) => ("deploy", policy.condition.clone()),
    };
    match text.as_str() {
        "none" => RestartPolicy::No,
        "any" => RestartPolicy::Always,
        text => keys.check(key, text.parse()).unwrap_or_default(),
    }
}

/// Returns a read-only bind mount for a secret or config that is a file on the host. `kind` is
/// `secrets` or `configs`.
fn file_mount(
    kind: &str,
    reference: &FileReference,
    source: Option<&FileSource>,
    keys: &mut Keys<'_>,
) -> Option<Mount> {
    let source = source?;
    if source.external || !source.driver.is_empty() || !source.template_driver.is_empty() {
        let reason = "is external or has a driver; on one host, give it a file or a variable";
        keys.fail(kind, format!("{} {reason}", reference.source));
    }
    if reference.mesh.as_ref().is_some_and(|mesh| mesh.template.is_some()) {
        keys.fail(kind, format!("{} is a template, which needs a mesh; use `shoal stack deploy`", reference.source));
    }
    if source.file.is_empty() {
        return None;
    }
    if !reference.uid.is_empty() || !reference.gid.is_empty() || reference.mode.is_some() {
        keys.warn(kind, "uid, gid and mode have no effect, because the file is mounted from the host");
    }
    let target = reference.path(kind == "secrets");
    Some(Mount { kind: MountKind::Bind, source: source.file.clone(), target, read_only: true, ..Mount::default() })
}
