//! Plans, creates and removes the overlay networks of a stack.

use super::record;
use crate::Context;
use crate::operations::services::networks::{assign_all, missing_on_hosts, normalize};
use access::Message;
use client::Problem;
use client::request::{NetworkCreate, NetworkRemove, StackDeploy};
use client::view::{StackAction, StackChange, StackStep};
use container::overlay::{NETWORK, Overlay};
use container::{DECLARED_NAMES, NetworkRef};
use operation::networks::overlays;
use operation::{Call, Operation};
use scheduler::core::Core;
use service::{STACK_LABEL, ServiceSpec};
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;
use traffic::operations::networks::{check_new, inventory, list, user};

/// Checks the networks and addresses of a stack, and gives its specs the form in which they are
/// stored. Changes nothing in the mesh, and returns warnings.
pub(super) async fn prepare(context: &Context, call: &Call, stack: &mut StackDeploy) -> Result<Vec<String>, Problem> {
    let mut known = overlays(context).await?;
    let mut warnings = Vec::new();
    let inventory = inventory(&context.traffic).await;
    for network in &mut stack.body.networks {
        network.labels.insert(STACK_LABEL.to_owned(), stack.name.clone());
        if let Some(existing) = known.iter().find(|existing| existing.name == network.name) {
            warnings.extend(compare(network, existing, &stack.name)?);
        } else {
            warnings.extend(check_new(&context.traffic, network, &known, &inventory).await?);
            known.push(network.clone());
        }
    }
    let mut specs = take(&mut stack.body.services);
    crate::operations::confine::add_project_networks(&specs, &mut known);
    let names: BTreeSet<&String> = specs.iter().flat_map(|spec| spec.template.overlays.keys()).collect();
    let unknown = names.into_iter().filter(|name| known.iter().all(|overlay| overlay.name != **name));
    if let Some(name) = missing_on_hosts(context, unknown.map(NetworkRef::from).collect()).await? {
        return Err(Problem::refused(format!(
            "network \"{name}\" is declared as external, but could not be found. You need to create a swarm-scoped \
             network before the stack is deployed: shoal network create -d overlay {name}"
        )));
    }
    specs.iter_mut().for_each(|spec| normalize(spec, None, &known));
    let neighbours = neighbours(context, &stack.name, &specs).await?;
    declare_names(&stack.name, &mut specs, &stack.body.networks, &neighbours);
    warnings.extend(
        neighbours.iter().filter_map(|other| Some(unprotected_name(other, &neighbours, &specs)?.render(&call.rights))),
    );
    // Fixed addresses come first, so that no other service of the stack is given one of them.
    specs.sort_by_key(|spec| spec.fixed_addresses().next().is_none());
    stack.body.services = assign_all(context, specs, known).await?;
    Ok(warnings)
}

/// Returns the services outside `stack` that are on one of the networks of its `specs`, and the
/// other services of their stacks.
async fn neighbours(context: &Context, stack: &str, specs: &[ServiceSpec]) -> Result<Vec<ServiceSpec>, Problem> {
    let stack = stack.to_owned();
    let mut networks: BTreeSet<String> = specs.iter().flat_map(|spec| spec.template.overlays.keys()).cloned().collect();
    networks.remove(NETWORK);
    let query = move |core: &Core, _| {
        let others = || core.services().map(|(row, _)| &row.spec).filter(|spec| spec.stack() != Some(&stack));
        let is_near = |spec: &ServiceSpec| spec.template.overlays.keys().any(|name| networks.contains(name));
        let stacks: BTreeSet<&str> = others().filter(|spec| is_near(spec)).filter_map(ServiceSpec::stack).collect();
        others().filter(|spec| is_near(spec) || spec.stack().is_some_and(|it| stacks.contains(it))).cloned().collect()
    };
    context.query(query).await
}

/// Warns if one of `specs` would answer for the service `other` after its removal. That happens if
/// its stack has recorded no names, because nobody shared its networks when it was deployed.
fn unprotected_name(other: &ServiceSpec, neighbours: &[ServiceSpec], specs: &[ServiceSpec]) -> Option<Message> {
    let stack = other.stack()?;
    let is_recorded = neighbours.iter().any(|it| it.stack() == Some(stack) && it.declared_names().next().is_some());
    let name = short_names(other).find(|name| specs.iter().flat_map(short_names).any(|own| own == *name))?;
    (!is_recorded).then(|| {
        let text = format!(
            "the name {name} could lead stack {stack} to this stack if {} is removed; to prevent that, deploy {stack} \
             again",
            other.name
        );
        let otherwise = "a name of this stack could mislead another stack on its network; tell an operator";
        Message::about([stack, other.name.as_str()], text, otherwise)
    })
}

/// Returns the DNS names of a service inside its stack.
fn short_names(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let aliases = spec.template.overlays.values().flat_map(|own| &own.aliases).chain(&spec.aliases);
    let hostname = Some(&spec.template.container.hostname).filter(|name| service::check_alias(name).is_ok());
    let further = aliases.chain(hostname).map(String::as_str);
    further.chain(spec.stack_and_name().map(|(_, inner)| inner)).map(str::to_ascii_lowercase)
}

/// Gives the stack's DNS names to each service on a network that other stacks share or can share,
/// so that those never answer for a service that is absent. Other services must not change with the
/// list.
fn declare_names(stack: &str, specs: &mut [ServiceSpec], created: &[Overlay], neighbours: &[ServiceSpec]) {
    let names: BTreeSet<String> = specs.iter().flat_map(short_names).collect();
    let list = Vec::from_iter(names).join(",");
    let prefix = format!("{stack}_");
    let is_own = |name: &String| {
        name.starts_with(&prefix)
            && created.iter().any(|network| network.name == *name)
            && neighbours.iter().all(|other| !other.template.overlays.contains_key(name))
    };
    for spec in specs {
        let is_local = |network: &NetworkRef| matches!(network, NetworkRef::Named(name) if name != NETWORK);
        let shares = spec.template.overlays.keys().any(|name| name != NETWORK && !is_own(name))
            || spec.template.container.networks.iter().any(is_local);
        spec.labels.remove(DECLARED_NAMES);
        spec.labels.extend(shares.then(|| (DECLARED_NAMES.to_owned(), list.clone())));
    }
}

/// Compares a network's definition with the existing network, which never changes. Fails if
/// services would be exposed or addressed differently, and returns a warning for other differences.
fn compare(wanted: &Overlay, existing: &Overlay, stack: &str) -> Result<Option<String>, Problem> {
    let Overlay { name, labels, attachable, internal, ipv6, subnets, options, v: _, id: _, created_ms: _ } = wanted;
    let first = |settings: &[(&'static str, bool)]| settings.iter().find(|(_, differs)| *differs).map(|(key, _)| *key);
    let differs = |key: &str| format!("network {name} exists with another setting of `{key}`, and cannot change");
    let remedy = "give the network a new name in the file, or remove the stack first";
    let essential = [
        ("internal", *internal != existing.internal),
        ("ipam", !subnets.is_empty() && *subnets != existing.subnets),
        ("encrypted", wanted.demands_encryption() && !existing.demands_encryption()),
    ];
    if let Some(key) = first(&essential) {
        return Err(Problem::conflict(format!("{}; {remedy}", differs(key))));
    }
    if existing.labels.get(STACK_LABEL).is_none_or(|owner| owner != stack) {
        return Ok(Some(format!("network {name} exists but was not created for stack {stack}; set `external: true`")));
    }
    let minor = [
        ("ipam", *subnets != existing.subnets),
        ("attachable", *attachable != existing.attachable),
        ("enable_ipv6", *ipv6 != existing.ipv6),
        ("driver_opts", *options != existing.options),
        ("labels", *labels != existing.labels),
    ];
    Ok(first(&minor).map(|key| format!("{}; to apply the file's setting, {remedy}", differs(key))))
}

/// Returns the steps that [`create`] would take.
pub(super) async fn plan(context: &Context, networks: &[Overlay]) -> Result<Vec<StackStep>, Problem> {
    let existing = overlays(context).await?;
    let step_of = |network: &Overlay| {
        let exists = existing.iter().any(|other| other.name == network.name);
        step(if exists { StackAction::Unchanged } else { StackAction::Create }, network.name.clone())
    };
    Ok(networks.iter().map(step_of).collect())
}

/// Creates those of `networks` that do not exist. [`prepare`] has returned their warnings.
pub(super) async fn create(context: &Arc<Context>, call: &Call, networks: &[Overlay]) -> Result<(), Problem> {
    for (network, step) in networks.iter().zip(plan(context, networks).await?) {
        if step.action == StackAction::Create {
            NetworkCreate { body: network.clone() }.run(&context.traffic, call).await?;
        }
    }
    Ok(())
}

/// Removes the networks of `stack` that are not `wanted` and that nothing uses. The services in
/// `replaced` do not count as users, because a dry run leaves them in place.
pub(super) async fn remove(
    context: &Arc<Context>,
    call: &Call,
    Unused { stack, wanted, replaced }: Unused<'_>,
    dry_run: bool,
    change: &mut StackChange,
) -> Result<(), Problem> {
    for mut view in list(&context.traffic).await? {
        let name = view.network.name.clone();
        if view.network.labels.get(STACK_LABEL).is_none_or(|owner| owner != stack) || wanted.contains(&name) {
            continue;
        }
        if !call.rights.allows(access::ProjectRole::Developer, &name) {
            continue;
        }
        view.services.retain(|service| !replaced.contains(service));
        if let Some(user) = user(&view) {
            let user = user.render(&call.rights);
            record(call, change, None, vec![format!("network {name} is kept, because {user} uses it")]).await?;
            continue;
        }
        let removal = NetworkRemove { name: name.clone() };
        let warnings = if dry_run { Vec::new() } else { removal.run(&context.traffic, call).await?.warnings };
        record(call, change, Some(step(StackAction::Remove, name)), warnings).await?;
    }
    Ok(())
}

/// Selects the networks that [`remove`] removes.
pub(super) struct Unused<'a> {
    pub(super) stack: &'a str,
    pub(super) wanted: BTreeSet<String>,
    pub(super) replaced: &'a [String],
}

fn step(action: StackAction, name: String) -> StackStep {
    StackStep { is_network: true, ..StackStep::new(action, name) }
}
