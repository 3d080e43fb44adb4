//! Syncs two nodes' copies of the replicated table by range-based set reconciliation. The code
//! calls this "repair".
//!
//! The nodes compare a digest ("sum") of all rows, then of each table, then of ever smaller key
//! ranges ("spans"). Finally they exchange the rows that differ. No state is kept between messages,
//! so a sync can safely be interrupted at any point.

use std::collections::BTreeMap;

use crate::membership::Role;
use crate::table::codec;
use crate::table::rows::{Class, Position, Rows, Sum};
use crate::wire::{BATCH_MAX, Claim, FRAME_MAX, Message, Span};

/// If two nodes disagree on a key range that has at most this many rows, they exchange the hash of
/// each row instead of splitting the range further. At 12 bytes per row, the list is about as large
/// as the digests of sixteen subranges.
const LIST_MAX: usize = 24;
/// Target number of rows per subrange when a key range that differs between two nodes is
/// subdivided.
const PART_ROWS: u32 = 8;
/// Maximum number of row hashes sent for one key range. Lists this long are used when the peer has
/// almost no rows in the range. A larger range is subdivided instead.
const LISTED_MAX: usize = 512;
/// Maximum number of key range summaries ([`Claim`]s) sent in reply to one message, about 400 KiB
/// in total. Remaining differences are found in the next sync.
pub const CLAIMS_MAX: usize = 16_384;
/// Maximum number of per-table digests read from a peer's message. Each table can have two: one for
/// its cluster-wide rows and one for its site-local rows.
const CLASSES_MAX: usize = 2 * codec::TABLES_MAX as usize;
/// Maximum number of rows scanned to answer one message. This limits a malicious request to a few
/// milliseconds of CPU time; normal requests stay far below it.
pub const WALK_MAX: usize = 500_000;
/// A key range is split into at most 2^10 = 1,024 subranges at once. The digest of each takes about
/// 25 bytes to send.
const SPLIT_BITS_MAX: u8 = 10;
/// Maximum bytes of row data sent in reply to one message. The remaining rows are sent in the next
/// sync.
pub const ANSWER_MAX: usize = 4 * 1024 * 1024;

/// The part of the table that two nodes have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// `true` if both nodes are in one site, and so share its site-local rows.
    pub same_site: bool,
    /// The lower of the two nodes' roles.
    pub role: Role,
}

impl Extent {
    /// The extent of two members of one site.
    pub const ALL: Self = Self { same_site: true, role: Role::Member };

    /// Returns `true` if the nodes exchange the rows of `class`.
    #[must_use]
    pub fn covers(self, class: Class) -> bool {
        (self.same_site || !class.sited()) && class.table().is_synced_with(self.role)
    }

    /// Returns the digests of the common cluster-wide rows and of the common site-local rows.
    fn sums(self, rows: &Rows) -> (Sum, Sum) {
        let sum = |sited| {
            classes(rows, self)
                .filter(|(class, _)| class.sited() == sited)
                .map(|(_, sum)| sum)
                .fold(Sum::default(), Sum::and)
        };
        (sum(false), sum(true))
    }
}

/// Returns the message that starts a table sync with a peer. It contains digests that summarise all
/// of this node's replicated rows.
#[must_use]
pub fn root(rows: &Rows, extent: Extent) -> Message {
    let (global, site) = extent.sums(rows);
    Message::Root(global, site)
}

/// Compares a peer's overall digests with ours. Returns `None` if they match, and otherwise a reply
/// with one digest per table. Rows that are replicated only within a site are compared only if the
/// peer is in the same site.
#[must_use]
pub fn on_root(rows: &Rows, global: Sum, site: Sum, extent: Extent) -> Option<Message> {
    let (my_global, my_site) = extent.sums(rows);
    if global == my_global && (!extent.same_site || site == my_site) {
        return None;
    }
    Some(Message::Sums(classes(rows, extent).map(|(class, sum)| (class.0, sum)).collect()))
}

fn classes(rows: &Rows, extent: Extent) -> impl Iterator<Item = (Class, Sum)> + '_ {
    rows.sums().filter(move |(class, _)| extent.covers(*class))
}

/// Compares a peer's per-table digests with ours. For each table that differs, the returned
/// messages describe our rows in more detail.
#[must_use]
pub fn on_sums(rows: &Rows, theirs: &[(u16, Sum)], extent: Extent) -> Vec<Message> {
    let theirs: BTreeMap<u16, Sum> = theirs.iter().take(CLASSES_MAX).copied().collect();
    let mut claims = Vec::new();
    let mut differ = |class: Class, mine: Sum, theirs: Sum| {
        if theirs != mine {
            claim(rows, Span { class: class.0, bits: 0, prefix: 0 }, theirs.count, &mut claims);
        }
    };
    for (class, mine) in classes(rows, extent) {
        differ(class, mine, theirs.get(&class.0).copied().unwrap_or_default());
    }
    for (class, sum) in &theirs {
        let class = Class(*class);
        if rows.sum(class).count == 0 && extent.covers(class) {
            differ(class, Sum::default(), *sum);
        }
    }
    spans(claims)
}

/// Returns the first and last row position (sort key) of the key range `span`, or `None` if `span`
/// is malformed.
fn bounds(span: Span) -> Option<(Position, Position)> {
    if span.bits > 64 {
        return None;
    }
    let mask = if span.bits == 0 { 0 } else { u64::MAX << (64 - u32::from(span.bits)) };
    let base = Class(span.class).first();
    let first = base | u128::from(span.prefix & mask) << 48;
    Some((first, first | u128::from(!mask) << 48 | ((1 << 48) - 1)))
}

fn short(position: Position) -> u64 {
    u64::try_from((position >> 48) & u128::from(u64::MAX)).expect("64 bits are left")
}

/// Truncates a row's 64-bit hash to the 32 bits that are sent to peers in [`Claim::Items`].
fn half(print: u64) -> u32 {
    u32::try_from(print & u64::from(u32::MAX)).expect("32 bits are left")
}

/// Appends a summary of our rows in the key range `span` to `out`. If this node or the peer has few
/// rows in the range, the summary lists each row's hash. Otherwise it has one digest per subrange.
fn claim(rows: &Rows, span: Span, their_count: u32, out: &mut Vec<(Span, Claim)>) {
    let Some((first, last)) = bounds(span) else { return };
    let mut items: Vec<(Position, u64)> = rows.range(first, last).collect();
    let few = their_count as usize <= LIST_MAX / 4 && items.len() <= LISTED_MAX;
    if items.len() <= LIST_MAX || few || span.bits > 52 {
        // Limit the length of the list. A key range that is too narrow to be split further may
        // still contain more rows than fit into one message.
        items.truncate(LISTED_MAX);
        let list = items.iter().map(|(at, print)| (short(*at), half(*print))).collect();
        out.push((span, Claim::Items(list)));
        return;
    }
    let rows_here = u32::try_from(items.len()).unwrap_or(u32::MAX).max(their_count);
    let mut split = 4u8;
    while split < SPLIT_BITS_MAX && rows_here >> split > PART_ROWS {
        split += 1;
    }
    let bits = span.bits + split;
    let mut at = 0;
    for part in 0..1u64 << split {
        let part = Span { class: span.class, bits, prefix: span.prefix | part << (64 - u32::from(bits)) };
        let Some((_, last)) = bounds(part) else { return };
        let mut sum = Sum::default();
        while let Some((position, print)) = items.get(at).filter(|(position, _)| *position <= last) {
            let _ = position;
            sum.add(*print);
            at += 1;
        }
        out.push((part, Claim::Sum(sum)));
    }
}

/// Groups key range summaries into `Spans` messages that stay below the frame size limit.
fn spans(claims: Vec<(Span, Claim)>) -> Vec<Message> {
    let mut messages = Vec::new();
    let mut batch = Vec::new();
    let mut size = 0;
    for (span, claim) in claims {
        size += 32 + if let Claim::Items(items) = &claim { items.len() * 16 } else { 0 };
        batch.push((span, claim));
        if size > FRAME_MAX / 4 {
            messages.push(Message::Spans(std::mem::take(&mut batch)));
            size = 0;
        }
    }
    if !batch.is_empty() {
        messages.push(Message::Spans(batch));
    }
    messages
}

/// Compares a peer's key range summaries with our rows, and returns the replies. Where a range's
/// digest differs, we describe that range in more detail. Where the peer has listed individual
/// rows, we send and request the rows that differ.
#[must_use]
pub fn on_spans(rows: &Rows, theirs: &[(Span, Claim)], extent: Extent) -> Vec<Message> {
    let mut claims = Vec::new();
    let mut send = Vec::new();
    let mut want = Vec::new();
    let mut walked = 0;
    for (span, claimed) in theirs {
        if walked > WALK_MAX || claims.len() > CLAIMS_MAX {
            break;
        }
        let class = Class(span.class);
        if !extent.covers(class) {
            continue;
        }
        let Some((first, last)) = bounds(*span) else { continue };
        match claimed {
            Claim::Sum(sum) => {
                let mut mine = Sum::default();
                for (_, print) in rows.range(first, last) {
                    mine.add(print);
                }
                walked += mine.count as usize;
                if mine != *sum {
                    claim(rows, *span, sum.count, &mut claims);
                }
            }
            Claim::Items(items) => {
                let mut items: std::collections::BTreeMap<u64, u32> = items.iter().copied().collect();
                for (at, print) in rows.range(first, last) {
                    walked += 1;
                    if walked > WALK_MAX {
                        break;
                    }
                    match items.remove(&short(at)) {
                        Some(theirs) if theirs == half(print) => {}
                        Some(_) => {
                            send.push(at);
                            want.push((span.class, short(at)));
                        }
                        None => send.push(at),
                    }
                }
                want.extend(items.into_keys().map(|hash| (span.class, hash)));
            }
        }
    }
    let mut messages = spans(claims);
    messages.extend(want.chunks(2048).map(|wants| Message::Want(wants.to_vec())));
    messages.extend(pack(rows, send.into_iter()));
    messages
}

/// Returns the rows that a peer requested.
#[must_use]
pub fn on_want(rows: &Rows, wants: &[(u16, u64)], extent: Extent) -> Vec<Message> {
    let found = wants.iter().filter(|(class, _)| extent.covers(Class(*class))).flat_map(|(class, hash)| {
        let first = Class(*class).first() | u128::from(*hash) << 48;
        rows.range(first, first | ((1 << 48) - 1)).map(|(at, _)| at)
    });
    pack(rows, found)
}

/// Groups the rows at `positions` into messages of about [`BATCH_MAX`] bytes each. Stops once the
/// total exceeds [`ANSWER_MAX`] bytes.
pub fn pack(rows: &Rows, positions: impl Iterator<Item = Position>) -> Vec<Message> {
    let mut messages = Vec::new();
    let mut batch = Vec::new();
    let mut size = 0;
    let mut total = 0;
    for at in positions {
        let Some(packed) = rows.packed(at) else { continue };
        if size > 0 && size + packed.len() > BATCH_MAX {
            messages.push(Message::Rows(std::mem::take(&mut batch)));
            size = 0;
        }
        size += packed.len();
        total += packed.len();
        batch.push(packed.to_vec());
        if total > ANSWER_MAX {
            break;
        }
    }
    if !batch.is_empty() {
        messages.push(Message::Rows(batch));
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeId;
    use crate::table::{Body, Key, Replica, Table, codec};

    /// Runs one complete table sync between two replicas. Returns the number of bytes sent and the
    /// number of one-way trips.
    fn run(a: &mut Replica, b: &mut Replica) -> (usize, usize) {
        let mut bytes = 0;
        let mut hops = 0;
        let mut to_b = vec![root(a.rows(), Extent::ALL)];
        let mut from = a;
        let mut to = b;
        while !to_b.is_empty() {
            hops += 1;
            let mut back = Vec::new();
            for message in &to_b {
                bytes += message.framed_len();
                match message {
                    Message::Root(global, site) => back.extend(on_root(to.rows(), *global, *site, Extent::ALL)),
                    Message::Sums(sums) => back.extend(on_sums(to.rows(), sums, Extent::ALL)),
                    Message::Spans(spans) => back.extend(on_spans(to.rows(), spans, Extent::ALL)),
                    Message::Want(wants) => back.extend(on_want(to.rows(), wants, Extent::ALL)),
                    Message::Rows(rows) => {
                        for row in rows {
                            to.merge(row).unwrap();
                        }
                    }
                    other => panic!("{other:?}"),
                }
            }
            to_b = back;
            std::mem::swap(&mut from, &mut to);
        }
        (bytes, hops)
    }

    fn filled(node: u64, rows: u64) -> Replica {
        let mut replica = Replica::new(NodeId(node), "s".into(), 1);
        for n in 0..rows {
            replica.write(Key::global(Table::KV, format!("key-{n}")), Some(Body(vec![1; 40])), 1, n + 1).unwrap();
        }
        replica
    }

    #[test]
    fn equal_copies_cost_one_small_message() {
        let mut a = filled(1, 1000);
        let mut b = filled(1, 1000);
        let (bytes, hops) = run(&mut a, &mut b);
        assert!(bytes <= 100 && hops == 1, "{bytes} bytes, {hops} hops");
    }

    #[test]
    fn any_two_copies_become_equal() {
        for (left, right, common) in
            [(0u64, 5u64, 0u64), (5, 0, 0), (1, 1, 2000), (300, 200, 0), (0, 3000, 10), (40, 40, 500)]
        {
            let mut a = filled(1, common);
            let mut b = filled(1, common);
            for n in 0..left {
                a.write(Key::global(Table::KV, format!("a-{n}")), Some(Body(vec![2; 9])), 2, 10_000 + n).unwrap();
            }
            for n in 0..right {
                let table = if n % 2 == 0 { Table::SERVICE } else { Table::KV };
                b.write(Key::global(table, format!("b-{n}")), Some(Body(vec![3; 9])), 2, 20_000 + n).unwrap();
            }
            run(&mut a, &mut b);
            assert_eq!(a.rows().root(), b.rows().root(), "{left} {right} {common}");
        }
    }

    #[test]
    fn changes_on_both_sides_reconcile_in_few_rounds() {
        let mut a = filled(1, 20_000);
        let mut b = filled(1, 20_000);
        let mut changed = 0;
        for n in 0..200u64 {
            for (side, at) in [(&mut a, n), (&mut b, 10_000 + n)] {
                let rows = side
                    .write(Key::global(Table::KV, format!("key-{at}")), Some(Body(vec![9; 40])), 5, 50_000 + at)
                    .unwrap();
                changed += codec::encode(&rows[0]).len();
            }
        }
        let (bytes, hops) = run(&mut a, &mut b);
        assert_eq!(a.rows().root(), b.rows().root());
        assert!(hops <= 8, "{hops} half round trips");
        // Allow the sync to send up to eight times the size of the changed rows. The changes here
        // are scattered over all key ranges, which is the worst case for this algorithm. Real nodes
        // avoid that case by sending their recently changed rows before they sync.
        assert!(bytes < changed * 8, "{bytes} bytes for {changed} changed");
    }

    #[test]
    fn an_almost_empty_node_catches_up_within_the_frame_limit() {
        let mut a = filled(1, 30_000);
        let mut b = filled(1, 0);
        b.write(Key::global(Table::KV, "own"), Some(Body(vec![1])), 2, 90_000).unwrap();
        for message in on_sums(a.rows(), &sums_of(b.rows()), Extent::ALL) {
            assert!(message.framed_len() <= FRAME_MAX, "{} bytes", message.framed_len());
        }
        let mut rounds = 0;
        while a.rows().root() != b.rows().root() {
            let (_, hops) = run(&mut a, &mut b);
            rounds += 1;
            assert!(rounds <= 4 && hops <= 10, "round {rounds}, {hops} half round trips");
        }
    }

    fn sums_of(rows: &Rows) -> Vec<(u16, Sum)> {
        rows.sums().map(|(class, sum)| (class.0, sum)).collect()
    }

    #[test]
    fn the_cost_of_one_message_is_bounded() {
        let a = filled(1, 20_000);
        let class = Class::of(Table::KV, false).0;
        let whole = Span { class, bits: 0, prefix: 0 };
        let claims = vec![(whole, Claim::Sum(Sum { count: 9, print: 9 })); 20_000];
        let start = std::time::Instant::now();
        let answers = on_spans(a.rows(), &claims, Extent::ALL);
        assert!(answers.iter().map(Message::framed_len).sum::<usize>() < 4 * ANSWER_MAX);
        assert!(answers.iter().all(|message| message.framed_len() <= FRAME_MAX));
        assert!(start.elapsed().as_secs() < 20, "{:?}", start.elapsed());
        let sums = vec![(900u16, Sum { count: 1, print: 1 }); 60_000];
        assert!(on_sums(a.rows(), &sums, Extent::ALL).iter().map(Message::framed_len).sum::<usize>() < FRAME_MAX);
    }

    #[test]
    fn malformed_spans_are_harmless() {
        let a = filled(1, 10);
        let span = Span { class: 0xffff, bits: 255, prefix: u64::MAX };
        assert!(
            on_spans(a.rows(), &[(span, Claim::Items(vec![(1, 1)])), (span, Claim::Sum(Sum::default()))], Extent::ALL)
                .is_empty()
        );
        assert!(on_want(a.rows(), &[(0xffff, 1), (0, 0)], Extent::ALL).is_empty());
    }
}
