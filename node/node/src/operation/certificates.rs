//! Endpoints for the TLS certificates of HTTP routes. None of them returns a private key.

use super::kv::word;
use super::reply::{Body, Problem, json};
use super::{Call, Context};
use crate::routes::certificates::CertificateError;
use client::view::Done;
use hyper::Response;

type Answer = Result<Response<Body>, Problem>;

pub(super) async fn list(context: &Context) -> Answer {
    Ok(json(200, &context.certificates.list().await?))
}

pub(super) async fn add(context: &Context, call: &Call) -> Answer {
    Ok(json(200, &context.certificates.add(call.json()?, &call.actor).await?))
}

pub(super) async fn remove(context: &Context, call: &Call) -> Answer {
    let name = call.part("name");
    let durability = Some(word(context.certificates.remove(name, &call.actor).await?));
    Ok(json(200, &Done { subject: name.to_owned(), durability, count: None }))
}

pub(super) async fn retry(context: &Context, call: &Call) -> Answer {
    let name = call.part("name");
    let durability = context.certificates.retry(name, &call.actor).await?.map(word);
    Ok(json(200, &Done { subject: name.to_owned(), durability, count: None }))
}

pub(super) async fn authority(context: &Context) -> Answer {
    Ok(json(200, &context.certificates.authority().await?))
}

pub(super) async fn create_authority(context: &Context, call: &Call) -> Answer {
    context.certificates.create_authority(&call.actor).await?;
    authority(context).await
}

impl From<CertificateError> for Problem {
    fn from(error: CertificateError) -> Self {
        match error {
            CertificateError::Secret(error) => error.into(),
            CertificateError::NotFound(_) => Self::not_found(error.to_string()),
            _ => Self::new(422, "refused", error.to_string()),
        }
    }
}
