//! The stream of events.

mod cluster;

use crate::connection::get;
use crate::context::Context;
use crate::document;
use crate::error::ApiError;
use crate::request::{Hangup, Request};
use crate::response::{JSON, Response};
use crate::watch::Watch;
use axum::Router;
use engine::Engine;
use engine::event::{Event, Filter};
use engine::host::events::{self, Follower};
use kernel::time::now;
use std::io;
use std::time::Duration;
use text::time::Nanos;

pub(crate) fn routes() -> Router {
    Router::new().route("/events", get(stream))
}

fn stream(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let since = timestamp(request, "since")?;
    let until = timestamp(request, "until")?;
    if since.zip(until).is_some_and(|(since, until)| since > until) {
        let [since, until] = ["since", "until"].map(|key| request.query(key).unwrap_or_default());
        return Err(ApiError::bad_request(format!("`since` time ({since}) cannot be after `until` time ({until})")));
    }
    let period = since.unwrap_or(0)..=until.unwrap_or(Nanos::MAX);
    let filters = request.filters()?;
    let filter = Filter::new(filters.iter().filter_map(|text| text.split_once('=')));
    let engine = context.engine.clone();
    let hangup = request.hangup();
    // Subscribe before answering, so that the client misses no event that follows the headers.
    let mut events = Subscription::new(&engine, since.is_some() || until.is_some())?;
    let mut changes = cluster::Changes::new(context, &filters);
    Ok(Response::stream(JSON, move |out| {
        loop {
            let left = time_left(until);
            let news = [events.news()?, changes.news()].concat();
            for event in news.iter().filter(|event| period.contains(&event.time) && filter.fits(event)) {
                engine.await_effect(event);
                out.json_line(&document::event::event(event))?;
            }
            let timeout = time_left(until).into_iter().chain(changes.pause()).min();
            if left == Some(Duration::ZERO) || !events.wait(&hangup, timeout) {
                return Ok(());
            }
        }
    }))
}

/// A reader of the event log that can wait for new events.
#[derive(Debug)]
pub(crate) struct Subscription {
    watch: Watch,
    follower: Follower,
}

impl Subscription {
    /// Starts at the oldest stored event if `history` is set, and otherwise at the next event.
    pub(crate) fn new(engine: &Engine, history: bool) -> io::Result<Self> {
        let run = &engine.roots().run;
        std::fs::create_dir_all(run)?;
        Ok(Self { watch: Watch::new(run), follower: Follower::new(&events::file(run), history)? })
    }

    /// Returns the events written since the last call.
    pub(crate) fn news(&mut self) -> io::Result<Vec<Event>> {
        self.follower.news()
    }

    /// Blocks until there may be new events. Returns false if the client has left.
    pub(crate) fn wait(&self, hangup: &Hangup, timeout: Option<Duration>) -> bool {
        self.watch.wait(hangup, timeout)
    }
}

/// Returns the time until the deadline `until`, which is zero once it has passed.
pub(crate) fn time_left(until: Option<Nanos>) -> Option<Duration> {
    until.map(|until| Duration::from_nanos(until.saturating_sub(now())))
}

/// Reads a query parameter that holds Unix seconds with an optional fraction.
pub(crate) fn timestamp(request: &Request, key: &str) -> Result<Option<Nanos>, ApiError> {
    let invalid = |text: &str| ApiError::bad_request(format!("invalid value for {key}: {text:?} is not a timestamp"));
    request.query(key).map(|text| parse_timestamp(text).ok_or_else(|| invalid(text))).transpose()
}

fn parse_timestamp(text: &str) -> Option<Nanos> {
    match text.split('.').next()?.parse::<i64>().ok()? {
        // Go clients send a negative number for "no time".
        ..=0 => Some(0),
        seconds if seconds.unsigned_abs() >= Nanos::MAX / 1_000_000_000 => Some(Nanos::MAX),
        _ => text::time::parse(text, 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_unix_seconds() {
        assert_eq!(parse_timestamp("12.5"), Some(12_500_000_000));
        assert_eq!(parse_timestamp("12"), Some(12_000_000_000));
        assert_eq!([parse_timestamp("0"), parse_timestamp("-62135596800.000000000")], [Some(0); 2]);
        assert_eq!(parse_timestamp("253402300799"), Some(Nanos::MAX));
        assert_eq!([parse_timestamp("10m"), parse_timestamp("1.x")], [None; 2]);
    }
}
