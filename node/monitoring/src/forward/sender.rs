//! Sends this node's samples or log lines to one target, and keeps the cursor.
//!
//! A project with many series gets a position of its own, which moves in the pauses of the
//! others. It joins them again when it has caught up.

use super::target::{Target, Wanted};
use super::window::Window;
use super::{loki, remote_write};
use crate::{outbound, recorder};
use fleet::forwarding::{Progress, Trouble};
use fleet::{Fleet, FleetError, Node, NodeProcess, Work, now_ms};
use kernel::file::{self, Unsynced};
use observe::Host;
use observe::logs::{self, Search};
use observe::metrics::QueryError;
use observe::metrics::names::{PROJECT_ID, RESERVED_METRICS};
use observe::select::Origin;
use observe::selector::{Operator, Selector};
use observe::series::{Millis, NAME};
use promql::Selection;
use secrets::{Record, Secrets};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

const VERSION: u32 = 1;
/// A sample is in the store at most this long and one interval after its time. A scrape may take
/// 10 seconds, a route's first zero is one interval old, and a series ends after 16 silent seconds.
const SETTLE_MS: Millis = 17_000;
/// The longest time whose samples are read at once. A busy host gets a shorter one.
const WINDOW_MS_MAX: Millis = 600_000;
/// The pause of a sender that has sent everything, unless samples are taken more rarely.
const PAUSE: Duration = Duration::from_secs(1);
/// The longest pause between two attempts.
const RETRY_MAX: Duration = Duration::from_secs(30);
/// Maximum duration of one request. It is Prometheus's default.
const REQUEST_WITHIN: Duration = Duration::from_secs(30);
/// A cursor that moves over lines that are not sent is saved this often.
const SAVE_EVERY_MS: Millis = 60_000;
/// The time that separate projects get for each [`WINDOW_MS_MAX`] of a backlog.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(30);
/// The id under which the programs and rules outside projects count as one more project. A rule can
/// copy the labels of any program.
const OUTSIDE: &str = "";
/// A project that is this far behind the others is reported.
const BEHIND_MS: Millis = 60_000;
/// The time in which the mesh notices a dead sender, or a new one begins to store its series.
const HANDOVER_MS: Millis = 60_000;

/// The content of a cursor's file.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Cursor {
    v: u32,
    /// The position of everything except `projects`.
    #[serde(flatten)]
    shared: Position,
    /// The ids and positions of the projects that are sent apart. They take turns from the front.
    #[serde(default)]
    projects: VecDeque<(String, Position)>,
    logs: Option<logs::Cursor>,
    /// This node sends the series of the mesh up to this time.
    #[serde(default)]
    copies_until: Millis,
}

/// The progress with some series.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Position {
    /// The target has all data up to this time.
    sent_until: Millis,
    /// The end of the samples that are being sent. After a restart, exactly these are sent again:
    /// Prometheus refuses a whole request if it has seen some of its samples.
    sending_until: Option<Millis>,
    /// The length of the next window, if a longer one was too large.
    #[serde(skip)]
    window_ms: Option<Millis>,
    /// The time since which another node has sent the series of the mesh.
    skipped_since: Option<Millis>,
}

impl Position {
    /// Returns the time after which the next window has the series of the mesh, if it has them.
    /// It reaches back to cover the samples that the previous sender may have left.
    fn copies_after(&self, copies_until: Millis, interval: Millis) -> Option<Millis> {
        let earliest = self.sent_until - HANDOVER_MS - 2 * interval;
        let after = self.skipped_since.map_or(self.sent_until, |since| since.clamp(earliest, self.sent_until));
        (self.sent_until < copies_until).then_some(after)
    }
}

/// The position that the next window moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    Shared,
    /// The first of [`Cursor::projects`].
    Project,
}

impl Cursor {
    fn at(sent_until: Millis) -> Self {
        Self {
            v: VERSION,
            shared: Position { sent_until, ..Position::default() },
            projects: VecDeque::new(),
            logs: None,
            copies_until: 0,
        }
    }

    fn position(&mut self, turn: Turn) -> &mut Position {
        match turn {
            Turn::Shared => &mut self.shared,
            Turn::Project => &mut self.projects[0].1,
        }
    }

    /// Limits `selector` to the series of `turn`. No series matches two of the results.
    fn selectors(&self, turn: Turn, selector: &Selector) -> Result<Vec<Selector>, FleetError> {
        let ids = Vec::from_iter(self.projects.iter().map(|(id, _)| id.as_str()));
        let of = |id| selector.clone().with(PROJECT_ID, id);
        let of_others = || selector.clone().and(PROJECT_ID, Operator::NotMatches, &ids.join("|"));
        let reserved = RESERVED_METRICS.map(|start| format!("{start}.*")).join("|");
        let all = match turn {
            Turn::Project if ids[0] == OUTSIDE => vec![of(OUTSIDE).and(NAME, Operator::NotMatches, &reserved)],
            Turn::Project => vec![Ok(of(ids[0]))],
            Turn::Shared if ids.is_empty() => vec![Ok(selector.clone())],
            Turn::Shared if ids.contains(&OUTSIDE) => {
                vec![of_others(), of(OUTSIDE).and(NAME, Operator::Matches, &reserved)]
            }
            Turn::Shared => vec![of_others()],
        };
        all.into_iter().collect::<Result<_, _>>().map_err(FleetError::failed)
    }

    /// Gives each project a position of its own. Returns false if all had one already.
    fn separate(&mut self, ids: impl IntoIterator<Item = String>) -> bool {
        let before = self.projects.len();
        for id in ids {
            if self.projects.iter().all(|(known, _)| *known != id) {
                self.projects.push_back((id, Position { sending_until: None, window_ms: None, ..self.shared }));
            }
        }
        self.projects.len() > before
    }

    /// Returns the time up to which the target has the data of all projects.
    fn earliest(&self) -> Millis {
        self.projects.iter().map(|(_, own)| own.sent_until).fold(self.shared.sent_until, Millis::min)
    }
}

/// The meaning of an answer's status.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Accepted,
    Retry,
    Refused,
}

struct Sender<'a> {
    fleet: &'a Fleet,
    process: &'a NodeProcess,
    name: &'a str,
    server: &'a alerts::notify::Target,
    client: outbound::Client<'a>,
    tenant: Option<String>,
    path: PathBuf,
    cursor: Cursor,
}

/// Sends until the future is dropped. After a local failure it starts again from the cursor's file.
pub(super) async fn run(fleet: Fleet, secrets: Secrets, name: String, record: Record) {
    let Some(process) = fleet.process() else { return };
    loop {
        let Err(error) = attempt(&fleet, process, &secrets, &name, &record).await;
        back_off(process, &name, Trouble::new("the node fails to prepare the data", error.message)).await;
    }
}

/// Returns the file of the cursor for `record`. Its id comes from a peer, so it is hashed.
pub(super) fn path(host: &Host, record: &Record) -> PathBuf {
    let hash = blake3::hash(record.id.as_bytes()).to_hex();
    host.engine().observe_folder().join(format!("forward/{}.json", &hash[..16]))
}

async fn attempt(
    fleet: &Fleet,
    process: &NodeProcess,
    secrets: &Secrets,
    name: &str,
    record: &Record,
) -> Result<Infallible, FleetError> {
    let target = Target::load(secrets, record).await.map_err(FleetError::failed)?;
    let server = target.access.target().map_err(FleetError::failed)?;
    let client = outbound::Client::new(&server).await.map_err(FleetError::failed)?;
    let path = path(fleet.host()?, record);
    let file = path.clone();
    let prepare = move |_: &Host| {
        let bytes = file::absent(std::fs::read(&file)).map_err(|error| failed("read", &file, &error))?;
        Ok((target.wanted().map_err(FleetError::failed)?, target.tenant, bytes))
    };
    let (wanted, tenant, bytes) = fleet.blocking(Work::Forward, prepare).await?;
    let cursor = match bytes.map(|bytes| serde_json::from_slice::<Cursor>(&bytes)) {
        None => Cursor::at(Millis::try_from(record.updated_ms).unwrap_or(Millis::MAX)),
        Some(Ok(cursor)) if cursor.v == VERSION => cursor,
        Some(_) => {
            let trouble = Trouble::new("the cursor is unreadable", path.display());
            process.forwarded.update(name, |progress| progress.lose(trouble, now_ms()));
            Cursor::at(now_ms())
        }
    };
    let mut sender = Sender { fleet, process, name, server: &server, client, tenant, path, cursor };
    sender.cursor.shared.sent_until = sender.cursor.shared.sent_until.clamp(0, now_ms());
    sender.save().await?;
    let Node { id, name, .. } = fleet.me().await?;
    match wanted {
        Wanted::Series(selector) => sender.samples(Origin { name, id, ..Origin::default() }, selector).await,
        Wanted::Lines(search) => sender.lines(name, *search).await,
    }
}

impl Sender<'_> {
    async fn samples(&mut self, origin: Origin, selector: Selector) -> Result<Infallible, FleetError> {
        let settings = self.fleet.blocking(Work::Read, |host| Ok(host.engine().observe_settings()?)).await?;
        let interval = settings.interval_ms.cast_signed();
        let pause = Duration::from_millis(settings.interval_ms).clamp(PAUSE, RETRY_MAX);
        loop {
            let settled = now_ms() - SETTLE_MS - interval;
            let start = self.cursor.shared.sent_until;
            self.advance(Turn::Shared, &origin, &selector, interval, settled).await?;
            let end = self.cursor.shared.sent_until;
            let is_current = end >= settled;
            // After an outage the projects must keep up, because Prometheus refuses old samples.
            if !is_current && end / WINDOW_MS_MAX == start / WINDOW_MS_MAX {
                continue;
            }
            let due = Instant::now() + if is_current { pause } else { CATCH_UP_WITHIN };
            while !self.cursor.projects.is_empty() && Instant::now() < due {
                self.advance(Turn::Project, &origin, &selector, interval, end).await?;
                let behind = self.cursor.projects.pop_front().filter(|(_, own)| own.sent_until < end);
                self.cursor.projects.extend(behind);
            }
            if is_current {
                self.cursor.shared.window_ms = None;
                tokio::time::sleep_until(due).await;
            }
        }
    }

    /// Sends the next window of `turn` before `end`, or prepares for a smaller one.
    async fn advance(
        &mut self,
        turn: Turn,
        origin: &Origin,
        selector: &Selector,
        interval: Millis,
        end: Millis,
    ) -> Result<(), FleetError> {
        let position = self.cursor.position(turn);
        // A position in the future is left from before the clock was set back.
        let after = position.sent_until.min(now_ms());
        position.sent_until = after;
        let resumed = position.sending_until.take().filter(|until| *until <= end);
        let until = resumed.unwrap_or_else(|| end.min(after + position.window_ms.unwrap_or(WINDOW_MS_MAX)));
        if until <= after {
            return Ok(());
        }
        if self.process.handle.query(|core, _| recorder::sends_copies(core)).await == Some(true) {
            self.cursor.copies_until = now_ms() + HANDOVER_MS + interval;
        }
        let copies_until = self.cursor.copies_until;
        let copies_after = self.cursor.position(turn).copies_after(copies_until, interval);
        // The mark of a series' end is derived from the sample one interval before it.
        let since = after - 2 * interval;
        let selectors = self.cursor.selectors(turn, selector)?.into_iter();
        let mut selections = Vec::from_iter(selectors.map(|selector| Selection { selector, since, until }));
        if let Some(earlier) = copies_after.filter(|earlier| *earlier < since) {
            let of_mesh = selector.clone().with("instance", "").and(NAME, Operator::Matches, "shoal_.+");
            let selectors = self.cursor.selectors(turn, &of_mesh.map_err(FleetError::failed)?)?;
            selections.extend(selectors.into_iter().map(|selector| Selection { selector, since: earlier, until }));
        }
        let origin = origin.clone();
        let read = move |host: &Host| Ok(Window::read(host, &origin, &selections, after, copies_after));
        match self.fleet.blocking(Work::Forward, read).await? {
            Err(QueryError::Limit { .. }) => self.shrink(turn, until - after, interval, end),
            window => {
                self.send(turn, window?, until).await?;
                let skipped = &mut self.cursor.position(turn).skipped_since;
                *skipped = skipped.or(Some(after)).filter(|_| copies_after.is_none());
            }
        }
        Ok(())
    }

    /// Makes the next window smaller than one of `length` that was too large, or else skips it.
    fn shrink(&mut self, turn: Turn, length: Millis, interval: Millis, end: Millis) {
        if turn == Turn::Shared && self.cursor.separate([OUTSIDE.to_owned()]) {
            return;
        }
        let directory = self.fleet.identity().directory();
        let projects = directory.projects.values().map(|project| project.id.clone());
        if length > interval {
            self.cursor.position(turn).window_ms = Some(interval.max(length / 2));
        } else if turn == Turn::Shared && self.cursor.separate(projects) {
            self.cursor.shared.window_ms = None;
        } else {
            // Finding each interval of a project that is too large would take longer than it lasts.
            let (cause, skipped) = match turn {
                Turn::Shared => ("the host has too many series; --filter can skip some".to_owned(), length),
                Turn::Project => (self.describe(&self.cursor.projects[0].0, "has too many series"), WINDOW_MS_MAX),
            };
            self.report(|progress| progress.lose(Trouble::new(&cause, ""), now_ms()));
            let position = self.cursor.position(turn);
            position.sent_until = end.min(position.sent_until + skipped);
        }
    }

    async fn send(&mut self, turn: Turn, window: Window, until: Millis) -> Result<(), FleetError> {
        let Window { own, shared, warning, omitted } = window;
        self.cursor.separate(omitted);
        if let Some(warning) = warning {
            self.report(|progress| progress.lose(Trouble::new("some samples could not be read", warning), now_ms()));
        }
        if own.is_empty() && shared.is_empty() {
            self.cursor.position(turn).sent_until = until;
            self.advanced();
            return Ok(());
        }
        self.cursor.position(turn).sending_until = Some(until);
        self.save().await?;
        for body in own {
            self.deliver(remote_write::HEADERS, body, None).await;
        }
        for body in shared {
            self.deliver(remote_write::HEADERS, body, Some(400)).await;
        }
        let position = self.cursor.position(turn);
        position.sending_until = None;
        position.sent_until = until;
        self.save().await?;
        self.advanced();
        Ok(())
    }

    /// Returns a message about the `trouble` of the project `id`, with the way to leave it out.
    fn describe(&self, id: &str, trouble: &str) -> String {
        if id == OUTSIDE {
            return format!("a rule or a program outside projects {trouble}; --filter can skip its metrics");
        }
        let directory = self.fleet.identity().directory();
        let project = directory.projects.iter().find(|(_, project)| project.id == id);
        let project = project.map_or_else(|| "a removed project".to_owned(), |(name, _)| format!("the project {name}"));
        format!("{project} {trouble}; --filter '{{__name__!=\"\",{PROJECT_ID}!=\"{id}\"}}' skips it")
    }

    async fn lines(&mut self, node: String, search: Search) -> Result<Infallible, FleetError> {
        let mut saved_at = 0;
        loop {
            let began = now_ms();
            let read = {
                let node = node.clone();
                let search = search.clone();
                let from = self.cursor.logs.clone();
                move |host: &Host| {
                    let (mut batch, has_more) =
                        host.export_logs(&node, &search, from.as_ref()).map_err(FleetError::failed)?;
                    let body = (!batch.lines.is_empty()).then(|| loki::request(&batch.lines));
                    Ok((body, batch.cursors.remove(&node), batch.warnings, has_more))
                }
            };
            let (body, next, warnings, has_more) = self.fleet.blocking(Work::Forward, read).await?;
            let is_due = body.is_some() || (began - saved_at).abs() >= SAVE_EVERY_MS;
            if let Some(body) = body {
                self.deliver(loki::HEADERS, body, None).await;
            }
            if let Some(warning) = warnings.first() {
                self.report(|progress| progress.lose(Trouble::new("some lines could not be read", warning), began));
            }
            self.cursor.logs = next;
            self.cursor.shared.sent_until = if has_more { self.cursor.shared.sent_until } else { began };
            if is_due {
                self.save().await?;
                saved_at = began;
            }
            self.advanced();
            if !has_more {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    /// Repeats a request until the target accepts or refuses it. The status `harmless` is no loss.
    async fn deliver(&self, headers: &[(&str, &str)], body: Vec<u8>, harmless: Option<u16>) {
        let tenant = self.tenant.as_deref().map(|tenant| ("x-scope-orgid", tenant));
        let headers: Vec<_> = headers.iter().copied().chain(tenant).collect();
        loop {
            let posting = self.client.post(self.server.url.clone(), &headers, body.clone());
            let trouble = |cause: &str, detail: &str| Trouble::new(cause, outbound::scrub(self.server, detail));
            let trouble = match tokio::time::timeout(REQUEST_WITHIN, posting).await {
                Ok(Ok((status, text))) => {
                    let trouble = trouble(&format!("the target answers {status}"), &text);
                    match verdict(status.as_u16()) {
                        Verdict::Retry => trouble,
                        Verdict::Refused if harmless != Some(status.as_u16()) => {
                            return self.report(|progress| progress.lose(trouble, now_ms()));
                        }
                        Verdict::Accepted => return self.report(|progress| progress.has_delivered = true),
                        Verdict::Refused => return,
                    }
                }
                Ok(Err(error)) => trouble("the target does not answer", &error.to_string()),
                Err(_) => trouble("the target does not answer", "the request timed out"),
            };
            back_off(self.process, self.name, trouble).await;
        }
    }

    async fn save(&self) -> Result<(), FleetError> {
        self.report(|progress| progress.sent_until = Some(self.cursor.earliest()));
        let path = self.path.clone();
        let bytes = serde_json::to_vec(&self.cursor).expect("the value serializes to JSON");
        let write = move |_: &Host| {
            let folder = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path.with_file_name(""));
            let written = folder.and_then(|()| file::replace_unsynced(&path, &bytes, Unsynced::OldSuffices));
            written.map_err(|error| failed("write", &path, &error))
        };
        self.fleet.blocking(Work::Forward, write).await
    }

    /// Reports a round that has ended.
    fn advanced(&self) {
        let Cursor { shared, projects, .. } = &self.cursor;
        let behind = projects.iter().filter(|(_, own)| own.sent_until < shared.sent_until - BEHIND_MS);
        let last = behind.min_by_key(|(_, own)| own.sent_until);
        let backlog = last.map(|(id, _)| self.describe(id, "has many series, and is sent last"));
        self.report(|progress| {
            progress.sent_until = Some(self.cursor.earliest());
            progress.backlog = backlog;
            progress.recover();
        });
    }

    fn report(&self, change: impl FnOnce(&mut Progress)) {
        self.process.forwarded.update(self.name, change);
    }
}

/// Reports a failure, and waits for a time that doubles with each failure in a row.
async fn back_off(process: &NodeProcess, name: &str, trouble: Trouble) {
    let mut failures = 1;
    process.forwarded.update(name, |progress| failures = progress.fail(trouble));
    tokio::time::sleep(pause_after(failures)).await;
}

fn pause_after(failures: u32) -> Duration {
    text::backoff::doubled(PAUSE, failures.saturating_sub(1), RETRY_MAX)
}

/// Only an answer that objects to the data drops a request. Others are repeated, so that nothing is
/// lost while the URL or the password is wrong.
fn verdict(status: u16) -> Verdict {
    match status {
        200..=299 => Verdict::Accepted,
        400 | 409 | 413 | 422 => Verdict::Refused,
        _ => Verdict::Retry,
    }
}

fn failed(verb: &str, path: &Path, error: &io::Error) -> FleetError {
    FleetError::failed(format!("failed to {verb} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_drops_a_request_and_retries_slow_down() {
        assert_eq!([204, 400, 413].map(verdict), [Verdict::Accepted, Verdict::Refused, Verdict::Refused]);
        assert!([307, 401, 403, 404, 429, 500, 503].into_iter().all(|status| verdict(status) == Verdict::Retry));
        assert_eq!([1, 2, 5, 6, u32::MAX].map(|failures| pause_after(failures).as_secs()), [1, 2, 16, 30, 30]);
    }

    #[test]
    fn a_separate_project_keeps_its_position_across_a_restart() {
        let mut cursor: Cursor = serde_json::from_str(r#"{"v":1,"sent_until":5,"sending_until":9}"#).unwrap();
        assert!(cursor.separate(["a".to_owned()]));
        cursor.shared.sent_until = 9;
        assert!(!cursor.separate(["a".to_owned()]));
        let cursor: Cursor = serde_json::from_value(serde_json::json!(cursor)).unwrap();
        assert_eq!(cursor.earliest(), 5);
        let selects = |turn| {
            ["", "a", "b"].map(|id| cursor.selectors(turn, &Selector::default()).unwrap()[0].allows(PROJECT_ID, id))
        };
        assert_eq!([Turn::Shared, Turn::Project].map(selects), [[true, false, true], [false, true, false]]);
    }

    #[test]
    fn a_new_sender_of_the_mesh_reaches_back_and_the_old_one_finishes() {
        let after = |skipped_since, until| {
            Position { sent_until: 100_000, skipped_since, ..Position::default() }.copies_after(until, 1_000)
        };
        assert_eq!(
            [Some(0), Some(90_000), None].map(|since| after(since, 100_001)),
            [38_000, 90_000, 100_000].map(Some)
        );
        assert_eq!(after(None, 100_000), None);
    }
}
