//! Issues sessions to the users of an OpenID provider, and to CI jobs that present an ID token.

use crate::authentication::Issued;
use crate::handle::Identity;
use crate::oidc::settings::{self, Registration};
use crate::oidc::{Failure, Flow, OidcError, quotation, unverified_claims};
use crate::passwords::party_of;
use access::Limit;
use access::directory::Refusal;
use access::oidc::{Claims, Issuer};
use kernel::sync::locked;
use kernel::time::now_ms;
use serve::limiter::Party;
use std::net::IpAddr;
use std::time::Duration;

/// The lifetime of a user's session. A user keeps the groups of a log-in for that long.
const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 60 * 60);
/// The pause between two attempts to reach an issuer that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

impl Identity {
    fn registration(&self) -> Result<Registration, Refusal> {
        let missing = || Refusal::NotFound("there is no OIDC provider; an operator runs `shoal oidc set`".to_owned());
        settings::registration(&self.directory()).ok_or_else(missing)
    }

    /// Returns the address at which the user of `flow` logs in.
    pub async fn begin_login(&self, flow: &Flow) -> Result<String, OidcError> {
        let provider = self.registration()?.provider;
        flow.address(&provider, &*self.0.issuers.get(&provider.issuer).await?)
    }

    /// Redeems the provider's code, records the user's groups, and issues a session.
    pub async fn finish_login(&self, flow: &Flow, code: &str, client: Option<IpAddr>) -> Result<Issued, OidcError> {
        let registration = self.registration()?;
        let turn = self.0.issuers.login_turn(&client.map_or(Party::Unknown, party_of)).await?;
        let claims = self.redeem(&registration, flow, code).await?;
        drop(turn);
        let edit = self.edit().await?;
        let login = settings::account(&edit.directory, &registration.provider, &claims).ok_or(OidcError::NoRole)?;
        let writes = edit.directory.record_login(&login, now_ms())?;
        let subject = edit.commit(writes).await?.user_subject(&login.name).ok_or(OidcError::NoRole)?;
        Ok(self.issue_session(subject, SESSION_LIFETIME, Limit::Login).await?)
    }

    async fn redeem(&self, registration: &Registration, flow: &Flow, code: &str) -> Result<Claims, OidcError> {
        let issuers = &self.0.issuers;
        let Registration { provider, client_secret } = registration;
        let discovery = issuers.get(&provider.issuer).await?;
        let claims = flow.redeem(issuers, &discovery, provider, client_secret.as_deref(), code).await;
        match &claims {
            Ok(_) => *locked(&issuers.login_failure) = None,
            Err(OidcError::Unavailable { cause, .. }) => {
                *locked(&issuers.login_failure) = Some((fingerprint(registration), cause.clone()));
            }
            Err(_) => {}
        }
        claims
    }

    /// Issues a session to the CI job whose ID token meets a trust rule of `project`. Of several
    /// such rules, the one with the highest role applies.
    pub async fn admit_job(&self, project: &str, token: &str) -> Result<Issued, OidcError> {
        let directory = self.directory();
        let claims = unverified_claims(token).ok_or(OidcError::Untrusted)?;
        let rules = settings::rules(&directory, project).into_iter().filter(|(_, rule)| rule.admits(&claims));
        let (name, rule) = rules.max_by_key(|(_, rule)| rule.role).ok_or(OidcError::Untrusted)?;
        let issuer = settings::issuer(&directory, &rule.issuer).ok_or(OidcError::Untrusted)?;
        self.0.issuers.verify(&issuer, token, &rule.audience, None).await.map_err(|error| {
            tracing::info!(project, rule = name, "refused the token of a CI job: {error}");
            // The cause would tell a forger that the claims meet a rule.
            if matches!(error, OidcError::Refused(_)) { OidcError::Untrusted } else { error }
        })?;
        let who = format!("job {project}/{name} ({})", quotation(claims.text("sub").unwrap_or_default()));
        let subject = directory.job_subject(&who, &settings::rule_key(project, &name), project, rule.role);
        let ttl = Duration::from_millis(rule.ttl_ms);
        Ok(self.issue_session(subject.ok_or(OidcError::Untrusted)?, ttl, Limit::Derived).await?)
    }

    fn all_issuers(&self) -> Vec<Issuer> {
        let directory = self.directory();
        let mut issuers = settings::issuers(&directory);
        issuers.extend(settings::registration(&directory).map(|registration| registration.provider.issuer));
        issuers
    }

    /// Returns the issuers whose latest use failed. A failed log-in counts until one succeeds, or
    /// until the provider's settings change.
    pub fn oidc_failures(&self) -> Vec<Failure> {
        let issuers = &self.0.issuers;
        let failure = |issuer: Issuer| Some(Failure { cause: issuers.failure(&issuer)?, issuer: issuer.url });
        let mut failures: Vec<Failure> = self.all_issuers().into_iter().filter_map(failure).collect();
        let login_failure = locked(&issuers.login_failure).clone();
        if let Some(((failed, cause), current)) = login_failure.zip(self.registration().ok())
            && failed == fingerprint(&current)
        {
            failures.push(Failure { issuer: current.provider.issuer.url, cause });
        }
        failures.sort_by(|a, b| a.issuer.cmp(&b.issuer));
        failures.dedup_by(|a, b| a.issuer == b.issuer);
        failures
    }

    /// Fetches again from the issuers that have failed, so that their recovery is noticed. It runs
    /// until it is dropped.
    pub async fn retry_issuers(self) {
        let issuers = &self.0.issuers;
        loop {
            tokio::time::sleep(RETRY_PAUSE).await;
            for issuer in self.all_issuers() {
                if issuers.failure(&issuer).is_some() {
                    // The cache keeps the outcome.
                    let _ = issuers.refresh(&issuer).await;
                }
            }
        }
    }
}

fn fingerprint(registration: &Registration) -> blake3::Hash {
    blake3::hash(&serde_json::to_vec(registration).expect("plain data with text keys"))
}
