//! Authenticates requests, checks their rights, and issues Docker's bearer tokens.
//!
//! A token only names its account. The rights come from the accounts on every request, so the
//! `scope` of a token request has no effect.

use super::reply::{Reply, document, json, set, text};
use super::{Authenticated, Client, Encrypted, Registry};
use crate::accounts::{Account, Accounts, Credentials, Project};
use crate::error::{Code, Refusal};
use crate::route::{self, Route};
use access::authorization::{basic, bearer};
use access::{ProjectRole, Rights, Role};
use http::header::{AUTHORIZATION, CACHE_CONTROL, HOST, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderName, Method, StatusCode};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The token of a client without credentials. Clients expect one even for public repositories.
const ANONYMOUS: &str = "anonymous";
/// Lifetime of a token. Some clients do not renew it during the upload of a large image.
const TOKEN_TTL: Duration = Duration::from_secs(1800);
/// Maximum size of the form of a token request.
pub(super) const FORM_BYTES_MAX: u64 = 16 << 10;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The client of a request.
#[derive(Debug, Clone)]
pub(crate) struct Visitor {
    /// The name of the account, if the client has presented one.
    pub(crate) user: Option<String>,
    pub(crate) rights: Rights,
    pub(crate) address: IpAddr,
    /// A hash of the bearer token. Each run of a client fetches its own.
    pub(crate) token: Option<oci::Digest>,
}

impl Visitor {
    /// Returns the name of the account, or else the address.
    pub(crate) fn name(&self) -> String {
        self.user.clone().unwrap_or_else(|| self.address.to_string())
    }
}

/// A repository on which a client may act.
#[derive(Debug)]
pub(crate) struct Target<'a> {
    pub(crate) repository: &'a str,
    pub(crate) project: Option<Project>,
    pub(crate) visitor: &'a Visitor,
}

impl Registry {
    /// Returns the accounts, unless the registry is open to everybody.
    pub(super) fn guard(&self) -> Option<&dyn Accounts> {
        let accounts = self.accounts.as_deref()?;
        if self.is_open.load(Ordering::Relaxed) {
            if accounts.is_empty() {
                return None;
            }
            self.is_open.store(false, Ordering::Relaxed);
        }
        Some(accounts)
    }

    pub(crate) fn project_of(&self, repository: &str) -> Option<Project> {
        self.accounts.as_ref()?.project_of(repository)
    }

    /// Returns a client without rights. Behind a trusted proxy, its address is the one that this
    /// proxy has appended.
    pub(super) fn stranger(&self, parts: &Parts) -> Visitor {
        let peer = parts.extensions.get::<Client>().map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |client| client.0);
        let header = parts.headers.get_all(FORWARDED_FOR).iter().next_back().filter(|_| (self.proxies.0)(peer));
        let forwarded = header.and_then(|value| value.to_str().ok()?.rsplit(',').next()?.trim().parse().ok());
        let token =
            text(&parts.headers, &AUTHORIZATION).and_then(bearer).map(|own| oci::Digest::sha256(own.as_bytes()));
        Visitor { user: None, token, rights: Rights::default(), address: forwarded.unwrap_or(peer) }
    }

    /// Gives `visitor` the name and the rights of the request's credentials.
    pub(super) async fn identify(&self, parts: &Parts, visitor: &mut Visitor) -> Result<(), Refusal> {
        let Some(accounts) = self.guard() else {
            visitor.rights = Rights::of(Role::Operator);
            return Ok(());
        };
        let header = text(&parts.headers, &AUTHORIZATION);
        let pair = header.and_then(basic);
        let Account { name, rights } =
            match (parts.extensions.get::<Authenticated>(), credentials(header, pair.as_ref())) {
                (Some(known), _) => known.0.clone(),
                (None, Some(credentials)) => accounts.authenticate(credentials, visitor.address).await?,
                (None, None) => return Ok(()),
            };
        visitor.user = Some(name);
        visitor.rights = rights;
        Ok(())
    }

    /// Refuses a request without any credentials. The challenge tells the client where to get them.
    pub(super) fn require_credentials(&self, parts: &Parts, visitor: &Visitor) -> Result<(), Refusal> {
        let has_token = text(&parts.headers, &AUTHORIZATION).and_then(bearer) == Some(ANONYMOUS);
        match self.guard() {
            Some(accounts) if visitor.user.is_none() && !(has_token && accounts.issues_tokens()) => Err(unknown()),
            _ => Ok(()),
        }
    }

    pub(crate) fn may_pull(&self, visitor: &Visitor, repository: &str) -> bool {
        visitor.rights.sees(repository) || self.project_of(repository).is_some_and(|project| project.is_public)
    }

    /// Checks a client's right to a repository. The answer does not depend on whether it exists.
    pub(super) fn authorize<'a>(
        &self,
        visitor: &'a Visitor,
        repository: &'a str,
        writes: bool,
    ) -> Result<Target<'a>, Refusal> {
        let is_allowed = match writes {
            true => visitor.rights.allows(ProjectRole::Developer, repository),
            false => self.may_pull(visitor, repository),
        };
        if is_allowed {
            let project = self.project_of(repository);
            if let Some(Project { name, .. }) = &project
                && writes
                && visitor.rights.is_operator()
                && !access::rights::is_below(name, repository)
                && !self.storage.exists(repository)
            {
                let message = format!(
                    "a new repository {repository} would belong to project {name}, whose members could change it; \
                     choose another name, or give it to them with a name below {name}/"
                );
                return Err(Refusal::new(Code::Denied, message));
            }
            return Ok(Target { repository, project, visitor });
        }
        let Some(user) = &visitor.user else { return Err(unknown()) };
        let (action, role) = if writes { ("change", "developer") } else { ("pull", "viewer") };
        let message = format!("{user} may not {action} {repository}: this needs the role {role} in its project");
        Err(Refusal::new(Code::Denied, message))
    }

    /// Adds the challenge to a refusal with the status 401.
    pub(super) fn challenge(&self, parts: &Parts, refusal: Refusal) -> Refusal {
        if refusal.status != StatusCode::UNAUTHORIZED {
            return refusal;
        }
        let route = route::parse(&parts.method, parts.uri.path()).ok();
        let has_tokens = self.accounts.as_ref().is_some_and(|accounts| accounts.issues_tokens());
        let Some(origin) = origin(parts).filter(|_| has_tokens && route != Some(Route::Token)) else {
            return refusal.header(WWW_AUTHENTICATE, "Basic realm=\"shoal registry\", charset=\"UTF-8\"");
        };
        let scope = match route.as_ref().map(|route| (route, route.repository())) {
            Some((route, Some(repository))) => {
                let actions = if route.writes(&parts.method) { "pull,push" } else { "pull" };
                format!(",scope=\"repository:{repository}:{actions}\"")
            }
            Some((Route::Catalog | Route::Search, None)) => ",scope=\"registry:catalog:*\"".to_owned(),
            _ => String::new(),
        };
        refusal.header(WWW_AUTHENTICATE, format!("Bearer realm=\"{origin}/v2/token\",service=\"shoal\"{scope}"))
    }

    /// Answers a token request: a GET with Basic credentials, or a POST with an OAuth 2 form.
    pub(super) async fn token(&self, parts: &Parts, visitor: &Visitor, form: &[u8]) -> Reply {
        let invalid = |message: &str| Refusal::new(Code::Unsupported, message).status(StatusCode::BAD_REQUEST);
        let form: Vec<_> = url::form_urlencoded::parse(form).collect();
        let field = |name: &str| form.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value.as_ref());
        let header = text(&parts.headers, &AUTHORIZATION);
        let pair = header.and_then(basic);
        let credentials = match field("grant_type") {
            _ if parts.method != Method::POST => credentials(header, pair.as_ref()),
            "password" => Some(Credentials::Basic { name: field("username"), password: field("password") }),
            "refresh_token" => Some(Credentials::Bearer(field("refresh_token"))),
            _ => return Err(invalid("grant_type must be password or refresh_token")),
        };
        let token = match (self.guard(), credentials) {
            (Some(accounts), Some(credentials)) => {
                accounts.issue_token(credentials, visitor.address, TOKEN_TTL).await?
            }
            _ => ANONYMOUS.to_owned(),
        };
        let body = serde_json::json!({"token": token, "access_token": token, "expires_in": TOKEN_TTL.as_secs()});
        let mut answer = json(StatusCode::OK, document(&body));
        set(answer.headers_mut(), CACHE_CONTROL, "no-store");
        Ok(answer)
    }
}

fn unknown() -> Refusal {
    Refusal::new(Code::Unauthorized, "credentials are needed")
}

/// Returns the credentials of an `Authorization` header, whose Basic form is `pair`. Some clients
/// send an empty pair when they have none.
fn credentials<'a>(header: Option<&'a str>, pair: Option<&'a (String, String)>) -> Option<Credentials<'a>> {
    match pair {
        Some((name, password)) if name.is_empty() && password.is_empty() => None,
        Some((name, password)) => Some(Credentials::Basic { name, password }),
        None => header.and_then(bearer).filter(|token| *token != ANONYMOUS).map(Credentials::Bearer),
    }
}

/// Returns the scheme and host under which the client has reached the registry. The headers need no
/// trusted proxy, because a forged one changes only the answer to its own request.
fn origin(parts: &Parts) -> Option<String> {
    let first = |name: &HeaderName| text(&parts.headers, name).and_then(|value| value.split(',').next()).map(str::trim);
    let is_encrypted = parts.extensions.get::<Encrypted>().is_some() || first(&FORWARDED_PROTO) == Some("https");
    let authority = parts.uri.authority().map(http::uri::Authority::as_str);
    let host = first(&FORWARDED_HOST).or(authority).or_else(|| first(&HOST))?;
    let is_valid =
        !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte));
    is_valid.then(|| format!("{}://{host}", if is_encrypted { "https" } else { "http" }))
}
