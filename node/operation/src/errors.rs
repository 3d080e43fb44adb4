//! Sorts the errors of the node's parts into the kinds of [`Problem`].

use crate::fleet::{ErrorKind, FleetError};
use crate::routes::certificates::CertificateError;
use crate::secrets::SecretError;
use crate::volumes::VolumeError;
use client::{Problem, ProblemKind};

impl From<FleetError> for Problem {
    fn from(FleetError { kind, message }: FleetError) -> Self {
        match kind {
            ErrorKind::Invalid => Self::bad_request(message),
            ErrorKind::NotFound => Self::not_found(message),
            ErrorKind::Conflict => Self::conflict(message),
            ErrorKind::Failed => Self::failed(message),
            ErrorKind::Silent => Self::unreachable(message),
            ErrorKind::Busy => Self::new(ProblemKind::Unavailable, "busy", message),
        }
    }
}

impl From<SecretError> for Problem {
    fn from(error: SecretError) -> Self {
        let detail = error.to_string();
        match error {
            SecretError::Mesh(error) => error.into(),
            SecretError::NotFound { .. } => Self::not_found(detail),
            SecretError::Exists { .. } | SecretError::Ambiguous { .. } => Self::conflict(detail),
            SecretError::Worker => Self::forbidden(detail),
            SecretError::NoPassphrase => Self::new(ProblemKind::NeedsPassphrase, "passphrase required", detail),
            SecretError::ReadKeys { .. } | SecretError::WriteKeys { .. } => Self::failed(detail),
            SecretError::Name(_)
            | SecretError::Render(_)
            | SecretError::TooLarge { .. }
            | SecretError::TotalTooLarge { .. }
            | SecretError::OverShare { .. }
            | SecretError::NoVersion { .. }
            | SecretError::NoKey { .. }
            | SecretError::NotHanded { .. }
            | SecretError::Damaged { .. }
            | SecretError::TooManyKeys { .. }
            | SecretError::EmptyPassphrase
            | SecretError::WrongPassphrase
            | SecretError::BackupFormat => Self::refused(detail),
        }
    }
}

impl From<CertificateError> for Problem {
    fn from(error: CertificateError) -> Self {
        match error {
            CertificateError::Secret(error) => error.into(),
            CertificateError::NotFound(_) => Self::not_found(error),
            _ => Self::refused(error),
        }
    }
}

impl VolumeError {
    /// Converts the error of a volume operation on `node`.
    pub(super) fn on(&self, node: &str) -> Problem {
        let detail = format!("{node}: {}", self.with_hint());
        if self.is_silence() { Problem::unreachable(detail) } else { Problem::refused(detail) }
    }
}
