//! The type without which no operation creates or changes a service.

use crate::{Refusal, check_owned, check_replica, numbers, require};
use serde_json::json;
use service::{ServiceRow, ServiceSpec};

/// A row whose spec its author may store. The borrow rules out a change after the check.
#[derive(Debug, Clone, Copy)]
pub struct Admitted<'a>(&'a ServiceRow);

impl<'a> Admitted<'a> {
    /// Admits a row that keeps the rules of the project that it stores, if any.
    pub fn of_operator(row: &'a ServiceRow) -> Result<Self, Refusal> {
        check_owned(&row.spec).map(|()| Self(row))
    }

    /// Admits a row that stays inside `project`, and adds to `before` neither an internal field nor
    /// a number beyond its bound.
    pub fn of_member(project: &str, row: &'a ServiceRow, before: Option<&ServiceRow>) -> Result<Self, Refusal> {
        let spec = &row.spec;
        let replaced = before.map(|before| &before.spec);
        // A promotion leaves the spec as it is.
        if replaced == Some(spec) {
            return Self::of_operator(row);
        }
        check_replica(project, spec)?;
        let has_spelling = |stored: &ServiceSpec| stored.docker_spelling == spec.docker_spelling;
        let is_known = spec.docker_spelling.is_empty() || before.is_some_and(|before| before.specs().any(has_spelling));
        require(is_known, "docker_spelling", "this field is internal; remove it")?;
        numbers::check("spec", &json!(spec), &json!(replaced))?;
        Ok(Self(row))
    }

    /// Returns the row that was checked.
    pub fn row(self) -> &'a ServiceRow {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_admitted_only_with_a_narrow_spec() {
        let mut spec = ServiceSpec::new("test_web", "nginx");
        crate::adopt("test", &mut spec);
        let row = json!({"v": 1, "id": "a", "generation": 1, "spec": spec, "created_ms": 0, "updated_ms": 0});
        let before: ServiceRow = serde_json::from_value(row).unwrap();
        let refused = |change: fn(&mut ServiceSpec)| {
            let mut row = before.clone();
            change(&mut row.spec);
            Admitted::of_member("test", &row, Some(&before)).err().map(|refusal| refusal.field)
        };
        assert_eq!(refused(|spec| spec.template.force = 1), None);
        assert_eq!(refused(|spec| spec.template.force = u64::MAX), Some("number"));
        assert_eq!(refused(|spec| spec.template.container.privileged = true), Some("privileged"));
        assert_eq!(refused(|spec| spec.docker_spelling = [("a".into(), "b".into())].into()), Some("docker_spelling"));
    }
}
