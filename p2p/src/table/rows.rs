//! In-memory storage for the rows of the replicated table. Permission checks and conflict handling
//! are in [`super::replica`].
//!
//! Rows are sorted by a 128-bit "position". It consists of one bit that marks site-local rows, the
//! 15-bit table number, and 112 bits of a BLAKE3 hash of the key. This keeps a table's rows
//! together.
//!
//! The digest of a set of rows is the wrapping sum of their 64-bit hashes ("fingerprints"), so it
//! can be updated incrementally.

use std::collections::{BTreeMap, BTreeSet};

use super::codec::{self, VersionHead};
use super::row::{Key, Row, Scope, Table};
use super::tombstone;

/// The sort key of a row, made of its scope, its table and a hash of its id.
pub type Position = u128;

/// Identifies either the cluster-wide rows or the site-local rows of one table. The top bit is set
/// for site-local rows, and the other bits hold the table number. This value forms the upper 16
/// bits of a row's [`Position`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Class(pub u16);

impl Class {
    /// Returns the identifier for the cluster-wide rows of `table`, or for its site-local rows if
    /// `sited` is `true`.
    #[must_use]
    pub fn of(table: Table, sited: bool) -> Self {
        Self(table.0 & 0x7fff | if sited { 0x8000 } else { 0 })
    }

    /// Extracts the table number and replication scope from a row's sort key.
    #[must_use]
    pub fn at(position: Position) -> Self {
        Self(u16::try_from(position >> 112).expect("sixteen bits are left"))
    }

    /// Returns the table that this group of rows belongs to.
    #[must_use]
    pub fn table(self) -> Table {
        Table(self.0 & 0x7fff)
    }

    /// Returns `true` if these rows are replicated only within one site instead of cluster-wide.
    #[must_use]
    pub fn sited(self) -> bool {
        self.0 & 0x8000 != 0
    }

    /// Returns the lowest sort key that a row of this table and scope can have.
    #[must_use]
    pub fn first(self) -> Position {
        u128::from(self.0) << 112
    }

    /// Returns the highest sort key that a row of this table and scope can have.
    #[must_use]
    pub fn last(self) -> Position {
        self.first() | ((1 << 112) - 1)
    }
}

/// The digest of a set of rows: their count and the sum of their 64-bit hashes.
/// Repair messages carry it, so its fields are part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct Sum {
    pub count: u32,
    /// The wrapping sum of the rows' 64-bit hashes.
    pub print: u64,
}

impl Sum {
    pub(crate) fn add(&mut self, print: u64) {
        self.count += 1;
        self.print = self.print.wrapping_add(print);
    }

    fn sub(&mut self, print: u64) {
        self.count -= 1;
        self.print = self.print.wrapping_sub(print);
    }

    /// Returns the digest of the union of two disjoint sets.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self { count: self.count + other.count, print: self.print.wrapping_add(other.print) }
    }
}

#[derive(Debug, Clone)]
struct Entry {
    print: u64,
    packed: Box<[u8]>,
}

/// The outcome of merging a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Merged {
    /// The incoming row is identical or older and was ignored.
    Unchanged,
    /// The incoming row was stored without a conflict.
    Replaced,
    /// The incoming row won against a concurrently written row and replaced it. Holds the replaced
    /// row in encoded form.
    Won(Box<[u8]>),
    /// The incoming row was written concurrently with the stored row and lost the conflict. The
    /// stored row is kept.
    Lost,
}

/// All rows that a node holds in memory.
#[derive(Debug, Clone, Default)]
pub struct Rows {
    map: BTreeMap<Position, Entry>,
    sums: BTreeMap<Class, Sum>,
    tombstones: BTreeMap<u32, BTreeSet<Position>>,
}

/// Returns the 128-bit sort key under which the row for `key` is stored.
#[must_use]
pub fn position(key: &Key) -> Position {
    position_of(key.table, if let Scope::Site(site) = &key.scope { Some(site) } else { None }, &key.id)
}

fn position_of(table: Table, site: Option<&str>, id: &str) -> Position {
    let hash = match site {
        None => blake3::hash(id.as_bytes()),
        Some(site) => {
            let mut hasher = blake3::Hasher::new();
            hasher.update(site.as_bytes()).update(&[0]).update(id.as_bytes());
            hasher.finalize()
        }
    };
    let mut low = [0u8; 16];
    low[2..].copy_from_slice(&hash.as_bytes()[..14]);
    Class::of(table, site.is_some()).first() | u128::from_be_bytes(low)
}

/// Compares the stored version of a row with an incoming one. Returns two flags: whether the
/// incoming version wins, and whether the two were written concurrently.
fn judge(held: &VersionHead<'_>, incoming: &VersionHead<'_>, bytes: impl Fn() -> std::cmp::Ordering) -> (bool, bool) {
    match (*held, *incoming) {
        (VersionHead::Owned(_, e1, s1), VersionHead::Owned(_, e2, s2)) => match (e2, s2).cmp(&(e1, s1)) {
            // Rows with equal versions should be identical. If they differ anyway, compare their
            // bytes, so that every node picks the same winner.
            std::cmp::Ordering::Equal => (bytes().is_gt(), false),
            order => (order.is_gt(), false),
        },
        (VersionHead::Shared(g1, t1, w1, i1, ..), VersionHead::Shared(g2, t2, w2, i2, ..)) => {
            if i1 == i2 {
                return (bytes().is_gt(), false);
            }
            if incoming.descends_from(i1) || incoming.supersedes(held) {
                return (true, false);
            }
            if held.descends_from(i2) || held.supersedes(incoming) {
                return (false, false);
            }
            ((g2, t2, w2, i2) > (g1, t1, w1, i1), true)
        }
        // One version is `Owned` (single writer) and the other is `Shared` (any writer). This
        // happens only if a newer release changes the kind of the table. Always let `Shared` win,
        // so that all nodes pick the same row.
        (VersionHead::Owned(..), VersionHead::Shared(..)) => (true, false),
        (VersionHead::Shared(..), VersionHead::Owned(..)) => (false, false),
    }
}

impl Rows {
    /// Returns the number of rows, including tombstones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.map.len()
    }

    /// Returns `true` if there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    /// Returns the number of tombstones.
    #[must_use]
    pub fn tombstones(&self) -> usize {
        self.tombstones.values().map(BTreeSet::len).sum()
    }

    /// Returns the encoded row that is stored under the sort key `at`.
    #[must_use]
    pub fn packed(&self, at: Position) -> Option<&[u8]> {
        self.map.get(&at).map(|entry| &*entry.packed)
    }

    /// Returns `true` if a byte-identical row is stored.
    #[must_use]
    pub fn holds(&self, packed: &[u8]) -> bool {
        codec::head(packed).is_ok_and(|head| self.packed(position_of(head.table, head.site, head.id)) == Some(packed))
    }

    /// Returns a borrowed view of the row that is stored under the sort key `at`.
    #[must_use]
    pub fn head(&self, at: Position) -> Option<codec::Head<'_>> {
        self.packed(at).map(|packed| codec::head(packed).expect("stored rows were validated on insertion"))
    }

    /// Returns the row for `key`, even if it is a tombstone.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<Row> {
        let head = self.head(position(key))?;
        (head.id == key.id).then(|| head.to_row())
    }

    /// Merges an encoded row. `incoming` must be the result of [`codec::head`] on `packed`.
    pub fn merge(&mut self, incoming: &codec::Head<'_>, packed: &[u8]) -> (Position, Merged) {
        let at = position_of(incoming.table, incoming.site, incoming.id);
        let mut loser = None;
        if let Some(entry) = self.map.get(&at) {
            if *entry.packed == *packed {
                return (at, Merged::Unchanged);
            }
            let held = codec::head(&entry.packed).expect("stored rows were validated on insertion");
            let (stands, concurrent) = match () {
                () if tombstone::is_recreated(incoming, &held) => (true, false),
                () if tombstone::is_recreated(&held, incoming) => (false, false),
                () => judge(&held.version, &incoming.version, || packed.cmp(&*entry.packed)),
            };
            // Concurrent writes with identical content do not conflict.
            let concurrent = concurrent && (held.deleted, held.body) != (incoming.deleted, incoming.body);
            match (stands, concurrent) {
                (false, false) => return (at, Merged::Unchanged),
                (false, true) => return (at, Merged::Lost),
                (true, false) => {}
                (true, true) => loser = Some(entry.packed.clone()),
            }
        }
        // If the row is a tombstone (deletion marker) that is replicated to every node, register it
        // for garbage collection. Do not register tombstones of site-local rows. Collection waits
        // until all nodes hold the same set of registered tombstones, and some nodes never have
        // those rows.
        let everywhere = incoming.site.is_none();
        self.insert(at, packed, (incoming.deleted && everywhere).then(|| tombstone::period_of(incoming.body)));
        (at, loser.map_or(Merged::Replaced, Merged::Won))
    }

    /// Returns true if `theirs` is the digest of `class`, with or without its oldest tombstones. A
    /// peer may have collected those already.
    #[must_use]
    pub fn matches_except_old_tombstones(&self, class: Class, theirs: Sum) -> bool {
        let mut sum = self.sum(class);
        for period in self.tombstones.values() {
            if sum.count > theirs.count {
                period.range(class.first()..=class.last()).for_each(|at| sum.sub(self.map[at].print));
            }
        }
        sum == theirs
    }

    fn insert(&mut self, at: Position, packed: &[u8], tombstone: Option<u32>) {
        let print = codec::checksum(packed);
        if let Some(before) = self.map.insert(at, Entry { print, packed: packed.into() }) {
            self.uncount(at, &before);
        }
        self.sums.entry(Class::at(at)).or_default().add(print);
        if let Some(period) = tombstone {
            self.tombstones.entry(period).or_default().insert(at);
        }
    }

    /// Removes the row with the sort key `at`, without leaving a deletion marker (tombstone).
    pub fn remove(&mut self, at: Position) -> Option<Row> {
        let entry = self.map.remove(&at)?;
        self.uncount(at, &entry);
        Some(codec::head(&entry.packed).expect("stored rows were validated on insertion").to_row())
    }

    /// Updates the digests and the tombstone index for a removed row.
    fn uncount(&mut self, at: Position, entry: &Entry) {
        if let Some(sum) = self.sums.get_mut(&Class::at(at)) {
            sum.sub(entry.print);
        }
        let head = codec::head(&entry.packed).expect("stored rows were validated on insertion");
        if head.deleted {
            let period = tombstone::period_of(head.body);
            if let Some(bucket) = self.tombstones.get_mut(&period) {
                bucket.remove(&at);
                if bucket.is_empty() {
                    self.tombstones.remove(&period);
                }
            }
        }
    }

    /// Returns a digest for each combination of table and replication scope that has rows, in
    /// order.
    pub fn sums(&self) -> impl Iterator<Item = (Class, Sum)> + '_ {
        self.sums.iter().filter(|(_, sum)| sum.count > 0).map(|(class, sum)| (*class, *sum))
    }

    /// Returns the digest of the rows in one table and replication scope.
    #[must_use]
    pub fn sum(&self, class: Class) -> Sum {
        self.sums.get(&class).copied().unwrap_or_default()
    }

    /// Returns the two digests that nodes compare to check whether they are in sync: one of all
    /// cluster-wide rows and one of all site-local rows.
    #[must_use]
    pub fn root(&self) -> (Sum, Sum) {
        self.sums().fold((Sum::default(), Sum::default()), |(global, site), (class, sum)| {
            if class.sited() { (global, site.and(sum)) } else { (global.and(sum), site) }
        })
    }

    /// Returns the sort key and the 64-bit hash of each row whose sort key is in `first..=last`.
    pub fn range(&self, first: Position, last: Position) -> impl Iterator<Item = (Position, u64)> + '_ {
        self.map.range(first..=last).map(|(at, entry)| (*at, entry.print))
    }

    /// Returns borrowed views of all rows of `table`, including tombstones, in unspecified order.
    pub fn table(&self, table: Table) -> impl Iterator<Item = (Position, codec::Head<'_>)> + '_ {
        let class = |sited| Class::of(table, sited);
        self.map
            .range(class(false).first()..=class(false).last())
            .chain(self.map.range(class(true).first()..=class(true).last()))
            .map(|(at, entry)| (*at, codec::head(&entry.packed).expect("stored rows were validated on insertion")))
    }

    /// Returns all encoded rows in position order.
    pub fn all(&self) -> impl Iterator<Item = (Position, &[u8])> + '_ {
        self.map.iter().map(|(at, entry)| (*at, &*entry.packed))
    }

    /// Returns each period of deletions that is closed at `unix_ms`, with a digest of its
    /// tombstones.
    pub fn closed_periods(&self, unix_ms: u64) -> impl Iterator<Item = (u32, Sum)> + '_ {
        self.tombstones.iter().filter(move |(period, _)| tombstone::is_closed(**period, unix_ms)).map(
            |(period, bucket)| {
                let mut sum = Sum::default();
                for at in bucket {
                    sum.add(self.map[at].print);
                }
                (*period, sum)
            },
        )
    }

    /// Returns the sort keys of the tombstones (deletion markers) written in `period`.
    #[must_use]
    pub fn tombstones_of(&self, period: u32) -> Vec<Position> {
        self.tombstones.get(&period).map(|bucket| bucket.iter().copied().collect()).unwrap_or_default()
    }
}
