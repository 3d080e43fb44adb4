//! The errors of the group's operations.

/// The failure of an operation. A write had no effect unless [`Self::may_have_happened`] says so.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No leader answered in time, or the group could not be formed.
    #[error("{reason}{}", if *.may_have_happened { "; the write may still take effect" } else { "" })]
    Unavailable { reason: String, may_have_happened: bool },
    /// A recovery waits for the holders of the former generation to stop.
    #[error("no lock is granted for {seconds} s after a recovery, so that all former holders have stopped")]
    Fenced { seconds: u64 },
    #[error("this node is a worker and has no access to locks and consistent keys; ask a member")]
    Worker,
    /// A recovery is not needed, or would lose more than the operator has accepted.
    #[error("{0}")]
    Refused(String),
}

impl Error {
    /// Returns true if the write may have been applied, or may be applied later.
    pub fn may_have_happened(&self) -> bool {
        matches!(self, Self::Unavailable { may_have_happened: true, .. })
    }

    pub(crate) fn unavailable(reason: impl Into<String>) -> Self {
        Self::Unavailable { reason: reason.into(), may_have_happened: false }
    }
}
