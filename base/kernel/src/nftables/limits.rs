//! The expressions that count, label and limit connections.

use super::{IPV4, R1, Rule};

impl Rule {
    /// Counts the connection under the register's value in a dynamic set. Matches if that
    /// key then has more than `limit` open connections.
    pub fn connections_over(self, set: &str, register: u32, limit: u32) -> Self {
        const ADD: u32 = 0;
        const OVER: u32 = 1;
        self.push("dynset", |b| {
            b.text(1, set);
            b.be32(3, ADD);
            b.be32(4, register);
            b.nest(7, |b| {
                b.text(1, "connlimit");
                b.nest(2, |b| {
                    b.be32(1, limit);
                    b.be32(2, OVER);
                });
            });
        })
    }

    /// Adds the register's value to a dynamic set, or renews it. Matches if that succeeds.
    pub fn fits_in(self, set: &str, register: u32) -> Self {
        const UPDATE: u32 = 1;
        self.push("dynset", |b| {
            b.text(1, set);
            b.be32(3, UPDATE);
            b.be32(4, register);
        })
    }

    /// Matches packets of one address family, and loads their route's next hop into `register`.
    pub fn next_hop(self, family: u8, register: u32) -> Self {
        const NEXTHOP4: u32 = 1;
        const NEXTHOP6: u32 = 2;
        self.family(family).push("rt", |b| {
            b.be32(1, register);
            b.be32(2, if family == IPV4 { NEXTHOP4 } else { NEXTHOP6 });
        })
    }

    /// Matches the packets beyond `per_second`, after a first `burst` of them.
    pub fn rate_over(self, per_second: u32, burst: u32) -> Self {
        const PACKETS: u32 = 0;
        const OVER: u32 = 1;
        self.push("limit", |b| {
            b.raw(1, &u64::from(per_second).to_be_bytes());
            b.raw(2, &1_u64.to_be_bytes());
            b.be32(3, burst);
            b.be32(4, PACKETS);
            b.be32(5, OVER);
        })
    }

    /// Counts the packets that have matched so far.
    pub fn counter(self) -> Self {
        self.push("counter", |b| b.raw(2, &0_u64.to_be_bytes()))
    }

    /// Adds `bits` to the labels of the packet's connection.
    pub fn ct_label(self, bits: &[u8; 16]) -> Self {
        const LABELS: u32 = 13;
        self.load(bits, R1).ct_set(LABELS, R1)
    }
}
