//! Plans the upkeep of a repository, on one host and in a mesh. The module does no I/O.
//!
//! [`service::BackupPolicy::next_due`] plans the backups themselves.

use service::Ms;

const MINUTE_MS: Ms = 60_000;
const HOUR_MS: Ms = 60 * MINUTE_MS;
/// The interval between two looks at the mesh's state: after a backup of volumes, and without one.
const STATE_MS: (Ms, Ms) = (5 * MINUTE_MS, HOUR_MS);
/// The longest interval between two prunes. A prune reads all trees, and makes backups wait.
const PRUNE_MS: Ms = 24 * HOUR_MS;
/// The longest delay after a failed chore. The first is a minute, and each failure doubles it.
const RETRY_MS_MAX: Ms = 6 * HOUR_MS;

/// The regular work on a repository, in the order of urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Chore {
    State,
    Verify,
    Prune,
}

/// The past attempts at one chore in one repository.
#[derive(Debug, Clone, Copy, Default)]
pub struct ChoreHistory {
    /// The time since which the chore exists.
    pub since_ms: Ms,
    pub succeeded_ms: Option<Ms>,
    /// The end of the last attempt if it failed, and the number of failures in a row.
    pub failed: Option<(Ms, u32)>,
}

impl Chore {
    /// A verification reads one of this many parts of the data, and the next one the next part.
    pub const VERIFIED_PARTS: u32 = 4;
    /// All chores, the most urgent first.
    pub const ALL: [Self; 3] = [Self::State, Self::Verify, Self::Prune];

    /// Returns a short, stable name for this chore in `repository`.
    pub fn key(self, repository: &str) -> String {
        let word = match self {
            Self::State => "state",
            Self::Verify => "verify",
            Self::Prune => "prune",
        };
        format!("{word}/{:016x}", text::hash::fnv64(repository.bytes()))
    }

    /// Describes a failure of the chore, without repeating what its `cause` says.
    pub fn failure(self, cause: &str) -> String {
        let step = match self {
            Self::State => "store the state of the mesh",
            Self::Verify if cause.starts_with("failed to verify") => return cause.to_owned(),
            Self::Verify => "verify the repository",
            Self::Prune => "free the space of removed snapshots",
        };
        format!("failed to {step}: {cause}")
    }

    /// Returns the time of the next attempt, in a repository that got its last backup at `used_ms`
    /// and is verified every `verify_ms`.
    pub fn due_ms(self, history: ChoreHistory, used_ms: Ms, verify_ms: Option<Ms>) -> Option<Ms> {
        let has_news = history.succeeded_ms.is_none_or(|last| used_ms > last);
        let interval = match self {
            Self::State if has_news => STATE_MS.0,
            Self::State => STATE_MS.1,
            Self::Verify => verify_ms?,
            Self::Prune => has_news.then(|| verify_ms.unwrap_or(PRUNE_MS).min(PRUNE_MS))?,
        };
        Some(match (history.failed, history.succeeded_ms) {
            (Some((failed_ms, count)), _) => {
                let delay = text::backoff::doubled(MINUTE_MS, count.saturating_sub(1), RETRY_MS_MAX);
                failed_ms.saturating_add(delay.min(interval))
            }
            (None, Some(last)) => last.saturating_add(interval),
            (None, None) if self == Self::Prune => history.since_ms.saturating_add(interval),
            (None, None) => history.since_ms,
        })
    }
}
