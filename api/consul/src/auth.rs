//! Identifies the caller of a request: by its token, or else by the socket that it came through.

use crate::reply::Error;
use access::Role;
use catalog::registry::Owner;
use container::consul::ConsulAccess;
use futures::FutureExt as _;
use futures::future::{BoxFuture, WeakShared};
use hyper::header::{AUTHORIZATION, HeaderMap};
use kernel::sync::locked;
use operation::{Context, Principal, tokens};
use p2p::mesh::Actor;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use web::origin::{Foreign, Site};

/// The rules of one listening socket for callers without a token.
#[derive(Debug)]
pub(crate) struct Policy {
    /// The name of such a caller in the audit log.
    pub(crate) who: String,
    pub(crate) access: ConsulAccess,
    /// The project to which `access` is limited.
    pub(crate) project: Option<ContainerProject>,
    /// The owner of the registrations that arrive at this socket, also with a token.
    pub(crate) owner: Owner,
    /// The host names, besides addresses and `localhost`, under which such a caller may ask.
    pub(crate) names: Site,
}

/// The project in the labels of a container.
#[derive(Debug, Clone)]
pub(crate) struct ContainerProject {
    pub(crate) name: String,
    /// Empty if the container has no such label.
    pub(crate) id: String,
}

/// An authenticated caller. Its role counts only for the routes of this crate.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) principal: Principal,
    pub(crate) owner: Owner,
    has_token: bool,
    /// The project of a container that calls without a token.
    project: Option<ContainerProject>,
}

impl Caller {
    /// Fails for a container that has outlasted its project.
    pub(crate) fn check_project(&self, context: &Context) -> Result<(), Error> {
        match &self.project {
            Some(ContainerProject { name, id }) if context.project_id(name).as_ref() != Some(id) => {
                Err(Error::denied(format!("this container belongs to an earlier project {name}; create it anew")))
            }
            _ => Ok(()),
        }
    }
}

/// The result of the checks that need no table.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Credential {
    Token(String),
    Socket(Role),
}

impl Policy {
    /// Chooses the credential of a request. `in_query` is the value of `?token`.
    pub(crate) fn credential(&self, headers: &HeaderMap, in_query: Option<String>) -> Result<Credential, Error> {
        // No page is served here, so the scheme of the allowed origin does not matter.
        self.names.check_origin(headers).map_err(Error::denied)?;
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let in_header = header("x-consul-token").filter(|token| !token.is_empty());
        let in_header = in_header.or_else(|| access::authorization::bearer(header(AUTHORIZATION.as_str())?));
        let token = in_query.as_deref().or(in_header).map(str::trim);
        let role = match (token, self.access) {
            (Some(token), _) if access::token::is_token(token) => return Ok(Credential::Token(token.to_owned())),
            (Some(_), ConsulAccess::None) => return Err(Error::unknown_token()),
            (None, ConsulAccess::None) => {
                let reason = "send a token of `shoal mesh token create --api` as X-Consul-Token";
                return Err(Error::denied(reason));
            }
            // A client may still have the token of its former Consul in its configuration.
            (_, ConsulAccess::Read) => Role::Reader,
            (_, ConsulAccess::Write) => Role::Operator,
        };
        // A page can point its own name at this node, but it knows no token.
        self.names.check_host(headers).map_err(|error: Foreign| {
            Error::denied(format_args!("{error}; use its address, a token, or `shoal mesh up --api-name NAME`"))
        })?;
        Ok(Credential::Socket(role))
    }

    pub(crate) async fn caller(
        &self,
        context: &Context,
        credential: Credential,
        from: SocketAddr,
    ) -> Result<Caller, Error> {
        let origin = format!("Consul's API from {from}");
        let principal = match &credential {
            Credential::Token(token) => Principal::of(
                tokens::authenticate(context, tokens::Credentials::Bearer(token), from.ip()).await?,
                origin,
            ),
            Credential::Socket(role) => {
                let project = self.project.as_ref().map(|project| project.name.as_str());
                let rights = cluster::catalog::rights_of_container(project, *role);
                Principal::new(Actor { who: self.who.clone(), from: origin }, rights)
            }
        };
        let has_token = matches!(credential, Credential::Token(_));
        let project = self.project.clone().filter(|_| !has_token);
        let caller = Caller { principal, owner: self.owner.clone(), has_token, project };
        caller.check_project(context)?;
        Ok(caller)
    }
}

/// Watches each token that has blocked queries once, however many they are.
#[derive(Debug, Default)]
pub(crate) struct Revocations(Mutex<HashMap<String, WeakShared<BoxFuture<'static, ()>>>>);

impl Revocations {
    /// Waits until the caller's token is revoked or has expired.
    pub(crate) async fn wait(&self, context: &Context, caller: &Caller) {
        if !caller.has_token {
            return std::future::pending().await;
        }
        // Two sessions of one user end at different times.
        let who = &serde_json::json!([caller.principal.credential, caller.principal.rights]).to_string();
        let ended = {
            let mut watches = locked(&self.0);
            watches.get(who).and_then(WeakShared::upgrade).unwrap_or_else(|| {
                watches.retain(|_, watch| watch.upgrade().is_some());
                let ended = caller.principal.ended(context).shared();
                watches.extend(ended.downgrade().map(|weak| (who.clone(), weak)));
                ended
            })
        };
        ended.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use access::token::ApiToken;

    fn credential(access: ConsulAccess, lines: &[(&'static str, &str)]) -> Result<Credential, String> {
        let mut headers = HeaderMap::new();
        for (name, value) in [("host", "10.0.0.1:8500")].iter().chain(lines) {
            headers.insert(*name, value.parse().unwrap());
        }
        let policy = Policy {
            who: String::new(),
            access,
            project: None,
            owner: Owner::Operator,
            names: Site::Tls(vec!["n1".to_owned()]),
        };
        policy.credential(&headers, None).map_err(|error| error.text.split(':').next().unwrap().to_owned())
    }

    #[test]
    fn a_caller_without_a_token_of_shoal_gets_the_access_of_the_socket() {
        let former = [("x-consul-token", "ec7b03ab-fff0-6784-24a2-71b346365f43")];
        assert_eq!(credential(ConsulAccess::None, &[]), Err("Permission denied".to_owned()));
        assert_eq!(credential(ConsulAccess::None, &former), Err("ACL not found".to_owned()));
        assert_eq!(credential(ConsulAccess::Read, &former), Ok(Credential::Socket(Role::Reader)));
        assert_eq!(credential(ConsulAccess::Write, &[("host", "N1:8500")]), Ok(Credential::Socket(Role::Operator)));
    }

    #[test]
    fn a_token_works_under_any_host_name() {
        let token = ApiToken::generate().expose();
        for header in [("x-consul-token", token.as_str()), ("authorization", &format!("Bearer {token}"))] {
            let found = credential(ConsulAccess::Write, &[header, ("host", "consul.example")]);
            assert_eq!(found, Ok(Credential::Token(token.clone())));
        }
    }

    #[test]
    fn pages_of_other_sites_are_refused() {
        for header in
            [("host", "evil.example:8500"), ("origin", "http://evil.example"), ("sec-fetch-site", "cross-site")]
        {
            assert!(credential(ConsulAccess::Write, &[header]).is_err(), "{header:?}");
        }
    }
}
