//! Operations for the TLS certificates of HTTP routes. None of them returns a private key.

use crate::Context;
use client::view::{AuthorityView, CertificateView, Done};
use client::{Problem, request};
use operation::context::durability_name;
use operation::{Call, Operation};
use std::sync::Arc;

impl Operation<Context> for request::CertificateList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<CertificateView>, Problem> {
        Ok(context.certificates.list().await?)
    }
}

impl Operation<Context> for request::CertificateAdd {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<CertificateView, Problem> {
        Ok(context.certificates.add(self.body, &call.actor).await?)
    }
}

impl Operation<Context> for request::CertificateRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let name = self.name.as_str();
        let durability = Some(durability_name(context.certificates.remove(name, &call.actor).await?));
        Ok(Done { subject: name.to_owned(), durability, count: None })
    }
}

impl Operation<Context> for request::CertificateRetry {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let name = self.name.as_str();
        let durability = context.certificates.retry(name, &call.actor).await?.map(durability_name);
        Ok(Done { subject: name.to_owned(), durability, count: None })
    }
}

impl Operation<Context> for request::AuthorityGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<AuthorityView, Problem> {
        Ok(context.certificates.authority().await?)
    }
}

impl Operation<Context> for request::AuthorityCreate {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<AuthorityView, Problem> {
        context.certificates.create_authority(&call.actor).await?;
        request::AuthorityGet.run(context, call).await
    }
}
