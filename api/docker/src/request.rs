//! A request as a handler sees it.

use crate::error::ApiError;
use crate::json;
use crate::version::Version;
use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use hyper::HeaderMap;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// The largest JSON body. The kernel limits a program's arguments and environment to less.
const JSON_BYTES_MAX: u64 = 8 << 20;

/// A request whose route and version are known.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) version: Version,
    name: String,
    query: Vec<(String, String)>,
    headers: HeaderMap,
    body: Body,
    hangup: Hangup,
}

impl Request {
    /// Builds a request. `name` is the decoded variable part of its path.
    pub(crate) fn new(request: axum::extract::Request, version: Version, name: String, hangup: Hangup) -> Self {
        let (head, incoming) = request.into_parts();
        let query = url::form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
        Self { version, name, query, headers: head.headers, body: Body { incoming, chunk: Bytes::new() }, hangup }
    }

    /// Returns the part of the path that matched `{name}`. It may contain slashes and dots.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the first value of a query parameter. An empty value counts as absent.
    pub(crate) fn query(&self, key: &str) -> Option<&str> {
        let first = self.query.iter().find(|(known, _)| known == key);
        first.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    }

    /// Returns all values of a query parameter.
    pub(crate) fn queries(&self, key: &str) -> Vec<String> {
        self.query.iter().filter(|(known, _)| known == key).map(|(_, value)| value.clone()).collect()
    }

    /// Reads a boolean query parameter. As in docker, any value is true except `0`, `no`, `false`
    /// and `none`.
    pub(crate) fn flag(&self, key: &str) -> bool {
        self.flag_or(key, false)
    }

    /// Reads a boolean query parameter that has the value `default` if it is absent.
    pub(crate) fn flag_or(&self, key: &str, default: bool) -> bool {
        let is_false = |value: &str| ["0", "no", "false", "none"].iter().any(|word| word.eq_ignore_ascii_case(value));
        self.query(key).map_or(default, |value| !is_false(value.trim()))
    }

    /// Reads a numeric query parameter. Fails with status 400 if it is not a number.
    pub(crate) fn number<T: FromStr>(&self, key: &str) -> Result<Option<T>, ApiError> {
        let invalid = |text: &str| ApiError::bad_request(format!("invalid value for {key}: {text:?} is not a number"));
        self.query(key).map(|text| text.parse().map_err(|_| invalid(text))).transpose()
    }

    /// Reads the `filters` parameter as `KEY=VALUE` texts, the form that `--filter` takes.
    pub(crate) fn filters(&self) -> Result<Vec<String>, ApiError> {
        self.query("filters").map_or_else(|| Ok(Vec::new()), parse_filters)
    }

    /// Returns a header's value, if it is ASCII.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Decodes the JSON body as Go would. An empty body fails with status 400.
    pub(crate) fn json<T: DeserializeOwned>(&mut self) -> Result<T, ApiError> {
        let value = self.json_value()?.ok_or_else(|| json::invalid("got EOF while reading request body"))?;
        json::decode(value)
    }

    /// Reads the body as JSON, or returns `None` if it is empty. As in docker, a body must be
    /// declared as `application/json`, and text after the first value is ignored.
    pub(crate) fn json_value(&mut self) -> Result<Option<Value>, ApiError> {
        let mut bytes = Vec::new();
        self.body().take(JSON_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|_| json::invalid("unexpected EOF"))?;
        if bytes.len() as u64 > JSON_BYTES_MAX {
            return Err(json::invalid(format_args!("the body is larger than {} MiB", JSON_BYTES_MAX >> 20)));
        }
        let declared = self.header("content-type").unwrap_or_default();
        let media_type = declared.split(';').next().unwrap_or_default().trim();
        if !bytes.is_empty() && !media_type.eq_ignore_ascii_case("application/json") {
            let message = format!("unsupported Content-Type header ({declared}): must be 'application/json'");
            return Err(ApiError::bad_request(message));
        }
        let first = serde_json::Deserializer::from_slice(&bytes).into_iter().next();
        first
            .transpose()
            .map_err(|error| if error.is_eof() { json::invalid("unexpected EOF") } else { json::invalid(error) })
    }

    /// Returns the body. Reading fails if the client leaves before the body's end.
    pub(crate) fn body(&mut self) -> &mut Body {
        &mut self.body
    }

    /// Returns a handle that tells when the client has left.
    pub(crate) fn hangup(&self) -> Hangup {
        self.hangup.clone()
    }
}

/// Parses filters in either of docker's forms: `{"label":["a"]}` or `{"label":{"a":true}}`.
fn parse_filters(text: &str) -> Result<Vec<String>, ApiError> {
    #[derive(serde::Deserialize)]
    #[serde(untagged)]
    enum Values {
        List(Vec<String>),
        Set(BTreeMap<String, bool>),
    }
    let filters: Option<BTreeMap<String, Option<Values>>> =
        serde_json::from_str(text).map_err(|_| ApiError::bad_request("invalid filter"))?;
    let texts = filters.into_iter().flatten().flat_map(|(key, values)| {
        let values = match values {
            Some(Values::List(values)) => values,
            Some(Values::Set(values)) => values.into_keys().collect(),
            None => Vec::new(),
        };
        values.into_iter().map(move |value| format!("{key}={value}"))
    });
    Ok(texts.collect())
}

/// The body of a request, as a blocking reader.
#[derive(Debug)]
pub(crate) struct Body {
    incoming: axum::body::Body,
    chunk: Bytes,
}

impl Read for Body {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(frame) = futures::executor::block_on(self.incoming.frame()) else { return Ok(0) };
            let frame = frame.map_err(|error| io::Error::new(io::ErrorKind::ConnectionAborted, error))?;
            self.chunk = frame.into_data().unwrap_or_default();
        }
        let count = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

/// Tells when a client has closed its connection. A client that has only stopped sending, as `nc`
/// does after its request, has not left.
#[derive(Debug, Clone)]
pub(crate) struct Hangup(pub(crate) Arc<UnixStream>);

impl Hangup {
    /// Returns an entry for `poll(2)` that becomes ready when the client has left.
    pub(crate) fn poll_fd(&self) -> PollFd<'_> {
        PollFd::new(self.0.as_fd(), PollFlags::empty())
    }

    /// Waits at most `timeout`, and returns true if the client has left.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        poll(&mut [self.poll_fd()], PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX)) == Ok(1)
    }

    /// Returns true if the client has left.
    pub(crate) fn is_set(&self) -> bool {
        self.wait(Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_read_in_both_forms() {
        assert_eq!(parse_filters(r#"{"label":["a=b"],"name":{"x":true},"id":null}"#).unwrap(), ["label=a=b", "name=x"]);
        assert!(parse_filters(r#"{"label":"a"}"#).is_err());
    }

    #[test]
    fn a_client_that_only_stops_sending_has_not_left() {
        let (client, server) = UnixStream::pair().unwrap();
        let hangup = Hangup(Arc::new(server));
        client.shutdown(std::net::Shutdown::Write).unwrap();
        assert!(!hangup.is_set());
        drop(client);
        assert!(hangup.is_set());
    }
}
