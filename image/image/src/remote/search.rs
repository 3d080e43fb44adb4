//! Searches a registry for repositories, through Docker's `/v1/search` or else through the catalog.

use super::client::Repository;
use super::config::Endpoint;
use super::error::Result;
use super::settings::Settings;
use super::transport::{self, Request, Transport};
use reqwest::{Method, StatusCode};
use serde::{Deserialize, Serialize};

/// Maximum size of a page of results.
const ANSWER_BYTES_MAX: u64 = 4 << 20;
/// Docker Hub answers searches on another host than pulls.
const HUB: [&str; 2] = ["https://registry-1.docker.io", "https://index.docker.io"];

/// A repository that a search has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Found {
    /// The name, with the registry.
    pub name: String,
    /// The registry's own text, which may hold any character.
    pub description: String,
}

#[derive(Deserialize)]
struct Page {
    results: Vec<Row>,
}

#[derive(Deserialize)]
struct Row {
    name: String,
    description: Option<String>,
}

/// Returns at most `limit` repositories of `registry` that match `term`.
pub async fn search(settings: &Settings, registry: &str, term: &str, limit: usize) -> Result<Vec<Found>> {
    let transport = settings.transport(None);
    let endpoint = settings.config.endpoints(registry, "", true)?.into_iter().next();
    let page = match endpoint {
        Some(endpoint) => query(&transport, endpoint, term, limit).await,
        None => None,
    };
    let rows = match page {
        Some(page) => page.results,
        None => {
            let names = Repository::open(transport, registry, "", true)?.catalog().await?;
            let needle = term.to_lowercase();
            names
                .into_iter()
                .filter(|name| name.contains(&needle))
                .map(|name| Row { name, description: None })
                .collect()
        }
    };
    let valid = rows.into_iter().filter(|row| oci::reference::is_repository(&row.name));
    let found =
        |row: Row| Found { name: format!("{registry}/{}", row.name), description: row.description.unwrap_or_default() };
    Ok(valid.take(limit).map(found).collect())
}

/// Asks `/v1/search`. Many registries lack it and fail in their own ways, so any failure is `None`.
async fn query(transport: &Transport, mut endpoint: Endpoint, term: &str, limit: usize) -> Option<Page> {
    let origin = endpoint.base.strip_suffix("/v2")?;
    endpoint.base = format!("{}/v1", if origin == HUB[0] { HUB[1] } else { origin });
    let term: String = url::form_urlencoded::byte_serialize(term.as_bytes()).collect();
    let request =
        Request::new(Method::GET, format!("/search?q={term}&n={limit}"), vec!["registry:catalog:*".to_owned()]);
    let response = transport.send(&endpoint, &request).await.ok().filter(|answer| answer.status() == StatusCode::OK)?;
    serde_json::from_slice(&transport::bounded(response, ANSWER_BYTES_MAX).await.ok()?).ok()
}
