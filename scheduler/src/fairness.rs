//! Orders waiting replicas by priority, and then by dominant resource fairness.
//!
//! The dominant share of a stack is the larger of its shares of the mesh's CPU and memory. The
//! stack with the smallest one gets the next replica (Ghodsi et al., 2011). The order uses only
//! integers and names, so all nodes compute the same one.

use container::Amount;
use service::{Priority, ServiceSpec};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The unit among which capacity is shared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tenant<'a> {
    Stack(&'a str),
    /// A service that belongs to no stack.
    Service(&'a str),
    /// All confined services of a project, whose members could otherwise add tenants at will.
    Project(&'a str),
}

impl<'a> Tenant<'a> {
    /// Returns the tenant of a service.
    #[must_use]
    pub fn of(spec: &'a ServiceSpec) -> Self {
        spec.project().map_or_else(|| spec.stack().map_or(Self::Service(&spec.name), Self::Stack), Self::Project)
    }
}

/// A service whose replicas wait for capacity.
#[derive(Debug, Clone, Copy)]
pub struct Claim<'a> {
    pub tenant: Tenant<'a>,
    pub priority: Priority,
    /// The reservation of one replica.
    pub amount: Amount,
    /// The reservations of the replicas that the service already has.
    pub held: Amount,
}

/// Offers up to `turns` replicas to the claims, in fair order. `held` has the reservations of all
/// services of each tenant. Within a tenant, the service with the smallest share goes first.
///
/// `place` gets the index of a claim. It returns false if that claim has no further replica or the
/// replica fits nowhere. The claim then drops out, so that it blocks no other.
pub fn take_turns<'a>(
    capacity: Amount,
    mut held: BTreeMap<Tenant<'a>, Amount>,
    claims: Vec<Claim<'a>>,
    mut turns: usize,
    mut place: impl FnMut(usize) -> bool,
) {
    let mut open: BTreeMap<usize, Claim<'a>> = claims.into_iter().enumerate().collect();
    while turns > 0 {
        let order = |claim: &Claim<'a>| {
            let of_tenant = held.get(&claim.tenant).copied().unwrap_or_default();
            let own = dominant_share(claim.held, capacity);
            (Reverse(claim.priority), dominant_share(of_tenant, capacity), claim.tenant, own)
        };
        let Some((&index, claim)) = open.iter_mut().min_by_key(|(_, claim)| order(claim)) else { return };
        if place(index) {
            add(&mut claim.held, claim.amount);
            add(held.entry(claim.tenant).or_default(), claim.amount);
            turns -= 1;
        } else {
            open.remove(&index);
        }
    }
}

/// Returns the larger of the shares of CPU and memory, in units of 2^-48.
fn dominant_share(held: Amount, capacity: Amount) -> u128 {
    let share = |part: u64, whole: u64| (u128::from(part) << 48) / u128::from(whole.max(1));
    share(held.cpu_nanos, capacity.cpu_nanos).max(share(held.memory_bytes, capacity.memory_bytes))
}

/// Adds the CPU and memory of `amount` to `total`.
pub(crate) fn add(total: &mut Amount, amount: Amount) {
    total.cpu_nanos = total.cpu_nanos.saturating_add(amount.cpu_nanos);
    total.memory_bytes = total.memory_bytes.saturating_add(amount.memory_bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn amount(cpus: u64, gigabytes: u64) -> Amount {
        Amount { cpu_nanos: cpus * 1_000_000_000, memory_bytes: gigabytes << 30, pids: 0 }
    }

    fn claim(stack: &str, cpus: u64, gigabytes: u64) -> Claim<'_> {
        let amount = amount(cpus, gigabytes);
        Claim { tenant: Tenant::Stack(stack), priority: Priority::default(), amount, held: Amount::default() }
    }

    /// Fills a pool of 9 CPUs and 18 GB. Returns the number of replicas of each claim.
    fn fill(claims: &[Claim<'_>]) -> Vec<u32> {
        let capacity = amount(9, 18);
        let mut used = Amount::default();
        let mut counts = vec![0; claims.len()];
        take_turns(capacity, BTreeMap::new(), claims.to_vec(), usize::MAX, |index| {
            let mut after = used;
            add(&mut after, claims[index].amount);
            let fits = after.cpu_nanos <= capacity.cpu_nanos && after.memory_bytes <= capacity.memory_bytes;
            if fits {
                used = after;
                counts[index] += 1;
            }
            fits
        });
        counts
    }

    /// Section 4.1 of Ghodsi et al., "Dominant Resource Fairness", NSDI 2011.
    #[test]
    fn the_example_of_the_paper_gives_three_and_two_tasks() {
        for [a, b] in [["a", "b"], ["b", "a"]] {
            assert_eq!(fill(&[claim(a, 1, 4), claim(b, 3, 1)]), [3, 2]);
            assert_eq!(fill(&[claim(b, 3, 1), claim(a, 1, 4)]), [2, 3]);
        }
    }

    #[test]
    fn a_replica_that_fits_nowhere_blocks_nobody() {
        let huge = Claim { priority: "100".parse().unwrap(), ..claim("a", 10, 1) };
        assert_eq!(fill(&[huge, claim("b", 1, 4), claim("c", 3, 1)]), [0, 3, 2]);
    }

    #[test]
    fn priority_goes_before_fairness() {
        let urgent = Claim { priority: "51".parse().unwrap(), ..claim("b", 4, 1) };
        assert_eq!(fill(&[claim("a", 1, 1), urgent]), [1, 2]);
    }

    #[test]
    fn a_stack_gains_nothing_from_more_services() {
        assert_eq!(fill(&[claim("a", 1, 3), claim("a", 1, 3), claim("b", 1, 3)]), [2, 1, 3]);
    }

    #[test]
    fn the_services_of_a_project_are_one_tenant() {
        let [mut one, mut other] = ["shop_a", "shop_b"].map(|name| ServiceSpec::new(name, "a"));
        assert_ne!(Tenant::of(&one), Tenant::of(&other));
        confinement::adopt("shop", &mut one);
        confinement::adopt("shop", &mut other);
        assert_eq!(Tenant::of(&one), Tenant::of(&other));
    }
}
