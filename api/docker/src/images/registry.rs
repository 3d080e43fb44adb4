//! Access to registries with the client's credentials.
//!
//! The server never uses the logins that are stored on its host. Otherwise every client of the
//! socket could pull and push as the host's user.

use crate::context::Context;
use crate::error::ApiError;
use crate::json;
use crate::request::Request;
use crate::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use hyper::StatusCode;
use image::policy::Policy;
use image::pull::PullOptions;
use image::remote::auth::{Credentials, registry_host};
use image::remote::client::Repository;
use image::remote::transport::Identity;
use image::remote::{self, Settings, block_on, environment};
use oci::config::{CONFIG_BYTES_MAX, ImageConfig};
use oci::manifest::{Manifest, media};
use oci::{Platform, Reference};
use serde::Deserialize;

/// Default number of the results of a search, as in docker.
const RESULTS_DEFAULT: usize = 25;
/// Maximum number of the results of a search, as in docker.
const RESULTS_MAX: usize = 100;

/// The body of `POST /auth`, and the content of the header `X-Registry-Auth`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct AuthConfig {
    username: String,
    password: String,
    /// `USER:PASSWORD` in base64, as docker's `config.json` stores it.
    auth: String,
    serveraddress: String,
    identitytoken: String,
    registrytoken: String,
}

impl AuthConfig {
    /// Decodes the header `X-Registry-Auth`.
    fn from_header(text: &str) -> Option<Self> {
        json::decode(header_json(text)?).ok()
    }

    fn identity(self) -> Identity {
        let Self { username, password, auth, serveraddress: _, identitytoken, registrytoken } = self;
        let explicit = if !registrytoken.is_empty() {
            Some(Credentials::Bearer(registrytoken))
        } else if !identitytoken.is_empty() {
            Some(Credentials::IdentityToken(identitytoken))
        } else if !username.is_empty() {
            Some(Credentials::Basic { user: username, password })
        } else {
            let pair = STANDARD.decode(auth).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            pair.filter(|pair| !pair.is_empty()).map(|pair| Credentials::from_pair(&pair))
        };
        Identity { explicit, ..Identity::default() }
    }
}

/// Decodes JSON in a header. Clients use both base64 alphabets, with and without padding.
fn header_json(text: &str) -> Option<serde_json::Value> {
    let bytes = URL_SAFE_NO_PAD.decode(text.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()?;
    serde_json::from_slice(&bytes).ok()
}

/// Returns the credentials in the header `X-Registry-Config`, which has an entry for each registry.
pub(super) fn logins(request: &Request) -> Identity {
    let login = |(registry, entry): (String, serde_json::Value)| {
        Some((registry_host(&registry), json::decode::<AuthConfig>(entry).ok()?.identity().explicit?))
    };
    match request.header("x-registry-config").and_then(header_json) {
        Some(serde_json::Value::Object(entries)) => {
            Identity { logins: entries.into_iter().filter_map(login).collect(), ..Identity::default() }
        }
        _ => Identity::default(),
    }
}

/// Returns the credentials in the header `X-Registry-Auth`. As in docker, a header that cannot be
/// decoded counts as absent.
pub(super) fn identity(request: &Request) -> Identity {
    request.header("x-registry-auth").and_then(AuthConfig::from_header).unwrap_or_default().identity()
}

/// Loads the host's registry settings, with the client's credentials in place of the host's.
pub(super) fn settings(identity: Identity) -> Result<Settings, ApiError> {
    Ok(Settings { identity, ..Settings::of_host(environment).map_err(|error| ApiError::internal(&error))? })
}

/// Returns the options for reading from a registry on behalf of a request.
pub(super) fn pull_options(request: &Request, platform: Option<Platform>) -> Result<PullOptions, ApiError> {
    let policy = Policy::of_host(environment).map_err(|error| ApiError::internal(&error))?;
    Ok(PullOptions { platform, ..PullOptions::new(settings(identity(request))?, policy) })
}

/// Handles `POST /auth`: checks credentials with the registry, and stores nothing.
pub(super) fn login(_: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let auth: AuthConfig = request.json()?;
    let host = match registry_host(&auth.serveraddress) {
        host if host.is_empty() => oci::reference::DEFAULT_REGISTRY.to_owned(),
        host if oci::reference::is_registry(&host) => host,
        host => return Err(ApiError::bad_request(format!("invalid registry address {host:?}"))),
    };
    match block_on(settings(auth.identity())?.check_login(&host))? {
        Ok(()) => Ok(Response::json(&serde_json::json!({"IdentityToken": "", "Status": "Login Succeeded"}))),
        Err(remote::Error::Unauthorized { reason, .. }) => Err(ApiError::new(
            StatusCode::UNAUTHORIZED,
            format!("login attempt to {host} failed: unauthorized: {reason}"),
        )),
        Err(error) => Err(ApiError::internal(&error)),
    }
}

/// Handles `GET /images/search`. The results have only a name and a description.
pub(super) fn search(_: &Context, request: &mut Request) -> Result<Response, ApiError> {
    if !request.filters()?.is_empty() {
        return Err(ApiError::not_implemented("shoal cannot filter the results of a search"));
    }
    let limit = request.number::<usize>("limit")?.filter(|limit| *limit > 0).unwrap_or(RESULTS_DEFAULT);
    if limit > RESULTS_MAX {
        return Err(ApiError::bad_request(format!("limit {limit} is outside the range of [1, {RESULTS_MAX}]")));
    }
    let text = request.query("term").unwrap_or_default();
    let named = text.split_once('/').filter(|_| oci::reference::names_registry(text));
    let (registry, term) = named.unwrap_or((oci::reference::DEFAULT_REGISTRY, text));
    if !oci::reference::is_registry(registry) {
        return Err(ApiError::bad_request(format!("invalid registry address {registry:?}")));
    }
    let found = block_on(remote::search::search(&settings(identity(request))?, registry, term, limit))?;
    let row = |found: remote::search::Found| {
        // docker names its results without the registry.
        let name = found.name.split_once('/').map_or("", |(_, name)| name);
        serde_json::json!({"name": name, "description": found.description})
    };
    let rows: Vec<_> = found.map_err(|error| ApiError::internal(&error))?.into_iter().map(row).collect();
    Ok(Response::json(&rows))
}

/// Handles `GET /distribution/{name}/json`: asks the registry for an image's digest and platforms.
pub(super) fn describe(_: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let reference: Reference = request.name().parse()?;
    let options = pull_options(request, None)?;
    let described = block_on(async {
        let repository = options.repository(&reference)?;
        let manifest = repository.manifest(&reference.identifier()).await?;
        let platforms = platforms(&repository, &manifest).await?;
        Ok::<_, remote::Error>(serde_json::json!({"Descriptor": manifest.descriptor(), "Platforms": platforms}))
    })?;
    match described {
        Ok(document) => Ok(Response::json(&document)),
        Err(error @ remote::Error::Unauthorized { .. }) => {
            Err(ApiError::new(StatusCode::UNAUTHORIZED, text::error::chain(&error)))
        }
        Err(error) => Err(read_error(&reference, &error)),
    }
}

/// Returns the platforms that an index lists, or the platform in the config of a single image.
async fn platforms(repository: &Repository, manifest: &Manifest) -> remote::Result<Vec<Platform>> {
    let Some(image) = manifest.image().filter(|image| media::is_image_config(&image.config.media_type)) else {
        return Ok(manifest.children().filter_map(|child| child.platform.clone()).collect());
    };
    let config = ImageConfig::parse(&repository.small_blob(&image.config, CONFIG_BYTES_MAX).await?);
    Ok(config.iter().map(|config| Platform::new(&config.os, &config.architecture, config.variant.as_deref())).collect())
}

/// Converts a failure to read `reference` from its registry to docker's status code and wording.
pub(super) fn read_error(reference: &Reference, error: &remote::Error) -> ApiError {
    match error {
        remote::Error::Unauthorized { reason, .. } => ApiError::not_found(format!(
            "pull access denied for {}, repository does not exist or may require 'docker login': denied: {reason}",
            reference.familiar_name()
        )),
        error if error.is_not_found() => {
            ApiError::not_found(format!("manifest for {} not found: manifest unknown: {error}", reference.familiar()))
        }
        error => ApiError::internal(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials(header: &str) -> Option<Credentials> {
        let identity = AuthConfig::from_header(header).unwrap_or_default().identity();
        assert!(identity.files.is_empty(), "the host's logins must stay unused");
        identity.explicit
    }

    #[test]
    fn the_header_is_read_in_every_base64_variant() {
        let text = r#"{"Username":"me","password":"???>>>~~"}"#;
        for header in [STANDARD.encode(text), URL_SAFE_NO_PAD.encode(text)] {
            assert_eq!(credentials(&header), Some(Credentials::from_pair("me:???>>>~~")));
        }
        let token = STANDARD.encode(r#"{"username":"<token>","identitytoken":"t"}"#);
        assert_eq!(credentials(&token), Some(Credentials::IdentityToken("t".into())));
    }

    #[test]
    fn an_empty_or_damaged_header_is_anonymous() {
        for header in ["", "e30=", "bnVsbA==", "not base64"] {
            assert_eq!(credentials(header), None, "{header}");
        }
    }
}
