//! The permission that each endpoint declares, and the filter for the answers to project members.
//!
//! | Declaration | Callers | Check |
//! |---|---|---|
//! | `Anyone` | Also those without credentials | None |
//! | `SignedIn` | All with credentials | None; the answer is about the caller or public |
//! | `Reader`, `Operator` | This role in the whole mesh | Before the body is read |
//! | `ROLE[name, body.name]` | This project role for the [`Names`] in these fields | Central |
//! | `ROLE[*]` | This role in some project | The answer is reduced by [`Visible`] |
//! | `ROLE[?]` | This role in some project | The operation looks up the owner and checks it |
//!
//! `ROLE` is `Viewer`, `Developer` or `Administrator`. A reader is a viewer of every project, and
//! an operator an administrator. The answer to `ROLE[name]` passes through [`Visible`] too.
//!
//! A declaration compiles with a permission:
//!
//! ```
//! client::endpoints! {
//!     list example;
//!     /// Remove a thing
//!     ThingRemove(name): Developer[name] DELETE "/v1/things/{name}" => client::view::Done;
//! }
//! ```
//!
//! It does not compile without one:
//!
//! ```compile_fail
//! client::endpoints! {
//!     list example;
//!     /// Remove a thing
//!     ThingRemove(name): DELETE "/v1/things/{name}" => client::view::Done;
//! }
//! ```
//!
//! Nor does a project role that names no object, or whose answer has no filter:
//!
//! ```compile_fail
//! client::endpoints! {
//!     list example;
//!     /// Remove a thing
//!     ThingRemove(name): Developer DELETE "/v1/things/{name}" => client::view::Done;
//! }
//! ```
//!
//! ```compile_fail
//! client::endpoints! {
//!     list example;
//!     /// List things
//!     ThingList: Viewer[*] GET "/v1/things" => Vec<String>;
//! }
//! ```

use crate::problem::Problem;
pub use access::{ProjectRole, Rights, Role};
use std::fmt;

/// The callers of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// Needs no credentials, as a log-in does.
    Anyone,
    /// Needs credentials, but no role.
    SignedIn,
    /// Needs a role in the whole mesh.
    Mesh(Role),
    /// Needs a role in a project, or the role in the whole mesh that includes it.
    Project(ProjectRole, Target),
}

/// The way in which a request is tied to a project.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// These fields of the request name the objects.
    Named(&'static [&'static str]),
    /// The answer lists only the objects for which the caller has the role.
    Listed,
    /// Only the operation can tell the owner, for example of an id.
    Resolved,
}

impl Permission {
    /// Returns the lowest role in the whole mesh that is enough, or `None` if no role is needed.
    pub const fn mesh_role(self) -> Option<Role> {
        match self {
            Self::Anyone | Self::SignedIn => None,
            Self::Mesh(role) => Some(role),
            Self::Project(ProjectRole::Viewer, _) => Some(Role::Reader),
            Self::Project(ProjectRole::Developer | ProjectRole::Administrator, _) => Some(Role::Operator),
        }
    }

    /// Returns true if readers or viewers are the least callers. Such an answer is redacted.
    pub const fn is_for_readers(self) -> bool {
        matches!(self.mesh_role(), Some(Role::Reader))
    }

    /// Returns true if a signed-in caller with `rights` has the permission for some object.
    pub fn admits(self, rights: &Rights) -> bool {
        rights.mesh >= self.mesh_role()
            || matches!(self, Self::Project(role, _) if rights.projects.values().any(|held| *held >= role))
    }

    /// Fails unless the caller has the permission for all `names`. `None` stands for a name that
    /// was left out, and so for any object.
    pub fn check_names(self, rights: &Rights, names: &[Option<&str>]) -> Result<(), Problem> {
        let Self::Project(role, _) = self else { return Ok(()) };
        if rights.mesh >= self.mesh_role() {
            return Ok(());
        }
        names.iter().try_for_each(|name| match name {
            Some(name) => require(rights, role, name),
            None => Err(Problem::forbidden("name an object of your project; `shoal whoami` lists your projects")),
        })
    }

    /// Returns the rights by which an answer is filtered, or `None` if the caller sees all of it.
    pub fn filter(self, rights: &Rights) -> Option<Rights> {
        let (least, mesh) = match self {
            Self::Project(role, Target::Listed) => (role, self.mesh_role()),
            Self::Project(..) => (ProjectRole::Viewer, Some(Role::Reader)),
            Self::Anyone | Self::SignedIn | Self::Mesh(_) => return None,
        };
        (rights.mesh < mesh).then(|| {
            let mut narrowed = rights.clone();
            narrowed.mesh = None;
            narrowed.projects.retain(|_, role| *role >= least);
            narrowed
        })
    }
}

/// Writes the permission as it is declared, in lower case.
impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anyone => f.write_str("anyone"),
            Self::SignedIn => f.write_str("signed-in"),
            Self::Mesh(Role::Reader) => f.write_str("reader"),
            Self::Mesh(Role::Operator) => f.write_str("operator"),
            Self::Project(role, Target::Named(fields)) => write!(f, "{}[{}]", role_name(*role), fields.join(", ")),
            Self::Project(role, Target::Listed) => write!(f, "{}[*]", role_name(*role)),
            Self::Project(role, Target::Resolved) => write!(f, "{}[?]", role_name(*role)),
        }
    }
}

/// Returns the name of a role as users write it.
pub fn role_name(role: ProjectRole) -> &'static str {
    match role {
        ProjectRole::Viewer => "viewer",
        ProjectRole::Developer => "developer",
        ProjectRole::Administrator => "administrator",
    }
}

/// Fails unless `rights` include `role` for the object `name`. The error does not depend on whether
/// the object or its project exists.
pub fn require(rights: &Rights, role: ProjectRole, name: &str) -> Result<(), Problem> {
    // Some names become paths, in which `test/../prod` would leave the project.
    if rights.allows(role, name) && (rights.is_operator() || name.split('/').all(|part| part != "..")) {
        return Ok(());
    }
    let role = role_name(role);
    Err(Problem::forbidden(format!(
        "{name:?} is not a name of a project in which you are {role}; a project owns its NAME, `NAME_…`, \
         `NAME-…`, `NAME.…` and `NAME/…`; `shoal whoami` lists your projects"
    )))
}

/// A field of a request that names objects.
pub trait Names {
    /// Returns the names. `None` stands for a name that was left out.
    fn names(&self) -> Vec<Option<&str>>;
}

impl Names for String {
    fn names(&self) -> Vec<Option<&str>> {
        vec![Some(self)]
    }
}

impl Names for Option<String> {
    fn names(&self) -> Vec<Option<&str>> {
        vec![self.as_deref()]
    }
}

/// An answer that project members may get.
#[diagnostic::on_unimplemented(
    message = "`{Self}` does not state what project members see of it",
    note = "implement `Visible` for it, or list it in `visible!`; see node/client/src/visible.rs"
)]
pub trait Visible {
    /// Removes the parts about objects that `rights` do not cover. Returns false if the whole value
    /// is about such an object. It is not called for callers who see the whole mesh.
    fn restrict(&mut self, rights: &Rights) -> bool;
}

impl<T: Visible> Visible for Vec<T> {
    fn restrict(&mut self, rights: &Rights) -> bool {
        self.retain_mut(|item| item.restrict(rights));
        true
    }
}

impl<T: Visible> Visible for Option<T> {
    fn restrict(&mut self, rights: &Rights) -> bool {
        self.take_if(|item| !item.restrict(rights));
        true
    }
}

/// Implements [`Visible`] for types without foreign parts. `Type: field.path` is visible to those
/// who see the name in that field. A plain `Type` is only ever about the object that was asked for.
#[macro_export]
macro_rules! visible {
    ($($kind:ty $(: $($field:ident).+)?),+ $(,)?) => {$(
        impl $crate::permission::Visible for $kind {
            fn restrict(&mut self, _rights: &$crate::permission::Rights) -> bool {
                true $(&& _rights.sees(&self.$($field).+))?
            }
        }
    )+};
}

/// Turns the declaration of a permission into a [`Permission`].
#[macro_export]
macro_rules! permission {
    (Anyone) => { $crate::permission::Permission::Anyone };
    (SignedIn) => { $crate::permission::Permission::SignedIn };
    ($role:ident) => { $crate::permission::Permission::Mesh($crate::permission::Role::$role) };
    ($role:ident [*]) => { $crate::permission!(@project $role Listed) };
    ($role:ident [?]) => { $crate::permission!(@project $role Resolved) };
    ($role:ident [$($first:ident $(.$field:ident)*),+]) => {
        $crate::permission!(@project $role Named(&[$(concat!(stringify!($first) $(, ".", stringify!($field))*)),+]))
    };
    (@project $role:ident $($target:tt)+) => {
        $crate::permission::Permission::Project(
            $crate::permission::ProjectRole::$role,
            $crate::permission::Target::$($target)+,
        )
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(mesh: Option<Role>) -> Rights {
        let mut rights = mesh.map(Rights::of).unwrap_or_default();
        rights.projects.extend([("test".to_owned(), ProjectRole::Developer), ("prod".to_owned(), ProjectRole::Viewer)]);
        rights
    }

    #[test]
    fn every_name_needs_the_role_and_a_missing_name_needs_it_everywhere() {
        let permission = permission!(Developer[name, body.name]);
        assert_eq!(permission.to_string(), "developer[name, body.name]");
        assert!(permission.check_names(&member(None), &[Some("test_a"), Some("test/b")]).is_ok());
        for other in [Some("prod_a"), Some("testing"), Some(""), Some("test/../prod"), None] {
            assert!(permission.check_names(&member(Some(Role::Reader)), &[Some("test_a"), other]).is_err());
            assert!(permission.check_names(&Rights::of(Role::Operator), &[other]).is_ok());
        }
    }

    #[test]
    fn a_list_is_filtered_by_the_declared_role() {
        let sees = |permission: Permission, mesh| permission.filter(&member(mesh)).map(|rights| rights.sees("prod_a"));
        assert_eq!(sees(permission!(Viewer[*]), None), Some(true));
        assert_eq!(sees(permission!(Viewer[*]), Some(Role::Reader)), None);
        assert_eq!(sees(permission!(Developer[*]), Some(Role::Reader)), Some(false));
        assert!(!permission!(Administrator[*]).admits(&member(Some(Role::Reader))));
        assert!(!permission!(Reader).admits(&member(None)) && !permission!(Viewer[*]).admits(&Rights::default()));
    }
}
