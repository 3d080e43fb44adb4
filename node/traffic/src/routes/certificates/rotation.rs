//! Replaces the private keys that a compromised node knew. Each certificate is served until its
//! successor exists.

use super::store::{ACCOUNTS, EXPOSED, Entry};
use super::{CertificateError, Certificates, transport};
use client::view::{KeyRotation, Origin};
use futures::FutureExt as _;
use host::error::Cause;
use p2p::mesh::Actor;
use secrets::Record;
use service::FileKind;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

/// Time for the authorities to deactivate the accounts. It is short, because a user is waiting.
const DEACTIVATE_WITHIN: Duration = Duration::from_secs(10);

impl Certificates {
    /// Replaces the internal authority and the ACME accounts, and makes ACME certificates due.
    pub async fn rotate(&self, actor: &Actor) -> Result<KeyRotation, CertificateError> {
        let store = &self.0.store;
        let mut rotated = KeyRotation { failures: self.remove_accounts(actor).await?, ..KeyRotation::default() };
        // An earlier order would delay the next one for its name.
        for order in store.orders().await? {
            store.remove_order(&order, None).await?;
        }
        for Entry { origin, name, chain: _, mut record } in store.certificates().await? {
            match origin {
                Origin::Own => rotated.uploaded_certificates.push(name),
                Origin::Acme => {
                    record.labels.insert(EXPOSED.to_owned(), String::new());
                    match store.value(&record).await {
                        Ok(key) => store.write(&record.name, record.labels, &key, actor).await?,
                        Err(_) => store.remove(origin, &name, actor).await?,
                    };
                    rotated.reordered.push(name);
                }
                Origin::Authority | Origin::Internal => {
                    store.remove(origin, &name, actor).await?;
                    rotated.new_authority = true;
                }
            }
        }
        if rotated.new_authority {
            self.create_authority(actor).await?;
        }
        Ok(rotated)
    }

    /// Deactivates and deletes the ACME accounts. Returns a message for each that is still active.
    async fn remove_accounts(&self, actor: &Actor) -> Result<Vec<String>, CertificateError> {
        let secrets = &self.0.store.secrets;
        let deadline = tokio::time::Instant::now() + DEACTIVATE_WITHIN;
        let mut failures = Vec::new();
        for record in secrets.list_internal(ACCOUNTS).await? {
            // The compromised node may have written the record, so nothing in it may end the task.
            let attempt = AssertUnwindSafe(self.deactivate(&record)).catch_unwind();
            let cause = match tokio::time::timeout_at(deadline, attempt).await {
                Ok(Ok(result)) => result.err().map(|error| error.to_string()),
                Ok(Err(_)) => Some("the stored account is damaged".to_owned()),
                Err(_) => Some("no answer in time".to_owned()),
            };
            failures.extend(cause.map(|cause| {
                format!("failed to deactivate the old ACME account: {cause}; ask the authority to do it")
            }));
            secrets.remove(FileKind::Secret, &record.name, actor).await?;
        }
        Ok(failures)
    }

    /// Ends an account, which could otherwise get certificates for the names that it has validated.
    async fn deactivate(&self, record: &Record) -> Result<(), Cause> {
        let text = self.0.store.value(record).await?;
        let credentials = serde_json::from_str(&text).map_err(|_| "the stored account is damaged")?;
        let client = transport::client(
            self.0.acme.as_ref().and_then(|acme| acme.ca_file.as_deref()),
            transport::RetryAfter::default(),
        )?;
        let account = client.from_credentials(credentials).await?;
        Ok(account.deactivate().await?)
    }
}
