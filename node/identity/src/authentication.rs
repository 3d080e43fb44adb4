//! Turns passwords and tokens into callers, and issues sessions.

use crate::handle::Identity;
use crate::passwords::AuthError;
use crate::store::StoreError;
use access::caller::Session;
use access::directory::{Directory, KEY_PREFIX, Refusal, Write};
use access::session::{self, Key};
use access::token::{self, AccountToken, ApiToken};
use access::{Caller, Credential, Limit, Rights, Subject};
use kernel::time::now_ms;
use std::net::IpAddr;
use std::time::Duration;

/// The lifetime of the session of a log-in. No session lasts longer.
pub const LOGIN_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// The interval at which a stream checks for an expiry. A revocation in a mesh shows at once.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// The id of the key that only this process knows.
const PROCESS_KEY: &str = "process";

/// The secret that a client presents.
#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "the secret must not be printed")]
pub enum Credentials<'a> {
    /// A user's password. If the password is a token, the name does not matter. With the ID token
    /// of a CI job, the name is the project.
    Basic { name: &'a str, password: &'a str },
    /// A session, a personal token, a robot's token or an API token.
    Bearer(&'a str),
}

/// A new session.
#[expect(missing_debug_implementations, reason = "the token must not be printed")]
pub struct Issued {
    /// The bearer token, which every member of the mesh accepts.
    pub token: String,
    pub expires_ms: u64,
    /// The caller that the token stands for.
    pub caller: Caller,
}

impl Identity {
    /// Identifies a client by its password or token. Refuses the sessions of the registry.
    pub async fn authenticate(&self, credentials: Credentials<'_>, client: IpAddr) -> Result<Caller, AuthError> {
        let caller = self.authenticate_for_registry(credentials, client).await?;
        Some(caller).filter(|caller| !caller.credential.is_for_registry()).ok_or(AuthError::Invalid)
    }

    /// Like [`Self::authenticate`], but also accepts sessions with [`Limit::Registry`].
    pub async fn authenticate_for_registry(
        &self,
        credentials: Credentials<'_>,
        client: IpAddr,
    ) -> Result<Caller, AuthError> {
        let credential = match credentials {
            Credentials::Basic { name, password } if crate::oidc::is_id_token(password.trim()) => {
                self.admit_job(name, password.trim()).await.map_err(|_| AuthError::Invalid)?.caller.credential
            }
            Credentials::Basic { name, password } if !token::is_token(password) => {
                Credential::of(self.check_password(name, password, client).await?)
            }
            // Tokens are not throttled. They cannot be guessed, and so nobody can lock them out.
            Credentials::Basic { password: text, .. } | Credentials::Bearer(text) => {
                self.check_token(text.trim()).await.ok_or(AuthError::Invalid)?
            }
        };
        self.evaluate(&credential).await.ok_or(AuthError::Invalid)
    }

    async fn check_password(&self, name: &str, password: &str, client: IpAddr) -> Result<Subject, AuthError> {
        let directory = self.directory();
        let subject = directory.user_subject(name).filter(|_| directory.rights(name).is_some());
        let stored = match &subject {
            Some(Subject::User { stamp, .. }) => directory.password(name).map(|hash| (hash, stamp.clone())),
            _ => None,
        };
        self.0.passwords.check(name, password, stored, directory.password_cost, client).await?;
        subject.ok_or(AuthError::Invalid)
    }

    async fn check_token(&self, text: &str) -> Option<Credential> {
        if let Some(token) = ApiToken::parse(text) {
            self.0.store.api_token(token.id()).await.filter(|grant| token.matches(&grant.verifier))?;
            return Some(Credential::of(Subject::ApiToken { id: token.id().to_owned() }));
        }
        let directory = self.directory();
        match AccountToken::parse(text) {
            Some(token) => directory.token_subject(&token).map(Credential::of),
            None => session::verify(text, |id| self.key(&directory, id)),
        }
    }

    fn key<'a>(&'a self, directory: &'a Directory, id: &str) -> Option<&'a Key> {
        if id == PROCESS_KEY { Some(&self.0.process_key) } else { directory.session_keys().get(id) }
    }

    /// Returns the caller with its current rights, or `None` if the credential is no longer valid.
    pub async fn evaluate(&self, credential: &Credential) -> Option<Caller> {
        let directory = self.directory();
        if let Some(session) = &credential.session {
            self.key(&directory, &session.key).filter(|_| directory.is_current(session, now_ms()))?;
        }
        let Subject::ApiToken { id } = &credential.subject else { return directory.caller(credential, now_ms()) };
        let rights = Rights::of(self.0.store.api_token(id).await?.role);
        Some(Caller { name: format!("api token {id}"), rights, credential: credential.clone() })
    }

    /// Returns a caller of the past with its current rights.
    pub async fn recheck(&self, caller: &Caller) -> Result<Caller, AuthError> {
        self.evaluate(&caller.credential).await.ok_or(AuthError::Invalid)
    }

    /// Waits until `credential` is no longer valid, or has lost one of `rights`.
    pub async fn ended(&self, credential: &Credential, rights: &Rights) {
        let mut changes = self.watch();
        while self.evaluate(credential).await.is_some_and(|caller| caller.covers(rights)) {
            let _ = tokio::time::timeout(CHECK_EVERY, changes.changed()).await;
        }
    }

    /// Issues a session for a subject that has just proved itself. The session has the subject's
    /// rights at the time of each request, and ends with the subject.
    pub async fn issue_session(&self, subject: Subject, ttl: Duration, limit: Limit) -> Result<Issued, StoreError> {
        let (key_id, key) = self.signing_key().await?;
        let ttl_ms = u64::try_from(ttl.min(LOGIN_LIFETIME).as_millis()).unwrap_or_default();
        let expires_ms = now_ms() + ttl_ms;
        let session = Session { id: token::secret(), key: key_id, expires_ms, limit };
        let credential = Credential { subject, session: Some(session) };
        let caller =
            self.evaluate(&credential).await.ok_or_else(|| Refusal::Conflict(AuthError::Invalid.to_string()))?;
        Ok(Issued { token: key.sign(&credential), expires_ms, caller })
    }

    /// Issues a session for the registry. If `caller` holds a session, the new one ends with it.
    pub async fn issue_for_registry(&self, caller: &Caller, ttl: Duration) -> Result<String, StoreError> {
        let Credential { subject, session } = caller.credential.clone();
        let Some(Session { id, key, expires_ms, limit: _ }) = session else {
            return Ok(self.issue_session(subject, ttl, Limit::Registry).await?.token);
        };
        let directory = self.directory();
        let signer = self.key(&directory, &key).ok_or_else(|| Refusal::Conflict(AuthError::Invalid.to_string()))?;
        let expires_ms = expires_ms.min(now_ms().saturating_add(ttl.as_millis().try_into().unwrap_or_default()));
        Ok(signer.sign(&Credential { subject, session: Some(Session { id, key, expires_ms, limit: Limit::Registry }) }))
    }

    /// Returns a stored key, and creates the first one. Nodes that do so at once all keep theirs.
    async fn signing_key(&self) -> Result<(String, Key), StoreError> {
        let first = |directory: &Directory| directory.session_keys().clone().pop_first();
        if let Some(key) = first(&self.directory()) {
            return Ok(key);
        }
        let create = |directory: &Directory| {
            let write = Write::put(format!("{KEY_PREFIX}{:016x}", rand::random::<u64>()), &Key::generate());
            Ok(directory.session_keys().is_empty().then_some(write).into_iter().collect())
        };
        let stored = match self.change(create).await {
            Ok(directory) => first(&directory),
            Err(StoreError::Refused(_)) => None,
            Err(error) => return Err(error),
        };
        Ok(stored.unwrap_or_else(|| (PROCESS_KEY.to_owned(), self.0.process_key.clone())))
    }

    /// Returns the hash of a new password.
    pub async fn hash_password(&self, password: String) -> Result<String, Refusal> {
        self.0.passwords.hash(password).await.map_err(|error| Refusal::Invalid(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    async fn with_anna() -> (tempfile::TempDir, Identity) {
        let data = tempfile::tempdir().unwrap();
        let identity = Identity::of_host(data.path());
        let hash = identity.hash_password("correct horse".into()).await.unwrap();
        identity.change(|it| it.create_user("anna", hash, None, 0)).await.unwrap();
        (data, identity)
    }

    fn anna(password: &str) -> Credentials<'_> {
        Credentials::Basic { name: "anna", password }
    }

    #[tokio::test]
    async fn another_process_accepts_a_session_until_the_user_is_disabled() {
        let (data, identity) = with_anna().await;
        let other = Identity::of_host(data.path());
        let subject = other.authenticate(anna("correct horse"), HERE).await.unwrap().credential.subject;
        let Issued { token, caller, .. } = identity.issue_session(subject, LOGIN_LIFETIME, Limit::Login).await.unwrap();
        assert_eq!(other.authenticate(Credentials::Bearer(&token), HERE).await.as_ref(), Ok(&caller));

        let narrow = other.issue_for_registry(&caller, 9 * LOGIN_LIFETIME).await.unwrap();
        assert_eq!(other.authenticate(anna(&narrow), HERE).await, Err(AuthError::Invalid));
        let session = other.authenticate_for_registry(anna(&narrow), HERE).await.unwrap().credential.session;
        assert_eq!(session.unwrap().expires_ms, caller.credential.session.as_ref().unwrap().expires_ms);

        identity.change(|it| it.update_user("anna", None, true)).await.unwrap();
        other.ended(&caller.credential, &caller.rights).await;
        for secret in [&token, &narrow, "correct horse"] {
            assert_eq!(other.authenticate_for_registry(anna(secret), HERE).await, Err(AuthError::Invalid));
        }
    }

    #[tokio::test]
    async fn parallel_guesses_are_counted_and_parallel_logins_pass() {
        let (_data, identity) = with_anna().await;
        let many = |password| {
            futures::future::join_all((0..30).map(|_| identity.authenticate(anna(password), HERE)).collect::<Vec<_>>())
        };
        assert!(many("correct horse").await.iter().all(Result::is_ok));
        let checked = many("wrong").await.into_iter().filter(|result| *result == Err(AuthError::Invalid)).count();
        assert!((5..=8).contains(&checked), "{checked}");
        assert!(identity.authenticate(anna("correct horse"), [10, 0, 0, 1].into()).await.is_ok());
    }

    #[tokio::test]
    async fn the_passwords_of_a_mesh_end_when_its_state_is_set_aside() {
        let (data, identity) = with_anna().await;
        let mesh = data.path().join("mesh");
        std::fs::create_dir(&mesh).unwrap();
        std::fs::write(mesh.join("cluster.json"), "{}").unwrap();
        let file = crate::file::FileStore::new(data.path());
        file.replace(&crate::file::Contents { is_copy: true, rows: file.read().unwrap().rows }).unwrap();
        assert!(identity.authenticate(anna("correct horse"), HERE).await.is_ok());
        assert!(identity.edit().await.is_err());

        std::fs::rename(mesh, data.path().join("mesh.old")).unwrap();
        assert!(identity.authenticate(anna("correct horse"), HERE).await.is_err());
        assert!(!identity.directory().is_empty(), "the registry stays closed");
        assert!(identity.edit().await.is_ok());
    }

    #[tokio::test]
    async fn a_damaged_file_admits_nobody_and_is_not_replaced() {
        let (data, identity) = with_anna().await;
        std::fs::write(data.path().join("accounts/accounts.json"), "{").unwrap();
        assert!(!identity.directory().is_empty() && identity.authenticate(anna("correct horse"), HERE).await.is_err());
        assert!(identity.edit().await.is_err());
    }
}
