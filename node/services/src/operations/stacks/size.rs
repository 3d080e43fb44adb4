//! Limits the size of a member's stack, before the checks that compare its parts in pairs.

use client::Problem;
use client::view::StackDefinition;
use service::ServiceSpec;
use std::collections::BTreeMap;

/// The most services, the most networks, and the most subnets.
const OBJECTS_MAX: usize = 256;
/// The most entries of each other kind, in all services together.
const ENTRIES_MAX: usize = 4_096;
/// The most bytes of all names and aliases. Each service can get a label that lists them.
const NAMES_BYTES_MAX: usize = 32 << 10;
/// The most bytes of the services and networks as JSON. A deploy copies them several times.
const JSON_BYTES_MAX: usize = 4 << 20;

pub(super) fn check(stack: &StackDefinition) -> Result<(), Problem> {
    let StackDefinition { services, networks, files, depends_on, resolve_image: _, quota: _, on_failure: _, commit: _ } =
        stack;
    let total = |count: fn(&ServiceSpec) -> usize| services.iter().map(count).sum::<usize>();
    let refusal = |limit: usize, parts: &str| {
        Problem::refused(format!("the stack has more than {limit} {parts}; split it into several stacks"))
    };
    for (count, limit, parts) in [
        (services.len(), OBJECTS_MAX, "services"),
        (networks.len(), OBJECTS_MAX, "networks"),
        (networks.iter().map(|network| network.subnets.len()).sum(), OBJECTS_MAX, "subnets"),
        (files.len(), ENTRIES_MAX, "secrets and configs"),
        (depends_on.values().map(BTreeMap::len).sum(), ENTRIES_MAX, "dependencies"),
        (total(|spec| spec.ports.len()), ENTRIES_MAX, "ports"),
        (total(|spec| spec.template.container.mounts.len()), ENTRIES_MAX, "mounts"),
        (total(|spec| spec.template.files.len()), ENTRIES_MAX, "uses of secrets and configs"),
        (total(|spec| spec.template.overlays.len()), ENTRIES_MAX, "uses of networks"),
        (total(names_bytes), NAMES_BYTES_MAX, "bytes of names and aliases"),
    ] {
        if count > limit {
            return Err(refusal(limit, parts));
        }
    }
    let mut space = vec![0_u8; JSON_BYTES_MAX];
    serde_json::to_writer(space.as_mut_slice(), &(services, networks))
        .map_err(|_| refusal(JSON_BYTES_MAX >> 20, "MiB of services and networks"))
}

fn names_bytes(spec: &ServiceSpec) -> usize {
    let aliases = spec.template.overlays.values().flat_map(|membership| &membership.aliases);
    aliases.chain(&spec.aliases).chain([&spec.name]).map(|name| name.len() + 1).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stack_has_a_limited_size() {
        let fits = |services| {
            let empty: StackDefinition = serde_json::from_str(r#"{"services": []}"#).unwrap();
            check(&StackDefinition { services, ..empty }).is_ok()
        };
        let web = ServiceSpec::new("web", "a");
        assert!(fits(vec![web.clone(); OBJECTS_MAX]));
        assert!(!fits(vec![web.clone(); OBJECTS_MAX + 1]));
        assert!(!fits(vec![ServiceSpec { aliases: vec!["a".repeat(NAMES_BYTES_MAX)], ..web }]));
        assert!(!fits(vec![ServiceSpec::new("web", &"a".repeat(JSON_BYTES_MAX))]));
    }
}
