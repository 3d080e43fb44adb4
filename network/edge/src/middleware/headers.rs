//! Changes headers, and implements cross-origin resource sharing (CORS) of the Fetch standard.

use super::context::{self, Invalid, Refusal};
use crate::message::{Body, Response};
use http::header::{self, HOST, ORIGIN};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use routes::expression::{Expression, Work};
use routes::middleware;

/// Headers to set. `None` removes the header.
type Changes = Vec<(HeaderName, Option<HeaderValue>)>;

#[derive(Debug)]
pub(super) struct Headers {
    request: Changes,
    response: Changes,
    secure_response: Changes,
    allowed_hosts: Vec<String>,
    cors: Option<Cors>,
}

#[derive(Debug)]
struct Cors {
    origins: Vec<String>,
    origin_regexes: Vec<Expression>,
    preflight: Changes,
    response: Changes,
    vary: bool,
}

impl Headers {
    pub(super) fn new(settings: &middleware::Headers) -> Result<Self, Invalid> {
        let middleware::Headers { request, response, secure_response, allowed_hosts, cors } = settings;
        Ok(Self {
            request: changes(request)?,
            response: changes(response)?,
            secure_response: changes(secure_response)?,
            allowed_hosts: allowed_hosts.clone(),
            cors: cors.as_ref().map(Cors::new).transpose()?,
        })
    }

    /// Changes the request. Returns the value of `Access-Control-Allow-Origin` for its response.
    pub(super) fn enter(&self, head: &mut Parts, work: &Work) -> Result<Option<HeaderValue>, Refusal> {
        let allowed_origin = self.cors.as_ref().and_then(|cors| cors.allowed_origin(&head.headers, work));
        context::within(work)?;
        if let Some(cors) = self.cors.as_ref().filter(|_| is_preflight(head)) {
            let mut response = Response::new(StatusCode::OK, Body::Empty);
            cors.apply(&cors.preflight, &mut response.head.headers, allowed_origin);
            return Err(Refusal(Box::new(response)));
        }
        let host = context::text(&head.headers, HOST);
        let is_host = |allowed: &String| allowed.eq_ignore_ascii_case(host);
        if !self.allowed_hosts.is_empty() && !self.allowed_hosts.iter().any(is_host) {
            // Traefik answers with this status.
            return Err(StatusCode::INTERNAL_SERVER_ERROR.into());
        }
        for (name, value) in self.request.iter().filter(|(name, value)| name != HOST || value.is_some()) {
            context::remove_with_aliases(&mut head.headers, name);
            if let Some(value) = value {
                head.headers.insert(name, value.clone());
            }
        }
        Ok(allowed_origin)
    }

    pub(super) fn leave(&self, headers: &mut HeaderMap, allowed_origin: Option<HeaderValue>, secure: bool) {
        if secure {
            apply(&self.secure_response, headers);
        }
        apply(&self.response, headers);
        if let Some(cors) = &self.cors {
            cors.apply(&cors.response, headers, allowed_origin);
        }
    }
}

impl Cors {
    fn new(settings: &middleware::Cors) -> Result<Self, Invalid> {
        let middleware::Cors {
            origins,
            origin_regexes,
            methods,
            headers,
            expose_headers,
            credentials,
            max_age_s,
            vary,
        } = settings;
        let credentials = (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, if *credentials { "true" } else { "" }.to_owned());
        let present = |pairs: &[(HeaderName, String)]| {
            let pairs = pairs.iter().filter(|(_, value)| !value.is_empty());
            pairs.map(|(name, value)| Ok((name.clone(), Some(context::header_value(value)?)))).collect::<Result<_, _>>()
        };
        Ok(Self {
            origins: origins.clone(),
            origin_regexes: origin_regexes.iter().map(|regex| context::regex(regex)).collect::<Result<_, _>>()?,
            preflight: present(&[
                credentials.clone(),
                (header::ACCESS_CONTROL_ALLOW_METHODS, methods.join(",")),
                (header::ACCESS_CONTROL_ALLOW_HEADERS, headers.join(",")),
                (header::ACCESS_CONTROL_MAX_AGE, max_age_s.to_string()),
            ])?,
            response: present(&[credentials, (header::ACCESS_CONTROL_EXPOSE_HEADERS, expose_headers.join(","))])?,
            vary: *vary,
        })
    }

    fn allowed_origin(&self, request: &HeaderMap, work: &Work) -> Option<HeaderValue> {
        let origin = context::text(request, ORIGIN);
        let listed = self.origins.iter().find(|listed| *listed == "*" || *listed == origin);
        if listed.is_some_and(|listed| listed == "*") {
            return Some(HeaderValue::from_static("*"));
        }
        request
            .get(ORIGIN)
            .filter(|_| listed.is_some() || self.origin_regexes.iter().any(|regex| regex.is_match(origin, work)))
            .cloned()
    }

    fn apply(&self, changes: &Changes, headers: &mut HeaderMap, allowed_origin: Option<HeaderValue>) {
        apply(changes, headers);
        if let Some(origin) = allowed_origin {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        }
        if self.vary {
            context::add_vary(headers, "Origin");
        }
    }
}

fn is_preflight(head: &Parts) -> bool {
    head.method == Method::OPTIONS
        && head.headers.contains_key(ORIGIN)
        && head.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

/// Parses the changes, without those to framing headers. Many configurations set `Connection` and
/// `Upgrade` for WebSocket, which the proxy does by itself.
fn changes(pairs: &[(String, String)]) -> Result<Changes, Invalid> {
    let parse = |(name, value): &(String, String)| {
        Ok((context::header_name(name)?, (!value.is_empty()).then(|| context::header_value(value)).transpose()?))
    };
    let mut changes: Changes = pairs.iter().map(parse).collect::<Result<_, _>>()?;
    changes.retain(|(name, _)| !context::is_framing(name));
    Ok(changes)
}

fn apply(changes: &Changes, headers: &mut HeaderMap) {
    for (name, value) in changes {
        match value {
            Some(value) => headers.insert(name, value.clone()),
            None => headers.remove(name),
        };
    }
}
