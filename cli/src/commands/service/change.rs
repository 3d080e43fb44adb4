//! `shoal service update|scale|restart|rm`.

use super::container_flags::{Removals, put};
use super::file_flags::UpdateFiles;
use super::history::roll_back;
use super::list::warn;
use super::networks;
use super::options::{Shared, parse_env, parse_mount, parse_ports, words};
use super::wait::{Baseline, Wait, wait_for_updates};
use crate::commands::container::flags::pair;
use crate::error::Error;
use crate::output::each;
use crate::output::listing::{Form, print_document};
use crate::output::plan::{self, ServiceConsent};
use clap::Args;
use client::{Client, request};
use docker::document::catalog::Catalog;
use scheduler::disruption::DisruptionPlan;
use service::{Constraint, GIVEN_PORTS, Mode, Port, Preference, RolloutRow, ServiceSpec};

/// Update a service
#[derive(Debug, Args)]
pub(crate) struct Update {
    /// New image for the service
    #[arg(long)]
    image: Option<String>,
    /// New command for the service's containers
    #[arg(long, value_name = "COMMAND", allow_hyphen_values = true)]
    args: Option<String>,
    /// New number of replicas
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// Stop autoscaling the service, and keep the number of replicas that --replicas gives
    #[arg(long, requires = "replicas")]
    no_autoscale: bool,
    /// Stop backing up the volumes of the service; its snapshots stay
    #[arg(long, conflicts_with = "BackupFlags")]
    no_backup: bool,
    /// Maximum number of tasks of a replicated job that run at a time (0 for all)
    #[arg(long, value_name = "N")]
    max_concurrent: Option<u32>,
    /// Replace all replicas even if nothing has changed, or run a job again
    #[arg(long)]
    force: bool,
    /// Abandon the volumes that are missing or on a node that is down, and start their replicas
    /// with empty volumes. The old data is not reused even if the node returns. To start from a
    /// backup or another copy, use `shoal volume adopt` instead
    #[arg(long)]
    force_new_volume: bool,
    /// Do not resolve the image tag to a digest
    #[arg(long)]
    no_resolve_image: bool,
    /// Roll back to the service's last healthy revision
    #[arg(long)]
    rollback: bool,
    /// Add or update an environment variable
    #[arg(long, value_name = "KEY=VALUE")]
    env_add: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "KEY")]
    env_rm: Vec<String>,
    /// Add or update a service label
    #[arg(long, value_name = "KEY=VALUE")]
    label_add: Vec<String>,
    /// Remove a service label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Add or update a container label
    #[arg(long, value_name = "KEY=VALUE")]
    container_label_add: Vec<String>,
    /// Remove a container label
    #[arg(long, value_name = "KEY")]
    container_label_rm: Vec<String>,
    /// Add a mount: type=…,source=…,target=…
    #[arg(long, value_name = "MOUNT")]
    mount_add: Vec<String>,
    /// Remove a mount by its target path
    #[arg(long, value_name = "TARGET")]
    mount_rm: Vec<String>,
    /// Publish a port: [[IP:]PUBLISHED:]TARGET[/udp]
    #[arg(long, value_name = "PORT")]
    publish_add: Vec<String>,
    /// Remove a published port, given as TARGET or [IP:]PUBLISHED:TARGET
    #[arg(long, value_name = "PORT")]
    publish_rm: Vec<String>,
    /// Add a placement constraint, such as 'node.labels.disk == ssd'
    #[arg(long, value_name = "EXPRESSION")]
    constraint_add: Vec<String>,
    /// Remove a placement constraint
    #[arg(long, value_name = "EXPRESSION")]
    constraint_rm: Vec<String>,
    /// Add a placement preference, such as spread=node.site
    #[arg(long, value_name = "PREFERENCE")]
    placement_pref_add: Vec<String>,
    /// Remove a placement preference
    #[arg(long, value_name = "PREFERENCE")]
    placement_pref_rm: Vec<String>,
    /// Connect the service to a further network: NAME or name=NAME,alias=ALIAS,ip=IP,ip6=IP
    #[arg(long, value_name = "NETWORK")]
    network_add: Vec<String>,
    /// Disconnect the service from a network, such as the default network `mesh`
    #[arg(long, value_name = "NETWORK")]
    network_rm: Vec<String>,
    /// Stop reserving a generic resource
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
    #[command(flatten)]
    removals: Removals,
    #[command(flatten)]
    files: UpdateFiles,
    #[command(flatten)]
    shared: Shared,
    #[command(flatten)]
    wait: Wait,
    /// Print the warnings and the new service configuration, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    consent: ServiceConsent,
    /// Service name or ID
    service: String,
}

/// Set the number of replicas of services
#[derive(Debug, Args)]
pub(crate) struct Scale {
    /// Service and its new replica count, such as web=3
    #[arg(required = true, value_name = "SERVICE=REPLICAS")]
    targets: Vec<String>,
    #[command(flatten)]
    wait: Wait,
    /// Validate the change without applying it
    #[arg(long)]
    dry_run: bool,
}

/// Restart services by replacing all replicas in a rolling update
#[derive(Debug, Args)]
pub(crate) struct Restart {
    /// Service names or IDs
    #[arg(required = true)]
    services: Vec<String>,
    #[command(flatten)]
    wait: Wait,
    /// Validate the change without applying it
    #[arg(long)]
    dry_run: bool,
}

/// Remove services
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Service names or IDs
    #[arg(required = true)]
    services: Vec<String>,
    #[command(flatten)]
    flags: RmFlags,
}

/// The flags of the commands that remove services, jobs or stacks.
#[derive(Debug, Args)]
pub(crate) struct RmFlags {
    /// Print what would be removed or stop, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) consent: ServiceConsent,
}

/// Updates a service.
pub(crate) fn update(client: &Client, mut update: Update) -> Result<(), Error> {
    if update.rollback {
        return roll_back(client, &update.service, None, update.dry_run, &update.wait);
    }
    let give_up = |await_update, dry_run| {
        client.call(&request::ServiceNewVolumes { name: update.service.clone(), await_update, dry_run })
    };
    if update.force_new_volume {
        let view = give_up(true, true)?;
        warn(&view);
        // The missing data may have paused an update, which only a new revision takes up again.
        update.force |= is_paused(view.rollout.as_ref(), &view.revision);
    }
    // `--image` resolves the tag again, even if the name is unchanged.
    let resolve = if update.no_resolve_image { Some(false) } else { update.image.as_ref().map(|_| true) };
    let catalog = networks::catalog(client, !(update.network_add.is_empty() && update.network_rm.is_empty()))?;
    let send = |dry_run, resolve| {
        client.change_service::<Error>(&update.service, dry_run, resolve, &|spec| change(&update, spec, &catalog))
    };
    let printed = match update.dry_run {
        true => Vec::new(),
        false => update.consent.ask("Update the service anyway?", || Ok(send(true, Some(false))?.effects))?,
    };
    let mut baseline = update.wait.baseline(client)?;
    let mut given_up_at = None;
    if update.force_new_volume && !update.dry_run {
        // An update that is refused must cost no data, and one that finds the data missing fails.
        // The replicas wait for the update, which may constrain the place of their new volumes.
        send(true, resolve)?;
        given_up_at = Some(give_up(true, false)?.service.generation);
    }
    let mut view = send(update.dry_run, resolve).inspect_err(|_| {
        if given_up_at.is_some() {
            eprintln!("WARNING: the volumes are given up, and their replicas wait until you repeat this command");
        }
    })?;
    view.warnings.retain(|warning| !printed.contains(warning));
    warn(&view);
    baseline.add(&view);
    let spec = view.service.spec;
    let name = spec.name.clone();
    if update.dry_run {
        print_document(Form::Json, &spec)?;
        return Ok(());
    }
    if given_up_at == Some(view.service.generation) {
        // The update has changed nothing, so the replicas must not wait for it.
        let _ = give_up(false, false)?;
    }
    println!("{name}");
    wait_for_updates(client, &[name], &baseline, &update.wait)
}

/// Returns true if `rollout` is that of `revision`, and has failed.
fn is_paused(rollout: Option<&RolloutRow>, revision: &str) -> bool {
    rollout.is_some_and(|rollout| rollout.revision == revision && rollout.state.is_paused())
}

fn change(update: &Update, spec: &mut ServiceSpec, catalog: &Catalog) -> Result<(), Error> {
    if update.no_backup {
        spec.backup = None;
    }
    if update.no_autoscale {
        spec.autoscale = None;
    }
    if let Some(replicas) = update.replicas {
        replicated(spec, replicas)?;
    }
    match (update.max_concurrent, &mut spec.mode) {
        (Some(limit), Mode::ReplicatedJob { completions: _, max_concurrent }) => *max_concurrent = limit,
        (Some(_), _) => return Err(Error::new("--max-concurrent can only be used with a replicated job").code(2)),
        (None, _) => {}
    }
    let template = &mut spec.template;
    if let Some(image) = &update.image {
        template.container.image.clone_from(image);
    }
    if let Some(args) = &update.args {
        template.container.args = words("--args", args)?;
    }
    template.force += u64::from(update.force);
    // Apply removals first, so that an entry that is both removed and added ends up with its new
    // value.
    let key = |entry: &String| entry.split('=').next().unwrap_or_default().to_owned();
    template.container.env.retain(|old| !update.env_rm.contains(&key(old)));
    for env in &update.env_add {
        put(&mut template.container.env, parse_env(env)?, key);
    }
    spec.labels.retain(|key, _| !update.label_rm.contains(key));
    spec.labels.extend(update.label_add.iter().map(|label| pair(label)));
    template.container.labels.retain(|key, _| !update.container_label_rm.contains(key));
    template.container.labels.extend(update.container_label_add.iter().map(|label| pair(label)));
    template.container.mounts.retain(|mount| !update.mount_rm.contains(&mount.target));
    for mount in &update.mount_add {
        put(&mut template.container.mounts, parse_mount(mount)?, |mount| mount.target.clone());
    }
    template.generic_resources.retain(|kind, _| !update.generic_resource_rm.contains(kind));
    update.files.apply(&mut template.files)?;
    change_ports(update, &mut spec.ports)?;
    let constraint = |text: &String| text.parse::<Constraint>().map_or_else(|_| text.clone(), |read| read.to_string());
    edit(&mut spec.placement.constraints, &update.constraint_add, &update.constraint_rm, constraint);
    let preference = |text: &String| text.parse::<Preference>().map_or_else(|_| text.clone(), |read| read.to_string());
    edit(&mut spec.placement.preferences, &update.placement_pref_add, &update.placement_pref_rm, preference);
    networks::change(spec, &update.network_add, &update.network_rm, catalog)?;
    update.removals.apply(spec);
    update.shared.apply(spec)
}

/// Applies `--publish-rm` and `--publish-add`. As in docker, a mapping is identified by its
/// published port, target port and protocol. It can exist once for each host address.
fn change_ports(update: &Update, ports: &mut Vec<Port>) -> Result<(), Error> {
    let parsed = |texts: &[String]| texts.iter().map(|text| parse_ports(text)).collect::<Result<Vec<_>, _>>();
    for gone in parsed(&update.publish_rm)?.concat() {
        let is_gone = |port: &Port| {
            let outside = gone.published == 0 || gone.published == port.published;
            let address = gone.host_ip.is_none() || gone.host_ip == port.host_ip;
            outside && address && (gone.target, gone.protocol) == (port.target, port.protocol)
        };
        ports.retain(|port| !is_gone(port));
    }
    for port in parsed(&update.publish_add)?.concat() {
        let inside = |port: &Port| (port.target, port.protocol, port.mode, port.host_ip);
        let has_given = |old: &Port| GIVEN_PORTS.contains(&old.published) && inside(old) == inside(&port);
        // A published port of 0 asks the mesh to pick a port. Skip such a request if the mesh has
        // already picked one for this container port.
        if port.published == 0 && ports.iter().any(has_given) {
            continue;
        }
        match ports.iter_mut().find(|old| old.target == port.target && old.on_host().overlaps(&port.on_host())) {
            Some(old) => *old = port,
            None => ports.push(port),
        }
    }
    Ok(())
}

/// Removes the entries in `remove` from `list` and appends the missing ones from `add`. The
/// function `plain` normalizes entries, so that equivalent spellings compare equal.
fn edit(list: &mut Vec<String>, add: &[String], remove: &[String], plain: impl Fn(&String) -> String) {
    list.retain(|entry| !remove.iter().any(|gone| plain(gone) == plain(entry)));
    for entry in add {
        if !list.iter().any(|old| plain(old) == plain(entry)) {
            list.push(entry.clone());
        }
    }
}

fn replicated(spec: &mut ServiceSpec, replicas: u32) -> Result<(), Error> {
    match &mut spec.mode {
        Mode::Replicated { replicas: current } | Mode::ReplicatedJob { completions: current, max_concurrent: _ } => {
            *current = replicas;
            Ok(())
        }
        Mode::Global | Mode::GlobalJob => {
            Err(Error::new(format!("{} is global: it runs one instance per node and cannot be scaled", spec.name)))
        }
    }
}

/// Sets the replica count of services.
pub(crate) fn scale(client: &Client, scale: &Scale) -> Result<(), Error> {
    let mut names = Vec::new();
    let mut baseline = Baseline::default();
    for assignment in &scale.targets {
        let (name, number) = assignment
            .split_once('=')
            .and_then(|(name, number)| Some((name, number.parse::<u32>().ok()?)))
            .ok_or_else(|| Error::new(format!("{assignment:?} is not SERVICE=REPLICAS")).code(2))?;
        // Reread the spec on each attempt, so that concurrent changes are preserved.
        let view = client.change_service(name, scale.dry_run, None, &|spec| replicated(spec, number))?;
        baseline.add(&view);
        let spec = view.service.spec;
        println!("{} {} to {number}", spec.name, if scale.dry_run { "would be scaled" } else { "scaled" });
        names.push(spec.name);
    }
    if scale.dry_run {
        return Ok(());
    }
    wait_for_updates(client, &names, &baseline, &scale.wait)
}

/// Replaces all instances of the services, following each service's update policy.
pub(crate) fn restart(client: &Client, restart: &Restart) -> Result<(), Error> {
    let mut baseline = restart.wait.baseline(client)?;
    let mut names = Vec::new();
    for name in &restart.services {
        let view = client.change_service::<Error>(name, restart.dry_run, None, &|spec| {
            spec.template.force += 1;
            Ok(())
        })?;
        warn(&view);
        baseline.add(&view);
        println!("{}{}", if restart.dry_run { "would restart " } else { "" }, view.service.spec.name);
        names.push(view.service.spec.name);
    }
    if restart.dry_run {
        return Ok(());
    }
    wait_for_updates(client, &names, &baseline, &restart.wait)
}

/// Removes services, continuing with the rest if one fails.
pub(crate) fn rm(client: &Client, rm: &Rm) -> Result<(), Error> {
    each(&rm.services, |name| remove(client, name, &rm.services, &rm.flags))
}

/// Removes a service as its plan describes, and returns its output. The command removes `all`.
pub(crate) fn remove(client: &Client, name: &str, all: &[String], flags: &RmFlags) -> Result<String, Error> {
    let mut failure = None;
    let mut plan = match client.call(&request::ServiceRemovalPlan { name: name.to_owned() }) {
        // A service that the node cannot read has no plan, and can still be removed.
        Err(error) if !flags.dry_run => {
            failure = (error.status() != Some(404)).then_some(error);
            DisruptionPlan::default()
        }
        plan => plan?,
    };
    plan.effects.retain(|effect| !(effect.is_harm() && all.contains(&effect.subject.name)));
    if flags.dry_run {
        if !plan.effects.is_empty() {
            eprintln!("{}", plan::preview(&plan));
        }
        return Ok(format!("would remove {}", plan.subject));
    }
    let predict = || match failure.take() {
        Some(error) => Err(Error::from(error)),
        None => Ok(plan.effects.clone()),
    };
    let printed = flags.consent.ask(&format!("Remove {name} anyway?"), predict)?;
    let done = client.call(&request::ServiceRemove { name: name.to_owned() })?;
    if let Some(error) = failure {
        eprintln!("WARNING: failed to predict the effects of removing {name}: {error}");
    }
    plan::announce(plan.effects.iter().filter(|effect| !printed.contains(&effect.text)));
    Ok(done.subject)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        update: Update,
    }

    fn after(spec: &ServiceSpec, flags: &str) -> ServiceSpec {
        let words = ["update"].into_iter().chain(flags.split(' ')).chain(["web"]);
        let mut spec = spec.clone();
        let line = Line::try_parse_from(words).expect("a good line");
        change(&line.update, &mut spec, &Catalog::default()).expect("it can be changed");
        spec
    }

    #[test]
    fn add_and_remove_flags_are_idempotent() {
        for (flag, first, second) in [
            ("env", "A=1", "B=2"),
            ("label", "a=1", "b=2"),
            ("container-label", "a=1", "b=2"),
            ("mount", "type=volume,source=a,target=/a", "type=volume,source=b,target=/b"),
            ("publish", "8110:80", "8111:80"),
            ("publish", "8110:53/udp", "8110:53/tcp"),
            ("publish", "80", "81"),
            ("constraint", "node.site==a", "node.labels.disk==ssd"),
            ("placement-pref", "node.site", "spread=node.labels.rack"),
            ("network", "front", "back"),
            ("publish", "127.0.0.1:8110:80", "127.0.0.2:8110:80"),
            ("network-alias", "db", "sql"),
            ("dns", "10.0.0.1", "fd00::1"),
            ("dns-search", "a.example", "b.example"),
            ("dns-option", "ndots:2", "rotate"),
            ("host", "a:10.0.0.1", "b:10.0.0.2"),
            ("group", "audio", "video"),
            ("device", "/dev/fuse", "/dev/kvm"),
            ("security-opt", "no-new-privileges", "seccomp=unconfined"),
            ("sysctl", "net.a=1", "net.b=2"),
        ] {
            let new = ServiceSpec::new("web", "a:1");
            let one = after(&new, &format!("--{flag}-add {first}"));
            let two = after(&one, &format!("--{flag}-add {second}"));
            assert_ne!(one, two, "{flag}: the second entry should be added");
            assert_eq!(two, after(&new, &format!("--{flag}-add {first} --{flag}-add {second}")), "{flag}");
            for again in [first, second] {
                assert_eq!(two, after(&two, &format!("--{flag}-add {again} --{flag}-add {again}")), "{flag} {again}");
            }
            let name = |text: &str| match flag {
                "env" | "label" | "container-label" => text[..1].to_owned(),
                "mount" => format!("/{}", &text[text.len() - 1..]),
                _ => text.to_owned(),
            };
            let left = after(&two, &format!("--{flag}-rm {0} --{flag}-rm {0}", name(second)));
            assert_eq!(one, left, "{flag}: only one entry should be removed");
            assert_eq!(new, after(&left, &format!("--{flag}-rm {}", name(first))), "{flag}");
        }
    }

    #[test]
    fn new_volumes_repeat_only_a_paused_update_of_the_current_revision() {
        let paused = RolloutRow {
            v: 1,
            service_id: "id".to_owned(),
            revision: "b".to_owned(),
            generation: 2,
            state: service::RolloutState::Paused,
            message: String::new(),
            failure: None,
            started_ms: 0,
            changed_ms: 0,
            done: Default::default(),
            failed: Default::default(),
            runs: None,
        };
        assert!(is_paused(Some(&paused), "b") && !is_paused(Some(&paused), "c"));
        assert!(!is_paused(Some(&RolloutRow { state: service::RolloutState::Completed, ..paused }), "b"));
    }

    #[test]
    fn expressions_are_removed_by_an_equivalent_spelling() {
        let new = ServiceSpec::new("web", "a:1");
        let spec = after(&new, "--constraint-add node.site==a --placement-pref-add spread=node.site");
        assert_eq!(new, after(&spec, "--constraint-rm node.site=='a' --placement-pref-rm node.site"));
    }

    #[test]
    fn a_port_moves_to_one_address_and_privileges_can_be_taken_back() {
        let spec = after(&ServiceSpec::new("web", "a:1"), "--publish-add 8080:80 --privileged --cap-drop CHOWN");
        assert!(spec.template.container.privileged);
        let spec = after(&spec, "--publish-add 127.0.0.1:8080:80 --privileged=false --cap-add CHOWN");
        assert_eq!(spec.ports, [Port { host_ip: "127.0.0.1".parse().ok(), ..Port::new(8080, 80) }]);
        assert!(!spec.template.container.privileged && spec.template.container.cap_drop.is_empty());
    }

    #[test]
    fn assigned_port_is_kept_when_published_again() {
        let mut spec = after(&ServiceSpec::new("web", "a:1"), "--publish-add 80");
        spec.ports[0].published = *GIVEN_PORTS.start();
        assert_eq!(spec, after(&spec, "--publish-add 80"));
        assert_eq!(after(&spec, "--publish-add 8080:80").ports.len(), 2);
    }
}
