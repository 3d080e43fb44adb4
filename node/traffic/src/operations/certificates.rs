//! Operations for the TLS certificates of HTTP routes. None of them returns a private key.

use super::context::{Call, Context, Operation, durability_name};
use client::view::{AuthorityView, CertificateView, Done};
use client::{Problem, request};
use std::sync::Arc;

impl Operation for request::CertificateList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<CertificateView>, Problem> {
        Ok(context.certificates.list().await?)
    }
}

impl Operation for request::CertificateAdd {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<CertificateView, Problem> {
        Ok(context.certificates.add(self.body, &call.actor).await?)
    }
}

impl Operation for request::CertificateRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let name = self.name.as_str();
        let durability = Some(durability_name(context.certificates.remove(name, &call.actor).await?));
        Ok(Done { subject: name.to_owned(), durability, count: None })
    }
}

impl Operation for request::CertificateRetry {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let name = self.name.as_str();
        let durability = context.certificates.retry(name, &call.actor).await?.map(durability_name);
        Ok(Done { subject: name.to_owned(), durability, count: None })
    }
}

impl Operation for request::AuthorityGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<AuthorityView, Problem> {
        Ok(context.certificates.authority().await?)
    }
}

impl Operation for request::AuthorityCreate {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<AuthorityView, Problem> {
        context.certificates.create_authority(&call.actor).await?;
        request::AuthorityGet.run(context, call).await
    }
}
