//! Checks the query of `shoal grep` and of `--grep`, and the times that limit a query.

use crate::error::Error;
use observe::logs::{InvalidSearch, Query, Search};

/// Parses the query of a search. The error shows the query with a mark under the mistake.
pub(crate) fn check(search: &Search) -> Result<Query, Error> {
    search.check().map_err(|error| {
        let InvalidSearch::Query(mistake) = &error else { return Error::from(error).code(2) };
        Error::new(format!("{mistake}\n  {}\n  {:>2$}", search.query, "^", mistake.column)).code(2)
    })
}

/// Parses the value of `--since` or `--until`. A time without a zone is local.
pub(crate) fn time(flag: &str, text: Option<&str>, now: u64) -> Result<Option<u64>, Error> {
    let Some(text) = text else { return Ok(None) };
    engine::host::clock::parse_local(text, now).map(Some).ok_or_else(|| {
        Error::new(format!("invalid value for --{flag}: {text:?} is not a valid time"))
            .hint("use 2026-01-02T15:04:05, unix seconds, or a duration such as 10m")
    })
}
