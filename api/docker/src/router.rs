//! Finds the handler for a request.

use crate::context::Context;
use crate::error::ApiError;
use crate::request::Request;
use crate::response::Response;

/// A function that answers a request. It runs on a thread of its own and may block.
pub(crate) type Handler = fn(&Context, &mut Request) -> Result<Response, ApiError>;

/// A method, a path and their handler.
///
/// The path may contain `{name}` once. It matches any text, even with slashes, as image names need.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Route {
    method: &'static str,
    path: &'static str,
    handler: Handler,
}

impl Route {
    pub(crate) const fn get(path: &'static str, handler: Handler) -> Self {
        Self { method: "GET", path, handler }
    }

    pub(crate) const fn head(path: &'static str, handler: Handler) -> Self {
        Self { method: "HEAD", path, handler }
    }

    pub(crate) const fn post(path: &'static str, handler: Handler) -> Self {
        Self { method: "POST", path, handler }
    }

    pub(crate) const fn put(path: &'static str, handler: Handler) -> Self {
        Self { method: "PUT", path, handler }
    }

    pub(crate) const fn delete(path: &'static str, handler: Handler) -> Self {
        Self { method: "DELETE", path, handler }
    }

    /// If the route matches `path`, returns the text that `{name}` stands for.
    fn name_in<'a>(&self, path: &'a str) -> Option<&'a str> {
        match self.path.split_once("{name}") {
            Some((before, after)) => path.strip_prefix(before)?.strip_suffix(after).filter(|name| !name.is_empty()),
            None => (self.path == path).then_some(""),
        }
    }
}

/// Returns the handler for a decoded path without its version prefix, and the name in the path.
/// If several routes match, the one with the shortest name wins, so that `/services/a/logs` does
/// not inspect a service called `a/logs`.
pub(crate) fn find<'a>(routes: &[&[Route]], method: &str, path: &'a str) -> Option<(Handler, &'a str)> {
    let candidates = routes.iter().copied().flatten().filter(|route| route.method == method);
    candidates.filter_map(|route| Some((route.handler, route.name_in(path)?))).min_by_key(|(_, name)| name.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nothing(_: &Context, _: &mut Request) -> Result<Response, ApiError> {
        Ok(Response::no_content())
    }

    #[test]
    fn the_most_specific_route_wins() {
        let routes = ["/a/{name}", "/a/{name}/json", "/a/json"].map(|path| Route::get(path, nothing));
        let name = |method, path| find(&[&routes], method, path).map(|(_, name)| name);
        assert_eq!(name("GET", "/a/json"), Some(""));
        assert_eq!(name("GET", "/a/host:5000/b/json"), Some("host:5000/b"));
        assert_eq!((name("GET", "/a/"), name("POST", "/a/json")), (None, None));
    }
}
