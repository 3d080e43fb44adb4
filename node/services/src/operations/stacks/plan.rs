//! Compares the services of a stack with the deployed ones. This module does no I/O.

use access::Message;
use client::Problem;
use client::view::{ResolveImage, StackAction};
use container::{ContainerConfig, HostPort};
use service::history::RevisionOutcome;
use service::{Port, PortMode, ServiceRow, ServiceSpec};
use std::collections::BTreeSet;

/// The action that a deploy takes for one service.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    Create(Box<ServiceSpec>),
    /// Replaces the spec of the given generation.
    Update(Box<ServiceSpec>, u64),
    Keep(String),
    Remove(String),
}

impl Step {
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Create(spec) | Self::Update(spec, _) => &spec.name,
            Self::Keep(name) | Self::Remove(name) => name,
        }
    }

    /// Returns the spec of the service, if the step creates it.
    pub(super) fn created(&self) -> Option<&ServiceSpec> {
        if let Self::Create(spec) = self { Some(spec) } else { None }
    }

    pub(super) fn action(&self) -> StackAction {
        match self {
            Self::Create(_) => StackAction::Create,
            Self::Update(..) => StackAction::Update,
            Self::Keep(_) => StackAction::Unchanged,
            Self::Remove(_) => StackAction::Remove,
        }
    }

    /// Returns true if the step may free a port or an address of the `deployed` service.
    pub(super) fn may_free(&self, deployed: &ServiceSpec) -> bool {
        let Self::Update(spec, _) = self else { return false };
        spec.ports != deployed.ports
            || spec.template.overlays != deployed.template.overlays
            || spec.mode != deployed.mode
    }
}

/// Returns the step that leads from the `deployed` service to `spec`. The counter of forced updates
/// becomes at least `force`.
pub(super) fn step(mut spec: ServiceSpec, deployed: Option<&ServiceRow>, force: Option<u64>) -> Result<Step, Problem> {
    let Some(row) = deployed else {
        spec.check_creation().map_err(Problem::refused)?;
        return Ok(Step::Create(Box::new(spec)));
    };
    spec.check_mode_change(&row.spec).map_err(Problem::refused)?;
    inherit(&mut spec, &row.spec);
    spec.template.force = spec.template.force.max(force.unwrap_or_default());
    Ok(if spec == row.spec { Step::Keep(spec.name) } else { Step::Update(Box::new(spec), row.generation) })
}

/// Returns the number of the latest earlier revision of `row` that has the container of `spec`.
/// Returns `None` if the service has that container now.
pub(super) fn revision_of(spec: &ServiceSpec, row: &ServiceRow) -> Option<u64> {
    if has_container(&row.spec, spec) {
        return None;
    }
    let mut numbers = row.revisions(RevisionOutcome::Unknown).into_iter().map(|revision| revision.number);
    numbers.rfind(|number| {
        row.rollback_target(Some(*number)).is_ok_and(|mut earlier| {
            earlier.spec.take_project(&row.spec);
            has_container(&earlier.spec, spec)
        })
    })
}

/// Returns true if a change from `deployed` to `spec` would replace no instance.
pub(super) fn has_container(deployed: &ServiceSpec, spec: &ServiceSpec) -> bool {
    let mut spec = spec.clone();
    inherit(&mut spec, deployed);
    spec.revision() == deployed.revision()
}

/// Returns true if the step that leads from the `deployed` service to `spec` changes nothing.
pub(super) fn keeps(spec: &ServiceSpec, deployed: Option<&ServiceRow>, force: Option<u64>) -> bool {
    matches!(step(spec.clone(), deployed, force), Ok(Step::Keep(_)))
}

/// Copies the parts that a compose file cannot contain, such as assigned ports and the counter of
/// forced updates. Without them, an unchanged service would be replaced.
fn inherit(spec: &mut ServiceSpec, before: &ServiceSpec) {
    spec.template.force = before.template.force;
    spec.keep_project(before);
    if spec.autoscale.is_some() && matches!(before.mode, service::Mode::Replicated { .. }) {
        // The file's count is only the first count of an autoscaled service.
        spec.mode = before.mode;
    }
    for port in spec.ports.iter_mut().filter(|port| port.published == 0) {
        let same = |old: &&Port| (old.target, old.protocol, old.host_ip) == (port.target, port.protocol, port.host_ip);
        port.published = before.ports.iter().find(same).map_or(0, |old| old.published);
    }
    let ContainerConfig { env, ulimits, hosts, .. } = &mut spec.template.container;
    keep_order(env, &before.template.container.env);
    keep_order(ulimits, &before.template.container.ulimits);
    keep_order(hosts, &before.template.container.hosts);
    spec.docker_spelling.clone_from(&before.docker_spelling);
    spec.extra.clone_from(&before.extra);
    spec.template.extra.clone_from(&before.template.extra);
}

/// Takes over a deployed list that only differs in its order. `service update` appends to a list
/// that a deploy sorts, and the order alone must not replace every instance.
fn keep_order<T: Clone + serde::Serialize>(new: &mut [T], deployed: &[T]) {
    let texts = |list: &[T]| list.iter().map(|entry| serde_json::to_string(entry).ok()).collect::<BTreeSet<_>>();
    if new.len() == deployed.len() && texts(new).is_subset(&texts(deployed)) {
        new.clone_from_slice(deployed);
    }
}

/// Fails if one of the `others` publishes a port of `specs`.
pub(super) fn check_ports<'a>(
    specs: &[ServiceSpec],
    others: impl IntoIterator<Item = &'a ServiceSpec>,
) -> Result<(), Problem> {
    let wanted: Vec<HostPort> = specs.iter().flat_map(fixed_ports).collect();
    for other in others {
        if let Some(port) = fixed_ports(other).find(|port| wanted.iter().any(|own| own.overlaps(port))) {
            let message = Message::from(format!("port {port} is published by "));
            return Err(Problem::naming(Problem::conflict, message.and(Message::object("service", &other.name))));
        }
    }
    Ok(())
}

fn fixed_ports(spec: &ServiceSpec) -> impl Iterator<Item = HostPort> {
    spec.ports.iter().filter(|port| port.mode == PortMode::Ingress && port.published != 0).map(Port::on_host)
}

/// The way in which a service gets its image.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Image {
    Use(String),
    /// Resolves the tag. If that fails, the deployed digest of the same tag stays.
    Resolve {
        fallback: Option<String>,
    },
}

/// Decides whether the image of `spec` must be resolved to a digest.
pub(super) fn image(spec: &ServiceSpec, deployed: &[ServiceRow], when: ResolveImage) -> Image {
    let image = &spec.template.container.image;
    let before = deployed.iter().find(|row| row.spec.name == spec.name).map(|row| &row.spec.template.container.image);
    match (when, before.filter(|before| before.contains('@') && tag(before) == tag(image)).cloned()) {
        (ResolveImage::Changed | ResolveImage::Never, Some(pinned)) => Image::Use(pinned),
        (ResolveImage::Never, None) => Image::Use(image.clone()),
        (_, fallback) => Image::Resolve { fallback },
    }
}

fn tag(image: &str) -> Option<oci::Reference> {
    image.split('@').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    use serde_json::{from_value, json};

    fn deployed(spec: &ServiceSpec) -> ServiceRow {
        from_value(json!({"v": 1, "id": "s", "generation": 7, "spec": spec, "created_ms": 0, "updated_ms": 0})).unwrap()
    }

    fn publishing(name: &str, published: u16) -> ServiceSpec {
        let port = from_value(json!({"target": 80, "published": published})).unwrap();
        ServiceSpec { ports: vec![port], ..ServiceSpec::new(name, "a:1") }
    }

    #[test]
    fn services_are_created_updated_and_kept_and_a_repeated_step_changes_nothing() {
        let spec = |image| ServiceSpec::new("web", image);
        let row = deployed(&spec("a:1"));
        assert_eq!(step(spec("a:1"), None, None).unwrap(), Step::Create(spec("a:1").into()));
        assert_eq!(step(spec("a:2"), Some(&row), None).unwrap(), Step::Update(spec("a:2").into(), 7));
        assert_eq!(step(spec("a:1"), Some(&row), None).unwrap(), Step::Keep("web".to_owned()));
        let Step::Update(forced, _) = step(spec("a:1"), Some(&row), Some(1)).unwrap() else { panic!("an update") };
        assert_eq!(step(spec("a:1"), Some(&deployed(&forced)), Some(1)).unwrap(), Step::Keep("web".to_owned()));
    }

    #[test]
    fn a_rollback_finds_the_revision_with_its_container() {
        let spec = |image| ServiceSpec::new("web", image);
        let row = deployed(&spec("a:1")).updated(spec("a:2"), RevisionOutcome::Healthy, 1);
        assert_eq!(["a:1", "a:2", "a:3"].map(|image| revision_of(&spec(image), &row)), [Some(1), None, None]);
    }

    #[test]
    fn assigned_ports_forced_updates_and_the_order_of_lists_are_no_change() {
        let mut before = publishing("web", 30_000);
        before.template.force = 2;
        before.template.container.env = vec!["B=2".into(), "A=1".into()];
        let mut spec = publishing("web", 0);
        spec.template.container.env = vec!["A=1".into(), "B=2".into()];
        assert_eq!(step(spec, Some(&deployed(&before)), None).unwrap(), Step::Keep("web".to_owned()));
    }

    #[test]
    fn a_port_of_another_service_is_a_conflict() {
        let outside = [publishing("other", 8080)];
        assert!(check_ports(&[publishing("web", 8081), publishing("any", 0)], &outside).is_ok());
        let problem = check_ports(&[publishing("web", 8080)], &outside).unwrap_err();
        assert_eq!(problem.kind, client::ProblemKind::Conflict);
        assert!(problem.detail.ends_with("is published by another service"), "{problem}");
        let problem = problem.reveal(&access::Rights::of(access::Role::Operator));
        assert!(problem.detail.ends_with("is published by service other"), "{problem}");
    }

    #[test]
    fn a_deployed_digest_is_reused_only_for_its_own_tag() {
        let pinned = "docker.io/library/a:1@sha256:0123";
        let rows = [deployed(&ServiceSpec::new("web", pinned))];
        for (name, when, expected) in [
            ("a:1", ResolveImage::Always, Image::Resolve { fallback: Some(pinned.to_owned()) }),
            ("a:1", ResolveImage::Changed, Image::Use(pinned.to_owned())),
            ("a:1", ResolveImage::Never, Image::Use(pinned.to_owned())),
            ("a:2", ResolveImage::Changed, Image::Resolve { fallback: None }),
            ("a:2", ResolveImage::Never, Image::Use("a:2".to_owned())),
        ] {
            assert_eq!(image(&ServiceSpec::new("web", name), &rows, when), expected, "{name} {when:?}");
        }
    }
}
