//! Turns a service into the configuration of a container.
//!
//! [`Project::template`] translates the keys that mean the same on one host and on a mesh.
//! [`Project::container`] adds those that one host handles in its own way.

mod backup;
mod devices;
mod host;
mod limits;
mod mounts;
mod traffic;

pub(crate) use backup::Runs;
pub use mounts::API_SOCKET;

use crate::Report;
use crate::model::{self, Project, Service};
use container::{ContainerConfig, HealthCheck, LogConfig, RestartPolicy};
use std::collections::BTreeMap;
use std::fmt::Display;

/// Reports problems with the keys of one service.
struct Keys<'a> {
    name: &'a str,
    service: &'a Service,
    report: &'a mut Report,
}

impl Keys<'_> {
    fn fail(&mut self, key: &str, reason: impl Display) {
        self.report.error(self.service.origin.of(key), format!("services.{}.{key}: {reason}", self.name));
    }

    fn warn(&mut self, key: &str, reason: impl Display) {
        self.report.warn(self.service.origin.of(key), format!("services.{}.{key}: {reason}", self.name));
    }

    fn check<T>(&mut self, key: &str, result: Result<T, impl Display>) -> Option<T> {
        result.map_err(|error| self.fail(key, error)).ok()
    }
}

impl Project {
    /// Returns the image name of a service. Without an `image` key, it is `PROJECT-SERVICE`.
    #[must_use]
    pub fn image(&self, name: &str, service: &Service) -> String {
        if service.image.is_empty() { format!("{}-{name}", self.name) } else { service.image.clone() }
    }

    /// Translates the keys of the service `name` that mean the same on one host and on a mesh.
    /// Keys that shoal cannot honour anywhere are reported.
    pub fn template(&self, name: &str, service: &Service, report: &mut Report) -> ContainerConfig {
        let keys = &mut Keys { name, service, report };
        // List every field without `..`, so that adding a compose key is a compile error until the
        // key is handled here.
        let Service {
            annotations,
            cap_add,
            cap_drop,
            cgroup,
            cgroup_parent,
            command,
            device_cgroup_rules,
            dns,
            dns_opt,
            dns_search,
            domainname,
            entrypoint,
            environment,
            extra_hosts,
            group_add,
            healthcheck,
            hostname,
            init,
            ipc,
            labels,
            logging,
            mesh,
            oom_score_adj,
            pid,
            platform,
            privileged,
            read_only,
            security_opt,
            shm_size,
            stop_grace_period,
            stop_signal,
            sysctls,
            tty,
            ulimits,
            user,
            userns_mode,
            uts,
            working_dir,
            // `Self::image` and the modules `devices`, `limits` and `mounts` translate these keys.
            image: _,
            blkio_config: _,
            cpu_period: _,
            cpu_quota: _,
            cpu_shares: _,
            cpus: _,
            cpuset: _,
            devices: _,
            gpus: _,
            mem_limit: _,
            mem_reservation: _,
            mem_swappiness: _,
            memswap_limit: _,
            oom_kill_disable: _,
            pids_limit: _,
            tmpfs: _,
            use_api_socket: _,
            volumes: _,
            // `report_unsupported` covers these keys.
            cpu_count: _,
            cpu_percent: _,
            cpu_rt_period: _,
            cpu_rt_runtime: _,
            credential_spec: _,
            isolation: _,
            models: _,
            provider: _,
            runtime: _,
            storage_opt: _,
            // These keys mean different things on a single host and on a mesh, so `Self::container`
            // and the `compose` and `stack` commands handle them.
            attach: _,
            build: _,
            configs: _,
            container_name: _,
            depends_on: _,
            deploy: _,
            develop: _,
            expose: _,
            external_links: _,
            links: _,
            mac_address: _,
            network_mode: _,
            networks: _,
            ports: _,
            post_start: _,
            pre_stop: _,
            pull_policy: _,
            pull_refresh_after: _,
            restart: _,
            scale: _,
            secrets: _,
            stdin_open: _,
            volumes_from: _,
            // Loading has already applied these keys.
            env_file: _,
            extends: _,
            label_file: _,
            profiles: _,
            extensions: _,
            origin: _,
        } = service;
        report_unsupported(keys);
        let (devices, device_requests) = devices::devices(keys);
        let healthcheck = healthcheck.as_ref().map(health_check).filter(|check| *check != HealthCheck::default());
        let access = mesh.as_ref().and_then(|mesh| mesh.consul).filter(|access| *access != Default::default());
        let grant = access.map(|access| (container::consul::ANNOTATION.to_owned(), access.to_string()));
        ContainerConfig {
            image: self.image(name, service),
            args: command.clone().unwrap_or_default(),
            entrypoint: entrypoint.clone(),
            env: environment.iter().filter_map(|(name, value)| Some(format!("{name}={}", value.as_ref()?))).collect(),
            labels: labels.clone(),
            annotations: annotations.clone().into_iter().chain(grant).collect(),
            workdir: working_dir.clone(),
            user: user.clone(),
            umask: mesh.as_ref().and_then(|mesh| mesh.umask).map(|mask| mask.0),
            group_add: group_add.clone(),
            tty: *tty,
            init: *init == Some(true),
            healthcheck: healthcheck.or_else(|| traffic::command_check(service)),
            logging: logging.as_ref().map(log_config).unwrap_or_default(),
            stop_signal: stop_signal.into(),
            stop_grace_ms: stop_grace_period.map(model::Nanos::millis),
            hostname: hostname.clone(),
            domainname: domainname.clone(),
            hosts: extra_hosts.iter().map(|entry| entry.replacen('=', ":", 1).into()).collect(),
            dns: dns.clone(),
            dns_search: dns_search.clone(),
            dns_options: dns_opt.clone(),
            mounts: mounts::mounts(self, keys),
            read_only: *read_only,
            shm_size: shm_size.or_zero(),
            privileged: *privileged,
            cap_add: cap_add.clone(),
            cap_drop: cap_drop.clone(),
            security_opt: security_opt.iter().map(Into::into).collect(),
            devices,
            device_requests,
            device_cgroup_rules: device_cgroup_rules.clone(),
            ulimits: ulimits.iter().map(|(name, limit)| limit.flag(name).into()).collect(),
            sysctls: sysctls.clone(),
            pid: pid.into(),
            ipc: ipc.into(),
            uts: uts.into(),
            userns: userns_mode.into(),
            cgroupns: cgroup.map(|mode| mode.as_str().into()).unwrap_or_default(),
            cgroup_parent: cgroup_parent.clone(),
            resources: limits::resources(service),
            oom_score_adj: i32::try_from(*oom_score_adj).ok().filter(|adjustment| *adjustment != 0),
            platform: platform.clone(),
            // On a single host, `Self::container` sets these fields. On a mesh, they are set when
            // the service is deployed or run.
            name: String::new(),
            interactive: false,
            detach: false,
            restart_policy: RestartPolicy::No,
            networks: Vec::new(),
            endpoints: BTreeMap::new(),
            publish: Vec::new(),
            expose: Vec::new(),
            mac: None,
            links: Vec::new(),
            volumes_from: Vec::new(),
            // The caller reads the file that `security_opt` names, because this crate does no I/O.
            seccomp_profile: None,
            // No compose key sets these fields.
            rootfs: false,
            remove: false,
            timeout: 0,
            network_aliases: Vec::new(),
            publish_all: false,
            ip: None,
            ip6: None,
            secrets: Vec::new(),
        }
    }
}

/// Reports the keys that shoal cannot honour, on one host or on a mesh.
fn report_unsupported(keys: &mut Keys<'_>) {
    let service = keys.service;
    let windows_keys = [
        ("cpu_count", service.cpu_count != 0),
        ("cpu_percent", service.cpu_percent != 0),
        ("credential_spec", !service.credential_spec.is_empty()),
        ("isolation", !["", "default"].contains(&service.isolation.as_str())),
    ];
    for (key, _) in windows_keys.into_iter().filter(|(_, is_set)| *is_set) {
        keys.warn(key, "has no effect, because it only applies to Windows containers");
    }
    let real_time = "shoal has no real-time scheduling";
    let other_runtime = !["", "runc", "shoal-runtime"].contains(&service.runtime.as_str());
    let refused = [
        ("cpu_rt_period", service.cpu_rt_period != 0, real_time),
        ("cpu_rt_runtime", service.cpu_rt_runtime != 0, real_time),
        ("models", !service.models.is_empty(), "shoal has no model runner; run the model server as a service"),
        ("provider", service.provider.is_some(), "shoal does not run Docker plugins"),
        ("runtime", other_runtime, "shoal only uses its own runtime; for GPUs, use `gpus: all`"),
        ("storage_opt", !service.storage_opt.is_empty(), "shoal cannot limit the size of a container's files"),
    ];
    for (key, _, reason) in refused.into_iter().filter(|(_, is_set, _)| *is_set) {
        keys.fail(key, format!("not supported: {reason}"));
    }
}

fn health_check(check: &model::HealthCheck) -> HealthCheck {
    let model::HealthCheck {
        test,
        timeout,
        interval,
        retries,
        start_period,
        start_interval,
        disable,
        extensions: _,
        origin: _,
    } = check;
    let nanos = |duration: &Option<model::Nanos>| duration.unwrap_or_default().0;
    HealthCheck {
        test: if *disable { vec!["NONE".to_owned()] } else { test.clone() },
        interval: nanos(interval),
        timeout: nanos(timeout),
        retries: retries.unwrap_or(0),
        start_period: nanos(start_period),
        start_interval: nanos(start_interval),
    }
}

fn log_config(logging: &model::Logging) -> LogConfig {
    LogConfig { driver: logging.driver.clone(), options: logging.options.clone() }
}
