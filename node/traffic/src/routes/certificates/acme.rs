//! Runs one ACME order (RFC 8555, section 7.4), and records its progress for the other nodes.

use super::challenges::Confirmed;
use super::error::CertificateError;
use super::model::{Cause, Challenge, Delay, ORDER_WITHIN_MS, Order, OrderState};
use super::store::{self, Store};
use super::transport::{self, RetryAfter};
use super::{hook, names, x509};
use base::journal::{self, Subject};
use base64::Engine as _;
use client::view::Origin;
use cluster::acme::{Acme, ChallengeKind};
use instant_acme::{
    Account, AccountBuilder, AuthorizationStatus, ChallengeStatus, ChallengeType, ExternalAccountKey, Identifier,
    NewAccount, NewOrder, OrderStatus, RetryPolicy, RevocationRequest,
};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tracing::{debug, warn};

/// The pause between writing an order's row and acting on it. If two nodes wrote the row at once,
/// the loser learns of it in this time. It also keeps a failing write from being repeated rapidly.
const CLAIM_PAUSE: Duration = Duration::from_secs(1);
/// The schedule for polling the authority.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(240));
/// Maximum length of the error that an order's row keeps. Part of it comes from the authority.
const ERROR_CHARS_MAX: usize = 1_000;
/// The label of the account's secret that holds its contact address.
const EMAIL: &str = "email";
/// The problem type for an account that the authority has forgotten (RFC 8555, section 6.7).
const NO_ACCOUNT: &str = "urn:ietf:params:acme:error:accountDoesNotExist";

/// An order that this node runs.
#[derive(Debug)]
pub(super) struct Run {
    store: Store,
    acme: Acme,
    confirmed: Confirmed,
    /// The order's row as this node wrote it last.
    order: Order,
    /// The cause that a failure of the current step has.
    cause: Cause,
    retry_after: RetryAfter,
}

impl Run {
    pub(super) fn new(store: Store, acme: Acme, confirmed: Confirmed, order: Order) -> Self {
        Self { store, acme, confirmed, order, cause: Cause::Unreachable, retry_after: RetryAfter::default() }
    }

    /// Replaces the row `before`, runs the order, and records its outcome.
    pub(super) async fn run(mut self, before: Option<Order>) {
        let earlier = before.as_ref().and_then(|before| before.delay);
        let claimed = self.store.put_order(before, &self.order).await;
        tokio::time::sleep(CLAIM_PAUSE).await;
        if let Err(error) = claimed {
            return warn!("failed to start the order for {}: {error}", self.order.name);
        }
        if !self.store.orders().await.is_ok_and(|orders| orders.contains(&self.order)) {
            return debug!(name = self.order.name, "another node has started the order");
        }
        let name = self.order.name.clone();
        journal::note("certificate", Subject::Certificate(&name), &format!("ordering from {}", self.acme.directory));
        let result = tokio::time::timeout(Duration::from_millis(ORDER_WITHIN_MS), self.obtain()).await;
        let mut ended = Order { at_ms: self.store.clock.unix_ms(), state: OrderState::Done, ..self.order.clone() };
        if let Err(error) = result.unwrap_or(Err(CertificateError::Late { minutes: ORDER_WITHIN_MS / 60_000 })) {
            let cause = self.cause_of(&error);
            if earlier.is_some_and(|earlier| earlier.cause != cause) {
                ended.failures = 0;
            }
            let ms = cause.delay_ms(ended.failures).max(self.retry_after.ms());
            let error = text::words::one_line(&error.to_string(), ERROR_CHARS_MAX);
            let wait = text::quantity::show_age(Duration::from_millis(ms)).to_lowercase();
            let text = format!("failed to obtain a certificate: {error}; the next attempt is in {wait}");
            journal::fault("certificate", Subject::Certificate(&name), &text);
            (ended.state, ended.delay) =
                (OrderState::Failed { error }, Some(Delay { from_ms: ended.at_ms, ms, cause }));
        } else {
            journal::note("certificate", Subject::Certificate(&name), "obtained a certificate");
        }
        if let Err(error) = self.store.put_order(Some(self.order), &ended).await {
            warn!("failed to record the outcome of the order for {name}: {error}");
        }
    }

    fn cause_of(&self, error: &CertificateError) -> Cause {
        match error {
            CertificateError::Acme(instant_acme::Error::Api(problem))
                if problem.status.is_none_or(|status| status < 500) =>
            {
                Cause::Other
            }
            _ => self.cause,
        }
    }

    async fn obtain(&mut self) -> Result<(), CertificateError> {
        let mut order = match self.open(false).await {
            Err(CertificateError::Acme(instant_acme::Error::Api(problem)))
                if problem.r#type.as_deref() == Some(NO_ACCOUNT) =>
            {
                self.open(true).await?
            }
            other => other?,
        };
        self.cause = Cause::Validation;
        self.record(order.url(), None).await?;
        if order.state().status == OrderStatus::Pending {
            self.authorize(&mut order).await?;
        }
        if order.state().status != OrderStatus::Ready {
            return Err(refusal(&mut order).await);
        }
        self.cause = Cause::Other;
        let name = &self.order.name;
        let (request, key) = x509::new_request(name)?;
        order.finalize_csr(&request).await?;
        let (chain, info) = x509::check(&order.poll_certificate(&POLLING).await?, &key, self.store.clock.unix_ms())?;
        if !info.names.contains(name) {
            return Err(CertificateError::Refused("the authority issued a certificate for other names".to_owned()));
        }
        let mut exposed = self.store.certificates().await?;
        exposed.retain(|entry| entry.name == *name && entry.record.labels.contains_key(store::EXPOSED));
        self.store.put((Origin::Acme, name), chain, &key, &store::automatic()).await?;
        if let Some(exposed) = exposed.first() {
            let revoked = self.revoke(&exposed.chain).await;
            let subject = Subject::Certificate(name);
            match revoked {
                Ok(()) => journal::note("certificate", subject, "revoked the exposed certificate"),
                Err(error) => journal::fault(
                    "certificate",
                    subject,
                    &format!("failed to revoke the exposed certificate: {error}; revoke it at the authority"),
                ),
            }
        }
        Ok(())
    }

    /// Revokes a certificate of a former account. The current account may do so, because it has
    /// just proved its control of the name (RFC 8555, section 7.6).
    async fn revoke(&self, chain: &str) -> Result<(), CertificateError> {
        let certificate =
            CertificateDer::from_pem_slice(chain.as_bytes()).map_err(|_| CertificateError::NoCertificate)?;
        let account = self.account(false).await?;
        Ok(account.revoke(&RevocationRequest { certificate: &certificate, reason: None }).await?)
    }

    /// Continues the order that another process has placed, or places a new one.
    async fn open(&self, is_account_lost: bool) -> Result<instant_acme::Order, CertificateError> {
        let account = self.account(is_account_lost).await?;
        Ok(match &self.order.state {
            OrderState::Running { url: Some(url), .. } if !is_account_lost => account.order(url.clone()).await?,
            _ => account.new_order(&NewOrder::new(&[Identifier::Dns(self.order.name.clone())])).await?,
        })
    }

    /// Returns the mesh's account at the directory, and creates it if there is none.
    async fn account(&self, is_lost: bool) -> Result<Account, CertificateError> {
        let Acme { directory, email, ca_file: _, challenge: _, dns_hook: _, eab_file } = &self.acme;
        let name = format!("{}{}", store::ACCOUNTS, self.order.directory);
        let contact = format!("mailto:{email}");
        let (account, credentials) = match self.store.secrets.get_internal(&name).await?.filter(|_| !is_lost) {
            // The key of a secret is missing if a backup was restored without its passphrase.
            Some(record) if self.store.secrets.can_decrypt(&record) => {
                let credentials = self.store.value(&record).await?;
                let damaged = |_| CertificateError::Refused("the stored ACME account is damaged".to_owned());
                let parsed = serde_json::from_str(&credentials).map_err(damaged)?;
                let account = self.client()?.from_credentials(parsed).await?;
                if record.labels.get(EMAIL) == Some(email) {
                    return Ok(account);
                }
                account.update_contacts(&[&contact]).await?;
                (account, credentials)
            }
            _ => {
                let binding = eab_file.as_deref().map(read_binding).transpose()?;
                let new =
                    NewAccount { contact: &[&contact], terms_of_service_agreed: true, only_return_existing: false };
                let (account, credentials) = self.client()?.create(&new, directory.clone(), binding.as_ref()).await?;
                (account, serde_json::to_string(&credentials).expect("the value serializes to JSON"))
            }
        };
        let labels = BTreeMap::from([(EMAIL.to_owned(), email.clone())]);
        self.store.write(&name, labels, &credentials, &store::automatic()).await?;
        Ok(account)
    }

    fn client(&self) -> Result<AccountBuilder, CertificateError> {
        // `instant-acme` panics on a malformed directory URL.
        self.acme.directory.parse::<hyper::Uri>().map_err(instant_acme::Error::from)?;
        transport::client(self.acme.ca_file.as_deref(), self.retry_after.clone())
    }

    /// Answers the order's challenge and waits for the authority's verdict.
    async fn authorize(&mut self, order: &mut instant_acme::Order) -> Result<(), CertificateError> {
        let kind = self.acme.challenge_for(&self.order.name);
        let wanted = match kind {
            ChallengeKind::Http => ChallengeType::Http01,
            ChallengeKind::TlsAlpn => ChallengeType::TlsAlpn01,
            ChallengeKind::Dns => ChallengeType::Dns01,
        };
        let url = order.url().to_owned();
        let mut authorizations = order.authorizations();
        // An order for one name has one authorization. The authority may reuse a valid one.
        let authorization = authorizations.next().await.transpose()?;
        let Some(mut authorization) = authorization.filter(|it| it.status == AuthorizationStatus::Pending) else {
            return verdict(order).await;
        };
        let unoffered =
            || CertificateError::Refused("the authority does not offer the configured challenge".to_owned());
        let mut challenge = authorization.challenge(wanted).ok_or_else(unoffered)?;
        let proof = challenge.key_authorization();
        let is_new = challenge.status == ChallengeStatus::Pending;
        let record = format!("_acme-challenge.{}.", names::without_wildcard(&self.order.name));
        let hook = self.acme.dns_hook.clone().filter(|_| kind == ChallengeKind::Dns);
        let mut result = if let Some(hook) = &hook {
            hook::run(hook, "present", &record, &proof.dns_value()).await
        } else {
            let token = challenge.token.clone();
            let key_authorization = proof.as_str().to_owned();
            self.record(&url, Some(Challenge { kind, token, key_authorization })).await?;
            self.confirmed.everywhere(&self.store.mesh, proof.as_str()).await
        };
        if result.is_ok() && is_new {
            result = challenge.set_ready().await.map_err(CertificateError::from);
        }
        // If the validation fails before the authority has answered, `set_ready` returns the
        // challenge's error as if it were that of the request.
        let may_have_failed = matches!(result, Err(CertificateError::Acme(instant_acme::Error::Api(_))));
        if result.is_ok() || (may_have_failed && challenge_error(order).await.is_some()) {
            result = verdict(order).await;
        }
        if let Some(hook) = &hook
            && let Err(error) = hook::run(hook, "cleanup", &record, &proof.dns_value()).await
        {
            journal::fault("certificate", Subject::Certificate(&self.order.name), &error.to_string());
        }
        result
    }

    /// Replicates the order's URL and challenge. Fails if another node has taken the order over.
    async fn record(&mut self, order_url: &str, open: Option<Challenge>) -> Result<(), CertificateError> {
        let mut order = self.order.clone();
        if let OrderState::Running { url, takeovers: _, challenge } = &mut order.state {
            (*url, *challenge) = (Some(order_url.to_owned()), open);
        }
        self.store.put_order(Some(self.order.clone()), &order).await?;
        self.order = order;
        Ok(())
    }
}

/// Waits until the order is ready or invalid.
async fn verdict(order: &mut instant_acme::Order) -> Result<(), CertificateError> {
    match order.poll_ready(&POLLING).await {
        Err(error) if order.state().status != OrderStatus::Invalid => Err(error.into()),
        _ => Ok(()),
    }
}

/// Returns the cause of a failed validation, if the authority answers and has one.
async fn challenge_error(order: &mut instant_acme::Order) -> Option<instant_acme::Problem> {
    let mut authorizations = order.authorizations();
    let mut authorization = authorizations.next().await?.ok()?;
    authorization.refresh().await.ok()?.challenges.iter().find_map(|challenge| challenge.error.clone())
}

/// Returns the reason why an order is not ready. The challenge has the most useful one.
async fn refusal(order: &mut instant_acme::Order) -> CertificateError {
    let status = order.state().status;
    let problem = challenge_error(order).await.or_else(|| order.state().error.clone());
    CertificateError::Refused(match problem.and_then(|problem| problem.detail) {
        Some(detail) => format!("the authority refused the order: {detail}"),
        None => format!("the order has the status {status:?}, and cannot be completed"),
    })
}

/// Reads `KEY_ID:HMAC_KEY`, where the key is in base64url.
fn read_binding(path: &Path) -> Result<ExternalAccountKey, CertificateError> {
    let failed = |cause: String| CertificateError::File { path: path.to_owned(), cause };
    let text = std::fs::read_to_string(path).map_err(|error| failed(error.to_string()))?;
    let binding = text.trim().rsplit_once(':').and_then(|(id, key)| {
        let key = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(key.trim_end_matches('=')).ok()?;
        Some(ExternalAccountKey::new(id.to_owned(), &key))
    });
    binding.ok_or_else(|| failed("expected KEY_ID:HMAC_KEY, with the key in base64url".to_owned()))
}
