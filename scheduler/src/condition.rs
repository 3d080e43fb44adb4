//! Health conditions: the one description of a problem that every status command shows.
//!
//! [`Core::conditions`](crate::core::Core::conditions) computes them from the replicated rows and
//! from each node's [`report`]. `docs/reference/health.md` lists the kinds for users.

pub mod report;

use access::{Message, Rights, Role};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::Ms;
use std::collections::BTreeSet;
use std::fmt;
use strum_macros::Display;
pub use text::words::one_line;

/// The text in a cause after which the output of a program follows.
pub const LAST_LOG: &str = "; last log line: ";

/// Maximum length of a text in a condition. Texts quote peers and the output of containers.
pub const TEXT_CHARS_MAX: usize = 1_000;

/// A problem with one object of the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Condition {
    pub kind: Kind,
    pub severity: Severity,
    pub subject: Subject,
    /// One line that says what is wrong and why.
    pub cause: String,
    /// The source of `cause`, if that names other objects. A member gets it rendered anew.
    #[serde(skip)]
    pub message: Option<Message>,
    /// The earliest known time of the problem, in ms since 1970.
    pub since_ms: Ms,
    /// One line that says what to do next.
    pub remedy: String,
    /// The names of the services that suffer from the problem.
    #[serde(default)]
    pub affects: BTreeSet<String>,
    /// The root cause, if this condition is only its consequence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caused_by: Option<Key>,
}

/// The identity of a condition. It stays equal while the texts change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ConditionKey")]
pub struct Key {
    pub kind: Kind,
    pub subject: Subject,
}

/// The urgency of a condition, in rising order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Display)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Everything is served as specified, and nobody has to act.
    Info,
    /// Something differs from its specification, or will soon fail.
    Warning,
    /// The state cannot be determined, so clients may be failing.
    Unknown,
    /// Clients are failing.
    Critical,
}

/// The object that a condition is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ConditionSubject")]
#[schemars(extend("x-public" = true))]
pub struct Subject {
    #[serde(rename = "type")]
    pub of_type: SubjectType,
    /// The object's name. A path has the name of the node at its end.
    pub name: String,
}

/// The types of objects that have conditions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Display)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum SubjectType {
    Node,
    Path,
    Volume,
    Service,
    Stack,
    Route,
    Certificate,
    Mirror,
    Repository,
    Address,
    Forward,
    Receiver,
    Rule,
    Loss,
    #[serde(other)]
    Mesh,
}

/// The kinds of problems. Of two equally severe conditions, the earlier kind is shown first.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    JsonSchema,
    Display,
    strum_macros::FromRepr,
)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
#[schemars(rename = "ConditionKind")]
pub enum Kind {
    NodeExpelled,
    NodeCloned,
    NodeAlone,
    NodeDown,
    NodeStopped,
    DiskFull,
    DiskFailing,
    DiskShareExceeded,
    DiskLow,
    InventoryFailing,
    ProjectLimitsFailing,
    UserNamespaceMissing,
    TableDamaged,
    LocksSplit,
    LocksNoMajority,
    LocksDiskFailing,
    LocksVoterMissing,
    LocksStoreFull,
    NodeUnknown,
    NetworkFailing,
    HostNetworkConflict,
    ConntrackFull,
    KernelLimitReached,
    ConnectionLimitsFailing,
    ProxyFailing,
    PortHeld,
    RangeOverlap,
    ClockSkew,
    NameShared,
    WorkerRefused,
    RowsUnreadable,
    PathBroken,
    PathUnknown,
    AddressUnheld,
    AddressFailing,
    DataLost,
    VolumeMissing,
    VolumeUnavailable,
    VolumeServerAway,
    VolumeMoving,
    MoveFailed,
    StandbyNotPromoted,
    HomeUnconfirmed,
    StandbyFailing,
    StandbyMissing,
    StandbyLate,
    UpdateFailed,
    ReleaseFailed,
    ImageUnavailable,
    OutOfMemory,
    TemplateFailing,
    ReplicaFailing,
    MinoritySide,
    LeaseAwaited,
    ReplicaHeld,
    Unschedulable,
    Preempted,
    ReplicaNotReady,
    ReplicaNotListening,
    ReplicaUnreachable,
    ReplicaImpaired,
    ConstraintViolated,
    DrainBlocked,
    Updating,
    PromotionBlocked,
    AwaitingPromotion,
    Releasing,
    ReplicaStarting,
    ReplicaMissing,
    ScalingLimited,
    MetricsMissing,
    JobFailed,
    ScheduleBlocked,
    RunSkipped,
    SchedulePaused,
    QuotaExceeded,
    ConnectionShareUsed,
    PortConflict,
    NameUnresolvable,
    ImageSingleCopy,
    RolledBack,
    RebalanceFailed,
    Rebalancing,
    FallbackSite,
    ReplicaRestarted,
    RouteInvalid,
    RouteNoBackend,
    RouteErrors,
    CertificateFailing,
    RegistryCopiesMissing,
    RegistryFailing,
    RegistryProjectFailing,
    MirrorFailing,
    BackupDamaged,
    BackupFailed,
    BackupOverdue,
    BackupCopiesMissing,
    BackupIncomplete,
    BackupUpkeepFailed,
    RecoveryKeyUnsaved,
    ControllerFailing,
    GelfFailing,
    RegistrationFailing,
    ConsulDnsFailing,
    ConsulApiFailing,
    OidcFailing,
    AccountsFailing,
    RobotExpiring,
    RegistratorInvalid,
    AccessLogIncomplete,
    RuleFailing,
    ForwardFailing,
    ReceiverFailing,
    WriteConflict,
    VersionsDiffer,
    /// A kind of a newer release.
    #[serde(other)]
    Other,
}

impl Condition {
    /// Creates a warning without a remedy. Its start is unknown until [`Self::since`] sets it.
    pub(crate) fn new(kind: Kind, subject: Subject, cause: &str) -> Self {
        Self {
            kind,
            severity: Severity::Warning,
            subject,
            cause: one_line(cause, TEXT_CHARS_MAX),
            message: None,
            since_ms: Ms::MAX,
            remedy: String::new(),
            affects: BTreeSet::new(),
            caused_by: None,
        }
    }

    /// Replaces the cause by one that names other objects than the subject.
    pub(crate) fn naming(self, message: Message) -> Self {
        let cause = one_line(&message.render(&Rights::of(Role::Reader)), TEXT_CHARS_MAX);
        Self { cause, message: Some(message), ..self }
    }

    /// Returns the cause for all who see the subject.
    pub(crate) fn anonymous_cause(&self) -> String {
        self.message.as_ref().map_or_else(|| self.cause.clone(), |it| one_line(&it.anonymous(), TEXT_CHARS_MAX))
    }

    pub(crate) fn severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }

    pub(crate) fn remedy(self, remedy: &str) -> Self {
        Self { remedy: one_line(remedy, TEXT_CHARS_MAX), ..self }
    }

    /// Moves the start back to `at`, unless an earlier one is known.
    pub(crate) fn since(self, at: Ms) -> Self {
        Self { since_ms: self.since_ms.min(at), ..self }
    }

    pub(crate) fn caused_by(self, root: Option<&Self>) -> Self {
        Self { caused_by: root.map(Self::key), ..self }
    }

    /// Returns the kind and the subject.
    #[must_use]
    pub fn key(&self) -> Key {
        Key { kind: self.kind, subject: self.subject.clone() }
    }

    /// Returns true unless the condition only informs.
    #[must_use]
    pub fn is_problem(&self) -> bool {
        self.severity > Severity::Info
    }
}

impl SubjectType {
    /// Returns the subject of this type that is called `name`.
    #[must_use]
    pub fn named(self, name: &str) -> Subject {
        Subject { of_type: self, name: one_line(name, TEXT_CHARS_MAX) }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.of_type {
            SubjectType::Mesh => f.write_str(&self.name),
            SubjectType::Path => write!(f, "path to {}", self.name),
            of_type => write!(f, "{of_type} {}", self.name),
        }
    }
}
