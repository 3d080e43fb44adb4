//! The node's event journal. It records scheduling decisions, service updates, and changes to
//! members, volumes and network connectivity.
//!
//! [`note`] and [`fault`] emit tracing events, which [`Journal::layer`] stores as numbered entries.
//! A watcher can resume from an entry's id (`Last-Event-ID`), even after the node restarts.
//!
//! Recent entries are kept in memory. A thread also appends them to `journal.jsonl` in the node's
//! directory, one JSON object per line (format 1). Write errors are ignored.

pub mod spool;

use super::clock::Clock;
use access::directory::Directory;
use serde_json::{Map, Value};
use spool::{BoundedFile, Spool};
use std::collections::VecDeque;
use std::fmt;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::{Notify, watch};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

/// Number of entries kept in memory: about seven minutes at ten entries per second.
const ENTRIES_MAX: usize = 4_096;
/// Size at which the file is rotated. One file holds more than [`ENTRIES_MAX`] typical entries.
const FILE_BYTES_MAX: u64 = 2 << 20;
/// Maximum length of a journal message. Longer messages are truncated, because engine errors can
/// include arbitrarily long program output.
pub const MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Name of the journal file in the node's data directory.
const FILE: &str = "journal.jsonl";
/// Format version of a line in the file.
const VERSION: u64 = 1;
/// The tracing target of journal events.
const TARGET: &str = "node::event";

/// The object that a journal event is about. The variant determines the name of the log field: for
/// example, `Service` is logged as `service=web`.
#[derive(Debug, Clone, Copy)]
pub enum Subject<'a> {
    /// A service, by its name and, if known, the hash of its current container template.
    Service(&'a str, Option<&'a str>),
    /// An instance of a service, by its id.
    Instance(&'a str),
    /// A node, by its id.
    Node(&'a str),
    Volume(&'a str),
    /// An image mirroring rule, by its name.
    Mirror(&'a str),
    /// A TLS certificate, by its name.
    Certificate(&'a str),
}

/// Writes an event into the log and the journal.
macro_rules! write_event {
    ($level:expr, $kind:expr, $subject:expr, $message:expr) => {{
        let subject = $subject;
        let only = |is: bool, name| is.then_some(name);
        let (name, revision) = match subject {
            Subject::Service(name, revision) => (name, revision),
            Subject::Instance(name)
            | Subject::Node(name)
            | Subject::Volume(name)
            | Subject::Mirror(name)
            | Subject::Certificate(name) => (name, None),
        };
        tracing::event!(
            target: TARGET,
            $level,
            kind = $kind,
            service = only(matches!(subject, Subject::Service(..)), name),
            revision,
            instance = only(matches!(subject, Subject::Instance(_)), name),
            node = only(matches!(subject, Subject::Node(_)), name),
            volume = only(matches!(subject, Subject::Volume(_)), name),
            mirror = only(matches!(subject, Subject::Mirror(_)), name),
            certificate = only(matches!(subject, Subject::Certificate(_)), name),
            "{}",
            $message
        );
    }};
}

/// Records an informational event.
pub fn note(kind: &str, subject: Subject<'_>, message: &str) {
    write_event!(tracing::Level::INFO, kind, subject, message);
}

/// Records a failure that an operator should know of.
pub fn fault(kind: &str, subject: Subject<'_>, message: &str) {
    write_event!(tracing::Level::WARN, kind, subject, message);
}

/// A journal entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The entry's sequence number within this process.
    pub serial: u64,
    /// The event id sent to clients, in the form `START-SEQUENCE`. `START` is the start time of the
    /// node process that wrote the entry.
    pub id: String,
    /// The name of the event.
    pub kind: String,
    /// The event as JSON.
    pub data: String,
    /// The id of the project that owned the event's service or volumes at that time.
    pub project_id: Option<String>,
}

impl Entry {
    /// Returns true if the entry is of one of the projects with these ids. `None` admits any entry.
    pub fn is_visible_in(&self, projects: Option<&[String]>) -> bool {
        projects.is_none_or(|own| self.project_id.as_ref().is_some_and(|id| own.contains(id)))
    }
}

/// The recent events of this node.
#[derive(Debug)]
pub struct Journal {
    clock: Clock,
    boot: u64,
    state: Mutex<State>,
    changed: Notify,
    /// The writer of the journal file, or `None` for an in-memory journal.
    file: Option<Spool>,
    directory: OnceLock<watch::Receiver<Arc<Directory>>>,
}

#[derive(Debug)]
struct State {
    /// The number of the next entry; the first is 1.
    next: u64,
    entries: VecDeque<Entry>,
}

impl Journal {
    /// Creates an empty in-memory journal.
    #[must_use]
    pub fn new(clock: Clock) -> Self {
        let state = State { next: 1, entries: VecDeque::new() };
        Self {
            clock,
            boot: clock.now(),
            state: Mutex::new(state),
            changed: Notify::new(),
            file: None,
            directory: OnceLock::new(),
        }
    }

    /// Opens the journal in the node's directory and loads its recent entries. I/O errors are
    /// ignored.
    #[must_use]
    pub fn open(clock: Clock, folder: &Path) -> Self {
        let path = folder.join(FILE);
        let mut entries = VecDeque::new();
        for file in [BoundedFile::former(&path), path.clone()] {
            let text = std::fs::read(file).unwrap_or_default();
            for line in String::from_utf8_lossy(&text).lines() {
                if entries.len() == ENTRIES_MAX {
                    entries.pop_front();
                }
                entries.push_back(line.to_owned());
            }
        }
        let read = (1..).zip(entries.iter().filter_map(|line| parse(line)));
        let entries: VecDeque<Entry> = read.map(|(serial, entry)| Entry { serial, ..entry }).collect();
        let next = entries.len() as u64 + 1;
        let mut file = BoundedFile::new(&path, FILE_BYTES_MAX);
        // Write the journal file on a background thread. Ignore write errors such as a full disk,
        // because API clients are served the entries from memory.
        let file = Spool::start("journal", move |line, _| drop(file.write(line))).ok();
        Self { file, state: Mutex::new(State { next, entries }), ..Self::new(clock) }
    }

    /// Returns the tracing layer that stores events from [`note`] and [`fault`], regardless of the
    /// log level.
    pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(self: &Arc<Self>) -> impl Layer<S> + use<S> {
        let is_event = |metadata: &Metadata<'_>| metadata.target() == TARGET;
        Keeper(Arc::clone(self)).with_filter(filter_fn(is_event).with_max_level_hint(LevelFilter::INFO))
    }

    /// Makes all later entries store the id of their project.
    pub fn attribute_with(&self, directory: watch::Receiver<Arc<Directory>>) {
        self.directory.get_or_init(|| directory);
    }

    /// Returns the id of the project that owns all `names`, which commas separate.
    fn project_id(&self, names: &str) -> Option<String> {
        let directory = Arc::clone(&self.directory.get()?.borrow());
        let mut ids = names.split(',').map(|name| directory.owner(name.trim()).map(|(_, project)| &project.id));
        let first = ids.next()??;
        ids.all(|id| id == Some(first)).then(|| first.clone())
    }

    /// Adds an entry.
    fn push(&self, Read { kind, subject, of_type, message }: &Read) {
        let project_id = if matches!(of_type.as_str(), "service" | "volume") { self.project_id(subject) } else { None };
        let mut data = Map::new();
        data.insert("time_ms".to_owned(), self.clock.unix_ms().into());
        for (name, value) in [("kind", kind), ("subject", subject), ("type", of_type), ("message", message)] {
            data.insert(name.to_owned(), value.as_str().into());
        }
        let text = Value::Object(data.clone()).to_string();
        let mut state = self.state.lock().expect("the lock is not poisoned");
        let serial = state.next;
        state.next += 1;
        if state.entries.len() == ENTRIES_MAX {
            state.entries.pop_front();
        }
        let id = self.made(serial);
        if let Some(file) = &self.file {
            data.insert("v".to_owned(), VERSION.into());
            data.insert("id".to_owned(), id.clone().into());
            data.extend(project_id.clone().map(|id| ("project_id".to_owned(), Value::String(id))));
            // Queue the entry for the journal file while still holding the state lock, so that
            // entries reach the file in the order of their sequence numbers.
            file.line(Value::Object(data).to_string());
        }
        state.entries.push_back(Entry { serial, id, kind: kind.to_owned(), data: text, project_id });
        drop(state);
        self.changed.notify_waiters();
    }

    /// Waits briefly for queued entries to reach the file. Call this before exiting.
    pub fn flush(&self) {
        if let Some(file) = &self.file {
            file.flush();
        }
    }

    fn made(&self, serial: u64) -> String {
        format!("{}-{serial}", self.boot)
    }

    /// Returns the event id for a sequence number.
    #[must_use]
    pub fn id(&self, serial: u64) -> String {
        let state = self.state.lock().expect("the lock is not poisoned");
        let known = state.entries.binary_search_by_key(&serial, |entry| entry.serial);
        known.map_or_else(|_| self.made(serial), |at| state.entries[at].id.clone())
    }

    /// Returns the sequence number at which to resume after `last_id`, or `None` if entries since
    /// then are no longer available.
    #[must_use]
    pub fn after(&self, last_id: &str) -> Option<u64> {
        let state = self.state.lock().expect("the lock is not poisoned");
        if let Some(entry) = state.entries.iter().rev().find(|entry| entry.id == last_id) {
            return Some(entry.serial + 1);
        }
        // The last entry that the client saw is not in the journal. The client can still resume if
        // its next entry is the oldest one that we have, because it has then missed nothing. This
        // also covers a client that connected while the journal was empty.
        let (boot, serial) = last_id.split_once('-')?;
        let next = serial.parse::<u64>().ok()?.checked_add(1)?;
        let oldest = state.entries.front().map_or(state.next, |entry| entry.serial);
        (boot.parse() == Ok(self.boot) && next == oldest).then_some(next)
    }

    /// Returns the sequence number of the oldest available entry.
    #[must_use]
    pub fn oldest(&self) -> u64 {
        let state = self.state.lock().expect("the lock is not poisoned");
        state.entries.front().map_or(state.next, |entry| entry.serial)
    }

    /// Returns the number of the next entry.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.state.lock().expect("the lock is not poisoned").next
    }

    /// Returns the available entries from `serial` onwards.
    pub fn stored(&self, serial: u64) -> Vec<Entry> {
        let state = self.state.lock().expect("the lock is not poisoned");
        state.entries.iter().filter(|entry| entry.serial >= serial).cloned().collect()
    }

    /// Returns the entries from `serial` onwards, waiting until there is at least one. Entries that
    /// have been discarded are skipped. This method is cancel safe.
    pub async fn read(&self, serial: u64) -> Vec<Entry> {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            // Register for the notification before looking for new entries, so that an entry added
            // in between still wakes us.
            changed.as_mut().enable();
            let found = self.stored(serial);
            if !found.is_empty() {
                return found;
            }
            changed.await;
        }
    }
}

/// Parses one line of the journal file. Returns `None` if the line is corrupt or has a different
/// format version.
fn parse(line: &str) -> Option<Entry> {
    let mut data: Map<String, Value> = serde_json::from_str(line).ok()?;
    if data.remove("v")?.as_u64() != Some(VERSION) {
        return None;
    }
    let id = data.remove("id")?.as_str()?.to_owned();
    let kind = data.get("kind")?.as_str()?.to_owned();
    let project_id = data.remove("project_id").and_then(|id| id.as_str().map(str::to_owned));
    Some(Entry { serial: 0, id, kind, data: Value::Object(data).to_string(), project_id })
}

struct Keeper(Arc<Journal>);

impl<S: Subscriber> Layer<S> for Keeper {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut read = Read::default();
        event.record(&mut read);
        self.0.push(&read);
    }
}

/// The fields extracted from one tracing event, from which a journal entry is built.
#[derive(Default)]
struct Read {
    kind: String,
    subject: String,
    /// The type of the subject, such as `service`.
    of_type: String,
    message: String,
}

impl Visit for Read {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "kind" => value.clone_into(&mut self.kind),
            "revision" => {}
            name => (self.of_type, self.subject) = (name.to_owned(), value.to_owned()),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
            self.message.truncate(self.message.floor_char_boundary(MESSAGE_BYTES_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing_subscriber::layer::SubscriberExt as _;

    /// Runs `work` with a tracing subscriber that writes events to `journal`, as in a real node.
    fn record(journal: &Arc<Journal>, work: impl FnOnce()) {
        let log = tracing_subscriber::registry().with(journal.layer());
        tracing::subscriber::with_default(log, work);
        journal.flush();
    }

    #[test]
    fn watcher_resumes_only_from_retained_entries() {
        let journal = Arc::new(Journal::new(Clock::start()));
        assert_eq!(journal.after(&journal.id(0)), Some(1));
        record(&journal, || {
            for n in 0..ENTRIES_MAX + 10 {
                note("placed", Subject::Service("web", Some("5f")), &n.to_string());
            }
        });
        assert_eq!(journal.after(&journal.id(20)), Some(21));
        assert_eq!(journal.after(&journal.id(10)), Some(11));
        assert_eq!(journal.after(&journal.id(3)), None);
        assert_eq!(journal.oldest(), 11);
        assert_eq!(journal.after("1-20"), None);
        assert_eq!(journal.after("nonsense"), None);
    }

    #[tokio::test]
    async fn an_entry_keeps_the_id_that_its_project_had() {
        let folder = tempfile::tempdir().unwrap();
        let journal = Arc::new(Journal::open(Clock::start(), folder.path()));
        let mut directory = Directory::default();
        directory.projects.entry("shop".to_owned()).or_default().id.push_str("old");
        journal.attribute_with(watch::channel(Arc::new(directory)).1);
        record(&journal, || {
            note("volume", Subject::Volume("shop_a, shop_b"), "saved");
            note("volume", Subject::Volume("shop_a, bank_b"), "saved");
            note("member", Subject::Node("shop-1"), "alive");
        });
        drop(journal);
        let entries = Journal::open(Clock::start(), folder.path()).read(1).await;
        assert_eq!(Vec::from_iter(entries.iter().map(|entry| entry.project_id.as_deref())), [Some("old"), None, None]);
    }

    #[tokio::test]
    async fn watcher_resumes_after_a_node_restart() {
        let folder = tempfile::tempdir().unwrap();
        let start = || Arc::new(Journal::open(Clock::start(), folder.path()));
        let first = start();
        record(&first, || {
            note("placed", Subject::Service("web", Some("5f")), "on n1");
            fault("traffic", Subject::Node("a1"), "\"no\nroute\"");
        });
        let before = first.read(1).await;
        assert_eq!(before.len(), 2);
        assert!(before[1].data.contains(r#""message":"\"no\nroute\"","subject":"a1","time_ms":"#), "{before:?}");
        drop(first);
        std::thread::sleep(std::time::Duration::from_millis(2));
        // Append a line of an unknown version and a line truncated by a crash.
        let mut file = std::fs::File::options().append(true).open(folder.path().join(FILE)).unwrap();
        std::io::Write::write_all(&mut file, b"{\"v\":2,\"id\":\"1-1\",\"kind\":\"x\"}\n{\"v\":1,\"id\n").unwrap();
        let second = start();
        assert_eq!(second.read(1).await, before);
        assert_eq!(second.after(&before[1].id), Some(3));
        record(&second, || note("member", Subject::Node("a2"), "alive"));
        let after = second.read(3).await;
        assert_eq!((after.len(), after[0].kind.as_str()), (1, "member"));
        assert!(before.iter().all(|entry| entry.id != after[0].id));
    }
}
