//! A request whose caller may use its endpoint.

use crate::answers::Answers;
use crate::auth::{Caller, Revocations};
use crate::filter::Filter;
use crate::reply::{Error, Reply};
use bytes::Bytes;
use client::parameter::decode;
use discovery::Context;
use operation::Principal;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::str::FromStr;
use std::sync::Arc;

/// The state that all listeners of a node share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) context: Arc<Context>,
    pub(crate) revocations: Revocations,
    pub(crate) answers: Answers,
}

/// A complete request. It shares no memory with the buffer of its connection.
#[derive(Debug)]
pub(crate) struct Request {
    /// The decoded part of the path that the `*` of the route matched. It may contain slashes.
    pub(crate) rest: String,
    pub(crate) query: Query,
    pub(crate) body: Bytes,
    pub(crate) caller: Caller,
    pub(crate) shared: Arc<Shared>,
}

impl Request {
    /// Returns the party whose shares the request uses.
    pub(crate) fn party(&self) -> serve::limiter::Party {
        base::party::party(self.rights())
    }

    pub(crate) fn context(&self) -> &Arc<Context> {
        &self.shared.context
    }

    pub(crate) fn principal(&self) -> &Principal {
        &self.caller.principal
    }

    pub(crate) fn rights(&self) -> &access::Rights {
        &self.caller.principal.rights
    }

    /// Returns [`Self::rest`], which must not be empty. `what` is its name, such as `service name`.
    pub(crate) fn name(&self, what: &str) -> Result<&str, Error> {
        if self.rest.is_empty() { Err(Error::bad_request(format!("Missing {what}"))) } else { Ok(&self.rest) }
    }

    /// Parses the body as [`crate::json`] describes.
    pub(crate) fn parse_body<T: DeserializeOwned>(&self) -> Result<T, Error> {
        crate::json::parse(&self.body).map_err(|error| Error::bad_request(format!("Request decode failed: {error}")))
    }

    /// Creates a successful response, which is indented if the request has `?pretty`.
    pub(crate) fn json(&self, value: &impl Serialize) -> Reply {
        Reply::json(value, self.query.has("pretty"))
    }

    /// Parses `?filter`. The router refuses that parameter unless the route is marked `filtered`.
    pub(crate) fn filter(&self) -> Result<Filter, Error> {
        Filter::parse(self.query.get("filter").unwrap_or_default())
    }
}

/// The decoded parameters of a request, in their order.
#[derive(Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub(crate) fn decode(text: &str) -> Result<Self, Error> {
        let pair = |pair: &str| {
            let pair = pair.replace('+', " ");
            let (name, value) = pair.split_once('=').unwrap_or((&pair, ""));
            Ok((decode(name)?, decode(value)?))
        };
        text.split('&').filter(|pair| !pair.is_empty()).map(pair).collect::<Result<_, _>>().map(Self)
    }

    /// Returns true if a switch is present, as `stale`, `stale=` or with any value.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(known, _)| known == name)
    }

    /// Returns the first value of a parameter. An empty value counts as absent.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str()).filter(|text| !text.is_empty())
    }

    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.pairs().filter(move |(known, _)| *known == name).map(|(_, value)| value)
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Parses the first value of a parameter, such as a number.
    pub(crate) fn parse<T: FromStr>(&self, name: &str) -> Result<Option<T>, Error> {
        let parsed = self.get(name).map(str::parse).transpose();
        parsed.map_err(|_| Error::bad_request(format!("Invalid {name}")))
    }

    /// Parses a switch that can also be turned off, as in `passing=false`.
    pub(crate) fn is_on(&self, name: &str) -> Result<bool, Error> {
        match self.get(name) {
            None => Ok(self.has(name)),
            Some("1" | "t" | "T" | "true" | "True" | "TRUE") => Ok(true),
            Some("0" | "f" | "F" | "false" | "False" | "FALSE") => Ok(false),
            Some(_) => Err(Error::bad_request(format!("Invalid value for ?{name}"))),
        }
    }

    /// Removes a parameter, and returns its first value.
    pub(crate) fn take(&mut self, name: &str) -> Option<String> {
        let value = self.get(name).map(str::to_owned);
        self.0.retain(|(known, _)| known != name);
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switches_have_three_spellings_and_parameters_repeat() {
        let query = Query::decode("stale&recurse=1&passing=&cached=false&tag=a+b&tag=c%2B&index=x").unwrap();
        assert!(query.has("stale") && query.has("recurse") && !query.has("raw"));
        assert_eq!((query.is_on("passing"), query.is_on("cached")), (Ok(true), Ok(false)));
        assert_eq!(Vec::from_iter(query.all("tag")), ["a b", "c+"]);
        assert_eq!(query.parse::<u64>("index"), Err(Error::bad_request("Invalid index")));
        assert!(Query::decode("a=%zz").is_err());
    }
}
