//! The list of known tables, with their numbers, names and write permissions.
//!
//! Rows of unknown tables are stored and forwarded unchanged.

use std::fmt;

use super::row::Table;
use crate::role::Role;

/// The nodes that may write a table's rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writer {
    /// Only the node whose id the row's key starts with.
    Owner,
    /// Any member, except workers.
    Anyone,
}

/// The properties of a known table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schema {
    pub table: Table,
    /// The name used in messages and paths.
    pub name: &'static str,
    pub writer: Writer,
}

macro_rules! tables {
    ($($(#[$doc:meta])* $constant:ident = $number:literal $name:literal $writer:ident;)*) => {
        impl Table {
            $($(#[$doc])* pub const $constant: Self = Self($number);)*
        }
        /// All known tables, sorted by number.
        pub const TABLES: &[Schema] = &[
            $(Schema { table: Table::$constant, name: $name, writer: Writer::$writer },)*
        ];
    };
}

// The numbers 8, 10, 12, 19, 20, 24 and 27 are reserved.
tables! {
    /// Each node's self-description, including its name, site, addresses and software version.
    NODE = 1 "node" Owner;
    /// Signed membership certificates, keyed by node id. They never expire.
    CERTIFICATE = 2 "certificate" Anyone;
    /// Signed revocations, keyed by node id. They are never removed.
    REVOKED = 3 "revoked" Anyone;
    /// Reports about unresponsive nodes. The key is the id of the reporting node, a slash, and the
    /// id of the reported node.
    WATCH = 4 "watch" Owner;
    /// Each node's free and total CPU, memory and disk, and its used ports. A node publishes these
    /// to the other nodes of its site when they change significantly.
    CAPACITY = 5 "capacity" Owner;
    /// The desired state of services.
    SERVICE = 6 "service" Anyone;
    /// The progress of service updates.
    ROLLOUT = 7 "rollout" Anyone;
    /// The service replicas that run on each node, keyed by `NODE/INSTANCE`.
    INSTANCE = 9 "instance" Owner;
    /// Ingress routes: the names and ports under which services are published.
    ROUTE = 11 "route" Anyone;
    /// The image blobs that each node has in its local store.
    BLOB_HOLDER = 13 "blob-holder" Owner;
    /// Policies that select which images to mirror, and where.
    MIRROR_POLICY = 14 "mirror-policy" Anyone;
    /// Each node's mirroring progress.
    MIRROR_STATE = 15 "mirror-state" Owner;
    /// Configuration objects.
    CONFIG = 16 "config" Anyone;
    /// Secrets, encrypted for the nodes that may read them.
    SECRET = 17 "secret" Anyone;
    /// A general-purpose key-value store for users.
    KV = 18 "kv" Anyone;
    /// Join tokens, keyed by token id. The tokens' secrets are not stored.
    TOKEN = 21 "token" Anyone;
    /// The audit log. Each node has a ring buffer of entries, keyed by node id and buffer index.
    AUDIT = 22 "audit" Owner;
    /// Writes that lost against a concurrent write.
    CONFLICT = 23 "conflict" Anyone;
    /// Availability and labels of nodes, set by operators.
    NODE_POLICY = 25 "node-policy" Anyone;
    /// Checksums of deletion markers (tombstones), one per node and past period. They are
    /// garbage-collected once all nodes have published the same checksum for their period.
    TOMBSTONES = 26 "tombstones" Owner;
    /// A node's resources, architecture and labels, written by its scheduler.
    NODE_FACTS = 28 "node-facts" Owner;
    /// API tokens, keyed by token id. The tokens' secrets are not stored.
    API_TOKEN = 29 "api-token" Anyone;
    /// Records which node holds the data of each service replica's local volume. The key is the
    /// volume name and the replica number.
    VOLUME_HOME = 30 "volume-home" Anyone;
    /// The problems that each node observes on its own host and on its paths to other nodes.
    NODE_REPORT = 31 "node-report" Owner;
    /// Overlay networks, keyed by name. The row `/rotation` asks all nodes for new tunnel keys.
    NETWORK = 32 "network" Anyone;
    /// The containers on overlay networks, keyed by `NODE/CONTAINER`.
    NETWORK_MEMBER = 33 "network-member" Owner;
    /// Floating addresses, keyed by address.
    ADDRESS = 34 "address" Anyone;
    /// The quotas of stacks, keyed by stack name.
    QUOTA = 35 "quota" Anyone;
    /// The current replica count of each autoscaled service, keyed by its name.
    SCALE = 36 "scale" Anyone;
    /// The releases of stacks, keyed by stack name. Their definitions are at `STACK/ID/PART`.
    STACK = 37 "stack" Anyone;
    /// The latest request to rebalance the mesh.
    REBALANCE = 38 "rebalance" Anyone;
    /// The saved panels of the web page, keyed by title.
    PANEL = 39 "panel" Anyone;
    /// The files of alerting and recording rules, keyed by name.
    ALERT_RULES = 40 "alert-rules" Anyone;
    /// Pending and firing alerts, keyed by `FILE/GROUP/RULE/ALERT`.
    ALERT = 41 "alert" Anyone;
    /// Silences and inhibition rules, keyed by `silence/ID` and `inhibition/NAME`.
    MUTING = 42 "muting" Anyone;
    /// The log of notifications, the answers of receivers, and the alerts of other programs.
    NOTIFICATION = 43 "notification" Anyone;
    /// The identity and the voters of the consensus group, so that every node can find it.
    CONSENSUS = 44 "consensus" Anyone;
    /// The services and checks that are registered at each node through Consul's API or through
    /// Registrator's variables, keyed by `NODE/service/ID` or `NODE/check/ID`.
    REGISTRATION = 45 "registration" Owner;
    /// The hosts without shoal that clients have added to Consul's catalog, keyed by name.
    EXTERNAL_NODE = 46 "external-node" Anyone;
    /// The nodes that count for the partition class `majority`.
    VOTERS = 47 "voters" Anyone;
    /// The outcomes of each node's scheduled backups, and of its chores on repositories.
    BACKUP_STATUS = 48 "backup-status" Owner;
    /// The standby copies of volumes, and the state of their renewal.
    VOLUME_STANDBY = 49 "volume-standby" Owner;
    /// Users, projects and their credentials.
    ACCOUNT = 50 "account" Anyone;
    /// The claims of each worker that members have accepted, keyed by `NODE`, and the instances
    /// that it was given, keyed by `NODE/INSTANCE`.
    ASSIGNMENT = 51 "assignment" Anyone;
    /// The digests on which both sides of a mirror last agreed, keyed by `POLICY/REPOSITORY-HASH`.
    MIRROR_LEDGER = 52 "mirror-ledger" Anyone;
    /// The settings of the mesh's registry, and its tags and manifests, keyed by `REPOSITORY:TAG`
    /// and `REPOSITORY:@DIGEST`.
    REGISTRY = 53 "registry" Anyone;
}

/// The tables of which a member hands filtered copies to a worker.
pub const HANDED: [Table; 11] = [
    Table::MIRROR_POLICY,
    Table::NODE_POLICY,
    Table::NETWORK,
    Table::VOLUME_HOME,
    Table::SCALE,
    Table::SERVICE,
    Table::ROLLOUT,
    Table::ROUTE,
    Table::ASSIGNMENT,
    Table::INSTANCE,
    Table::NETWORK_MEMBER,
];
/// The tables in which a worker writes rows, although it does not sync them.
pub const REPORTED: [Table; 3] = [Table::INSTANCE, Table::NETWORK_MEMBER, Table::NODE_REPORT];

impl Table {
    /// Returns the table's schema, or `None` if this build does not know the table.
    #[must_use]
    pub fn schema(self) -> Option<&'static Schema> {
        TABLES.binary_search_by_key(&self.0, |schema| schema.table.0).ok().map(|at| &TABLES[at])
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
            Role::Worker => {
                self.is_signed()
                    || matches!(self, Self::NODE | Self::NODE_FACTS | Self::WATCH | Self::TOMBSTONES | Self::CAPACITY)
            }
        }
    }

    /// Returns `true` if a node with `role` may write rows about itself to this table.
    #[must_use]
    pub fn takes_own_rows_of(self, role: Role) -> bool {
        match role {
            Role::Member | Role::Operator => true,
            Role::Worker => {
                REPORTED.contains(&self)
                    || matches!(self, Self::NODE | Self::NODE_FACTS | Self::TOMBSTONES | Self::CAPACITY)
            }
        }
    }

    /// Returns `true` if this table's rows carry a signature. Such a row is accepted based on its
    /// signature, regardless of which node wrote it to the table.
    #[must_use]
    pub fn is_signed(self) -> bool {
        matches!(self, Self::CERTIFICATE | Self::REVOKED)
    }

    /// Returns `true` if a write to this table that loses against a concurrent write is saved in
    /// the `conflict` table for review.
    ///
    /// Returns `false` for some tables that only shoal itself writes. In those tables, concurrent
    /// writes are equivalent, or the next automatic update corrects the result.
    #[must_use]
    pub fn keeps_losers(self) -> bool {
        !self.is_signed()
            && !matches!(
                self,
                Self::CONFLICT
                    | Self::ACCOUNT
                    | Self::ALERT
                    | Self::ASSIGNMENT
                    | Self::CONSENSUS
                    | Self::MIRROR_LEDGER
                    | Self::NOTIFICATION
                    | Self::ROLLOUT
                    | Self::REBALANCE
                    | Self::REGISTRY
                    | Self::VOTERS
                    | Self::STACK
                    | Self::SCALE
                    | Self::TOKEN
            )
    }

    /// Returns `true` if each row may be written only by the node named in its key.
    #[must_use]
    pub fn is_owned(self) -> bool {
        self.schema().is_some_and(|schema| schema.writer == Writer::Owner)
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
        let numbers = (1..u16::MAX).filter(|number| ![8, 10, 12, 19, 20, 24, 27].contains(number));
        for (schema, number) in TABLES.iter().zip(numbers) {
            assert_eq!(Table(number).schema(), Some(schema));
            assert_eq!(Table::named(schema.name), Some(schema.table));
        }
        assert_eq!(Table(999).schema(), None);
        assert_eq!(Table(0).schema(), None);
    }
}
