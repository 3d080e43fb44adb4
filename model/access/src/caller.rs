//! An authenticated caller, and the credential from which its rights are computed again.

use crate::{ProjectRole, Rights};
use serde::{Deserialize, Serialize};

/// An authenticated caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The name in the audit log, such as `user anna` or `robot test/ci`.
    pub name: String,
    pub rights: Rights,
    pub credential: Credential,
}

/// The facts that a caller has proved. It holds no secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    pub subject: Subject,
    /// `None` if the caller presented the subject's own password or token.
    pub session: Option<Session>,
}

/// The holder of a credential. A `stamp` is a hash of the rows on which the credential depends, so
/// a new object of the same name does not inherit it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Subject {
    /// A user who has logged in with a password or at a provider.
    User { name: String, stamp: String },
    /// A user's personal token.
    Token { id: String },
    /// A robot account, by the id of its token.
    Robot { id: String },
    /// A token of `shoal mesh token create --api`.
    ApiToken { id: String },
    /// A CI job, which the trust rule in the row `document` has admitted.
    Job { name: String, document: String, project: String, role: ProjectRole, stamp: String },
}

/// The signed part of a session token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub id: String,
    /// The id of the key that signed the token.
    pub key: String,
    pub expires_ms: u64,
    pub limit: Limit,
}

/// The uses of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Limit {
    /// A user has just logged in. Only such a session can create lasting credentials.
    Login,
    /// The session has the subject's rights, but cannot create credentials.
    Derived,
    /// Only the registry accepts the session.
    Registry,
}

impl Credential {
    /// Returns the credential of a caller who presented the subject's own password or token.
    pub fn of(subject: Subject) -> Self {
        Self { subject, session: None }
    }

    /// Returns the user's name if the credential is a password or the session of a log-in.
    pub fn logged_in_user(&self) -> Option<&str> {
        let is_login = self.session.as_ref().is_none_or(|session| session.limit == Limit::Login);
        match &self.subject {
            Subject::User { name, .. } if is_login => Some(name),
            _ => None,
        }
    }

    /// Returns the id of the API token, if the caller presented one.
    pub fn api_token(&self) -> Option<&str> {
        match (&self.subject, &self.session) {
            (Subject::ApiToken { id }, None) => Some(id),
            _ => None,
        }
    }

    /// Returns true for a session that only the registry accepts.
    pub fn is_for_registry(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.limit == Limit::Registry)
    }
}

impl Caller {
    /// Returns true if this caller may do everything that `earlier` could.
    pub fn covers(&self, earlier: &Rights) -> bool {
        self.rights.mesh >= earlier.mesh && earlier.projects.iter().all(|(name, role)| self.rights.allows(*role, name))
    }
}
