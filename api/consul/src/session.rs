//! `/v1/session`: sessions, with which clients lock keys.

use crate::reply::{Answer, Error};
use crate::request::Request;
use crate::store::parse_session;
use locks::limits::{MAX_NAME, MAX_TTL, MIN_SESSION_TTL};
use locks::{Behavior, Command, NODE_CHECK, Session, SessionConfig, SessionId, State};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::time::Duration;
use text::quantity::parse_duration_nanos;

const LOCK_DELAY_DEFAULT: Duration = Duration::from_secs(15);
/// A lock delay given as a number counts seconds if it is lower than this, and else nanoseconds.
const SECONDS_BELOW: u64 = 1000;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Create {
    name: String,
    node: String,
    behavior: String,
    ttl: String,
    lock_delay: Option<Value>,
    /// The field of clients older than Consul 1.7.
    checks: Option<Vec<String>>,
    node_checks: Option<Vec<String>>,
    service_checks: Vec<ServiceCheck>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ServiceCheck {
    #[serde(rename = "ID")]
    id: String,
    namespace: String,
}

impl Create {
    fn into_config(self) -> Result<SessionConfig, Error> {
        let Self { mut name, node, behavior, ttl: ttl_text, lock_delay, checks, node_checks, service_checks } = self;
        // `consul lock` puts its whole command into the name.
        name.truncate(name.floor_char_boundary(MAX_NAME));
        let behavior = match behavior.as_str() {
            "" | "release" => Behavior::Release,
            "delete" => Behavior::Delete,
            other => return Err(Error::new(500, format!("Invalid Behavior setting '{other}'"))),
        };
        let has_no_checks = checks.as_ref().is_some_and(Vec::is_empty);
        let mut node_checks =
            node_checks.unwrap_or_else(|| if has_no_checks { Vec::new() } else { vec![NODE_CHECK.to_owned()] });
        let mut further = checks.unwrap_or_default();
        further.retain(|check| !node_checks.contains(check));
        node_checks.append(&mut further);
        Ok(SessionConfig {
            name,
            node,
            behavior,
            ttl: parse_ttl(&ttl_text)?,
            ttl_text,
            lock_delay: lock_delay.as_ref().map_or(Ok(LOCK_DELAY_DEFAULT), parse_lock_delay)?,
            node_checks,
            service_checks: service_checks.into_iter().map(|check| check.id).collect(),
        })
    }
}

/// Patroni tests how the text of the error begins.
fn parse_ttl(text: &str) -> Result<Option<Duration>, Error> {
    let invalid = |_| Error::new(500, format!("Session TTL '{text}' invalid: time: invalid duration {text:?}"));
    let nanos = if text.is_empty() { 0 } else { parse_duration_nanos(text).map_err(invalid)? };
    let ttl = Duration::from_nanos(nanos);
    if nanos > 0 && !(MIN_SESSION_TTL..=MAX_TTL).contains(&ttl) {
        return Err(Error::new(500, format!("Invalid Session TTL '{nanos}', must be between [10s=24h0m0s]")));
    }
    Ok((nanos > 0).then_some(ttl))
}

fn parse_lock_delay(value: &Value) -> Result<Duration, Error> {
    // Consul drops the fraction of a number, such as Patroni's 0.001.
    let whole = || Some(Duration::try_from_secs_f64(value.as_f64()?).ok()?.as_secs());
    let number = value.as_str().map_or_else(whole, |text| parse_duration_nanos(text).ok());
    match number.ok_or_else(|| Error::bad_request(format!("Request decode failed: invalid LockDelay {value}")))? {
        seconds if seconds < SECONDS_BELOW => Ok(Duration::from_secs(seconds)),
        nanos => Ok(Duration::from_nanos(nanos)),
    }
}

/// A session as Consul shows it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Shown {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    node: String,
    lock_delay: u128,
    behavior: &'static str,
    #[serde(rename = "TTL")]
    ttl: String,
    node_checks: Vec<String>,
    service_checks: Option<Vec<ServiceCheck>>,
    create_index: u64,
    modify_index: u64,
}

impl From<Session> for Shown {
    fn from(Session { id, config, create_index }: Session) -> Self {
        let SessionConfig { name, node, behavior, ttl: _, ttl_text, lock_delay, node_checks, service_checks } = config;
        let service_checks =
            Vec::from_iter(service_checks.into_iter().map(|id| ServiceCheck { id, namespace: String::new() }));
        Self {
            id: id.to_string(),
            name,
            node,
            lock_delay: lock_delay.as_nanos(),
            behavior: match behavior {
                Behavior::Release => "release",
                Behavior::Delete => "delete",
            },
            ttl: ttl_text,
            node_checks,
            service_checks: (!service_checks.is_empty()).then_some(service_checks),
            create_index,
            modify_index: create_index,
        }
    }
}

pub(crate) async fn create(request: Request) -> Answer {
    let config = request.parse_body::<Create>()?.into_config()?;
    let bound = request.context().bind_session(request.principal(), config).await;
    let config = bound.map_err(|problem| Error::new(500, problem))?;
    let id = SessionId(rand::random());
    request.change_store(Command::CreateSession { id, config }).await?;
    Ok(request.json(&json!({"ID": id.to_string()})))
}

pub(crate) async fn destroy(request: Request) -> Answer {
    request.change_store(Command::DestroySession(parse_session(request.name("session")?)?)).await?;
    Ok(request.json(&true))
}

pub(crate) async fn renew(request: Request) -> Answer {
    let id = parse_session(request.name("session")?)?;
    let session = request.context().renew_session(request.principal(), id).await?;
    let session = session.ok_or_else(|| Error::new(404, format!("Session id '{id}' not found")))?;
    Ok(request.json(&[Shown::from(session)]))
}

pub(crate) async fn info(request: Request) -> Answer {
    let id = parse_session(request.name("session")?)?;
    select(&request, |session| session.id == id).await
}

pub(crate) async fn node(request: Request) -> Answer {
    let name = request.name("node name")?;
    select(&request, |session| session.config.node.eq_ignore_ascii_case(name)).await
}

pub(crate) async fn list(request: Request) -> Answer {
    select(&request, |_| true).await
}

async fn select(request: &Request, wanted: impl Fn(&Session) -> bool + Sync) -> Answer {
    let copy = |state: &State| -> Vec<Shown> {
        let seen = state.sessions().filter(|session| request.rights().sees(&session.config.name));
        seen.filter(|session| wanted(session)).cloned().map(Shown::from).collect()
    };
    let (index, sessions) = request.read_store(State::session_index, copy).await?;
    Ok(request.large_json(sessions.len() * size_of::<Shown>(), sessions).await?.with_index(index))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(body: &str) -> Result<SessionConfig, Error> {
        crate::json::parse::<Create>(body.as_bytes()).unwrap().into_config()
    }

    #[test]
    fn the_defaults_are_those_of_consul() {
        let config = config("").unwrap();
        assert_eq!((config.behavior, config.ttl, config.lock_delay), (Behavior::Release, None, LOCK_DELAY_DEFAULT));
        assert_eq!(config.node_checks, [NODE_CHECK]);
    }

    #[test]
    fn the_request_of_patroni_is_understood() {
        let config = config(r#"{"checks": [], "lockdelay": 0.001, "behavior": "delete", "ttl": "15.0s"}"#).unwrap();
        assert_eq!((config.ttl, config.lock_delay), (Some(Duration::from_secs(15)), Duration::ZERO));
        assert_eq!((config.behavior, config.checks().count()), (Behavior::Delete, 0));
    }

    #[test]
    fn no_named_check_is_dropped() {
        assert_eq!(config(r#"{"Checks": [], "NodeChecks": ["a"]}"#).unwrap().node_checks, ["a"]);
        assert_eq!(config(r#"{"Checks": ["a", "serfHealth"]}"#).unwrap().node_checks, [NODE_CHECK, "a"]);
    }

    #[test]
    fn bad_times_are_refused() {
        assert!(config(r#"{"TTL": "9s"}"#).unwrap_err().text.starts_with("Invalid Session TTL"));
        assert_eq!(config(r#"{"LockDelay": -1}"#).unwrap_err().status, 400);
        assert_eq!(config(r#"{"LockDelay": 5}"#).unwrap().lock_delay, Duration::from_secs(5));
    }
}
