//! Shares the memory of the answers that their clients have not read yet.

use crate::limiter::{Limiter, Party, Permit};
use hyper::body::Bytes;

/// The memory for large answers. Only the number of connections limits the small ones.
#[derive(Debug)]
pub struct Budget {
    units: Limiter,
    unit_bytes: usize,
}

/// A part of a [`Budget`], which returns when it is dropped.
#[derive(Debug, Default)]
pub struct Reservation(Vec<Permit>);

impl Budget {
    /// Creates a budget of `total` bytes, of which only operators can use `reserved`. Answers of up
    /// to `unit_bytes` are free, and larger ones count in that unit.
    pub fn new(total: usize, reserved: usize, unit_bytes: usize) -> Self {
        Self { units: Limiter::new(total / unit_bytes, reserved / unit_bytes), unit_bytes }
    }

    /// Reserves the memory for an answer, unless that would exceed the party's share.
    pub fn reserve(&self, party: &Party, bytes: usize) -> Option<Reservation> {
        let mut reservation = Reservation::default();
        self.grow(&mut reservation, party, bytes).then_some(reservation)
    }

    /// Enlarges the reservation of an answer that has `bytes` by now. Returns false if that would
    /// exceed the party's share.
    pub fn grow(&self, Reservation(permits): &mut Reservation, party: &Party, bytes: usize) -> bool {
        while bytes > permits.len().max(1) * self.unit_bytes {
            let Some(permit) = self.units.try_acquire(party) else { return false };
            permits.push(permit);
        }
        true
    }
}

impl Reservation {
    /// Keeps the reservation until the last copy of `bytes` is gone.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        struct Owner {
            bytes: Bytes,
            _permits: Vec<Permit>,
        }
        impl AsRef<[u8]> for Owner {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }
        if self.0.is_empty() { bytes } else { Bytes::from_owner(Owner { bytes, _permits: self.0 }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_answer_counts_for_its_party_until_its_last_copy_is_gone() {
        let budget = Budget::new(80, 20, 10);
        let party = Party::named("project:test");
        let answer = budget.reserve(&party, 21).unwrap().attach("large".into());
        let copy = answer.clone();
        drop(answer);
        assert!(budget.reserve(&party, 11).is_none() && budget.reserve(&party, 10).is_some());
        assert!(budget.reserve(&Party::named("project:prod"), 20).is_some());
        drop(copy);
        assert!(budget.reserve(&party, 30).is_some());
    }
}
