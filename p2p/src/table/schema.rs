//! The declarations of the known tables. Each says how its rows are written, synced and kept.
//!
//! Rows of unknown tables are stored and forwarded unchanged.

use std::fmt;

use self::OnConflict::{DropLosers, KeepLosers};
use self::SavedOn::{EveryDisk, EveryDiskLater, NoDisk, OwnDisk};
use super::row::Table;
use peers::role::Role;

/// The nodes that may write a table's rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writer {
    /// Only the node whose id the row's key starts with.
    Owner(SavedOn),
    /// Any member, except workers.
    Anyone(OnConflict),
    /// A row is accepted for its signature, whichever node wrote it to the table.
    Signed,
}

/// The disks that hold the rows of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SavedOn {
    NoDisk,
    OwnDisk,
    /// The other nodes save their copies every few seconds, for a start without peers.
    EveryDiskLater,
    EveryDisk,
}

/// The fate of a write that loses against a concurrent one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnConflict {
    /// The table `conflict` keeps the write for review.
    KeepLosers,
    /// Concurrent writes are equivalent, or the next automatic update corrects the result.
    DropLosers,
}

/// The access of workers to a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForWorkers {
    Hidden,
    /// A worker syncs all rows.
    Synced,
    /// A worker syncs all rows, and writes its own.
    SyncedAndWritten,
    /// A member hands filtered copies to a worker.
    Handed,
    /// A worker writes its own rows, although it does not sync the table.
    Reported,
    HandedAndReported,
}

/// An exception that applies to a few tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// Only this crate writes the table.
    Internal,
    /// A starting node is behind until these owned rows equal a peer's, as all shared rows must.
    AwaitedAtStart,
    /// A row describes the running process of its owner, so that of an earlier process is wrong.
    DescribesProcess,
    /// Rows are deleted so often that their tombstones cannot be kept for days.
    ShortTombstones,
    /// Rows may be written as claims, whose dates count down.
    Claimed,
    /// Shared rows change even if no disk can store them.
    NeedsNoDisk,
    /// A member hands all rows to workers as they are. They must hold only names and addresses.
    Unfiltered,
}

/// The way in which a table's rows outlast the loss of the whole mesh. A restore writes the tables
/// in the order of these variants.
///
/// A backup with rows that are not saved is refused, so a table that is saved must stay so.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum InBackup {
    /// The rows name nodes. A restore from a repository gives their content to the new nodes.
    Translated,
    /// Every node must have the rows before it sees the services.
    RestoredFirst,
    Restored,
    /// The rows start work: replicas, orders of certificates, or copies of images.
    RestoredLast,
    /// The rows describe the present nodes, and a new mesh makes its own.
    Derived,
    /// The rows are lost. The text names them and the reason, and completes "the backup lacks".
    LeftOut(&'static str),
}

impl InBackup {
    /// Returns `true` if a backup holds the rows.
    #[must_use]
    pub fn is_saved(self) -> bool {
        match self {
            Self::Translated | Self::RestoredFirst | Self::Restored | Self::RestoredLast => true,
            Self::Derived | Self::LeftOut(_) => false,
        }
    }
}

/// The properties of a known table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schema {
    pub table: Table,
    /// The name used in messages and paths.
    pub name: &'static str,
    pub writer: Writer,
    pub for_workers: ForWorkers,
    pub rules: &'static [Rule],
    pub in_backup: InBackup,
}

macro_rules! tables {
    ($(
        $(#[$doc:meta])* $constant:ident = $number:literal $name:literal:
        $writer:ident $(($detail:ident))?, $workers:ident, [$($rule:ident),*], $saved:ident $(($why:literal))?;
    )*) => {
        impl Table {
            $($(#[$doc])* pub const $constant: Self = Self($number);)*
        }
        /// All known tables, sorted by number.
        pub const TABLES: &[Schema] = &[
            $(Schema {
                table: Table::$constant,
                name: $name,
                writer: Writer::$writer $(($detail))?,
                for_workers: ForWorkers::$workers,
                rules: &[$(Rule::$rule),*],
                in_backup: InBackup::$saved $(($why))?,
            },)*
        ];
    };
}

// Each table names its `Writer`, `ForWorkers`, `Rule`s and `InBackup`.
// The numbers 8, 10, 12, 13, 19, 20, 24 and 27 are reserved.
tables! {
    /// Each node's self-description, including its name, site, addresses and software version.
    NODE = 1 "node": Owner(EveryDisk), SyncedAndWritten, [Internal, AwaitedAtStart], Derived;
    /// Signed membership certificates, keyed by node id. They never expire.
    CERTIFICATE = 2 "certificate": Signed, Synced, [Internal], Derived;
    /// Signed revocations, keyed by node id. They are never removed.
    REVOKED = 3 "revoked": Signed, Synced, [Internal], Derived;
    /// Reports about unresponsive nodes. The key is the id of the reporting node, a slash, and the
    /// id of the reported node.
    WATCH = 4 "watch": Owner(OwnDisk), Synced, [Internal], Derived;
    /// Each node's free and total CPU, memory and disk, and its used ports. A node publishes these
    /// to the other nodes of its site when they change significantly.
    CAPACITY = 5 "capacity": Owner(NoDisk), SyncedAndWritten, [DescribesProcess], Derived;
    /// The desired state of services.
    SERVICE = 6 "service": Anyone(KeepLosers), Handed, [], RestoredLast;
    /// The progress of service updates.
    ROLLOUT = 7 "rollout": Anyone(DropLosers), Handed, [], RestoredFirst;
    /// The service replicas that run on each node, keyed by `NODE/INSTANCE`.
    INSTANCE = 9 "instance": Owner(EveryDiskLater), HandedAndReported, [AwaitedAtStart, ShortTombstones], Derived;
    /// Ingress routes: the names and ports under which services are published.
    ROUTE = 11 "route": Anyone(KeepLosers), Handed, [], RestoredLast;
    /// Policies that select which images to mirror, and where.
    MIRROR_POLICY = 14 "mirror-policy": Anyone(KeepLosers), Handed, [Unfiltered], RestoredLast;
    /// Each node's mirroring progress.
    MIRROR_STATE = 15 "mirror-state": Owner(OwnDisk), Hidden, [], Derived;
    /// Configuration objects.
    CONFIG = 16 "config": Anyone(KeepLosers), Hidden, [], RestoredFirst;
    /// Secrets, encrypted for the nodes that may read them.
    SECRET = 17 "secret": Anyone(KeepLosers), Hidden, [], RestoredFirst;
    /// A general-purpose key-value store for users.
    KV = 18 "kv": Anyone(KeepLosers), Hidden, [], Restored;
    /// Join tokens, keyed by token id. The tokens' secrets are not stored.
    TOKEN = 21 "token": Anyone(DropLosers), Hidden, [],
        LeftOut("the join tokens, which admit nodes to one mesh only; `shoal mesh token create` makes new ones");
    /// The audit log. Each node has a bounded number of entries, keyed by node id and slot.
    AUDIT = 22 "audit": Owner(EveryDisk), Hidden, [],
        LeftOut("the audit log, which belongs to the nodes that wrote it");
    /// Writes that lost against a concurrent write.
    CONFLICT = 23 "conflict": Anyone(DropLosers), Hidden, [Internal],
        LeftOut("the writes that lost a conflict, because only the winning versions are saved");
    /// Availability and labels of nodes, set by operators.
    NODE_POLICY = 25 "node-policy": Anyone(KeepLosers), Handed, [Unfiltered], Translated;
    /// Checksums of deletion markers (tombstones), one per node and past period. They are
    /// garbage-collected once all nodes have published the same checksum for their period.
    TOMBSTONES = 26 "tombstones": Owner(OwnDisk), SyncedAndWritten, [Internal], Derived;
    /// A node's resources, architecture and labels, written by its scheduler.
    NODE_FACTS = 28 "node-facts": Owner(EveryDiskLater), SyncedAndWritten, [DescribesProcess], Derived;
    /// API tokens, keyed by token id. The tokens' secrets are not stored.
    API_TOKEN = 29 "api-token": Anyone(KeepLosers), Hidden, [],
        LeftOut("the API tokens, which end with their mesh; `shoal mesh token create --api` makes new ones");
    /// Records which node holds the data of each service replica's local volume. The key is the
    /// volume name and the replica number.
    VOLUME_HOME = 30 "volume-home": Anyone(KeepLosers), Handed, [Claimed, Unfiltered], Translated;
    /// The problems that each node observes on its own host and on its paths to other nodes.
    NODE_REPORT = 31 "node-report": Owner(OwnDisk), Reported, [DescribesProcess], Derived;
    /// Overlay networks, keyed by name. The row `/rotation` asks all nodes for new tunnel keys.
    NETWORK = 32 "network": Anyone(KeepLosers), Handed, [Unfiltered], RestoredFirst;
    /// The containers on overlay networks, keyed by `NODE/CONTAINER`.
    NETWORK_MEMBER = 33 "network-member": Owner(EveryDiskLater), HandedAndReported, [ShortTombstones, Unfiltered],
        Derived;
    /// Floating addresses, keyed by address.
    ADDRESS = 34 "address": Anyone(KeepLosers), Hidden, [], Restored;
    /// The quotas of stacks, keyed by stack name.
    QUOTA = 35 "quota": Anyone(KeepLosers), Hidden, [], Restored;
    /// The current replica count of each autoscaled service, keyed by its name.
    SCALE = 36 "scale": Anyone(DropLosers), Handed, [Unfiltered], RestoredLast;
    /// The releases of stacks, keyed by stack name. Their definitions are at `STACK/ID/PART`.
    STACK = 37 "stack": Anyone(KeepLosers), Hidden, [], RestoredLast;
    /// The latest request to rebalance the mesh.
    REBALANCE = 38 "rebalance": Anyone(DropLosers), Hidden, [], Derived;
    /// The saved panels of the web page, keyed by title.
    PANEL = 39 "panel": Anyone(KeepLosers), Hidden, [], Restored;
    /// The files of alerting and recording rules, keyed by name.
    ALERT_RULES = 40 "alert-rules": Anyone(KeepLosers), Hidden, [], Restored;
    /// Pending and firing alerts, keyed by `FILE/GROUP/RULE/ALERT`.
    ALERT = 41 "alert": Anyone(DropLosers), Hidden, [ShortTombstones, Claimed, NeedsNoDisk], Derived;
    /// Silences and inhibition rules, keyed by `silence/ID` and `inhibition/NAME`.
    MUTING = 42 "muting": Anyone(KeepLosers), Hidden, [], Restored;
    /// The log of notifications, the answers of receivers, and the alerts of other programs.
    NOTIFICATION = 43 "notification": Anyone(DropLosers), Hidden, [NeedsNoDisk],
        LeftOut("the log of notifications and the alerts of other programs, which describe the past");
    /// The identity and the voters of the consensus group, so that every node can find it.
    CONSENSUS = 44 "consensus": Anyone(DropLosers), Hidden, [], Derived;
    /// The services and checks that are registered at each node through Consul's API or through
    /// Registrator's variables, keyed by `NODE/service/ID` or `NODE/check/ID`.
    REGISTRATION = 45 "registration": Owner(EveryDiskLater), Hidden, [],
        LeftOut("the services and checks that are registered at a node; their programs must register again");
    /// The hosts without shoal that clients have added to Consul's catalog, keyed by name.
    EXTERNAL_NODE = 46 "external-node": Anyone(KeepLosers), Hidden, [], Restored;
    /// The nodes that count for the partition class `majority`.
    VOTERS = 47 "voters": Anyone(DropLosers), Hidden, [], Derived;
    /// The outcomes of each node's scheduled backups, and of its chores on repositories.
    BACKUP_STATUS = 48 "backup-status": Owner(OwnDisk), Hidden, [], Derived;
    /// The standby copies of volumes, and the state of their renewal.
    VOLUME_STANDBY = 49 "volume-standby": Owner(OwnDisk), Hidden, [], Derived;
    /// Users, projects and their credentials.
    ACCOUNT = 50 "account": Anyone(DropLosers), Hidden, [], Restored;
    /// The claims of each worker that members have accepted, keyed by `NODE`, and the instances
    /// that it was given, keyed by `NODE/INSTANCE`.
    ASSIGNMENT = 51 "assignment": Anyone(DropLosers), Handed, [], Derived;
    /// The digests on which both sides of a mirror last agreed, keyed by `POLICY/REPOSITORY-HASH`.
    MIRROR_LEDGER = 52 "mirror-ledger": Anyone(DropLosers), Hidden, [], Restored;
    /// The settings of the mesh's registry, and its tags and manifests, keyed by `REPOSITORY:TAG`
    /// and `REPOSITORY:@DIGEST`.
    REGISTRY = 53 "registry": Anyone(DropLosers), Hidden, [], RestoredFirst;
    /// The losses of data that nobody has acknowledged yet, keyed by `OBJECT/ID`.
    LOSS = 54 "loss": Anyone(DropLosers), Hidden, [], Restored;
    /// The risks that people have accepted, keyed by `service/KIND/NAME` or `mesh/KIND/NAME`.
    ACCEPTED_RISK = 55 "accepted-risk": Anyone(DropLosers), Hidden, [], Restored;
}

impl Table {
    /// Returns the known tables, sorted by number.
    pub fn all() -> impl Iterator<Item = Self> {
        TABLES.iter().map(|schema| schema.table)
    }

    /// Returns the table's schema, or `None` if this build does not know the table.
    #[must_use]
    pub fn schema(self) -> Option<&'static Schema> {
        TABLES.binary_search_by_key(&self.0, |schema| schema.table.0).ok().map(|at| &TABLES[at])
    }

    /// Returns the table's place in a backup. The rows of a newer release's table are restored.
    #[must_use]
    pub fn in_backup(self) -> InBackup {
        self.schema().map_or(InBackup::Restored, |schema| schema.in_backup)
    }

    /// Looks up a table by name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        TABLES.iter().find(|schema| schema.name == name).map(|schema| schema.table)
    }

    /// Returns `true` if nodes with `role` sync this table.
    #[must_use]
    pub fn is_synced_with(self, role: Role) -> bool {
        match role {
            Role::Member | Role::Operator => true,
            Role::Worker => matches!(self.for_workers(), ForWorkers::Synced | ForWorkers::SyncedAndWritten),
        }
    }

    /// Returns `true` if a node with `role` may write rows about itself to this table.
    #[must_use]
    pub fn takes_own_rows_of(self, role: Role) -> bool {
        match role {
            Role::Member | Role::Operator => true,
            Role::Worker => self.is_reported() || self.for_workers() == ForWorkers::SyncedAndWritten,
        }
    }

    /// Returns `true` if a member hands filtered copies of this table to a worker.
    #[must_use]
    pub fn is_handed(self) -> bool {
        matches!(self.for_workers(), ForWorkers::Handed | ForWorkers::HandedAndReported)
    }

    /// Returns `true` if a worker writes rows in this table, although it does not sync it.
    #[must_use]
    pub fn is_reported(self) -> bool {
        matches!(self.for_workers(), ForWorkers::Reported | ForWorkers::HandedAndReported)
    }

    /// Returns the tables that [are reported](Self::is_reported).
    #[must_use]
    pub fn reported() -> Vec<Self> {
        Self::all().filter(|table| table.is_reported()).collect()
    }

    /// Returns `true` if this table's rows carry a signature. Such a row is accepted based on its
    /// signature, regardless of which node wrote it to the table.
    #[must_use]
    pub fn is_signed(self) -> bool {
        self.writer() == Writer::Signed
    }

    /// Returns `true` if a write to this table that loses against a concurrent write is saved in
    /// the `conflict` table for review.
    #[must_use]
    pub fn keeps_losers(self) -> bool {
        !matches!(self.writer(), Writer::Signed | Writer::Anyone(DropLosers))
    }

    /// Returns `true` if `rule` applies to this table.
    #[must_use]
    pub fn has(self, rule: Rule) -> bool {
        self.schema().is_some_and(|schema| schema.rules.contains(&rule))
    }

    /// Returns `true` if each row belongs to a node, and is saved on these `disks`.
    #[must_use]
    pub fn is_saved_on(self, disks: SavedOn) -> bool {
        self.writer() == Writer::Owner(disks)
    }

    /// Returns `true` if each row may be written only by the node named in its key.
    #[must_use]
    pub fn is_owned(self) -> bool {
        matches!(self.writer(), Writer::Owner(_))
    }

    fn writer(self) -> Writer {
        self.schema().map_or(Writer::Anyone(KeepLosers), |schema| schema.writer)
    }

    fn for_workers(self) -> ForWorkers {
        self.schema().map_or(ForWorkers::Hidden, |schema| schema.for_workers)
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.schema() {
            Some(schema) => f.write_str(schema.name),
            None => write!(f, "table-{}", self.0),
        }
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_numbers_are_consecutive_except_for_reserved_ones_and_names_resolve() {
        let numbers = (1..u16::MAX).filter(|number| ![8, 10, 12, 13, 19, 20, 24, 27].contains(number));
        for (schema, number) in TABLES.iter().zip(numbers) {
            assert_eq!(Table(number).schema(), Some(schema));
            assert_eq!(Table::named(schema.name), Some(schema.table));
        }
        assert_eq!(Table(999).schema(), None);
        assert_eq!(Table(0).schema(), None);
    }

    #[test]
    fn no_backup_promises_rows_that_only_their_node_may_write() {
        for Schema { table, writer, in_backup, .. } in TABLES {
            assert!(!in_backup.is_saved() || matches!(writer, Writer::Anyone(_)), "{table}");
        }
    }

    #[test]
    fn only_handed_tables_are_unfiltered() {
        assert!(Table::all().filter(|table| table.has(Rule::Unfiltered)).all(Table::is_handed));
    }

    #[test]
    fn the_tables_in_earlier_backups_stay_saved() {
        for number in [6, 7, 11, 14, 16, 17, 18, 25, 30, 32, 34, 35, 36, 37, 39, 40, 42, 46, 50, 52, 53] {
            assert!(Table(number).in_backup().is_saved(), "{}", Table(number));
        }
    }
}
