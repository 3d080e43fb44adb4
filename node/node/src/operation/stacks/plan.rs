//! Compares the services of a stack with the deployed ones. This module does no I/O.

use client::Problem;
use client::view::ResolveImage;
use container::{ContainerConfig, HostPort};
use service::{Port, PortMode, ServiceRow, ServiceSpec};
use std::collections::BTreeMap;

/// The action that a deploy takes for one service.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Create(Box<ServiceSpec>),
    /// Replaces the spec of the given generation.
    Update(Box<ServiceSpec>, u64),
    Keep(String),
    Remove(String),
}

/// Returns the steps that lead from the stack's `deployed` services to `specs`.
pub(super) fn steps(specs: Vec<ServiceSpec>, deployed: &[ServiceRow], prune: bool) -> Result<Vec<Step>, Problem> {
    let mut remaining: BTreeMap<&String, &ServiceRow> = deployed.iter().map(|row| (&row.spec.name, row)).collect();
    let mut steps = Vec::new();
    for mut spec in specs {
        let Some(row) = remaining.remove(&spec.name) else {
            spec.check_creation().map_err(Problem::refused)?;
            steps.push(Step::Create(Box::new(spec)));
            continue;
        };
        inherit(&mut spec, &row.spec);
        steps.push(if spec == row.spec { Step::Keep(spec.name) } else { Step::Update(Box::new(spec), row.generation) });
    }
    if prune {
        steps.extend(remaining.into_keys().cloned().map(Step::Remove));
    }
    Ok(steps)
}

/// Copies the parts that a compose file cannot contain, such as assigned ports and the counter of
/// forced updates. Without them, an unchanged service would be replaced.
fn inherit(spec: &mut ServiceSpec, before: &ServiceSpec) {
    spec.template.force = before.template.force;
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

/// Takes over a deployed list that only differs in its order. Release 0.2.0 kept the order of the
/// file, and sorting the lists alone must not replace every instance.
fn keep_order<T: Clone + PartialEq>(new: &mut [T], deployed: &[T]) {
    if new.len() == deployed.len() && new.iter().all(|entry| deployed.contains(entry)) {
        new.clone_from_slice(deployed);
    }
}

/// Fails if one of the services outside the stack publishes a port of `specs`.
pub(super) fn check_ports<'a>(
    specs: &[ServiceSpec],
    outside: impl IntoIterator<Item = &'a ServiceRow>,
) -> Result<(), Problem> {
    let wanted: Vec<HostPort> = specs.iter().flat_map(fixed_ports).collect();
    for ServiceRow { spec: other, .. } in outside {
        if let Some(port) = fixed_ports(other).find(|port| wanted.iter().any(|own| own.overlaps(port))) {
            return Err(Problem::conflict(format!("port {port} is published by service {}", other.name)));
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
    fn services_are_created_updated_and_kept_and_only_pruning_removes_them() {
        let rows = ["same", "changed", "old"].map(|name| deployed(&ServiceSpec::new(name, "a:1")));
        let specs =
            [("new", "a:1"), ("changed", "a:2"), ("same", "a:1")].map(|(name, image)| ServiceSpec::new(name, image));
        let expected = [
            Step::Create(specs[0].clone().into()),
            Step::Update(specs[1].clone().into(), 7),
            Step::Keep("same".to_owned()),
            Step::Remove("old".to_owned()),
        ];
        assert_eq!(steps(specs.to_vec(), &rows, true).unwrap(), expected);
        assert_eq!(steps(specs.to_vec(), &rows, false).unwrap(), expected[..3]);
    }

    #[test]
    fn assigned_ports_forced_updates_and_the_order_of_lists_are_no_change() {
        let mut before = publishing("web", 30_000);
        before.template.force = 2;
        before.template.container.env = vec!["B=2".into(), "A=1".into()];
        let mut spec = publishing("web", 0);
        spec.template.container.env = vec!["A=1".into(), "B=2".into()];
        assert_eq!(steps(vec![spec], &[deployed(&before)], false).unwrap(), [Step::Keep("web".to_owned())]);
    }

    #[test]
    fn a_port_of_another_service_is_a_conflict() {
        let outside = [deployed(&publishing("other", 8080))];
        assert!(check_ports(&[publishing("web", 8081), publishing("any", 0)], &outside).is_ok());
        let problem = check_ports(&[publishing("web", 8080)], &outside).unwrap_err();
        assert_eq!(problem.kind, client::ProblemKind::Conflict);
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
