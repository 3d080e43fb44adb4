//! Lets the registry use the accounts and projects.

use crate::authentication::Credentials;
use crate::handle::Identity;
use crate::passwords::AuthError;
use ::registry::error::{Code, Refusal};
use ::registry::{Account, Accounts, Project};
use access::Caller;
use futures::future::BoxFuture;
use std::net::IpAddr;
use std::time::Duration;

impl Identity {
    async fn registry_caller(
        &self,
        credentials: ::registry::Credentials<'_>,
        client: IpAddr,
    ) -> Result<Caller, Refusal> {
        let credentials = match credentials {
            ::registry::Credentials::Basic { name, password } => Credentials::Basic { name, password },
            ::registry::Credentials::Bearer(token) => Credentials::Bearer(token),
        };
        self.authenticate_for_registry(credentials, client).await.map_err(|error| match &error {
            AuthError::Invalid => Refusal::new(Code::Unauthorized, error.to_string()),
            AuthError::Throttled { retry_after } => Refusal::new(Code::TooManyRequests, error.to_string())
                .header(http::header::RETRY_AFTER, retry_after.as_secs().max(1).to_string()),
        })
    }
}

impl Accounts for Identity {
    fn is_empty(&self) -> bool {
        self.directory().is_empty()
    }

    fn issues_tokens(&self) -> bool {
        true
    }

    fn authenticate<'a>(
        &'a self,
        credentials: ::registry::Credentials<'a>,
        client: IpAddr,
    ) -> BoxFuture<'a, Result<Account, Refusal>> {
        Box::pin(async move {
            let Caller { name, rights, credential: _ } = self.registry_caller(credentials, client).await?;
            Ok(Account { name, rights })
        })
    }

    fn issue_token<'a>(
        &'a self,
        credentials: ::registry::Credentials<'a>,
        client: IpAddr,
        ttl: Duration,
    ) -> BoxFuture<'a, Result<String, Refusal>> {
        Box::pin(async move {
            let caller = self.registry_caller(credentials, client).await?;
            Ok(self.issue_for_registry(&caller, ttl).await.map_err(std::io::Error::other)?)
        })
    }

    fn project_of(&self, repository: &str) -> Option<Project> {
        let directory = self.directory();
        let (name, owner) = directory.owner(repository)?;
        // Of two projects that claim one name, neither may publish the other's images.
        let is_public = owner.is_public && directory.overlapping(name).is_none();
        Some(Project { is_public, ..project(name, owner) })
    }

    fn projects(&self) -> Vec<Project> {
        self.directory().projects.iter().map(|(name, own)| project(name, own)).collect()
    }
}

fn project(name: &str, project: &access::directory::Project) -> Project {
    Project {
        name: name.to_owned(),
        created_ms: project.created_ms,
        is_public: project.is_public,
        quota_bytes: project.quota.storage_bytes,
        settings: project.registry.clone(),
    }
}
