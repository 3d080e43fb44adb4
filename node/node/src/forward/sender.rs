//! Sends this node's samples or log lines to one target, and keeps the cursor.

use super::target::{Target, Wanted};
use super::window::Window;
use super::{loki, remote_write};
use crate::fleet::forwarding::{Progress, Trouble};
use crate::fleet::{Fleet, FleetError, Node, NodeProcess, Work, now_ms};
use crate::secrets::{Record, Secrets};
use crate::{outbound, recorder};
use kernel::file::{self, Unsynced};
use observe::Host;
use observe::logs::{self, Search};
use observe::metrics::QueryError;
use observe::select::Origin;
use observe::selector::Selector;
use observe::series::Millis;
use promql::Selection;
use serde::{Deserialize, Serialize};
use std::convert::Infallible;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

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

/// The content of a cursor's file.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Cursor {
    v: u32,
    /// The target has all data up to this time.
    sent_until: Millis,
    /// The end of the samples that are being sent. After a restart, exactly these are sent again:
    /// Prometheus refuses a whole request if it has seen some of its samples.
    sending_until: Option<Millis>,
    logs: Option<logs::Cursor>,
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
pub(super) async fn run(fleet: &Fleet, process: &NodeProcess, secrets: &Secrets, name: String, record: Record) {
    loop {
        let Err(error) = attempt(fleet, process, secrets, &name, &record).await;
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
    let start = |sent_until| Cursor { v: VERSION, sent_until, sending_until: None, logs: None };
    let cursor = match bytes.map(|bytes| serde_json::from_slice::<Cursor>(&bytes)) {
        None => start(Millis::try_from(record.updated_ms).unwrap_or(Millis::MAX)),
        Some(Ok(cursor)) if cursor.v == VERSION => cursor,
        Some(_) => {
            let trouble = Trouble::new("the cursor is unreadable", path.display());
            process.forwarded.update(name, |progress| progress.lose(trouble, now_ms()));
            start(now_ms())
        }
    };
    let mut sender = Sender { fleet, process, name, server: &server, client, tenant, path, cursor };
    sender.cursor.sent_until = sender.cursor.sent_until.clamp(0, now_ms());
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
        let mut length = WINDOW_MS_MAX;
        loop {
            // A cursor in the future is left from before the clock was set back.
            let after = self.cursor.sent_until.min(now_ms());
            self.cursor.sent_until = after;
            let settled = now_ms() - SETTLE_MS - interval;
            let resumed = self.cursor.sending_until.take().filter(|until| *until <= settled);
            let until = resumed.unwrap_or_else(|| settled.min(after + length));
            if until > after {
                let sends_copies =
                    self.process.handle.query(|core, _| recorder::sends_copies(core)).await == Some(true);
                // The mark of a series' end is derived from the sample one interval before it.
                let since = after - 2 * interval;
                let is_shortest = until - after <= interval;
                let selector = selector.clone();
                let origin = origin.clone();
                let directory = self.fleet.identity().directory();
                let read = move |host: &Host| {
                    let read = |selector| {
                        Window::read(host, &origin, Selection { selector, since, until }, after, sends_copies)
                    };
                    Ok(match read(selector.clone()) {
                        Err(QueryError::Limit { .. }) if is_shortest => {
                            let projects = directory.projects.iter().map(|(name, own)| (name.clone(), own.id.clone()));
                            Window::read_in_parts(&selector, &Vec::from_iter(projects), read)
                        }
                        window => window,
                    })
                };
                match self.fleet.blocking(Work::Forward, read).await? {
                    Err(QueryError::Limit { .. }) if !is_shortest => length = interval.max((until - after) / 2),
                    window => self.send(window?, until).await?,
                }
            }
            if self.cursor.sent_until >= settled {
                length = WINDOW_MS_MAX;
                tokio::time::sleep(Duration::from_millis(settings.interval_ms).clamp(PAUSE, RETRY_MAX)).await;
            }
        }
    }

    async fn send(&mut self, Window { own, shared, warning }: Window, until: Millis) -> Result<(), FleetError> {
        if let Some(warning) = warning {
            self.report(|progress| progress.lose(Trouble::new("some samples could not be read", warning), now_ms()));
        }
        if own.is_empty() && shared.is_empty() {
            self.cursor.sent_until = until;
            self.advanced();
            return Ok(());
        }
        self.cursor.sending_until = Some(until);
        self.save().await?;
        for body in own {
            self.deliver(remote_write::HEADERS, body, None).await;
        }
        for body in shared {
            self.deliver(remote_write::HEADERS, body, Some(400)).await;
        }
        self.cursor.sending_until = None;
        self.cursor.sent_until = until;
        self.save().await?;
        self.advanced();
        Ok(())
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
            self.cursor.sent_until = if has_more { self.cursor.sent_until } else { began };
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
        self.report(|progress| progress.sent_until = Some(self.cursor.sent_until));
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
        self.report(|progress| {
            progress.sent_until = Some(self.cursor.sent_until);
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
    PAUSE.saturating_mul(2u32.saturating_pow(failures.saturating_sub(1))).min(RETRY_MAX)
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
}
