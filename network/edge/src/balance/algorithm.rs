//! The methods of choosing among the backends of one target. Each function returns a position in
//! `members`. Its argument `weight` returns 0 for a member that must not be chosen.

use super::hash;
use super::member::Member;
use std::time::Instant;

/// With hashing, a backend takes at most this multiple of its share of the open requests.
const LOAD_FACTOR: f64 = 1.25;
/// The load bound applies only from this many open requests at a backend. Without it, the parallel
/// requests of a single browser would already go to different backends.
const LOAD_BOUND_MIN: u32 = 32;

/// Smooth weighted round robin: weights 2 and 1 give `a b a`, not `a a b`.
pub(super) fn round_robin<T>(
    items: &mut [T],
    weight: impl Fn(&T) -> u64,
    credit: impl Fn(&mut T) -> &mut i64,
) -> Option<usize> {
    let mut total = 0;
    let mut best = None;
    for (position, item) in items.iter_mut().enumerate() {
        let weight = weight(item).cast_signed();
        if weight > 0 {
            total += weight;
            let credit = credit(item);
            *credit += weight;
            if best.is_none_or(|(_, highest)| *credit > highest) {
                best = Some((position, *credit));
            }
        }
    }
    let (position, _) = best?;
    *credit(&mut items[position]) -= total;
    Some(position)
}

/// The fewest open requests relative to the weight. Round robin decides between equals.
pub(super) fn least_connections(members: &mut [Member], weight: impl Fn(&Member) -> u64) -> Option<usize> {
    let load = |member: &Member| (u128::from(member.open), u128::from(weight(member)));
    let compare = |a: &(u128, u128), b: &(u128, u128)| (a.0 * b.1).cmp(&(b.0 * a.1));
    let least = members.iter().map(load).filter(|&(_, weight)| weight > 0).min_by(compare)?;
    let weight_if_least = |member: &Member| if compare(&load(member), &least).is_eq() { weight(member) } else { 0 };
    round_robin(members, weight_if_least, |member| &mut member.credit)
}

/// Draws two members, and takes the one with the lower product of latency and open requests.
pub(super) fn two_choices(
    members: &[Member],
    weight: impl Fn(&Member) -> u64,
    now: Instant,
    seed: &mut u64,
) -> Option<usize> {
    let first = draw(members, &weight, seed)?;
    let a = &members[first];
    let Some(second) = draw(members, |member| if member.id == a.id { 0 } else { weight(member) }, seed) else {
        return Some(first);
    };
    let b = &members[second];
    // A member without samples counts as equally fast.
    let (latency_a, latency_b) = a.latency(now).zip(b.latency(now)).unwrap_or((1.0, 1.0));
    let cost = |member: &Member, latency: f64| latency * (f64::from(member.open) + 1.0) / weight(member) as f64;
    Some(if cost(b, latency_b) < cost(a, latency_a) { second } else { first })
}

/// Draws one member with a probability in proportion to its weight.
fn draw(members: &[Member], weight: impl Fn(&Member) -> u64, seed: &mut u64) -> Option<usize> {
    let point = text::hash::next_random(seed).checked_rem(members.iter().map(&weight).sum())?;
    let mut sum = 0;
    members.iter().position(|member| {
        sum += weight(member);
        point < sum
    })
}

/// Rendezvous hashing among the members that are below their bound of open requests.
pub(super) fn bounded_hash(members: &[Member], weight: impl Fn(&Member) -> u64, key: u64) -> Option<usize> {
    let open: f64 = members.iter().filter(|member| weight(member) > 0).map(|member| f64::from(member.open)).sum();
    let bound_per_weight = LOAD_FACTOR * (open + 1.0) / members.iter().map(&weight).sum::<u64>() as f64;
    let candidates = members.iter().map(|member| {
        let weight = weight(member);
        let fits = member.open < LOAD_BOUND_MIN || f64::from(member.open) < bound_per_weight * weight as f64;
        (member.token, if fits { weight } else { 0 })
    });
    rendezvous(candidates, key)
}

/// Returns the position of the candidate, a token with a weight, that wins `key`.
pub(super) fn rendezvous(candidates: impl Iterator<Item = (u64, u64)>, key: u64) -> Option<usize> {
    let candidates = candidates.enumerate().filter(|&(_, (_, weight))| weight > 0);
    let scores = candidates.map(|(position, (token, weight))| (position, hash::score(key, token, weight)));
    scores.max_by(|a, b| a.1.total_cmp(&b.1)).map(|(position, _)| position)
}
