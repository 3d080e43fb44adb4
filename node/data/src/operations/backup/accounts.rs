//! Selects the accounts that a restore adds to a mesh, and names the others. The module does no
//! I/O.

use access::directory::{Directory, KEY_PREFIX, Rows};
use p2p::table::{Key, Table};
use service::{Ms, ServiceSpec};

/// The treatment of robot accounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Robots {
    /// A repository brings a lost mesh back, whose pipelines and mirrors need their tokens.
    Restored,
    /// A file is also the way out of a stolen mesh, whose tokens must end.
    LeftOut,
}

/// Returns the keys of the `saved` rows to write. Sessions and personal tokens never return, and
/// the rows that exist stay.
pub(super) fn select(
    saved: Rows,
    current: &Directory,
    robots: Robots,
    now: Ms,
    warnings: &mut Vec<String>,
) -> Vec<String> {
    let is_left_out = |key: &str| {
        [KEY_PREFIX, "token/", "ended/"].iter().any(|prefix| key.starts_with(prefix))
            || (robots == Robots::LeftOut && key.starts_with("robot/"))
    };
    let mut merged = saved.clone();
    merged.retain(|key, _| !is_left_out(key) && !current.rows().contains_key(key));
    let keys = merged.keys().cloned().collect();
    merged.extend(current.rows().clone());
    let after = Directory::from_rows(merged);
    let before = Directory::from_rows(saved);
    let mut warn = |names: Vec<String>, subject: &str, advice: &str| {
        warnings.extend((!names.is_empty()).then(|| format!("{subject}: {}; {advice}", names.join(", "))));
    };

    let users = before.users.iter().filter(|(name, it)| after.users.get(*name).is_some_and(|own| own.id != it.id));
    let projects =
        before.projects.iter().filter(|(name, it)| after.projects.get(*name).is_some_and(|own| own.id != it.id));
    warn(
        users
            .map(|(name, _)| format!("user {name}"))
            .chain(projects.map(|(name, _)| format!("project {name}")))
            .collect(),
        "the mesh has other accounts with these names, and keeps them",
        "their saved passwords, settings and memberships have no effect",
    );
    let robots_where = |is_back: bool| -> Vec<String> {
        let missing = before.robots.iter().filter(|(id, it)| now < it.expires_ms && !current.robots.contains_key(*id));
        let wanted = missing.filter(|(id, _)| after.robots.contains_key(*id) == is_back);
        wanted.map(|(_, robot)| format!("{}/{}", robot.project, robot.name)).collect()
    };
    warn(
        robots_where(true),
        "the tokens of these robots are valid again",
        "remove those that you have revoked since the backup: shoal robot rm PROJECT/NAME",
    );
    warn(robots_where(false), "these robots are not restored", "create them again: shoal robot create PROJECT/NAME");
    let tokens = before.tokens.iter().filter(|(id, it)| now < it.expires_ms && !current.tokens.contains_key(*id));
    warn(
        tokens.map(|(_, token)| format!("{} of {}", token.name, token.user)).collect(),
        "these personal tokens are not restored",
        "their users create them again: shoal user token create NAME",
    );
    keys
}

/// Returns a warning if the project of a restored service is not in the directory `after`.
pub(super) fn orphan_warning(spec: &ServiceSpec, after: &Directory) -> Option<String> {
    let (project, id) = spec.project().zip(spec.project_id())?;
    let advice = match after.projects.get(project) {
        Some(present) if present.id == id => return None,
        Some(_) => "hand it to the present one",
        None => "remove the service, or create the project and hand it over",
    };
    let name = &spec.name;
    Some(format!(
        "service {name} belongs to an earlier project {project}, so no member can update or enter it; {advice}: \
         shoal service update --container-label-add shoal.project-id= {name}"
    ))
}

/// Names the restored objects that go to a project which did not own them in the backup.
pub(super) fn new_owner_warning<'a>(
    keys: impl Iterator<Item = &'a Key>,
    saved: &Directory,
    current: &Directory,
) -> Option<String> {
    let tables = [
        (Table::SERVICE, ""),
        (Table::SECRET, "name/"),
        (Table::CONFIG, "name/"),
        (Table::NETWORK, ""),
        (Table::ROUTE, traffic::routes::edge::rows::ROUTE_PREFIX),
        (Table::KV, ""),
    ];
    let describe = |key: &Key| {
        let (table, prefix) = tables.iter().find(|(table, _)| *table == key.table)?;
        let name = key.id.strip_prefix(*prefix)?;
        let (_, owner) = current.owner(name)?;
        saved.owner(name).is_none_or(|(_, earlier)| earlier.id != owner.id).then(|| format!("{table} {name}"))
    };
    let names: Vec<String> = keys.filter_map(describe).collect();
    (!names.is_empty()).then(|| {
        format!(
            "the names of these objects belong to projects that the backup lacks: {}; remove those that the members \
             must not see",
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use access::ProjectRole;
    use access::directory::{Limits, Write};

    fn with(directory: &Directory, writes: Vec<Write>) -> Directory {
        let mut rows = directory.rows().clone();
        rows.extend(writes.into_iter().map(|write| (write.key, write.value.unwrap())));
        Directory::from_rows(rows)
    }

    fn shop() -> Directory {
        let empty = Directory::default();
        with(&empty, empty.create_project("shop", Limits::default(), false, 0).unwrap())
    }

    #[test]
    fn a_service_without_its_project_is_named() {
        let old = shop();
        let mut spec = ServiceSpec::new("shop_web", "a:1");
        assert_eq!(orphan_warning(&spec, &Directory::default()), None);
        confinement::adopt("shop", &mut spec);
        spec.template.container.labels.insert(service::PROJECT_ID_LABEL.to_owned(), old.projects["shop"].id.clone());
        assert_eq!(orphan_warning(&spec, &old), None);
        assert!(orphan_warning(&spec, &shop()).unwrap().contains("hand it to the present one"));
        assert!(orphan_warning(&spec, &Directory::default()).unwrap().contains("create the project"));
    }

    #[test]
    fn a_secret_that_goes_to_a_later_project_is_named() {
        let keys = ["name/shop.key", "name/other"].map(|id| Key::global(Table::SECRET, id));
        let current = shop();
        assert_eq!(new_owner_warning(keys.iter(), &current, &current), None);
        for saved in [Directory::default(), shop()] {
            assert!(new_owner_warning(keys.iter(), &saved, &current).unwrap().contains(": secret shop.key;"));
        }
    }

    #[test]
    fn a_robot_is_restored_or_named() {
        let old = shop();
        let old = with(&old, old.create_robot("shop", "ci", ProjectRole::Developer, 10, 0).unwrap().1);
        let restore = |current: &Directory, robots: Robots| {
            let mut warnings = Vec::new();
            let keys = select(old.rows().clone(), current, robots, 1, &mut warnings);
            (keys.iter().any(|key| key.starts_with("robot/")), warnings.join("\n"))
        };
        let (has_robot, warnings) = restore(&Directory::default(), Robots::Restored);
        assert!(has_robot && warnings.contains("valid again: shop/ci"), "{warnings}");
        let (has_robot, warnings) = restore(&Directory::default(), Robots::LeftOut);
        assert!(!has_robot && warnings.contains("not restored: shop/ci"), "{warnings}");
        let (_, warnings) = restore(&shop(), Robots::Restored);
        assert!(warnings.contains("project shop") && warnings.contains("not restored: shop/ci"), "{warnings}");
        assert_eq!(restore(&old, Robots::Restored), (false, String::new()));
    }
}
