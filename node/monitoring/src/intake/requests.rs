//! Copies the proxy's access log into one searchable log for each route and service.
//!
//! The proxy writes to memory and never waits for a disk. The copy outlasts a reboot, and the log
//! archive's age limit and budget apply to it.

use super::{Part, Problems};
use base::controller::{Controller, Next};
use engine::log::Stream;
use fleet::Fleet;
use fleet::scope::ProjectIds;
use kernel::file::Unsynced;
use kernel::sync::locked;
use observe::Host;
use observe::logs::external::{Address, Record, Writer};
use routes::Route;
use serde::Deserialize;
use std::collections::HashMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use text::time::Nanos;
use traffic::routes::edge::{Edge, access_log};

/// The pause between two rounds. A round copies up to 1 MiB, about 3,000 requests, so that a flood
/// of requests cannot occupy the disk and the CPU.
const ROUND_EVERY: Duration = Duration::from_millis(500);
/// The time for which missed requests are reported, so that a burst is not overlooked.
const GAP_REPORTED_FOR: Duration = Duration::from_secs(300);
/// The file in the run directory that holds the position of the next line.
const POSITION: &str = "access-log.position";

/// The fields of a JSON line that decide its log and its time. A combined line has none.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Request {
    time: String,
    duration_ms: f64,
    route: String,
    backend: String,
}

/// Copies the new lines of the access log in `folder`.
pub(super) async fn run(
    mut controller: Controller,
    fleet: Fleet,
    host: Arc<Host>,
    folder: PathBuf,
    edge: Edge,
    problems: Problems,
) {
    let saved = host.engine().roots().run.join(POSITION);
    let position = std::fs::read_to_string(&saved).unwrap_or_else(|_| "0.0".to_owned());
    let log = folder.join(routes::control::ACCESS_LOG);
    let copier = Copier { host, folder, saved, position, writer: Writer::default(), gap: None };
    let copier = Arc::new(Mutex::new(copier));
    controller.on(edge.states());
    loop {
        controller.next().await;
        let pass = async {
            let end = std::fs::metadata(&log).map(|file| format!("{}.{}", file.ino(), file.len()));
            let has_grown = end.is_ok_and(|end| end != locked(&copier).position);
            if let Some(state) = edge.state().filter(|_| has_grown) {
                let owners = fleet.project_ids().await;
                let copier = Arc::clone(&copier);
                let result = host::spawn_blocking(move || locked(&copier).round(&state.plan.routes, &owners)).await?;
                let error = result.err().filter(|error| error.kind() != io::ErrorKind::Unsupported);
                problems.set(Part::Requests, error.map(|error| format!("failed to store the access log: {error}")));
            }
            problems.set(Part::Overload, locked(&copier).overload(Instant::now()));
            let is_idle = !has_grown && edge.state().is_none_or(|state| state.pid.is_none());
            Ok(if is_idle { Next::Within(GAP_REPORTED_FOR) } else { Next::After(ROUND_EVERY) })
        };
        controller.done(pass.await);
    }
}

struct Copier {
    host: Arc<Host>,
    folder: PathBuf,
    saved: PathBuf,
    position: String,
    writer: Writer,
    /// The last time at which lines had been rotated away before they were copied.
    gap: Option<Instant>,
}

impl Copier {
    /// Copies the next lines. Lines that cannot be written are lost.
    fn round(&mut self, routes: &[Route], owners: &ProjectIds) -> io::Result<()> {
        let access_log::Part { lines, next, is_after_gap } = access_log::read(&self.folder, 0, Some(&self.position))?;
        self.gap = is_after_gap.then(Instant::now).or(self.gap);
        let now = kernel::time::now();
        let written = self.writer.write(&self.host, records(lines, routes, owners, now), now);
        self.position = next;
        save(&self.saved, &self.position).and(written)
    }

    fn overload(&self, now: Instant) -> Option<String> {
        let cause = "searches miss some requests: its proxy logged them faster than they were copied";
        self.gap.filter(|gap| now.duration_since(*gap) < GAP_REPORTED_FOR).map(|_| cause.to_owned())
    }
}

fn save(path: &Path, position: &str) -> io::Result<()> {
    kernel::file::replace_unsynced(path, position.as_bytes(), Unsynced::Dispensable).map_err(io::Error::other)
}

/// Gives each line the time at which its request ended, and the service that it went to.
fn records(lines: Vec<String>, routes: &[Route], owners: &ProjectIds, now: Nanos) -> Vec<Record> {
    let routes: HashMap<&str, &Route> = routes.iter().map(|route| (route.name.as_str(), route)).collect();
    let record = |text: String| {
        let Request { time, duration_ms, route, backend } = serde_json::from_str(&text).unwrap_or_default();
        let targets = routes.get(route.as_str()).map_or(&[][..], |route| &route.targets);
        let mut services = targets.iter().map(|target| target.endpoint.service.as_str());
        let owns =
            |service: &&str| backend.strip_prefix(service).is_some_and(|rest| rest.starts_with('.') || rest.is_empty());
        let service = services.clone().find(owns).or_else(|| services.next()).unwrap_or_default();
        let duration = Duration::try_from_secs_f64(duration_ms / 1000.0).unwrap_or_default();
        let duration = Nanos::try_from(duration.as_nanos()).unwrap_or(0);
        let time = text::time::parse(&time, now).map_or(now, |began| began.saturating_add(duration));
        let address = Address::route(&route, service).in_project(owners.get(service).map_or("", String::as_str));
        Record { address, stream: Stream::Stdout, time, text }
    };
    lines.into_iter().map(record).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use routes::control::{ACCESS_LOG, OLD_ACCESS_LOG};
    use scheduler::condition::report::Symptom;
    use serde_json::{from_value, json};
    use std::fs;

    #[test]
    fn only_lines_that_rotation_deleted_before_the_copy_are_reported() {
        let root = tempfile::tempdir().unwrap();
        let host = Arc::new(Host::open(&engine::Roots::below(root.path())).unwrap());
        let folder = root.path().to_owned();
        let saved = folder.join(POSITION);
        let mut copier = Copier { host, folder, saved, position: "0.0".into(), writer: Writer::default(), gap: None };
        let log = root.path().join(ACCESS_LOG);
        // The files stay open, so that no inode is used twice.
        let mut files = Vec::new();
        let mut rotate = || {
            fs::rename(&log, root.path().join(OLD_ACCESS_LOG)).ok();
            fs::write(&log, "{}\n").unwrap();
            files.push(fs::File::open(&log).unwrap());
        };
        let problems = Problems::default();
        let symptoms = [2, 1, 1, 2, 0].map(|rotations| {
            (0..rotations).for_each(|_| rotate());
            // An almost full disk fails the write, which does not matter here.
            copier.round(&[], &ProjectIds::new()).ok();
            problems.set(Part::Overload, copier.overload(Instant::now()));
            matches!(problems.symptoms()[..], [Symptom::AccessLog { is_overload: true, .. }])
        });
        assert_eq!(symptoms, [false, false, false, true, true]);
        assert_eq!(copier.overload(Instant::now() + GAP_REPORTED_FOR), None);
    }

    #[test]
    fn a_request_belongs_to_the_service_of_its_backend_or_else_to_the_first() {
        let target = |service: &str| json!({"endpoint": {"service": service, "port": 80}, "weight": 1});
        let route = json!({"name": "shop", "rule": "Host(`a`)", "targets": [target("web"), target("web2")]});
        let lines = [
            r#"{"time":"1970-01-01T00:00:01.000Z","duration_ms":500.000,"route":"shop","backend":"web2.1"}"#,
            r#"{"route":"shop","status":503}"#,
            r#"10.0.0.1 - - [01/Jan/1970:00:00:01 +0000] "GET / HTTP/1.1" 404 0 "-" "-""#,
        ];
        let owners = ProjectIds::from([("web2".to_owned(), "id".to_owned())]);
        let found = records(lines.map(str::to_owned).to_vec(), &[from_value(route).unwrap()], &owners, 7);
        let expected = [("shop", "web2", "id", 1_500_000_000), ("shop", "web", "", 7), ("", "", "", 7)];
        let expected = expected.map(|(route, service, id, time)| (Address::route(route, service).in_project(id), time));
        assert_eq!(found.into_iter().map(|record| (record.address, record.time)).collect::<Vec<_>>(), expected);
    }
}
