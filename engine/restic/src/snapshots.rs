//! The tags and the description by which a snapshot of restic says what it holds.

use crate::backend::our_id;
use crate::repository::{Repository, damaged};
use backup::{Error, ErrorKind, Filter, Owner, SnapshotInfo, VolumeInfo};
use rustic_core::TreeId;
use rustic_core::jiff::{Timestamp, tz::TimeZone};
use rustic_core::repofile::SnapshotFile;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const VERSION: u32 = 1;
/// The names at the top of a snapshot.
pub(crate) const VOLUMES: &str = "volumes";
pub(crate) const MESH: &str = "mesh";
/// The tag of [`Owner::is_manual`].
const MANUAL: &str = "manual";

/// The JSON in a snapshot's description. `restic copy` and `restic tag` drop it.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Description {
    version: u32,
    boot: Option<String>,
    volumes: BTreeMap<String, VolumeInfo>,
}

#[derive(Debug, Clone)]
pub(crate) struct Snapshot {
    pub(crate) info: SnapshotInfo,
    pub(crate) tree: TreeId,
}

/// Writes the time, the host and the content of `info` into `file`.
pub(crate) fn describe(file: &mut SnapshotFile, info: &SnapshotInfo) {
    let SnapshotInfo { id: _, time_ms, host, owner, run, parent: _, boot, volumes, mesh, bytes: _, added_bytes: _ } =
        info;
    file.time = Timestamp::from_millisecond(time_ms.cast_signed()).unwrap_or_default().to_zoned(TimeZone::UTC);
    file.hostname.clone_from(host);
    file.program_version = concat!("shoal ", env!("CARGO_PKG_VERSION")).to_owned();
    file.description =
        serde_json::to_string(&Description { version: VERSION, boot: boot.clone(), volumes: volumes.clone() }).ok();
    let tags = [
        Some("shoal".to_owned()),
        run.as_ref().map(|run| format!("run={run}")),
        mesh.then(|| MESH.to_owned()),
        owner.as_ref().map(|owner| format!("service={}", owner.service)),
        owner.as_ref().and_then(|owner| owner.slot).map(|slot| format!("slot={slot}")),
        owner.as_ref().filter(|owner| owner.is_manual).map(|_| MANUAL.to_owned()),
        owner.as_ref().and_then(|owner| owner.project_id.as_ref()).map(|id| format!("project-id={id}")),
    ];
    tags.into_iter()
        .flatten()
        .chain(volumes.keys().map(|name| format!("volume={name}")))
        .for_each(|tag| file.tags.add(tag));
}

pub(crate) fn info(file: &SnapshotFile) -> SnapshotInfo {
    let values = |prefix: &'static str| file.tags.iter().filter_map(move |tag| tag.strip_prefix(prefix));
    let description = file.description.as_deref().and_then(|text| serde_json::from_str::<Description>(text).ok());
    let Description { version: _, boot, volumes: mut described } =
        description.filter(|found| found.version == VERSION).unwrap_or_default();
    let slot = values("slot=").find_map(|slot| slot.parse().ok());
    let is_manual = file.tags.contains(MANUAL);
    let project_id = values("project-id=").next().map(str::to_owned);
    SnapshotInfo {
        id: our_id(&file.id).to_string(),
        time_ms: file.time.timestamp().as_millisecond().try_into().unwrap_or(0),
        host: file.hostname.clone(),
        owner: values("service=").next().map(|service| Owner {
            service: service.to_owned(),
            slot,
            is_manual,
            project_id,
        }),
        run: values("run=").next().map(str::to_owned),
        parent: file.parent.as_ref().map(|id| our_id(id).to_string()),
        boot,
        volumes: values("volume=").map(|name| (name.to_owned(), described.remove(name).unwrap_or_default())).collect(),
        mesh: file.tags.contains(MESH),
        bytes: file.summary.as_ref().map_or(0, |summary| summary.total_bytes_processed),
        added_bytes: file.summary.as_ref().map_or(0, |summary| summary.data_added_packed),
    }
}

/// Lists the matching snapshots that shoal made, oldest first.
pub(crate) fn list(repository: &Repository, filter: &Filter) -> Result<Vec<Snapshot>, Error> {
    let files = repository.opened.get_matching_snapshots(|file| file.tags.contains("shoal")).map_err(damaged)?;
    let all = files.iter().map(|file| Snapshot { info: info(file), tree: file.tree });
    let mut found: Vec<_> = all.filter(|snapshot| filter.matches(&snapshot.info)).collect();
    found.sort_by(|a, b| (a.info.time_ms, &a.info.id).cmp(&(b.info.time_ms, &b.info.id)));
    Ok(found)
}

/// Like [`list`], with a warning for each corrupt file. A node looks for the words `is corrupt`.
pub(crate) fn list_and_warn(repository: &Repository, filter: &Filter) -> Result<Vec<Snapshot>, Error> {
    let found = list(repository, filter)?;
    for name in repository.backend.corrupt() {
        repository.job.warn(format!("{name} is corrupt and was left out"));
    }
    Ok(found)
}

/// Finds the matching snapshot whose id begins with `start`, or else the newest.
pub(crate) fn find(repository: &Repository, filter: &Filter, start: Option<&str>) -> Result<Snapshot, Error> {
    let start = start.filter(|start| *start != "latest");
    let mut found = list_and_warn(repository, filter)?;
    found.retain(|snapshot| start.is_none_or(|start| snapshot.info.id.starts_with(start)));
    if let (Some(start), 2..) = (start, found.len()) {
        return Err(Error::new(ErrorKind::Invalid, format!("the ids of several snapshots begin with {start:?}")));
    }
    found.pop().ok_or_else(|| {
        let id = start.map(|start| format!(" {start}")).unwrap_or_default();
        let content = filter.volume.as_ref().map_or_else(|| "a mesh".to_owned(), |name| format!("volume {name}"));
        Error::new(ErrorKind::NotFound, format!("there is no snapshot{id} of {content}; see `shoal backup ls`"))
    })
}
