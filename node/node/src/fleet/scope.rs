//! Limits queries for logs and metrics to the services of the caller's projects.
//!
//! The limit is part of the question that each node gets. Counts, histograms, label values and
//! aggregates are therefore computed from the caller's own data alone.

use access::rights::SEPARATORS;
use access::{Rights, Role};
use client::Problem;
use observe::logs::Search;
use promql::Selection;
use promql::selector::{Operator, Selector};
use serve::limiter::Party;

/// Returns the party whose share a caller uses. Each set of projects is a party of its own, so a
/// project cannot tie a stranger to its used-up share by adding the stranger as a member.
pub fn party(rights: &Rights) -> Party {
    match rights.mesh {
        Some(Role::Operator) => Party::Operators,
        Some(Role::Reader) => Party::Readers,
        None if rights.projects.is_empty() => Party::Unknown,
        None => Party::Project(rights.projects.keys().map(String::as_str).collect::<Vec<_>>().join(",")),
    }
}

/// The services whose logs and metrics a caller may read.
#[derive(Debug, Clone)]
pub(crate) struct Scope {
    /// `None` for a caller with a role in the whole mesh.
    projects: Option<Vec<String>>,
    pub(super) party: Party,
}

impl Scope {
    pub(crate) const ALL: Self = Self { projects: None, party: Party::Operators };

    /// Fails for a caller without any role, because an empty filter would select everything.
    pub(crate) fn of(rights: &Rights) -> Result<Self, Problem> {
        if rights.mesh.is_none() && rights.projects.is_empty() {
            return Err(Problem::forbidden("you are in no project; ask the administrator of one to add you"));
        }
        Ok(Self {
            projects: rights.mesh.is_none().then(|| rights.projects.keys().cloned().collect()),
            party: party(rights),
        })
    }

    /// Adds the conditions that exclude the series of hosts and of other projects.
    pub(crate) fn selector(&self, selector: Selector) -> Result<Selector, Problem> {
        let Some(projects) = &self.projects else { return Ok(selector) };
        let names: Vec<String> = projects.iter().map(|name| escaped(name.chars())).collect();
        let owned = format!("({})([{}].*)?", names.join("|"), escaped(SEPARATORS));
        // A compose project on one host also labels its series with `service`.
        selector.with("project", "").and("service", Operator::Matches, &owned).map_err(Problem::bad_request)
    }

    /// Applies [`Self::selector`] to each selection of a query.
    pub(crate) fn selections(&self, all: Vec<Selection>) -> Result<Vec<Selection>, Problem> {
        all.into_iter().map(|one| Ok(Selection { selector: self.selector(one.selector)?, ..one })).collect()
    }

    /// Limits a search to the projects' services.
    pub(crate) fn search(&self, mut search: Search) -> Result<Search, Problem> {
        let Some(projects) = &self.projects else { return Ok(search) };
        let is_own = |pattern: &&String| projects.iter().any(|project| access::rights::owns(project, pattern));
        if let Some(other) = search.services.iter().find(|pattern| !is_own(pattern)) {
            return Err(Problem::forbidden(format!(
                "{other:?} is not a service of your projects; `shoal service ls` lists them"
            )));
        }
        if search.services.is_empty() {
            let longer = projects.iter().flat_map(|project| SEPARATORS.map(|next| format!("{project}{next}*")));
            search.services = projects.iter().cloned().chain(longer).collect();
        }
        Ok(Search { only_mesh: true, ..search })
    }
}

/// Escapes the punctuation in a regular expression.
fn escaped(letters: impl IntoIterator<Item = char>) -> String {
    let escape = |letter: char| matches!(letter, '-' | '.').then_some('\\').into_iter().chain([letter]);
    letters.into_iter().flat_map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use access::ProjectRole;

    fn scope() -> Scope {
        let projects = ["test", "my-app"].map(|name| (name.to_owned(), ProjectRole::Viewer));
        Scope::of(&Rights { mesh: None, projects: projects.into() }).unwrap()
    }

    #[test]
    fn a_selector_matches_only_the_services_of_the_projects_also_after_it_was_sent() {
        let sent = scope().selector(r#"up{service=~".*"}"#.parse().unwrap()).unwrap().to_string();
        let selector: Selector = sent.parse().unwrap();
        for own in ["test", "test_web", "test-shop_db", "my-app.x"] {
            assert!(selector.allows("service", own), "{own}");
        }
        for other in ["", "prod_web", "testing", "prod_test", "my", "my_app"] {
            assert!(!selector.allows("service", other), "{other}");
        }
        assert!(!selector.allows("project", "shop"));
    }

    #[test]
    fn a_search_cannot_be_widened_by_a_pattern() {
        let naming = |pattern: &str| scope().search(Search { services: vec![pattern.to_owned()], ..Search::default() });
        assert!(naming("test_*").unwrap().only_mesh);
        assert!(["*", "test*", "prod_web", "tes?", "[pt]*"].iter().all(|pattern| naming(pattern).is_err()));
        assert!(scope().search(Search::default()).unwrap().services.contains(&"test_*".to_owned()));
    }

    #[test]
    fn a_reader_sees_everything_and_a_caller_without_roles_nothing() {
        let search = Scope::of(&Rights::of(Role::Reader)).unwrap().search(Search::default());
        assert_eq!(search.unwrap(), Search::default());
        assert!(Scope::of(&Rights::default()).is_err());
    }
}
