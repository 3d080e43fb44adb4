//! Runs the middlewares of a route.
//!
//! [`Chain::enter`] shows the request to each middleware in order, until one answers it.
//! [`Pending::leave`] shows the response to the middlewares that the request passed, in reverse.

mod address;
mod basic_auth;
mod buffering;
mod compress;
mod context;
mod error_page;
mod forward_auth;
mod headers;
mod rate_limit;
mod redirect;
mod rewrite;

pub(crate) use context::Context;
pub(crate) use rate_limit::share_clients;

use crate::forwarded::Origin;
use crate::message::{Client, Request, Response};
use context::{Invalid, Refusal, within};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method};
use routes::expression::Work;
use routes::middleware::{Buffering, Encoding, ErrorPage, ForwardAuth, IpList, Middleware, Page};
use routes::{Route, Snapshot};
use std::net::SocketAddr;
use std::sync::Arc;

/// The compiled middlewares of one route, shared by all workers.
#[derive(Debug)]
pub(crate) struct Chain {
    links: Result<Vec<Link>, Invalid>,
}

#[derive(Debug)]
struct Link {
    party: serve::limiter::Party,
    source: Middleware,
    /// The result of [`Middleware::size`].
    size: usize,
    step: Arc<Step>,
    /// The backends of the service that the middleware calls.
    backends: Vec<SocketAddr>,
}

#[derive(Debug)]
enum Step {
    BasicAuth(basic_auth::BasicAuth),
    ForwardAuth(Box<forward_auth::ForwardAuth>),
    Headers(Box<headers::Headers>),
    Redirect(redirect::Redirect),
    Rewrite(rewrite::Rewrite),
    IpList { list: IpList, allow: bool },
    RateLimit(rate_limit::RateLimit),
    Buffering(Buffering),
    Compress(compress::Compress),
    ErrorPage(ErrorPage),
}

/// The work that the middlewares have left for the response.
#[derive(Default)]
pub(crate) struct Pending<'a>(Vec<Task<'a>>);

enum Task<'a> {
    /// Holds the request's `Origin`.
    Headers(&'a headers::Headers, Option<HeaderValue>),
    AuthCookies(Vec<HeaderValue>),
    Buffer(&'a Buffering),
    Compress(&'a compress::Compress, Option<Encoding>),
    ErrorPage(&'a ErrorPage, &'a [SocketAddr], HeaderMap),
}

impl Chain {
    /// Compiles the middlewares. Those that are unchanged since `previous` keep their state.
    pub(crate) fn new(route: &Route, snapshot: &Snapshot, previous: Option<&Self>) -> Self {
        let mut old: Vec<&Link> = previous.iter().flat_map(|chain| chain.links.iter().flatten()).collect();
        let link = |source: &Middleware| {
            let step = match old.iter().position(|link| link.source == *source) {
                Some(position) => old.remove(position).step.clone(),
                None => Arc::new(Step::new(source)?),
            };
            let party = crate::clients::party(route, &snapshot.projects);
            Ok(Link {
                party,
                source: source.clone(),
                size: source.size(),
                step,
                backends: called_backends(source, snapshot),
            })
        };
        let links: Result<_, Invalid> = route.middlewares.iter().map(link).collect();
        if let Err(error) = &links {
            tracing::warn!("failed to set up a middleware of route {}, which now answers 503: {error}", route.name);
        }
        Self { links }
    }

    /// Returns the reason why the middlewares cannot run. The route must not serve without them.
    pub(crate) fn fault(&self) -> Option<&impl std::error::Error> {
        self.links.as_ref().err()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.links.as_ref().is_ok_and(Vec::is_empty)
    }

    fn rate_limits(&self) -> impl Iterator<Item = &rate_limit::RateLimit> {
        let steps = self.links.iter().flatten().map(|link| &*link.step);
        steps.filter_map(|step| if let Step::RateLimit(limit) = step { Some(limit) } else { None })
    }

    /// Applies the middlewares that keep no state and call no server. If one of them answers,
    /// returns its name and its response. Passwords are not checked.
    pub(crate) fn preview(&self, head: &mut Parts, origin: &Origin, work: &Work) -> Option<(&'static str, Response)> {
        self.links.iter().flatten().find_map(|link| {
            let outcome = match &*link.step {
                _ if !work.spend(link.steps(head)) => Ok(()),
                Step::BasicAuth(_) if head.headers.contains_key(http::header::AUTHORIZATION) => Ok(()),
                Step::BasicAuth(_) => Err(http::StatusCode::UNAUTHORIZED.into()),
                Step::Headers(step) => step.enter(head, work).map(drop),
                Step::Redirect(step) => step.enter(head, origin, work),
                Step::Rewrite(step) => step.enter(head, work),
                Step::IpList { list, allow } => address::check(list, *allow, origin),
                Step::ForwardAuth(_)
                | Step::RateLimit(_)
                | Step::Buffering(_)
                | Step::Compress(_)
                | Step::ErrorPage(_) => Ok(()),
            };
            within(work).and(outcome).err().map(|Refusal(response)| (link.source.name(), *response))
        })
    }

    /// Returns true if the request takes the same way with the URI `unmerged` as with its own. An
    /// extra slash must not avoid a redirect or a change of the path.
    #[cold]
    pub(crate) fn ignores_merging(&self, head: &Parts, unmerged: &http::Uri, origin: &Origin, work: &Work) -> bool {
        let outcome = |uri: &http::Uri| {
            let mut head = head.clone();
            head.uri = uri.clone();
            let answering = self.preview(&mut head, origin, work).map(|(name, _)| name);
            (answering, routes::path::normalize(&head.uri).map(|normal| normal.unwrap_or(head.uri)))
        };
        outcome(unmerged) == outcome(&head.uri) && !work.is_exhausted()
    }

    /// Returns true if a connection may use a TCP route. Such a route has only IP lists.
    pub(crate) fn admits_connection(&self, client: &Client) -> bool {
        let origin = Origin::direct(client);
        let admits = |link: &Link| match &*link.step {
            Step::IpList { list, allow } => address::check(list, *allow, &origin).is_ok(),
            _ => false,
        };
        self.links.as_ref().is_ok_and(|links| links.iter().all(admits))
    }

    /// Applies the middlewares to a request. Returns the response if one of them answers.
    pub(crate) async fn enter<'a>(
        &'a self,
        request: &mut Request,
        context: &Context<'_>,
        pending: &mut Pending<'a>,
    ) -> Option<Box<Response>> {
        let Ok(links) = &self.links else {
            return Some(Box::new(Response::status(http::StatusCode::SERVICE_UNAVAILABLE)));
        };
        for link in links {
            let mut outcome = link.enter(request, context).await;
            if crate::pace::must_repeat(context.work).await {
                outcome = link.enter(request, context).await;
            }
            match within(context.work).and(outcome) {
                Ok(task) => pending.0.extend(task),
                Err(Refusal(response)) => return Some(response),
            }
        }
        None
    }
}

impl Pending<'_> {
    /// Applies the middlewares to the response.
    pub(crate) async fn leave(self, response: &mut Response, context: &Context<'_>) {
        for task in self.0.into_iter().rev() {
            match task {
                Task::Headers(step, origin) => step.leave(&mut response.head.headers, origin, context.origin.secure),
                Task::AuthCookies(cookies) => forward_auth::add_cookies(&mut response.head.headers, cookies),
                Task::Buffer(settings) => Box::pin(buffering::response(settings, response, context)).await,
                Task::Compress(step, encoding) => step.leave(response, encoding, context),
                Task::ErrorPage(page, backends, headers) => {
                    if error_page::applies(page, response.head.status) {
                        Box::pin(error_page::replace(&page.page, backends, headers, response, context)).await;
                    }
                }
            }
        }
    }
}

impl Link {
    /// Returns the steps for a request, apart from those of regular expressions.
    fn steps(&self, head: &Parts) -> usize {
        let passes = match *self.step {
            // These compare each of their names with each header, also with those that they add.
            Step::Headers(_) | Step::ForwardAuth(_) => 1 + head.headers.len() + (self.size / 8).min(512),
            _ => 1,
        };
        self.size * passes
            + context::steps(&head.headers)
            + head.uri.path_and_query().map_or(0, |own| own.as_str().len())
    }

    /// Leaves the request unchanged if a trial ends here.
    async fn enter(&self, request: &mut Request, context: &Context<'_>) -> Result<Option<Task<'_>>, Refusal> {
        let head = &mut request.head;
        let is_head = head.method == Method::HEAD;
        context.work.spend(self.steps(head));
        within(context.work)?;
        match &*self.step {
            Step::BasicAuth(step) => context.user.set(Some(step.enter(&self.party, &mut head.headers).await?)),
            Step::ForwardAuth(step) => {
                let cookies = Box::pin(step.enter(request, &self.backends, context)).await?;
                return Ok((!cookies.is_empty()).then_some(Task::AuthCookies(cookies)));
            }
            Step::Headers(step) => return Ok(Some(Task::Headers(step, step.enter(head, context.work)?))),
            Step::Redirect(step) => step.enter(head, context.origin, context.work)?,
            Step::Rewrite(step) => step.enter(head, context.work)?,
            Step::IpList { list, allow } => address::check(list, *allow, context.origin)?,
            Step::RateLimit(step) => step.enter(&head.headers, context.origin).await?,
            Step::Buffering(settings) => {
                Box::pin(buffering::request(settings, request, context)).await?;
                return Ok((!is_head).then_some(Task::Buffer(settings)));
            }
            Step::Compress(step) => {
                return Ok(Some(Task::Compress(step, step.enter(&mut head.headers).filter(|_| !is_head))));
            }
            Step::ErrorPage(page) => {
                let headers = error_page::request_headers(&page.page, &head.headers);
                return Ok(Some(Task::ErrorPage(page, &self.backends, headers)));
            }
        }
        Ok(None)
    }
}

impl Step {
    fn new(source: &Middleware) -> Result<Self, Invalid> {
        use {redirect::Redirect, rewrite::Rewrite};
        Ok(match source {
            Middleware::BasicAuth(settings) => Self::BasicAuth(basic_auth::BasicAuth::new(settings)?),
            Middleware::ForwardAuth(settings) => Self::ForwardAuth(Box::new(forward_auth::ForwardAuth::new(settings)?)),
            Middleware::Headers(settings) => Self::Headers(Box::new(headers::Headers::new(settings)?)),
            Middleware::RedirectScheme { scheme, port, permanent } => {
                Self::Redirect(Redirect::scheme(scheme, *port, *permanent))
            }
            Middleware::RedirectRegex { regex, replacement, permanent } => {
                Self::Redirect(Redirect::regex(context::regex(regex)?, replacement, *permanent))
            }
            Middleware::StripPrefix { prefixes } => Self::Rewrite(Rewrite::strip(prefixes)),
            Middleware::AddPrefix { prefix } => Self::Rewrite(Rewrite::Add(prefix.clone())),
            Middleware::ReplacePathRegex { regex, replacement } => {
                Self::Rewrite(Rewrite::Replace(context::regex(regex.trim())?, replacement.trim().to_owned()))
            }
            Middleware::IpAllowList(list) => Self::IpList { list: list.clone(), allow: true },
            Middleware::IpDenyList(list) => Self::IpList { list: list.clone(), allow: false },
            Middleware::RateLimit(settings) => Self::RateLimit(rate_limit::RateLimit::new(settings)),
            Middleware::Buffering(settings) => Self::Buffering(settings.clone()),
            Middleware::Compress(settings) => Self::Compress(compress::Compress::new(settings)),
            Middleware::ErrorPage(page) => Self::ErrorPage(page.clone()),
        })
    }
}

/// Returns the service that a middleware sends requests to.
pub(crate) fn called_endpoint(source: &Middleware) -> Option<&routes::upstream::Endpoint> {
    match source {
        Middleware::ForwardAuth(ForwardAuth { endpoint: Some(endpoint), .. })
        | Middleware::ErrorPage(ErrorPage { page: Page::Service { endpoint, .. }, .. }) => Some(endpoint),
        _ => None,
    }
}

fn called_backends(source: &Middleware, snapshot: &Snapshot) -> Vec<SocketAddr> {
    let backends = called_endpoint(source).into_iter().flat_map(|endpoint| snapshot.backends(endpoint));
    backends.map(|backend| backend.address).collect()
}
