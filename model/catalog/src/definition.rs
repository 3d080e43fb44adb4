//! The definitions of outside services and of the checks that a node runs for them.

use crate::Status;
use crate::registration::{RESERVED_META, Service};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use url::{Host, Url};

/// Maximum number of tags of a service. The document of each of its checks repeats them.
const TAGS_MAX: usize = 256;

/// The interval of a check that names none.
pub const INTERVAL_MS: u64 = 10_000;
/// The timeout of a check that names none.
pub const TIMEOUT_MS: u64 = 10_000;
/// The longest id, name or address. An id is part of a row's key, which has 512 bytes.
const NAME_BYTES_MAX: usize = 255;
/// The longest id of a check, which may contain that of its service.
const CHECK_ID_BYTES_MAX: usize = 300;
/// Consul's limits for metadata.
const META_PAIRS_MAX: usize = 64;
const META_KEY_BYTES_MAX: usize = 128;
const META_VALUE_BYTES_MAX: usize = 512;

/// A fault in a definition, with the field that has it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {field}: {reason}")]
pub struct Invalid {
    pub field: String,
    pub reason: String,
}

pub(crate) fn require(holds: bool, field: &str, reason: impl ToString) -> Result<(), Invalid> {
    if holds { Ok(()) } else { Err(Invalid { field: field.to_owned(), reason: reason.to_string() }) }
}

pub(crate) fn check_name(field: &str, text: &str) -> Result<(), Invalid> {
    check_text(field, text, NAME_BYTES_MAX)
}

pub(crate) fn check_id(text: &str) -> Result<(), Invalid> {
    check_text("check ID", text, CHECK_ID_BYTES_MAX)?;
    require(text != crate::NODE_CHECK, "check ID", "it belongs to the check of the node's liveness")
}

fn check_text(field: &str, text: &str, bytes_max: usize) -> Result<(), Invalid> {
    require((1..=bytes_max).contains(&text.len()), field, format_args!("it must have 1 to {bytes_max} bytes"))?;
    require(!text.contains(char::is_control), field, "it contains a control character")
}

/// Accepts an IP address or a host name. Templates put addresses into configuration files.
pub(crate) fn check_address(field: &str, text: &str) -> Result<(), Invalid> {
    check_name(field, text)?;
    let is_name = || text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    let is_valid = text.parse::<IpAddr>().map_or_else(|_| is_name(), |address| !address.is_unspecified());
    require(is_valid, field, "expected a host name or the IP address of a host")
}

pub(crate) fn check_meta(field: &str, meta: &BTreeMap<String, String>) -> Result<(), Invalid> {
    require(meta.len() <= META_PAIRS_MAX, field, format_args!("it has more than {META_PAIRS_MAX} keys"))?;
    meta.iter().try_for_each(|(key, value)| {
        check_text(&format!("key in {field}"), key, META_KEY_BYTES_MAX)?;
        let reason = format_args!("the value of {key} has more than {META_VALUE_BYTES_MAX} bytes");
        require(value.len() <= META_VALUE_BYTES_MAX, field, reason)
    })
}

impl Service {
    /// `is_derived` is true for a service that a node has described itself.
    pub(crate) fn validate(&self, is_derived: bool) -> Result<(), Invalid> {
        let Self { id, name, tags, address, port: _, tagged_addresses, meta, weights, enable_tag_override: _ } = self;
        check_name("service name", name)?;
        check_name("service ID", id)?;
        require(tags.len() <= TAGS_MAX, "tag", format_args!("a service has at most {TAGS_MAX}"))?;
        // The rules of Traefik's tags can be long.
        require(!tags.iter().any(|tag| tag.contains(char::is_control)), "tag", "it contains a control character")?;
        if !address.is_empty() {
            check_address("service address", address)?;
        }
        let is_few = tagged_addresses.len() <= META_PAIRS_MAX;
        require(is_few, "tagged address", format_args!("a service has at most {META_PAIRS_MAX}"))?;
        for (tag, tagged) in tagged_addresses {
            check_name("tag of an address", tag)?;
            if !tagged.address.is_empty() {
                check_address("tagged address", &tagged.address)?;
            }
        }
        check_meta("service metadata", meta)?;
        let is_allowed = is_derived || !meta.keys().any(|key| key.starts_with(RESERVED_META));
        require(is_allowed, "service metadata", format_args!("the keys {RESERVED_META}* are reserved"))?;
        require(weights.passing > 0, "weights", "Passing must be greater than 0")
    }
}

/// A service with its checks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    pub service: Service,
    #[serde(default)]
    pub checks: Vec<CheckDefinition>,
}

impl Definition {
    /// Fills in the ids and names that were left empty, as Consul does.
    #[must_use]
    pub fn completed(mut self) -> Self {
        if self.service.id.is_empty() {
            self.service.id.clone_from(&self.service.name);
        }
        let is_single = self.checks.len() == 1;
        for (check, number) in self.checks.iter_mut().zip(1..) {
            if check.id.is_empty() {
                let id = &self.service.id;
                check.id = if is_single { format!("service:{id}") } else { format!("service:{id}:{number}") };
            }
            if check.name.is_empty() {
                check.name = format!("Service '{}' check", self.service.name);
            }
        }
        self
    }
}

/// A check that a node runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckDefinition {
    /// Unique on its node. In a [`Definition`], an empty id becomes `service:ID` or `service:ID:N`.
    pub id: String,
    /// In a [`Definition`], an empty name becomes `Service 'NAME' check`.
    pub name: String,
    pub notes: String,
    pub probe: Probe,
    /// The time between two probes, or the time for which a report to a TTL check lasts.
    pub interval_ms: u64,
    pub timeout_ms: u64,
    /// The status before the first result.
    pub initial: Status,
    /// The number of good results in a row that make the check pass. 0 counts as 1.
    pub successes_before_passing: u32,
    /// The number of failures in a row that give a warning. 0 means no such stage.
    pub failures_before_warning: u32,
    /// The number of failures in a row that make the check critical. 0 counts as 1.
    pub failures_before_critical: u32,
    /// The service is removed once the check has been critical for this long.
    pub deregister_after_ms: Option<u64>,
}

impl CheckDefinition {
    /// Returns a check with Consul's defaults, and without an id or a name.
    pub fn new(probe: Probe) -> Self {
        Self {
            id: String::new(),
            name: String::new(),
            notes: String::new(),
            probe,
            interval_ms: INTERVAL_MS,
            timeout_ms: TIMEOUT_MS,
            initial: Status::Critical,
            successes_before_passing: 0,
            failures_before_warning: 0,
            failures_before_critical: 0,
            deregister_after_ms: None,
        }
    }

    pub(crate) fn validate(&self) -> Result<(), Invalid> {
        check_id(&self.id)?;
        check_text("check name", &self.name, CHECK_ID_BYTES_MAX)?;
        let field = format!("check {}", self.id);
        require(self.interval_ms > 0, &field, "its interval or TTL must be greater than 0")?;
        let is_token = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        match &self.probe {
            Probe::Ttl | Probe::Maintenance => return Ok(()),
            Probe::Http { method, headers, .. } => {
                require(is_token(method), &field, "its method is not a word")?;
                let is_valid = |(name, value): &(String, String)| {
                    !name.is_empty() && is_token(name) && !value.contains(char::is_control)
                };
                require(headers.iter().all(is_valid), &field, "a header has a forbidden character")?;
            }
            Probe::Tcp { .. } | Probe::Grpc { .. } => {}
        }
        require(self.probe.url().is_some(), &field, "expected HOST:PORT, or for HTTP a URL with http:// or https://")
    }
}

/// The source of a check's results.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Probe {
    /// A request to a URL. 2xx passes and 429 warns. An empty method means GET.
    Http { url: String, method: String, headers: Vec<(String, String)>, body: String, skips_verify: bool },
    /// A connection to `HOST:PORT`.
    Tcp { address: String },
    /// A call of gRPC's health service at `HOST:PORT[/SERVICE]`.
    Grpc { target: String, uses_tls: bool, skips_verify: bool },
    /// Reports that the service sends itself.
    Ttl,
    /// No results. The check is critical for as long as it exists.
    Maintenance,
}

impl Probe {
    /// Returns Consul's name for the type of the check.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Http { .. } => "http",
            Self::Tcp { .. } => "tcp",
            Self::Grpc { .. } => "grpc",
            Self::Ttl => "ttl",
            Self::Maintenance => "maintenance",
        }
    }

    /// Returns the target as a URL with a host and a port, if the probe has a valid one.
    pub fn url(&self) -> Option<Url> {
        let of_pair = |text: &str| {
            // As in Go, a missing host means this one.
            let host = if text.starts_with(':') { "localhost" } else { "" };
            Url::parse(&format!("tcp://{host}{text}")).ok()
        };
        let url = match self {
            Self::Http { url, .. } => Url::parse(url).ok().filter(|url| matches!(url.scheme(), "http" | "https")),
            Self::Tcp { address } => of_pair(address).filter(|url| url.path().is_empty()),
            Self::Grpc { target, .. } => of_pair(target),
            Self::Ttl | Self::Maintenance => None,
        };
        url.filter(|url| endpoint(url).is_some())
    }
}

/// Returns the host of a URL, without brackets, and its port.
pub fn endpoint(url: &Url) -> Option<(String, u16)> {
    let host = match url.host()? {
        Host::Ipv6(address) => address.to_string(),
        other => other.to_string(),
    };
    Some((host, url.port_or_known_default()?))
}
