//! The rights of a caller, and the rule by which a project owns a name.
//!
//! A project owns its own name, and every name that begins with it and a separator: `shop` owns the
//! stack `shop-test`, the volume `shop_data` and the repository `shop/api`. Ownership thus needs no
//! row of its own, and two sides of a partition cannot disagree about it.

use crate::Role;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The characters that may follow a project's name in a name that it owns.
pub const SEPARATORS: [char; 4] = ['_', '-', '.', '/'];

/// A role within one project. Each includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ProjectRole {
    /// Reads the project's state, logs and metrics, and pulls its images.
    Viewer,
    /// Also deploys, pushes and runs commands in the project's containers.
    Developer,
    /// Also manages the project's members, robot accounts and registry settings.
    Administrator,
}

/// Returns true if `project` owns `name`.
pub fn owns(project: &str, name: &str) -> bool {
    name.strip_prefix(project).is_some_and(|rest| rest.is_empty() || rest.starts_with(SEPARATORS))
}

/// Returns true if a key or a repository is below `PROJECT/`, and so names its project on purpose.
pub fn is_below(project: &str, name: &str) -> bool {
    name.strip_prefix(project).is_some_and(|rest| rest.starts_with('/'))
}

/// Everything that a caller may do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rights {
    /// The role in the whole mesh, which also applies to every project.
    pub mesh: Option<Role>,
    /// The role in each project of which the caller is a member.
    pub projects: BTreeMap<String, ProjectRole>,
}

impl Rights {
    /// Returns the rights of a role in the whole mesh.
    pub fn of(role: Role) -> Self {
        Self { mesh: Some(role), projects: BTreeMap::new() }
    }

    /// Returns true if the caller may do everything, and so is root on every host.
    pub fn is_operator(&self) -> bool {
        self.mesh == Some(Role::Operator)
    }

    /// Returns the caller's project that owns `name`.
    pub fn project_of(&self, name: &str) -> Option<&str> {
        self.projects.keys().map(String::as_str).find(|project| owns(project, name))
    }

    /// Returns the caller's role for the object `name`, or `None` if it must not learn of it.
    pub fn role_for(&self, name: &str) -> Option<ProjectRole> {
        let everywhere = self.mesh.map(|role| match role {
            Role::Reader => ProjectRole::Viewer,
            Role::Operator => ProjectRole::Administrator,
        });
        everywhere.max(self.project_of(name).map(|project| self.projects[project]))
    }

    /// Returns true if the caller has at least `role` for the object `name`.
    pub fn allows(&self, role: ProjectRole, name: &str) -> bool {
        self.role_for(name) >= Some(role)
    }

    /// Returns true if the caller may learn of the object `name`.
    pub fn sees(&self, name: &str) -> bool {
        self.role_for(name).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_project_owns_only_names_that_continue_with_a_separator() {
        for name in ["test", "test_db", "test-shop_web", "test/api", "test.1"] {
            assert!(owns("test", name), "{name}");
        }
        for name in ["", "tes", "testing", "test2_db", "prod_test", "Test_db", "/test"] {
            assert!(!owns("test", name), "{name}");
        }
    }

    #[test]
    fn the_higher_of_the_mesh_role_and_the_project_role_applies() {
        let projects = BTreeMap::from([("test".to_owned(), ProjectRole::Developer)]);
        let mut rights = Rights { mesh: None, projects };
        assert_eq!((rights.role_for("test_db"), rights.role_for("prod_db")), (Some(ProjectRole::Developer), None));
        rights.mesh = Some(Role::Reader);
        assert!(rights.allows(ProjectRole::Developer, "test_db") && !rights.allows(ProjectRole::Developer, "prod_db"));
        assert!(rights.sees("prod_db"));
    }
}
