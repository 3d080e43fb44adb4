//! Reads the credentials of a mirror policy from its secrets.

use crate::secrets::{SecretError, Secrets};
use image::remote::auth::Credentials;
use scheduler::mirror::Policy;
use service::FileKind;
use thiserror::Error;

/// An error from reading credentials.
#[derive(Debug, Error)]
pub(crate) enum LoginError {
    #[error("failed to read the secret {name}: {cause}")]
    Secret { name: String, cause: SecretError },
    #[error("the secret {name} does not have the form USER:PASSWORD")]
    Form { name: String },
}

/// Returns the credentials for the source and the destination.
pub(crate) async fn read(secrets: &Secrets, policy: &Policy) -> Result<[Option<Credentials>; 2], LoginError> {
    Ok([one(secrets, policy.from_secret.as_deref()).await?, one(secrets, policy.to_secret.as_deref()).await?])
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
