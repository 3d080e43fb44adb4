//! Divides a blob into pieces, and chooses the next one to request. These functions do no I/O.
//!
//! A blob has at most 128 pieces, so a set of them is one integer.

use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The smallest piece. The announcements of smaller ones would cost more than they gain.
const PIECE_BYTES_MIN: u64 = 64 << 10;

/// The pieces of a blob of one size.
#[derive(Debug, Clone, Copy)]
pub(super) struct Grid {
    size: u64,
    piece_bytes: u64,
}

impl Grid {
    pub(super) fn new(size: u64) -> Self {
        Self { size, piece_bytes: size.div_ceil(u128::BITS.into()).max(PIECE_BYTES_MIN) }
    }

    pub(super) fn all(self) -> u128 {
        self.touched(&(0..self.size))
    }

    pub(super) fn range(self, piece: u32) -> Range<u64> {
        let start = self.piece_bytes * u64::from(piece);
        start..start.saturating_add(self.piece_bytes).min(self.size)
    }

    /// Returns the pieces that have a byte in `range`.
    pub(super) fn touched(self, range: &Range<u64>) -> u128 {
        let end = range.end.min(self.size);
        if range.start >= end {
            return 0;
        }
        let above = u64::from(u128::BITS) - 1 - (end - 1) / self.piece_bytes;
        (u128::MAX >> above) & (u128::MAX << (range.start / self.piece_bytes))
    }
}

/// The state of a blob at one node, with a bit for each piece.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pieces {
    pub(super) held: u128,
    /// The pieces that the node has requested, and will soon offer.
    pub(super) claimed: u128,
}

/// The facts from which the next piece is chosen.
#[derive(Debug, Clone, Copy)]
pub(super) struct Choice<'a> {
    /// The state of each source at this site.
    pub(super) near: &'a [Pieces],
    /// True if a claimed piece is worth waiting for.
    pub(super) respects_claims: bool,
    /// The piece at which the search begins. Nodes that differ in it rarely choose the same piece.
    pub(super) first: u32,
}

impl Choice<'_> {
    /// Chooses one of `wanted` that a source at another site has, and that has not crossed yet.
    pub(super) fn far(self, wanted: u128) -> Option<u32> {
        let crossed = |pieces: &Pieces| pieces.held | if self.respects_claims { pieces.claimed } else { 0 };
        self.in_order(self.near.iter().fold(wanted, |left, pieces| left & !crossed(pieces))).next()
    }

    /// Chooses the rarest of `wanted`, which a source at this site has. A piece is passed over
    /// while each of its holders has a request for it, so that its copies double.
    pub(super) fn near(self, wanted: u128) -> Option<u32> {
        let copies = self.in_order(wanted).filter_map(|piece| {
            let count = |set: fn(&Pieces) -> u128| self.near.iter().filter(|it| set(it) >> piece & 1 == 1).count();
            let holders = count(|it| it.held);
            let claims = count(|it| it.claimed & !it.held);
            (claims < holders || !self.respects_claims).then_some((holders + claims, piece))
        });
        copies.min_by_key(|(copies, _)| *copies).map(|(_, piece)| piece)
    }

    fn in_order(self, pieces: u128) -> impl Iterator<Item = u32> {
        let mut left = pieces.rotate_right(self.first);
        std::iter::from_fn(move || {
            let next = left.trailing_zeros();
            left &= left.checked_sub(1)?;
            Some((next + self.first) % u128::BITS)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_pieces_cover_a_blob(size in prop_oneof![0u64..10 << 20, any::<u64>(), Just(u64::MAX)]) {
            let grid = Grid::new(size);
            let mut end = 0;
            for piece in 0..grid.all().count_ones() {
                let range = grid.range(piece);
                prop_assert_eq!((range.start, grid.touched(&range)), (end, 1 << piece));
                end = range.end;
            }
            prop_assert_eq!(end, size);
        }
    }

    #[test]
    fn the_rarest_piece_comes_first_and_crosses_once() {
        let near = [Pieces { held: 0b0111, claimed: 0b1000 }, Pieces { held: 0b0001, claimed: 0b0010 }];
        let patient = Choice { near: &near, respects_claims: true, first: 0 };
        let impatient = Choice { respects_claims: false, ..patient };
        assert_eq!([0b111, 0b011, 0b010].map(|wanted| patient.near(wanted)), [Some(2), Some(0), None]);
        assert_eq!(impatient.near(0b010), Some(1));
        assert_eq!([patient.far(0b11111), impatient.far(0b11111), impatient.far(0b111)], [Some(4), Some(3), None]);
    }

    /// In each round, every node receives at most one piece and sends at most one.
    #[test]
    fn a_hundred_nodes_take_little_longer_than_one() {
        const NEIGHBOURS: usize = 11;
        let mut seed = 1u64;
        let mut random = |below: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            usize::try_from(seed >> 33).unwrap() % below
        };
        let mut nodes = vec![Pieces::default(); 101];
        nodes[0].held = u128::MAX;
        let sources: Vec<Vec<usize>> =
            (0..nodes.len()).map(|_| (0..NEIGHBOURS).map(|_| random(nodes.len())).chain([0]).collect()).collect();
        let mut rounds = 0;
        while nodes.iter().any(|node| node.held != u128::MAX) {
            let mut is_sending = vec![false; nodes.len()];
            let start = random(nodes.len());
            for node in (start..nodes.len()).chain(0..start) {
                let near = Vec::from_iter(sources[node].iter().map(|source| nodes[*source]));
                let choice = Choice { near: &near, respects_claims: true, first: random(128).try_into().unwrap() };
                let mut idle = sources[node].iter().rev().filter(|source| !is_sending[**source]);
                let chosen = idle.find_map(|at| Some((*at, choice.near(nodes[*at].held & !nodes[node].held)?)));
                if let Some((source, piece)) = chosen {
                    is_sending[source] = true;
                    nodes[node].claimed = 1 << piece;
                }
            }
            nodes.iter_mut().for_each(|node| node.held |= std::mem::take(&mut node.claimed));
            rounds += 1;
        }
        assert!(rounds <= 2 * 128, "{rounds} rounds for 128 pieces");
    }
}
