//! The router of all endpoints, and the rewriting of docker's paths that precedes it.

use crate::connection::{VersionPrefix, not_found};
use crate::{archive, containers, events, images, networks, streams, swarm, system, version, volumes};
use axum::Router;
use hyper::{Method, Request};
use percent_encoding::{AsciiSet, percent_decode_str, percent_encode_byte, utf8_percent_encode};

/// The objects that are inspected with `GET /KIND/{name}`, without a final `/json`.
const INSPECTED_BY_NAME: [&str; 7] = ["configs", "networks", "nodes", "secrets", "services", "tasks", "volumes"];

/// Returns the router for requests that have passed through [`normalize`].
pub(crate) fn router() -> Router {
    system::routes()
        .merge(containers::routes())
        .merge(streams::routes())
        .merge(archive::routes())
        .merge(events::routes())
        .merge(images::routes())
        .merge(networks::routes())
        .merge(volumes::routes())
        .merge(swarm::routes())
        .fallback(not_found)
        .method_not_allowed_fallback(not_found)
        .with_state(())
}

/// Moves the version prefix of the path into an extension, and escapes the name in the path.
pub(crate) fn normalize<B>(request: &mut Request<B>) {
    // Some clients join a base that ends in a slash with a path that begins with one.
    let path = percent_decode_str(request.uri().path()).decode_utf8_lossy().replace("//", "/");
    tracing::debug!(method = %request.method(), path, "request");
    let (version, path) = version::split_prefix(&path);
    if let Some(version) = version {
        request.extensions_mut().insert(VersionPrefix(version.to_owned()));
    }
    let uri = format!("{}?{}", escape_name(request.method(), path), request.uri().query().unwrap_or_default());
    *request.uri_mut() = uri.parse().unwrap_or_default();
}

/// Percent-encodes every byte of the name in `/KIND/NAME` or `/KIND/NAME/ACTION`.
///
/// axum's `{name}` matches one segment, but the names of images contain slashes. axum also chooses
/// the path before the method, so `POST /images/load` would hide the removal of an image `load`.
fn escape_name(method: &Method, path: &str) -> String {
    const SYNTAX: &AsciiSet = &AsciiSet::EMPTY.add(b'?').add(b'#').add(b'%');
    let (kind, rest) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
    let is_inspect = method == Method::GET && INSPECTED_BY_NAME.contains(&kind) && !rest.ends_with("/logs");
    let name_length = if is_inspect || method == Method::DELETE { rest.len() } else { rest.rfind('/').unwrap_or(0) };
    let (name, action) = rest.split_at(name_length);
    let prefix = utf8_percent_encode(&path[..path.len() - rest.len()], SYNTAX);
    let name: String = name.bytes().map(percent_encode_byte).collect();
    format!("{prefix}{name}{}", utf8_percent_encode(action, SYNTAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::extract::{MatchedPath, Path};
    use axum::middleware::{Next, from_fn};
    use http_body_util::BodyExt as _;
    use hyper::service::Service as _;
    use hyper_util::service::TowerToHyperService;

    /// Answers with the route and the name, instead of running the handler.
    async fn describe(route: MatchedPath, name: Option<Path<String>>, _: axum::extract::Request, _: Next) -> String {
        format!("{} {}", route.as_str(), name.map_or_else(String::new, |name| name.0))
    }

    #[tokio::test]
    async fn names_may_contain_slashes_and_equal_the_words_of_other_routes() {
        let router = TowerToHyperService::new(router().route_layer(from_fn(describe)));
        let not_found = r#"{"message":"page not found"}"#;
        for (method, path, expected) in [
            ("GET", "/v1.41/images/json?all=1", "/images/json"),
            ("GET", "/images/host:5000/b/json", "/images/{name}/json host:5000/b"),
            ("DELETE", "/images/a%2Fjson", "/images/{name} a/json"),
            ("DELETE", "/images/load", "/images/{name} load"),
            ("GET", "/volumes/create", "/volumes/{name} create"),
            ("GET", "/services/a/logs", "/services/{name}/logs a"),
            ("GET", "/services/logs", "/services/{name} logs"),
            ("POST", "//containers/%2Fa%2541/stop", "/containers/{name}/stop a%41"),
            ("GET", "/networks/", "/networks/"),
            ("GET", "/volumes/", not_found),
            ("GET", "/info%3Fa", not_found),
        ] {
            let mut request = Request::builder().method(method).uri(path).body(String::new()).unwrap();
            normalize(&mut request);
            let body = router.call(request).await.unwrap().collect().await.unwrap().to_bytes();
            assert_eq!(String::from_utf8_lossy(&body).trim(), expected, "{method} {path}");
        }
    }

    #[tokio::test]
    async fn a_wrong_method_or_an_empty_name_is_an_unknown_page() {
        for (method, path) in [("POST", "/images/json"), ("HEAD", "/images/json"), ("POST", "/containers//stop")] {
            let request = Request::builder().method(method).uri(path).body(String::new()).unwrap();
            assert_eq!(TowerToHyperService::new(router()).call(request).await.unwrap().status(), 404);
        }
    }
}
