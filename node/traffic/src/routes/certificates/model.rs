//! The stored certificates and orders as plain values, and the times at which an order may follow.

use super::names;
use super::x509::{HOUR_MS, Info, LEAF_MS};
use client::view::Origin;
use cluster::acme::ChallengeKind;
use serde::{Deserialize, Serialize};
use service::{Ms, NodeId};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Format version of an [`Order`].
pub(super) const FORMAT: u32 = 1;
/// Maximum duration of an order. It leaves a hook several minutes to publish a DNS record.
pub(super) const ORDER_WITHIN_MS: Ms = 15 * 60_000;
/// The delay after a failure stops doubling here, so that the 30 days in which a certificate of 90
/// days is renewed still have 20 attempts.
const DELAY_MAX_MS: Ms = 32 * HOUR_MS;

/// The public part of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Held {
    pub(super) origin: Origin,
    pub(super) name: String,
    pub(super) info: Info,
}

impl Held {
    /// Returns a key that sorts valid certificates before expired ones, and then by origin.
    pub(super) fn class(&self, now: Ms) -> (bool, Origin) {
        (self.info.not_after_ms <= now, self.origin)
    }
}

/// Returns the root that signs: the oldest that outlives a new certificate. Nodes that know the
/// same roots choose the same one.
pub(super) fn signing_root<'a>(held: impl Iterator<Item = &'a Held>, now: Ms) -> Option<&'a Held> {
    let roots = held.filter(|held| held.origin == Origin::Authority && held.info.not_after_ms > now + LEAF_MS);
    roots.min_by_key(|root| (root.info.not_before_ms, &root.name))
}

/// Finds the certificate to serve for a name.
#[derive(Debug)]
pub(super) struct Index<'a> {
    by_name: BTreeMap<&'a str, &'a Held>,
    now: Ms,
}

impl<'a> Index<'a> {
    pub(super) fn new(held: impl Iterator<Item = &'a Held>, now: Ms) -> Self {
        let mut sorted: Vec<&Held> = held.collect();
        sorted.sort_by_key(|held| (held.class(now), Reverse(held.info.not_after_ms)));
        let names = sorted.into_iter().rev().flat_map(|held| held.info.names.iter().map(move |name| (&**name, held)));
        let mut by_name = BTreeMap::new();
        by_name.extend(names);
        Self { by_name, now }
    }

    /// Returns the best certificate for `name`. In one class, the exact name beats a wildcard.
    pub(super) fn best(&self, name: &str) -> Option<&'a Held> {
        let wildcard = names::wildcard_of(name).and_then(|wildcard| self.by_name.get(wildcard.as_str()));
        self.by_name.get(name).into_iter().chain(wildcard).copied().min_by_key(|held| held.class(self.now))
    }

    /// Returns true if `name` has no certificate, or one that shoal should replace now.
    pub(super) fn needs_new(&self, name: &str) -> bool {
        self.best(name).is_none_or(|held| match held.origin {
            Origin::Own => held.info.not_after_ms <= self.now,
            Origin::Acme | Origin::Internal | Origin::Authority => held.info.renew_ms() <= self.now,
        })
    }
}

/// The latest ACME order for one name at one authority. It is replicated, so that its delay holds
/// for all nodes and after a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Order {
    pub(super) v: u32,
    pub(super) name: String,
    /// The id of the authority's directory.
    pub(super) directory: String,
    /// The node that runs the order, or ran it last.
    pub(super) node: NodeId,
    /// The time at which `node` started the order or, if it has ended, the time of its end.
    pub(super) at_ms: Ms,
    /// The number of orders in a row that failed before this one, since the cause changed.
    pub(super) failures: u32,
    pub(super) state: OrderState,
    /// Has a row of its own, so that a user can end the delay without a change of the order.
    #[serde(skip)]
    pub(super) delay: Option<Delay>,
}

/// The time between an order and the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Delay {
    /// The `at_ms` of the order to which the delay belongs.
    pub(super) from_ms: Ms,
    pub(super) ms: Ms,
    pub(super) cause: Cause,
}

/// The kind of a failure, by the rate limit of the authority that it uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Cause {
    /// The authority has neither taken nor refused an order, which uses no limit.
    Unreachable,
    /// Control of the name was not proved. Let's Encrypt allows five such failures in an hour.
    Validation,
    /// The authority refused, or may have issued a certificate, of which it allows few in a week.
    Other,
}

impl Cause {
    /// Returns the delay after a failure that follows `failures` others.
    pub(super) fn delay_ms(self, failures: u32) -> Ms {
        let (first, longest) = match self {
            Self::Unreachable => (15_000, HOUR_MS / 4),
            Self::Validation => (5 * 60_000, DELAY_MAX_MS),
            Self::Other => (HOUR_MS, DELAY_MAX_MS),
        };
        text::backoff::doubled(first, failures, longest)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum OrderState {
    Running {
        /// The order's URL, with which another node can continue it.
        url: Option<String>,
        /// The number of times that the order was continued after its node had stopped.
        takeovers: u32,
        challenge: Option<Challenge>,
    },
    Failed {
        error: String,
    },
    Done,
}

/// A challenge that the proxies of all nodes answer. It contains nothing secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Challenge {
    pub(super) kind: ChallengeKind,
    pub(super) token: String,
    pub(super) key_authorization: String,
}

impl Order {
    /// Returns true if the order has neither ended nor run out of time.
    pub(super) fn is_open(&self, now: Ms) -> bool {
        matches!(self.state, OrderState::Running { .. }) && now < self.at_ms.saturating_add(ORDER_WITHIN_MS)
    }

    /// Returns the earliest time for the next order. An order that never ends counts as failed. A
    /// successful one is followed by an hour's pause, in case its certificate is due at once.
    pub(super) fn next_ms(&self) -> Ms {
        if let Some(delay) = self.delay {
            return self.at_ms.saturating_add(delay.ms);
        }
        let delay = Cause::Other.delay_ms(self.failures);
        self.at_ms.saturating_add(match self.state {
            OrderState::Running { .. } => ORDER_WITHIN_MS + delay,
            OrderState::Failed { .. } => delay,
            OrderState::Done => HOUR_MS,
        })
    }

    /// Returns the number of orders in a row that failed, including this one.
    pub(super) fn failures_after(&self) -> u32 {
        if self.state == OrderState::Done { 0 } else { self.failures.saturating_add(1) }
    }
}
