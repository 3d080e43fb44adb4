//! Stores the lines that no container writes: the requests of routes and GELF messages.
//!
//! Each route and each sender has a log of its own. Its name has a slash and its ID is short, so it
//! cannot be taken for a container.

use crate::Host;
use container::overlay::PROJECT_ID_LABEL;
use engine::host::log::ExternalLog;
use engine::log::{Entry, Stream};
use engine::observe::{DESCRIPTION_VERSION, Description, Setup};
use std::collections::BTreeMap;
use std::io;
use telemetry::line::Source;
use text::time::Nanos;

/// The length of the ID of such a log. A container's ID has 64 digits.
pub(super) const ID_DIGITS: usize = 16;
/// Maximum number of GELF senders that have a log of their own. Each keeps a file of up to 2 MiB
/// outside the archive's budget.
const SENDERS_MAX: usize = 128;
/// The name of the log of all further senders.
const OTHER_SENDERS: &str = "gelf/other";
/// The list of known logs is renewed this often, so that a silent sender gives up its place.
const RENEW_EVERY: Nanos = 3_600_000_000_000;

/// The log that a line belongs to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    name: String,
    service: String,
    project_id: String,
}

impl Address {
    /// Returns the log of the requests that `route` has sent to `service`. Both may be empty.
    pub fn route(route: &str, service: &str) -> Self {
        Self {
            name: format!("route/{}", if route.is_empty() { "none" } else { route }),
            service: service.to_owned(),
            project_id: String::new(),
        }
    }

    /// Returns the separate log for the time in which the project with this id owns the service.
    #[must_use]
    pub fn in_project(self, id: &str) -> Self {
        Self { project_id: id.to_owned(), ..self }
    }

    /// Returns the log of a GELF sender.
    pub(super) fn gelf(sender: &str) -> Self {
        Self { name: format!("gelf/{sender}"), service: String::new(), project_id: String::new() }
    }

    /// Returns the name under which searches show the log.
    pub fn name(&self) -> &str {
        &self.name
    }

    fn is_gelf(&self) -> bool {
        Source::of(&self.name) == Source::Gelf
    }

    /// The zeros keep the ID apart from the abbreviated IDs of containers. A sender can provoke a
    /// collision only with another sender, whose name it could as well claim.
    fn id(&self) -> String {
        let bytes = self.name.bytes().chain([0]).chain(self.service.bytes()).chain(self.project_id.bytes());
        let hash =
            bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
        format!("00000{:x}{:010x}", u8::from(self.is_gelf()), (hash ^ (hash >> 40)) & 0xff_ffff_ffff)
    }
}

/// A line for the log at `address`, without a line ending.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub address: Address,
    pub stream: Stream,
    pub time: Nanos,
    pub text: String,
}

/// Writes [`Record`]s to their logs.
#[derive(Debug, Default)]
pub struct Writer {
    setup: Option<Setup>,
    /// The logs that have been written since `renewed`.
    logs: BTreeMap<Address, ExternalLog>,
    /// The names of the GELF senders that have an open file.
    senders: Vec<String>,
    renewed: Option<Nanos>,
}

impl Writer {
    /// Appends the records. Those of one log keep their order.
    ///
    /// # Errors
    /// The first failure to write a log. `Unsupported` means that the settings turn recording off.
    pub fn write(&mut self, host: &Host, records: Vec<Record>, now: Nanos) -> io::Result<()> {
        if self.renewed.is_none_or(|renewed| now.abs_diff(renewed) >= RENEW_EVERY) {
            let open = host.engine().rotated_logs().into_iter().filter(|kept| kept.current_file().is_some());
            let senders = open.map(|kept| kept.description.name).filter(|name| Source::of(name) == Source::Gelf);
            let setup = host.engine().observe_setup();
            *self = Self { setup, logs: BTreeMap::new(), senders: senders.collect(), renewed: Some(now) };
        }
        let off = || io::Error::new(io::ErrorKind::Unsupported, "[observe] in config.toml is invalid or not enabled");
        let setup = self.setup.clone().ok_or_else(off)?;
        let mut by_log: BTreeMap<Address, Vec<Entry>> = BTreeMap::new();
        for Record { address, stream, time, text } in records {
            let entry = Entry { stream, time, text: (text + "\n").into_bytes(), after_gap: false };
            by_log.entry(self.admit(address)).or_default().push(entry);
        }
        let mut result = Ok(());
        for (address, entries) in by_log {
            let log = self.logs.entry(address).or_insert_with_key(|address| open(&setup, address));
            let appended = log.append(&entries);
            result = result.and(appended);
        }
        result
    }

    fn admit(&mut self, address: Address) -> Address {
        if address.is_gelf() && !self.senders.contains(&address.name) {
            if self.senders.len() >= SENDERS_MAX {
                return Address { name: OTHER_SENDERS.to_owned(), ..address };
            }
            self.senders.push(address.name.clone());
        }
        address
    }
}

fn open(setup: &Setup, address: &Address) -> ExternalLog {
    let labels = [("shoal.service", &address.service), (PROJECT_ID_LABEL, &address.project_id)];
    let labels = labels.into_iter().filter(|(_, value)| !value.is_empty());
    let description = Description {
        version: DESCRIPTION_VERSION,
        id: address.id(),
        name: address.name.clone(),
        labels: labels.map(|(key, value)| (key.to_owned(), value.clone())).collect(),
        log_driver: "json-file".to_owned(),
        ..Description::default()
    };
    ExternalLog::new(setup.clone(), description)
}
