//! The rules that keep the replicas of a service inside their project.

use crate::networks::default_network;
use crate::sizes::SRV_LABEL;
use crate::{Reference, Verdict, containers, forbid, require, resolve};
use container::overlay::{Membership, NETWORK};
use container::{MountKind, NetworkRef};
use service::{FileRef, ONE_OFF_LABEL, PROJECT_ID_LABEL, PROJECT_LABEL, Rendering, STACK_LABEL, ServiceSpec, Template};
use std::collections::BTreeMap;

/// The beginnings of the labels by which shoal and other tools recognize their containers.
const RESERVED_LABELS: [&str; 5] =
    ["shoal.", "com.docker.compose.", "com.docker.swarm.", "io.kubernetes.", "io.podman."];

/// Marks a spec with its project, and puts it on the project's network if it names none.
pub fn adopt(project: &str, spec: &mut ServiceSpec) {
    spec.docker_spelling.clear();
    let Template { container, overlays, .. } = &mut spec.template;
    container.labels.insert(PROJECT_LABEL.to_owned(), project.to_owned());
    if overlays.is_empty() && container.networks.iter().all(|network| *network == NetworkRef::Default) {
        container.networks.clear();
        overlays.insert(default_network(project), Membership::default());
    }
}

/// Checks that a member may have control of a replica of `spec`, which an operator may have
/// deployed. Nodes enforce some rules only for a spec that [`adopt`] has marked.
pub fn check_replica(project: &str, spec: &ServiceSpec) -> Verdict {
    check_service(project, spec)?;
    let template = &spec.template;
    let relies_on_mark = template.container.annotations.contains_key(container::consul::ANNOTATION)
        || spec.autoscale.as_ref().is_some_and(|autoscale| autoscale.query.is_some())
        || template.files.iter().any(|file| file.rendering.is_some())
        || template.container.mounts.iter().any(|mount| mount.kind == MountKind::Volume && !mount.source.is_empty());
    let reason = format_args!(
        "without the label {PROJECT_LABEL}={project}, its volumes, templates, queries and access to Consul's API are not \
         confined; deploy it again as a member of the project"
    );
    require(!relies_on_mark || spec.project() == Some(project), "labels", reason)
}

/// Returns true if shoal may replace a lost replica of `earlier` during an update to `failed`. A
/// member can make a confined spec fail at will, which must not restart one that breaks the rules.
pub fn may_return(failed: &ServiceSpec, earlier: &ServiceSpec) -> bool {
    failed.project().is_none_or(|project| check_service(project, earlier).is_ok())
}

/// Checks `spec` against the project that it stores, if any. The author of the spec plays no part.
pub fn check_owned(spec: &ServiceSpec) -> Verdict {
    spec.project().map_or(Ok(()), |project| check_service(project, spec))
}

/// Checks that the replicas of `spec` reach neither their host nor another project.
pub fn check_service(project: &str, spec: &ServiceSpec) -> Verdict {
    let ServiceSpec {
        name,
        labels,
        template,
        extra,
        // `Allowance` judges these.
        ports: _,
        routes: _,
        priority: _,
        backup: _,
        schedule: _,
        // The quota limits the number of replicas, and a query reads only the project's metrics.
        autoscale: _,
        mode: _,
        // Only the containers on the service's own networks resolve its names.
        aliases: _,
        endpoint_mode: _,
        // The node overwrites these.
        virtual_addresses: _,
        // These only choose where and when the service's own replicas and volumes are.
        placement: _,
        standby: _,
        update: _,
        rollback: _,
        rollout: _,
        update_deadline_ms: _,
        lost_after_ms: _,
        partition: _,
        rebalance: _,
        // `adopt` drops these, and Docker's API shows none for a project's service.
        docker_spelling: _,
    } = spec;
    let Template {
        container,
        overlays,
        files,
        generic_resources,
        extra: unknown,
        // The node probes only the replica's own address, and follows no redirect.
        ready: _,
        restart: _,
        force: _,
    } = template;
    resolve(project, Reference::Itself, name)?;
    require(extra.is_empty() && unknown.is_empty(), "spec", "this node does not know one of its fields")?;
    forbid(&[("generic_resources", !generic_resources.is_empty())])?;
    [labels, &container.labels].into_iter().try_for_each(|labels| check_labels(project, labels))?;
    crate::sizes::check(spec)?;
    containers::check(project, spec, container)?;
    check_networks(project, &container.networks, overlays)?;
    files.iter().try_for_each(|file| check_file(project, file))
}

fn check_labels(project: &str, labels: &BTreeMap<String, String>) -> Verdict {
    labels.iter().try_for_each(|(key, value)| match key.as_str() {
        STACK_LABEL => resolve(project, Reference::Stack, value),
        PROJECT_LABEL => require(value == project || value.is_empty(), "labels", format_args!("remove {key}")),
        // The node compares the id with that of the project.
        PROJECT_ID_LABEL | ONE_OFF_LABEL | container::DECLARED_NAMES => Ok(()),
        _ => {
            let is_reserved = RESERVED_LABELS.iter().any(|start| key.starts_with(start)) && !key.starts_with(SRV_LABEL);
            require(!is_reserved, "labels", format_args!("{key:?} is reserved; remove it"))
        }
    })
}

/// A network of one host can be its LAN, so only overlay networks and `none` pass.
fn check_networks(project: &str, local: &[NetworkRef], overlays: &BTreeMap<String, Membership>) -> Verdict {
    let check = |is_overlay: bool, name: &str| resolve(project, Reference::Network { is_overlay }, name);
    local.iter().filter(|it| **it != NetworkRef::None).try_for_each(|it| check(false, &it.to_string()))?;
    (overlays.is_empty() && local.is_empty()).then_some(NETWORK).map_or(Ok(()), |implied| check(true, implied))?;
    // Fixed addresses exist only in the subnets that an operator has given to the project.
    overlays.iter().try_for_each(|(name, Membership { aliases: _, ip: _, ip6: _ })| check(true, name))
}

fn check_file(project: &str, file: &FileRef) -> Verdict {
    // A version is looked up below its source. A Go template sees only the service's other files.
    let FileRef { kind, source, rendering, version: _, templated: _, target, uid: _, gid: _, mode: _ } = file;
    let field = if *kind == service::FileKind::Secret { "secrets" } else { "configs" };
    resolve(project, Reference::File(*kind), source)?;
    require(containers::is_plain_target(&file.path()), field, format_args!("choose another target than {target:?}"))?;
    // The check runs in the container, and the node shows the template only the project's services.
    let Some(Rendering { keys, check: _, on_change: _ }) = rendering else { return Ok(()) };
    keys.iter().try_for_each(|prefix| resolve(project, Reference::KeyPrefix, prefix.trim_start_matches('/')))
}
