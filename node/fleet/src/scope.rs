//! Limits queries for logs and metrics to the services of the caller's projects.
//!
//! The limit is part of the question that each node gets. Counts, histograms, label values and
//! aggregates are therefore computed from the caller's own data alone.

use super::Fleet;
use access::Rights;
use access::rights::SEPARATORS;
use client::Problem;
use observe::logs::Search;
use observe::metrics::names::PROJECT_ID;
use promql::Selection;
use promql::selector::{Operator, Selector};
use scheduler::core::{Cluster, Core};
use serve::limiter::Party;
use std::collections::BTreeMap;

/// The id of the project of each service that has one, by the service's name.
pub type ProjectIds = BTreeMap<String, String>;

/// Returns the owners of the services that the scheduler knows.
pub fn project_ids(cluster: &Cluster) -> ProjectIds {
    cluster.services().filter_map(|(row, _)| Some((row.spec.name.clone(), row.spec.project_id()?.to_owned()))).collect()
}

impl Fleet {
    /// Returns the scope of a caller, whose roles are in the projects that now have their names.
    pub fn scope(&self, rights: &Rights) -> Result<Scope, Problem> {
        let directory = self.identity().directory();
        let projects = rights.projects.keys().filter_map(|name| directory.projects.get(name));
        Scope::of(rights, projects.map(|project| project.id.clone()).collect())
    }

    /// Returns a warning if a member's queries omit some services of the member's projects.
    /// Unless `patterns` is empty, only the services that it can select count.
    pub async fn omission(&self, rights: &Rights, patterns: Vec<String>) -> Option<String> {
        let process = self.process().filter(|_| rights.mesh.is_none())?;
        let rights = rights.clone();
        let query = move |core: &Core, _| {
            let mut specs = core.services().map(|(row, _)| &row.spec);
            let is_asked = |name: &str| patterns.is_empty() || patterns.iter().any(|pattern| may_select(pattern, name));
            specs.any(|spec| spec.project_id().is_none() && rights.sees(&spec.name) && is_asked(&spec.name))
        };
        let warning = "the services that are not confined are omitted; ask an operator to run `shoal project adopt`";
        process.handle.query(query).await?.then(|| warning.to_owned())
    }

    /// Returns the owners of the services. A node that is stopping knows none.
    pub async fn project_ids(&self) -> ProjectIds {
        let Some(process) = self.process() else { return ProjectIds::new() };
        process.handle.query(|core: &Core, _| project_ids(core)).await.unwrap_or_default()
    }
}

/// The services whose logs and metrics a caller may read.
#[derive(Debug, Clone)]
pub struct Scope {
    /// `None` for a caller with a role in the whole mesh.
    projects: Option<Vec<String>>,
    /// The ids of `projects`.
    ids: Vec<String>,
    pub party: Party,
}

impl Scope {
    /// The scope of the node itself.
    pub const ALL: Self = Self { projects: None, ids: Vec::new(), party: Party::Operators };

    /// Fails for a caller without any role, because an empty filter would select everything.
    pub fn of(rights: &Rights, ids: Vec<String>) -> Result<Self, Problem> {
        if rights.mesh.is_none() && (rights.projects.is_empty() || ids.is_empty()) {
            return Err(Problem::forbidden("you are in no project; ask the administrator of one to add you"));
        }
        Ok(Self {
            projects: rights.mesh.is_none().then(|| rights.projects.keys().cloned().collect()),
            ids,
            party: base::party::party(rights),
        })
    }

    /// Adds the conditions that exclude the series of hosts and of other projects.
    pub fn selector(&self, selector: Selector) -> Result<Selector, Problem> {
        if self.projects.is_none() {
            return Ok(selector);
        }
        let ids: Vec<String> = self.ids.iter().map(|id| escaped(id.chars())).collect();
        selector.and(PROJECT_ID, Operator::Matches, &ids.join("|")).map_err(Problem::bad_request)
    }

    /// Applies [`Self::selector`] to each selection of a query.
    pub fn selections(&self, all: Vec<Selection>) -> Result<Vec<Selection>, Problem> {
        all.into_iter().map(|one| Ok(Selection { selector: self.selector(one.selector)?, ..one })).collect()
    }

    /// Limits a search to the projects' services.
    pub fn search(&self, mut search: Search) -> Result<Search, Problem> {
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
        Ok(Search { only_mesh: true, project_ids: Some(self.ids.clone()), ..search })
    }
}

/// Returns true if a pattern of a log search can match `service` or one of its replicas.
fn may_select(pattern: &str, service: &str) -> bool {
    let start = pattern.split_once(['*', '?']).map(|(start, _)| start);
    start.is_some_and(|start| service.starts_with(start))
        || pattern.strip_prefix(service).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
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
        Scope::of(&Rights { mesh: None, projects: projects.into() }, vec!["a-1".to_owned(), "b_2".to_owned()]).unwrap()
    }

    #[test]
    fn a_selector_matches_only_the_ids_of_the_projects_also_after_it_was_sent() {
        let sent = scope().selector(r#"up{shoal_project_id=~".*"}"#.parse().unwrap()).unwrap().to_string();
        let selector: Selector = sent.parse().unwrap();
        for own in ["a-1", "b_2"] {
            assert!(selector.allows(PROJECT_ID, own), "{own}");
        }
        for other in ["", "test", "a-12", "ab_2"] {
            assert!(!selector.allows(PROJECT_ID, other), "{other}");
        }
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
        let search = Scope::of(&Rights::of(access::Role::Reader), Vec::new()).unwrap().search(Search::default());
        assert_eq!(search.unwrap(), Search::default());
        assert!(Scope::of(&Rights::default(), Vec::new()).is_err());
        let projects = [("removed".to_owned(), ProjectRole::Viewer)].into();
        assert!(Scope::of(&Rights { mesh: None, projects }, Vec::new()).is_err());
    }
}
