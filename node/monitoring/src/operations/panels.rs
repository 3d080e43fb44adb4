//! Operations for the saved panels of the web page.
//!
//! A mesh keeps one row for each panel. A host without a node keeps its own panels in one file.

use crate::Context;
use base::tables::{Format, Ids, Owner, Record, Table, require};
use client::view::{Done, Panel};
use client::{Problem, request};
use fleet::{Fleet, FleetError, Work};
use kernel::file;
use nix::fcntl::FlockArg;
use observe::Host;
use operation::context::durability_name;
use operation::{Call, FleetOperation};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

/// The version of the file.
const VERSION: u32 = 1;
/// The name of the file in the directory for metrics and kept logs.
const FILE: &str = "panels.json";
/// Maximum number of panels. An open dashboard repeats one query for each.
const PANELS_MAX: usize = 48;
/// Maximum size of a title, which is also the key of a row.
const TITLE_BYTES_MAX: usize = 200;
/// Maximum size of an expression. The page sends it in a URL.
const QUERY_BYTES_MAX: usize = 4096;

/// The panels of a mesh, by title.
pub(super) static PANELS: Record<PanelRow> = Record {
    table: Table::PANEL,
    ids: Ids::All,
    format: Format::JSON_V1,
    check: |id, row| require(row.panel.title == id && check_sizes(&row.panel).is_ok(), "its title or query is invalid"),
    owner: Owner::User,
};

#[derive(Serialize, Deserialize)]
pub(super) struct PanelRow {
    panel: Panel,
}

#[derive(Serialize, Deserialize)]
struct PanelFile {
    v: u32,
    panels: Vec<Panel>,
}

impl FleetOperation<Context> for request::PanelList {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<Vec<Panel>, Problem> {
        let mut panels = stored(fleet).await?;
        panels.sort_by(|one, other| one.title.cmp(&other.title));
        // Concurrent writes on several nodes can exceed the limit together.
        panels.truncate(2 * PANELS_MAX);
        Ok(panels)
    }
}

impl FleetOperation<Context> for request::PanelSave {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let panel = self.body;
        check_sizes(&panel)?;
        // The page replaces this variable by a duration that suits its time range.
        let query = panel.query.replace("$__rate_interval", "1m");
        let parse = move |_: &Host| query.parse::<promql::Query>().map(drop).map_err(FleetError::invalid);
        fleet.blocking(Work::Read, parse).await?;
        if stored(fleet).await?.iter().filter(|other| other.title != panel.title).count() >= PANELS_MAX {
            return Err(Problem::refused(format!("at most {PANELS_MAX} panels can be saved; remove one first")));
        }
        write(fleet, call, panel.title.clone(), Some(panel)).await
    }
}

impl FleetOperation<Context> for request::PanelRemove {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let Self { title } = self;
        if stored(fleet).await?.iter().all(|panel| panel.title != title) {
            return Err(Problem::not_found(format!("no panel has the title {title:?}")));
        }
        write(fleet, call, title, None).await
    }
}

fn check_sizes(panel: &Panel) -> Result<(), Problem> {
    let Panel { title, query, unit: _ } = panel;
    if title.trim().is_empty() || title.len() > TITLE_BYTES_MAX || title.contains(char::is_control) {
        return Err(Problem::refused(format!("the title must be one line of 1 to {TITLE_BYTES_MAX} bytes")));
    }
    if query.len() > QUERY_BYTES_MAX {
        return Err(Problem::refused(format!("the query must have at most {QUERY_BYTES_MAX} bytes")));
    }
    Ok(())
}

async fn stored(fleet: &Fleet) -> Result<Vec<Panel>, Problem> {
    if let Some(process) = fleet.process() {
        return Ok(PANELS.values(&process.mesh).await?.into_iter().map(|row| row.panel).collect());
    }
    let read = |host: &Host| {
        let path = host.engine().observe_folder().join(FILE);
        read_file(&path).map_err(|error| FleetError::failed(format!("failed to read {}: {error}", path.display())))
    };
    Ok(fleet.blocking(Work::Read, read).await?)
}

/// Stores `panel` under `title`, or removes the panel with that title.
async fn write(fleet: &Fleet, call: &Call, title: String, panel: Option<Panel>) -> Result<Done, Problem> {
    let subject = title.clone();
    let Some(process) = fleet.process() else {
        let verb = if panel.is_some() { "save" } else { "remove" };
        fleet.audit(&call.actor, format!("{verb} panel {title}")).await?;
        let change = move |host: &Host| {
            let folder = host.engine().observe_folder();
            change_file(&folder, &title, panel)
                .map_err(|error| FleetError::failed(format!("failed to write {}/{FILE}: {error}", folder.display())))
        };
        fleet.blocking(Work::Action, change).await?;
        return Ok(Done { subject, durability: None, count: None });
    };
    let row = panel.map(|panel| PanelRow { panel });
    let written = PANELS.set(&title, row.as_ref()).by(call.actor.clone()).apply(&process.mesh).await?;
    Ok(Done { subject, durability: Some(durability_name(written.durability)), count: None })
}

fn read_file(path: &Path) -> io::Result<Vec<Panel>> {
    let Some(bytes) = file::absent(std::fs::read(path))? else { return Ok(Vec::new()) };
    match serde_json::from_slice(&bytes)? {
        PanelFile { v: VERSION, panels } => Ok(panels),
        PanelFile { v, panels: _ } => Err(io::Error::other(format!("a newer release has written version {v}"))),
    }
}

fn change_file(folder: &Path, title: &str, panel: Option<Panel>) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let _lock = file::flock(file::open_lock(&folder.join("panels.lock"))?, FlockArg::LockExclusive)?;
    let path = folder.join(FILE);
    let mut panels = read_file(&path)?;
    panels.retain(|other| other.title != title);
    panels.extend(panel);
    file::replace(&path, &serde_json::to_vec(&PanelFile { v: VERSION, panels })?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::view::PanelUnit;
    use operation::Operations;

    fn panel(title: &str, query: &str) -> Panel {
        Panel { title: title.to_owned(), query: query.to_owned(), unit: PanelUnit::Bytes }
    }

    #[tokio::test]
    async fn a_host_without_a_node_keeps_valid_panels_in_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let host = Host::open_existing(&engine::Roots::below(folder.path()));
        let path = host.engine().observe_folder().join(FILE);
        let mut operations = Operations::new(Fleet::standalone(host));
        crate::operations::serve_fleet(&mut operations);
        let user = testnode::operator("me");
        let save = async |title: &str, query: &str| {
            operations.answer(&user, request::PanelSave { body: panel(title, query) }).await
        };
        let remove =
            async |title: &str| operations.answer(&user, request::PanelRemove { title: title.to_owned() }).await;

        for (title, query) in [("b/..", "old"), ("c", "up"), ("a", "1"), ("b/..", "new")] {
            save(title, query).await.unwrap();
        }
        for (title, query) in [(" ", "up"), ("a\nb", "up"), ("a", "sum("), ("a", &"a".repeat(QUERY_BYTES_MAX + 1))] {
            assert!(save(title, query).await.is_err(), "{title:?}");
        }
        remove("c").await.unwrap();
        assert!(remove("c").await.is_err());
        let listed = operations.answer(&user, request::PanelList).await.unwrap();
        assert_eq!(listed.into_value().unwrap(), [panel("a", "1"), panel("b/..", "new")]);

        let full = (0..PANELS_MAX).map(|number| panel(&number.to_string(), "up")).collect();
        std::fs::write(&path, serde_json::to_vec(&PanelFile { v: VERSION, panels: full }).unwrap()).unwrap();
        assert!(save("another", "up").await.is_err());
        save("0", "rate(up[$__rate_interval])").await.unwrap();

        std::fs::write(&path, r#"{"v": 2, "panels": []}"#).unwrap();
        assert!(save("a", "up").await.is_err(), "a file of a newer release is not replaced");
    }
}
