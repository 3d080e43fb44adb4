//! Selects the entries of the audit log that concern one project.

use crate::fleet::Fleet;
use crate::operation::context::{Call, FleetOperation};
use crate::operation::users::{current, refused};
use access::rights::owns;
use client::view::AuditEntry;
use client::{Problem, request};
use p2p::table::Table;

/// The words that an entry puts before the name of an object that projects can own.
const KINDS: [&str; 15] = [
    "below",
    "check",
    "image",
    "project",
    "service",
    "stack",
    "job",
    "volume",
    "secret",
    "config",
    "network",
    "route",
    "repository",
    "lock",
    "key",
];
/// The start of the keys of the rows that projects can own.
const ROWS: [&str; 11] = [
    "loss/",
    "service/",
    "stack/",
    "scale/",
    "quota/",
    "network/",
    "kv/",
    "volume-home/",
    "route/route/",
    "secret/name/",
    "config/name/",
];

impl FleetOperation for request::ProjectAudit {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<Vec<AuditEntry>, Problem> {
        let created_ms = current(fleet).await?.project(&self.project).map_err(refused)?.created_ms;
        let detail = "a host without a mesh records changes as events: shoal events --filter type=audit --since 24h";
        let process = fleet.process().ok_or_else(|| Problem::refused(detail))?;
        let rows = process.mesh.rows_with(Table::AUDIT, "", true).await?;
        let mut entries: Vec<AuditEntry> = rows.iter().filter_map(|row| row.body.parse().ok()).collect();
        // Earlier entries belong to another project of this name.
        entries
            .retain(|entry| entry.at_ms >= created_ms && object(&entry.what).is_some_and(|it| owns(&self.project, it)));
        entries.sort_by_key(|entry| entry.at_ms);
        Ok(entries)
    }
}

/// Returns the first object that an entry names. Later words may come from a client.
fn object(what: &str) -> Option<&str> {
    if let Some(("put" | "delete", key)) = what.split_once(' ')
        && key.split(' ').next()?.contains('/')
    {
        return ROWS.iter().find_map(|prefix| key.strip_prefix(prefix));
    }
    let mut words =
        what.split(' ').skip(1).take_while(|word| !["user", "users", "panel", "shoal", "token"].contains(word));
    words.find(|word| KINDS.contains(word))?;
    words.next()?.trim_matches([':', ',', '"']).trim_start_matches("service:").split([':', '@']).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_belongs_to_the_first_object_that_it_names() {
        for (what, expected) in [
            ("put service/test_web", Some("test_web")),
            ("delete route/route/test", Some("test")),
            ("put kv/prod/ service test", Some("prod/ service test")),
            ("put api-token/test", None),
            ("update project prod: make group:a project test viewer", Some("prod")),
            ("delete the consistent key test/a", Some("test/a")),
            ("exec in instance 12 of service test_web", Some("test_web")),
            ("open a terminal in container 12 of service test_web with service as prod", Some("test_web")),
            ("delete the consistent keys below \"test/\"", Some("test/")),
            ("change the catalog: deregister the check service:test-a", Some("test-a")),
            ("delete loss/test_data/12", Some("test_data/12")),
            ("run shoal service test", None),
            ("create user test with role none", None),
        ] {
            assert_eq!(object(what), expected, "{what}");
        }
    }
}
