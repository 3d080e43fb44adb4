//! Service specs, the rows of the replicated table, and the address plan.
//!
//! Rows are plain data stored as JSON. The crate does no I/O.

mod address;
pub mod difference;
mod disk;
mod instance;
mod level;
mod loss;
mod member;
pub mod mirror;
mod node;
mod node_id;
mod partition;
mod placement;
mod quota;
pub mod random;
mod rebalance;
mod request;
mod rollout;
mod row;
mod run;
mod scale;
mod spec;
pub mod stack;
mod standby;
pub mod subnets;
mod time;
mod timetable;
mod volume;
mod worker;

pub use address::FloatingAddress;
pub use disk::{DiskFault, DiskFaultKind, NodeFitness, TableDamage, TableRepair};
pub use instance::{FailureKind, InstanceRow, OomKills, Phase, Slot, SlotError, Succession};
pub use level::Level;
pub use loss::LossRow;
pub use member::MemberRow;
pub use node::{
    Absence, AbsenceKind, ApiFacts, Availability, MissingData, Node, NodeFacts, NodeLiveness, NodePolicy, OverlayFacts,
    Path, PathTrouble, ProxyFacts, TunnelFacts, VolumeFacts, image_key, short_digest,
};
pub use node_id::NodeId;
pub use partition::{InstanceLease, VotersRow};
pub use quota::{Quota, QuotaRow};
pub use rebalance::{Handover, RebalanceConfig, RebalanceRow, RebalanceState};
pub use request::{Answer, Release, Reserve};
pub use rollout::{RolloutFailure, RolloutRow, RolloutState};
pub use row::trial::{Trial, TrialStage};
pub use row::{DirectChanges, Edit, ServiceRow, history};
pub use run::{Run, RunCursor, RunId, RunIdError, RunLog, RunState};
pub use scale::{Hindrance, ScaleRow};
pub use spec::{Autoscale, AutoscaleError, parse_percent};
pub use spec::{BackupHistory, BackupPolicy, BackupPolicyError, BackupTarget, Retention};
pub use spec::{CatchUp, ONE_OFF_LABEL, Overlap, PROJECT_ID_LABEL, PROJECT_LABEL, Schedule};
pub use spec::{
    Constraint, DOMAIN, EndpointMode, ExpressionError, FailureAction, Field, FileError, FileKind, FileRef, GIVEN_PORTS,
    LIST_MAX, Mode, NameError, Placeholder, PlaceholderError, Placement, Port, PortMode, Preference, Priority,
    PriorityError, REPLICAS_MAX, RestartCondition, RestartPolicy, STACK_LABEL, STOP_GRACE_MS, Service, ServiceError,
    ServiceSpec, TEXT_BYTES_MAX, Template, UpdateConfig, UpdateOrder, check_alias, check_name, check_new_name,
    is_templated, oci_architecture, walk_placeholders,
};
pub use spec::{ErrorLimit, RolloutPolicy, RolloutStrategy};
pub use spec::{OnChange, OnChangeError, RENDERED_FOLDER, Rendering};
pub use spec::{PartitionClass, PartitionPolicy, StandbyPolicy};
pub use standby::{Promotions, StandbyCopy, StandbyOrigin, StandbyOrigins, StandbyRow};
pub use time::Ms;
pub use timetable::{Timetable, TimetableError};
pub use volume::{MoveFailure, ServiceChange, VolumeHome};
pub use worker::{Assignment, Enrolment, WorkerRow};
