//! Reads the credentials of a mirror policy from its secrets. The mesh's registry needs none.

use cluster::hosted::Settings;
use image::remote::auth::Credentials;
use image::remote::config::Loopback;
use oci::Scope;
use p2p::Mesh;
use secrets::{SecretError, Secrets};
use service::FileKind;
use service::mirror::Policy;
use thiserror::Error;

/// An error from reading credentials.
#[derive(Debug, Error)]
pub(crate) enum LoginError {
    #[error("failed to read the secret {name}: {cause}")]
    Secret { name: String, cause: SecretError },
    #[error("the secret {name} does not have the form USER:PASSWORD")]
    Form { name: String },
    #[error("failed to read the settings of the mesh's registry: {0}")]
    Settings(p2p::mesh::Error),
    #[error("the mesh's registry does not listen on this node yet; see: shoal registry status")]
    NotListening,
}

/// Returns the credentials for the source and the destination.
pub(crate) async fn read(secrets: &Secrets, policy: &Policy) -> Result<[Option<Credentials>; 2], LoginError> {
    Ok([one(secrets, policy.from_secret.as_deref()).await?, one(secrets, policy.to_secret.as_deref()).await?])
}

/// Returns the way to the mesh's registry for the source and the destination, if that side is in
/// this registry and has no secret. `loopback` is absent until this node serves the registry.
pub(super) async fn own(
    mesh: &Mesh,
    loopback: Option<&Loopback>,
    policy: &Policy,
) -> Result<[Option<(String, Loopback)>; 2], LoginError> {
    let settings = Settings::read(mesh).await.map_err(LoginError::Settings)?.filter(|settings| settings.is_enabled);
    let side = |text: &str, has_secret: bool| -> Result<_, LoginError> {
        let is_own = |scope: &Scope| !has_secret && settings.as_ref().is_some_and(|own| own.is_host(scope.registry()));
        let Some(scope) = text.parse::<Scope>().ok().filter(is_own) else { return Ok(None) };
        Ok(Some((scope.registry().to_owned(), loopback.ok_or(LoginError::NotListening)?.clone())))
    };
    Ok([side(&policy.from, policy.from_secret.is_some())?, side(&policy.to, policy.to_secret.is_some())?])
}

async fn one(secrets: &Secrets, name: Option<&str>) -> Result<Option<Credentials>, LoginError> {
    let Some(name) = name else { return Ok(None) };
    let unreadable = |cause| LoginError::Secret { name: name.to_owned(), cause };
    let record = secrets.find(FileKind::Secret, name).await.map_err(unreadable)?;
    let value = secrets.value(FileKind::Secret, &record.name, &record.version).await.map_err(unreadable)?;
    let pair = std::str::from_utf8(&value).ok().filter(|pair| pair.contains(':'));
    let pair = pair.ok_or_else(|| LoginError::Form { name: name.to_owned() })?;
    Ok(Some(Credentials::from_pair(pair.trim_end_matches(['\r', '\n']))))
}
