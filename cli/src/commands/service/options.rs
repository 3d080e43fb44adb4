//! Docker-compatible flags shared by `service create` and `service update`, and their conversion to
//! a service spec.

use super::container_flags::{ContainerFlags, set};
use super::promote::StrategyFlags;
use crate::commands::container::flags::{Common, HealthTiming, here, pair};
use crate::error::Error;
use crate::remote::caller;
use clap::{Args, ValueEnum};
use container::{HealthCheck, Mount, Protocol, Setting};
use network::PortMapping;
use service::{EndpointMode, FailureAction, Port, PortMode, RestartCondition, ServiceSpec, UpdateConfig, UpdateOrder};
use std::path::Path;
use text::quantity::{parse_bytes, parse_cpus, parse_duration_ms};

/// Flags shared by `create` and `update`. Unset flags leave the spec unchanged.
#[derive(Debug, Default, Args)]
pub(crate) struct Shared {
    #[command(flatten)]
    pub(crate) container: Common,
    #[command(flatten)]
    further: ContainerFlags,
    #[command(flatten)]
    autoscale: super::autoscale::AutoscaleFlags,
    #[command(flatten)]
    backup: super::backup::BackupFlags,
    #[command(flatten)]
    partition: super::partition::PartitionFlags,
    #[command(flatten)]
    standby: super::standby::StandbyFlags,
    /// Host name of the service's containers
    #[arg(long)]
    pub(crate) hostname: Option<String>,
    /// Override the image's entrypoint
    #[arg(long, value_name = "COMMAND")]
    pub(crate) entrypoint: Option<String>,
    /// Number of CPUs to reserve for each replica
    #[arg(long, value_name = "N", value_parser = parse_cpus)]
    pub(crate) reserve_cpu: Option<u64>,
    /// Amount of memory to reserve for each replica
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    pub(crate) reserve_memory: Option<u64>,
    /// Reserve generic resources of a node for each replica
    #[arg(long, visible_alias = "generic-resource-add", value_name = "KIND=COUNT", value_parser = generic_resource)]
    generic_resource: Vec<(String, u64)>,
    /// Maximum number of CPUs per replica
    #[arg(long, value_name = "N", value_parser = parse_cpus)]
    pub(crate) limit_cpu: Option<u64>,
    /// Maximum memory per replica
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    pub(crate) limit_memory: Option<u64>,
    /// Maximum number of processes per replica
    #[arg(long, value_name = "N")]
    pub(crate) limit_pids: Option<u32>,
    /// When to restart a replica that has exited
    #[arg(long, value_enum)]
    pub(crate) restart_condition: Option<Condition>,
    /// Delay before restarting a replica; doubles with each consecutive failure
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    pub(crate) restart_delay: Option<u64>,
    /// Consecutive failures after which a replica is no longer restarted (0 for unlimited)
    #[arg(long, value_name = "N")]
    pub(crate) restart_max_attempts: Option<u32>,
    /// Time a replica must run before its failure count is reset
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    pub(crate) restart_window: Option<u64>,
    /// Time to wait for a container to stop before killing it
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    pub(crate) stop_grace_period: Option<u64>,
    /// Set a ulimit in the containers: NAME=SOFT[:HARD]
    #[arg(long, visible_alias = "ulimit-add", value_name = "LIMIT")]
    pub(crate) ulimit: Vec<container::Ulimit>,
    /// Set a kernel parameter in the containers: NAME=VALUE
    #[arg(long, visible_alias = "sysctl-add", value_name = "SETTING")]
    pub(crate) sysctl: Vec<String>,
    /// DNS resolution mode for the service name
    #[arg(long, value_enum, value_name = "MODE")]
    pub(crate) endpoint_mode: Option<Endpoint>,
    /// Maximum number of replicas per node (0 for unlimited)
    #[arg(long, value_name = "N")]
    pub(crate) replicas_max_per_node: Option<u32>,
    /// Run at the first of these sites, and fail over to the next ('' for any site)
    #[arg(long, value_name = "SITE,…", value_delimiter = ',')]
    pub(crate) sites: Option<Vec<String>>,
    /// Priority from 0 to 100; a replica that fits nowhere stops replicas of a lower priority
    /// [default: 50]
    #[arg(long, value_name = "N")]
    priority: Option<service::Priority>,
    /// Let the containers use Consul's API at 127.0.0.1:8500 without a token: read, write or none
    #[arg(long, value_name = "ACCESS")]
    consul: Option<container::consul::ConsulAccess>,
    /// Spread the replicas that an outage piled up, once the other nodes are back [default: true]
    #[arg(long, value_name = "BOOL")]
    rebalance_auto: Option<bool>,
    /// Time for which a node must be back before replicas return to it [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    rebalance_after: Option<u64>,
    /// Maximum number of replicas that move to less loaded nodes per minute (0 for none, even with
    /// `mesh rebalance`) [default: 1]
    #[arg(long, value_name = "N")]
    rebalance_max_moves_per_min: Option<u32>,
    /// Shell command that checks a replica's health
    #[arg(long, value_name = "COMMAND", conflicts_with = "no_healthcheck")]
    pub(crate) health_cmd: Option<String>,
    #[command(flatten)]
    health_timing: HealthTiming,
    /// Disable the image's health check
    #[arg(long)]
    pub(crate) no_healthcheck: bool,
    /// Number of replicas to update at a time (0 for all at once)
    #[arg(long, value_name = "N")]
    pub(crate) update_parallelism: Option<u32>,
    /// Delay between batches of a rolling update
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    pub(crate) update_delay: Option<u64>,
    /// Order of stopping old and starting new replicas in an update. Services that write to a
    /// named volume always use stop-first [default: stop-first]
    #[arg(long, value_enum)]
    pub(crate) update_order: Option<Order>,
    /// Time to monitor each new replica for failure during an update
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    pub(crate) update_monitor: Option<u64>,
    /// Time within which each new replica must be ready, or the update or rollback fails (0s for no
    /// limit) [default: 5m plus --health-start-period]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    pub(crate) update_deadline: Option<u64>,
    /// Action to take when an update fails
    #[arg(long, value_enum)]
    pub(crate) update_failure_action: Option<Failure>,
    /// Fraction of replicas that may fail during an update, from 0 to 1
    #[arg(long, value_name = "RATIO")]
    pub(crate) update_max_failure_ratio: Option<f32>,
    /// Number of replicas to roll back at a time (0 for all at once)
    #[arg(long, value_name = "N")]
    pub(crate) rollback_parallelism: Option<u32>,
    /// Delay between batches of a rollback
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    pub(crate) rollback_delay: Option<u64>,
    /// Order of stopping old and starting new replicas in a rollback
    #[arg(long, value_enum)]
    pub(crate) rollback_order: Option<Order>,
    /// Time to monitor each new replica for failure during a rollback
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    pub(crate) rollback_monitor: Option<u64>,
    /// Action to take when a rollback fails
    #[arg(long, value_enum)]
    pub(crate) rollback_failure_action: Option<Failure>,
    /// Fraction of replicas that may fail during a rollback, from 0 to 1
    #[arg(long, value_name = "RATIO")]
    pub(crate) rollback_max_failure_ratio: Option<f32>,
    #[command(flatten)]
    strategy: StrategyFlags,
}

/// Docker's restart conditions.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Condition {
    /// Never restart
    None,
    /// Restart after a nonzero exit code
    OnFailure,
    /// Restart after any exit
    Any,
}

/// Docker's endpoint modes.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Endpoint {
    /// Resolve to one virtual IP that forwards each connection to a random replica
    Vip,
    /// Resolve to the addresses of all replicas, in random order
    Dnsrr,
}

/// Values of `--update-order` and `--rollback-order`.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Order {
    /// Stop the old replica, then start the new one
    StopFirst,
    /// Start the new replica, and stop the old one once the new one is healthy
    StartFirst,
}

/// Docker's failure actions.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Failure {
    /// Stop replacing replicas
    Pause,
    /// Keep replacing replicas despite the failures
    Continue,
    /// Roll back to the previous configuration
    Rollback,
}

impl Shared {
    /// Applies the flags that were set to `spec`.
    pub(crate) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), Error> {
        let template = &mut spec.template;
        self.container.apply(&mut template.container);
        set(&mut template.container.hostname, self.hostname.clone());
        if let Some(entrypoint) = &self.entrypoint {
            template.container.entrypoint = Some(words("--entrypoint", entrypoint)?);
        }
        template.generic_resources.extend(self.generic_resource.iter().cloned());
        let resources = &mut template.container.resources;
        set(&mut resources.reservations.cpu_nanos, self.reserve_cpu);
        set(&mut resources.reservations.memory_bytes, self.reserve_memory);
        set(&mut resources.limits.cpu_nanos, self.limit_cpu);
        set(&mut resources.limits.memory_bytes, self.limit_memory);
        set(&mut resources.limits.pids, self.limit_pids.map(i64::from));
        let restart = &mut template.restart;
        let condition = self.restart_condition.map(|condition| match condition {
            Condition::None => RestartCondition::None,
            Condition::OnFailure => RestartCondition::OnFailure,
            Condition::Any => RestartCondition::Any,
        });
        set(&mut restart.condition, condition);
        set(&mut restart.delay_ms, self.restart_delay);
        set(&mut restart.max_attempts, self.restart_max_attempts);
        set(&mut restart.window_ms, self.restart_window);
        set(&mut template.container.stop_grace_ms, self.stop_grace_period.map(Some));
        template.container.sysctls.extend(self.sysctl.iter().map(|setting| pair(setting)));
        for limit in &self.ulimit {
            template.container.ulimits.retain(|other| other.value().is_none_or(|other| other.name != limit.name));
            template.container.ulimits.push(Setting::new(limit.clone()));
        }
        self.further.apply(spec)?;
        self.autoscale.apply(spec);
        self.backup.apply(spec);
        self.partition.apply(&mut spec.partition);
        self.standby.apply(&mut spec.standby);
        self.apply_health(spec);
        set(&mut spec.placement.max_replicas_per_node, self.replicas_max_per_node);
        if let Some(sites) = &self.sites {
            spec.placement.sites = if sites == &[""] { Vec::new() } else { sites.clone() };
        }
        set(&mut spec.priority, self.priority);
        if let Some(access) = self.consul {
            access.apply(&mut spec.template.container);
        }
        set(&mut spec.rebalance.auto, self.rebalance_auto);
        set(&mut spec.rebalance.after_ms, self.rebalance_after);
        set(&mut spec.rebalance.max_moves_per_min, self.rebalance_max_moves_per_min);
        let endpoint_mode = self.endpoint_mode.map(|mode| match mode {
            Endpoint::Vip => EndpointMode::Vip,
            Endpoint::Dnsrr => EndpointMode::Dnsrr,
        });
        set(&mut spec.endpoint_mode, endpoint_mode);
        let rollout = RolloutFlags {
            parallelism: self.update_parallelism,
            delay: self.update_delay,
            order: self.update_order,
            monitor: self.update_monitor,
            failure: self.update_failure_action,
            ratio: self.update_max_failure_ratio,
        };
        rollout.apply(&mut spec.update);
        spec.update_deadline_ms = self.update_deadline.or(spec.update_deadline_ms);
        let rollout = RolloutFlags {
            parallelism: self.rollback_parallelism,
            delay: self.rollback_delay,
            order: self.rollback_order,
            monitor: self.rollback_monitor,
            failure: self.rollback_failure_action,
            ratio: self.rollback_max_failure_ratio,
        };
        rollout.apply(&mut spec.rollback);
        self.strategy.apply(&mut spec.rollout);
        Ok(())
    }

    fn apply_health(&self, spec: &mut ServiceSpec) {
        let given = self.health_cmd.is_some() || self.health_timing != HealthTiming::default();
        let none = || HealthCheck {
            test: vec!["NONE".to_owned()],
            interval: 30_000_000_000,
            timeout: 30_000_000_000,
            retries: 3,
            start_period: 0,
            start_interval: 0,
        };
        if self.no_healthcheck {
            spec.template.container.healthcheck = Some(none());
            return;
        }
        if !given {
            return;
        }
        let check = &mut spec.template.container.healthcheck;
        check.take_if(|check| check.test == ["NONE"]);
        // Without a command, the image supplies the command and the settings that are not given.
        let check =
            check.get_or_insert_with(|| if self.health_cmd.is_some() { none() } else { HealthCheck::default() });
        if let Some(command) = &self.health_cmd {
            check.test = vec!["CMD-SHELL".to_owned(), command.clone()];
        }
        self.health_timing.apply(check);
    }
}

/// The values of either the `--update-*` or the `--rollback-*` flags.
struct RolloutFlags {
    parallelism: Option<u32>,
    delay: Option<u64>,
    order: Option<Order>,
    monitor: Option<u64>,
    failure: Option<Failure>,
    ratio: Option<f32>,
}

impl RolloutFlags {
    fn apply(&self, config: &mut UpdateConfig) {
        set(&mut config.parallelism, self.parallelism);
        set(&mut config.delay_ms, self.delay);
        let order = self.order.map(|order| match order {
            Order::StopFirst => UpdateOrder::StopFirst,
            Order::StartFirst => UpdateOrder::StartFirst,
        });
        set(&mut config.order, order);
        set(&mut config.monitor_ms, self.monitor);
        let failure = self.failure.map(|failure| match failure {
            Failure::Pause => FailureAction::Pause,
            Failure::Continue => FailureAction::Continue,
            Failure::Rollback => FailureAction::Rollback,
        });
        set(&mut config.failure_action, failure);
        set(&mut config.max_failure_ratio, self.ratio);
    }
}

fn generic_resource(text: &str) -> Result<(String, u64), &'static str> {
    let (kind, count) = pair(text);
    Ok((kind, count.parse().map_err(|_| "expected KIND=COUNT, such as gpu=2")?))
}

/// Splits the value of `flag` into arguments, with the quoting rules of a POSIX shell.
pub(crate) fn words(flag: &str, text: &str) -> Result<Vec<String>, Error> {
    let invalid =
        || Error::new(format!("{flag} {text:?}: a quote is not closed, or a backslash is at the end")).code(2);
    shlex::split(text).ok_or_else(invalid)
}

/// Parses `[[IP:]PUBLISHED:]TARGET[/PROTOCOL]`, in which the ports may be ranges, and
/// `published=…,target=…,protocol=…,mode=…,host_ip=…`.
pub(crate) fn parse_ports(text: &str) -> Result<Vec<Port>, Error> {
    let ports = if text.contains('=') { long_port(text).map(|port| vec![port]) } else { short_ports(text) };
    let mut ports = ports.map_err(|reason| Error::new(format!("--publish {text:?}: {reason}")).code(2))?;
    ports.iter_mut().filter_map(Port::drop_wildcard).for_each(|warning| eprintln!("WARNING: {warning}"));
    Ok(ports)
}

fn short_ports(text: &str) -> Result<Vec<Port>, String> {
    let convert = |PortMapping { host_ip, host_ports, container_port, protocol }| match host_ports.unwrap_or_default() {
        _ if protocol == Protocol::Sctp => Err("services can publish only tcp and udp".to_owned()),
        (first, last) if first != last => Err("name one published port for each target port".to_owned()),
        (published, _) => Ok(Port { target: container_port, published, protocol, mode: PortMode::Ingress, host_ip }),
    };
    container::port::parse(text).map_err(|error| error.to_string())?.into_iter().map(convert).collect()
}

fn long_port(text: &str) -> Result<Port, String> {
    let number = |text: &str| text.parse::<u16>().map_err(|_| format!("{text:?} is not a port"));
    let mut port = Port::new(0, 0);
    for pair in text.split(',') {
        match pair.split_once('=').ok_or("expected KEY=VALUE pairs")? {
            ("target", value) => port.target = number(value)?,
            ("published", value) => port.published = number(value)?,
            ("protocol", "tcp") => port.protocol = Protocol::Tcp,
            ("protocol", "udp") => port.protocol = Protocol::Udp,
            ("mode", "ingress") => port.mode = PortMode::Ingress,
            ("mode", "host") => port.mode = PortMode::Host,
            ("host_ip" | "host-ip", value) => {
                port.host_ip = Some(value.parse().map_err(|_| format!("{value:?} is not an IP address"))?);
            }
            (key, value) => return Err(format!("{key}={value} is not known")),
        }
    }
    Ok(port)
}

/// Parses docker's mount syntax: `type=…,source=…,target=…,readonly`.
pub(crate) fn parse_mount(text: &str) -> Result<Mount, Error> {
    container::parse_mount_template(text, &here()).map_err(|error| Error::new(format!("--mount {error}")).code(2))
}

/// Parses `KEY=VALUE`. A bare `KEY` takes its value from the current environment.
pub(crate) fn parse_env(text: &str) -> Result<String, Error> {
    caller::assignment(text).ok_or_else(|| Error::new(format!("--env {text}: the variable is not set here")).code(2))
}

/// Reads a file of `KEY=VALUE` lines, skipping blank lines and `#` comments.
pub(crate) fn read_env_file(path: &Path) -> Result<Vec<String>, Error> {
    let text = caller::open(path)
        .and_then(std::io::read_to_string)
        .map_err(|error| Error::new(format!("failed to read {}: {error}", path.display())))?;
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(parse_env).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_parse_in_short_and_long_syntax() {
        let parse_port = |text| parse_ports(text).map(|ports| ports[0]);
        let short = parse_port("8080:80/udp").unwrap();
        assert_eq!((short.published, short.target, short.protocol), (8080, 80, Protocol::Udp));
        let long = parse_port("published=8080,target=80,protocol=udp,mode=host").unwrap();
        assert_eq!((long.published, long.mode), (8080, PortMode::Host));
        assert_eq!(parse_port("80").unwrap().published, 0);
        for text in ["127.0.0.1:8080:80", "published=8080,target=80,host_ip=127.0.0.1"] {
            assert_eq!(parse_port(text).unwrap().on_host().to_string(), "127.0.0.1:8080/tcp");
        }
        assert_eq!(parse_port("0.0.0.0:8080:80").unwrap(), Port::new(8080, 80));
        assert_eq!(parse_ports("8080-8081:80-81").unwrap(), [Port::new(8080, 80), Port::new(8081, 81)]);
        for bad in ["", "x", "8080-8081:80", "target=80,host_ip=here", "80/sctp", "target=80,colour=red", "70000:80"] {
            assert!(parse_port(bad).is_err(), "{bad}");
        }
    }
}
