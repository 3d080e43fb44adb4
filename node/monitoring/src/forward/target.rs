//! A target of forwarding, which is stored as the value of the internal secret `forward:NAME`.

use crate::outbound;
use alerts::notify::Access;
use client::view::{ForwardAsk, ForwardProtocol};
use hyper::header::HeaderValue;
use observe::logs::Search;
use observe::selector::Selector;
use secrets::{Record, SecretError, Secrets};
use serde::{Deserialize, Serialize};
use service::FileKind;
use std::collections::BTreeMap;

const PREFIX: &str = "forward:";
const VERSION: u32 = 1;
/// Maximum number of targets. Each reads the whole store or all logs of every node.
pub(crate) const TARGETS_MAX: usize = 8;
/// Maximum size of a filter or a tenant.
const TEXT_BYTES_MAX: usize = 4_096;

/// The settings of a target. It has no `Debug`, because it holds credentials.
#[derive(Serialize, Deserialize)]
pub(crate) struct Target {
    v: u32,
    pub(crate) protocol: ForwardProtocol,
    pub(crate) filter: Option<String>,
    pub(super) tenant: Option<String>,
    pub(crate) access: Access,
}

/// The data that a target gets.
#[derive(Debug, Clone)]
pub(super) enum Wanted {
    Series(Selector),
    Lines(Box<Search>),
}

impl Target {
    /// Checks a request. No error quotes the URL or the password.
    pub(crate) fn new(ask: ForwardAsk) -> Result<Self, String> {
        let ForwardAsk { name: _, url, protocol, filter, password, tenant, ca, allow_plaintext, replace: _ } = ask;
        if !url.starts_with("http://") && !url.starts_with("https://") {
            return Err("expected a URL that begins with http:// or https://".to_owned());
        }
        let access = Access { url, password, ca, allow_plaintext };
        let server = access.target().map_err(|error| error.to_string())?;
        server.ca.as_deref().map(outbound::trusting).transpose().map_err(|error| error.to_string())?;
        if server.password.as_ref().is_some_and(|password| password.contains(char::is_control)) {
            return Err("the password must be one line of text".to_owned());
        }
        let is_loki = server.url.path().trim_end_matches('/').ends_with("/loki/api/v1/push");
        let protocol = protocol.unwrap_or(if is_loki { ForwardProtocol::Loki } else { ForwardProtocol::RemoteWrite });
        if [&filter, &tenant].into_iter().flatten().any(|text| text.len() > TEXT_BYTES_MAX) {
            return Err(format!("the filter and the tenant may have {TEXT_BYTES_MAX} bytes each"));
        }
        if tenant.as_ref().is_some_and(|tenant| tenant.is_empty() || HeaderValue::from_str(tenant).is_err()) {
            return Err("the tenant must be one line of text".to_owned());
        }
        let target = Self { v: VERSION, protocol, filter, tenant, access };
        target.wanted().map(|_| target)
    }

    /// Decrypts the target in `record`.
    pub(crate) async fn load(secrets: &Secrets, record: &Record) -> Result<Self, String> {
        let bytes = secrets.value(FileKind::Secret, &record.name, &record.version).await;
        let target = serde_json::from_slice::<Self>(&bytes.map_err(|error| error.to_string())?).ok();
        target.filter(|target| target.v == VERSION).ok_or_else(|| "a newer release has written it".to_owned())
    }

    pub(super) fn wanted(&self) -> Result<Wanted, String> {
        let invalid = |error: &dyn std::error::Error| format!("filter: {error}");
        match self.protocol {
            ForwardProtocol::RemoteWrite => {
                let selector = self.filter.as_deref().unwrap_or(r#"{__name__!=""}"#).parse::<Selector>();
                selector.map(Wanted::Series).map_err(|error| invalid(&error))
            }
            ForwardProtocol::Loki => {
                let search = Search { query: self.filter.clone().unwrap_or_default(), ..Search::default() };
                search.check().map(|_| Wanted::Lines(Box::new(search))).map_err(|error| invalid(&error))
            }
        }
    }
}

/// Returns the name of the secret of the target `name`.
pub(crate) fn secret_name(name: &str) -> String {
    format!("{PREFIX}{name}")
}

/// Returns the records of the targets by name. Concurrent writes on several nodes can exceed
/// [`TARGETS_MAX`] together, so twice as many are read.
pub(crate) async fn records(secrets: &Secrets) -> Result<BTreeMap<String, Record>, SecretError> {
    let named = |record: Record| {
        let name = record.name.strip_prefix(PREFIX).filter(|name| service::check_name(name).is_ok())?;
        Some((name.to_owned(), record))
    };
    Ok(secrets.list_internal(PREFIX).await?.into_iter().filter_map(named).take(2 * TARGETS_MAX).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn a_bad_target_is_refused_without_its_credentials() {
        let loki = "https://ops@a.test/loki/api/v1/push";
        let check = |mut ask: serde_json::Value| {
            ask["name"] = json!("t");
            Target::new(from_value(ask).unwrap()).map(|target| target.protocol)
        };
        assert_eq!(check(json!({"url": loki, "password": "hunter2", "filter": "error"})), Ok(ForwardProtocol::Loki));
        assert_eq!(check(json!({"url": "http://a.test/write"})), Ok(ForwardProtocol::RemoteWrite));
        for (ask, reason) in [
            (json!({"url": "ftp://a.test/hunter2"}), "http"),
            (json!({"url": "http://a.test", "password": "hunter2"}), "without encryption"),
            (json!({"url": "http://ops:hunter2@a.test"}), "without encryption"),
            (json!({"url": "https://a.test", "ca": "hunter2"}), "PEM"),
            (json!({"url": "http://a.test", "tenant": "a\nb"}), "tenant"),
            (json!({"url": "http://a.test", "filter": "rate(a[1m])"}), "filter: invalid selector"),
            (json!({"url": loki, "filter": "(a"}), "filter: invalid query"),
        ] {
            let error = check(ask).unwrap_err();
            assert!(error.contains(reason) && !error.contains("hunter2"), "{error}");
        }
    }
}
