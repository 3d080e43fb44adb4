//! Plans, creates and removes the overlay networks of a stack.

use super::record;
use crate::operation::context::{Call, Context, Operation};
use crate::operation::networks::{check_new, inventory, lack_of_feature, list, overlays, user};
use crate::operation::services::networks::{assign_all, missing_on_hosts, normalize};
use client::Problem;
use client::request::{NetworkCreate, NetworkRemove, StackDeploy};
use client::view::{StackAction, StackChange, StackStep};
use container::NetworkRef;
use container::overlay::{NETWORK, Overlay};
use service::{EXTERNAL_NETWORKS_LABEL, STACK_LABEL, ServiceRow, ServiceSpec};
use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;

/// Checks the networks and addresses of a stack, and gives its specs the form in which they are
/// stored. Changes nothing in the mesh, and returns warnings.
pub(super) async fn prepare(
    context: &Context,
    stack: &mut StackDeploy,
    deployed: &[ServiceRow],
) -> Result<Vec<String>, Problem> {
    let mut known = overlays(context).await?;
    if let Some(reason) = reason_to_share(context, stack, deployed, &known).await? {
        let leaves_mesh =
            |spec: &ServiceSpec| !spec.template.overlays.is_empty() && !spec.template.overlays.contains_key(NETWORK);
        let warning = stack.body.services.iter().any(leaves_mesh).then(|| {
            format!("stack {} is on the network {NETWORK}, where all services reach each other: {reason}", stack.name)
        });
        let own = take(&mut stack.body.networks);
        for spec in &mut stack.body.services {
            share(spec, &own, deployed.iter().map(|row| &row.spec).find(|before| before.name == spec.name));
        }
        return Ok(Vec::from_iter(warning));
    }
    let mut warnings = Vec::new();
    let inventory = inventory(context).await;
    for network in &mut stack.body.networks {
        network.labels.insert(STACK_LABEL.to_owned(), stack.name.clone());
        if let Some(existing) = known.iter().find(|existing| existing.name == network.name) {
            warnings.extend(compare(network, existing, &stack.name)?);
        } else {
            warnings.extend(check_new(context, network, &known, &inventory).await?);
            known.push(network.clone());
        }
    }
    let mut specs = take(&mut stack.body.services);
    crate::operation::confine::add_project_networks(&specs, &mut known);
    let names: BTreeSet<&String> = specs.iter().flat_map(|spec| spec.template.overlays.keys()).collect();
    let unknown = names.into_iter().filter(|name| known.iter().all(|overlay| overlay.name != **name));
    if let Some(name) = missing_on_hosts(context, unknown.map(NetworkRef::from).collect()).await? {
        return Err(Problem::refused(format!(
            "network \"{name}\" is declared as external, but could not be found. You need to create a swarm-scoped \
             network before the stack is deployed: shoal network create -d overlay {name}"
        )));
    }
    specs.iter_mut().for_each(|spec| normalize(spec, None, &known));
    // Fixed addresses come first, so that no other service of the stack is given one of them.
    specs.sort_by_key(|spec| spec.fixed_addresses().next().is_none());
    stack.body.services = assign_all(context, specs, known).await?;
    Ok(warnings)
}

/// Returns the reason why the stack's services belong on `mesh` instead of their own networks, if
/// they do. A stack that has left `mesh` never returns.
async fn reason_to_share(
    context: &Context,
    stack: &StackDeploy,
    deployed: &[ServiceRow],
    known: &[Overlay],
) -> Result<Option<String>, Problem> {
    let is_separate = |ServiceRow { spec, .. }: &ServiceRow| {
        // `service update --network-add` leaves a service on `mesh`, and does not move its stack.
        let overlays = &spec.template.overlays;
        let is_on_own = stack.body.networks.iter().any(|own| overlays.contains_key(&own.name));
        let has_left = !overlays.is_empty() && (is_on_own || !overlays.contains_key(NETWORK) || overlays.len() == 1);
        has_left || spec.template.container.networks.iter().any(|own| own.name().is_some())
    };
    let specs = &stack.body.services;
    if deployed.iter().any(is_separate) || specs.iter().all(|spec| spec.template.overlays.is_empty()) {
        return Ok(None);
    }
    let is_on_mesh = deployed.iter().any(|row| !row.spec.memberships().is_empty());
    let is_used = |overlay: &&Overlay| specs.iter().any(|spec| spec.template.overlays.contains_key(&overlay.name));
    let is_strict = |overlay: &Overlay| overlay.internal || overlay.demands_encryption();
    let must_separate = stack.separate_networks
        || specs.iter().any(|spec| spec.project().is_some())
        || stack.body.networks.iter().chain(known).filter(is_used).any(is_strict)
        || specs.iter().any(|spec| spec.fixed_addresses().next().is_some());
    let option = "`shoal stack deploy --separate-networks`";
    match (lack_of_feature(context).await?, must_separate) {
        (Some(problem), true) if is_on_mesh => Err(Problem::refused(format!(
            "failed to move stack {} to its own networks: that {problem}; upgrade or evict these nodes",
            stack.name
        ))),
        (_, true) => Ok(None),
        (Some(problem), false) => Ok(Some(format!("a network of its own {problem}; upgrade them, then run {option}"))),
        (None, false) => Ok(is_on_mesh.then(|| format!("it was deployed there; {option} gives it its own networks"))),
    }
}

/// Turns `spec` into the one that releases without separate networks stored, which has the same
/// revision. `own` are the networks that the stack declares, and all others are external.
fn share(spec: &mut ServiceSpec, own: &[Overlay], before: Option<&ServiceSpec>) {
    let memberships = take(&mut spec.template.overlays);
    let aliases = memberships.values().flat_map(|membership| membership.aliases.iter().cloned());
    spec.aliases = Vec::from_iter(aliases.chain(take(&mut spec.aliases)).collect::<BTreeSet<_>>());
    spec.virtual_addresses.clear();
    let names = memberships.keys().map(String::as_str);
    let external: BTreeSet<&str> = names.filter(|name| own.iter().all(|network| network.name != *name)).collect();
    // The stored list has the order of the file's keys, which the definition lacks.
    let stored = before.and_then(|before| before.labels.get(EXTERNAL_NETWORKS_LABEL));
    let stored = stored.filter(|list| list.split(',').collect::<BTreeSet<_>>() == external).cloned();
    if !external.is_empty() {
        let list = stored.unwrap_or_else(|| Vec::from_iter(external).join(","));
        spec.labels.insert(EXTERNAL_NETWORKS_LABEL.to_owned(), list);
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

/// Creates those of `networks` that do not exist. [`prepare`] has returned their warnings.
pub(super) async fn create(
    context: &Arc<Context>,
    call: &Call,
    networks: &[Overlay],
    dry_run: bool,
    change: &mut StackChange,
) -> Result<(), Problem> {
    let existing = overlays(context).await?;
    for network in networks {
        let exists = existing.iter().any(|other| other.name == network.name);
        if !exists && !dry_run {
            NetworkCreate { body: network.clone() }.run(context, call).await?;
        }
        let action = if exists { StackAction::Unchanged } else { StackAction::Create };
        record(call, change, Some(step(action, network.name.clone())), Vec::new()).await?;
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
    for mut view in list(context).await? {
        let name = view.network.name.clone();
        if view.network.labels.get(STACK_LABEL).is_none_or(|owner| owner != stack) || wanted.contains(&name) {
            continue;
        }
        if !call.rights.allows(access::ProjectRole::Developer, &name) {
            continue;
        }
        view.services.retain(|service| !replaced.contains(service));
        if let Some(user) = user(&view) {
            record(call, change, None, vec![format!("network {name} is kept, because {user} uses it")]).await?;
            continue;
        }
        if !dry_run {
            NetworkRemove { name: name.clone() }.run(context, call).await?;
        }
        record(call, change, Some(step(StackAction::Remove, name)), Vec::new()).await?;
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
