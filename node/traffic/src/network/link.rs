//! Decides whether the packets to one peer go directly or through a relay, and how large they may
//! be. This module does no I/O.
//!
//! WireGuard answers to the address from which it last heard a peer. It is therefore enough that
//! one of two nodes changes the path.

use super::direct::Answer;
use container::overlay::TunnelAddress;
use service::{Ms, Path};
use std::net::SocketAddrV4;

/// The time for which a path must be silent before another is tried. A dead host is usually
/// declared down by then, and a probe has found a working address.
const SILENT_MS: Ms = 2_000;
/// The time that a new path gets. The kernel sends at most one handshake in five seconds.
const TRY_MS: Ms = 6_000;
/// The limits of the pause between two returns to the direct path, which doubles while they fail.
const RETURN_MS: (Ms, Ms) = (10_000, 300_000);
/// The time that a smaller MTU gets to prove itself.
const STEP_MS: Ms = 1_000;
/// The time after which a relayed path, which probes cannot measure, tries its full MTU again.
const RELAYED_LIMIT_MS: Ms = 600_000;
/// The MTUs that are tried if large packets vanish. They fit links of 1,484 down to 1,212 bytes.
const STEPS: [u32; 6] = [1_374, 1_342, 1_310, 1_278, 1_166, 1_102];
/// The bytes that VXLAN adds to a packet, and those that WireGuard adds over IPv4.
pub(super) const VXLAN_BYTES: u32 = 50;
const WIREGUARD_BYTES: u32 = 60;

/// Returns the largest packet that fits into a WireGuard packet of `mtu` bytes, with its padding.
pub(super) fn inside_wireguard(mtu: u32) -> u32 {
    mtu.saturating_sub(WIREGUARD_BYTES) / 16 * 16
}

/// Returns the relay's part of an endpoint, unless the endpoint is direct.
pub(super) fn relay_of(endpoint: SocketAddrV4) -> Option<container::overlay::Slot> {
    TunnelAddress::parse(*endpoint.ip()).map(|address| address.via)
}

/// The circumstances of one review.
#[derive(Debug, Clone, Copy)]
pub(super) struct Situation {
    pub(super) now: Ms,
    pub(super) is_alive: bool,
    pub(super) path: Path,
    /// The address to which the tunnel sends.
    pub(super) endpoint: Option<SocketAddrV4>,
    /// The answer to the last probe.
    pub(super) answer: Option<Answer>,
}

impl Situation {
    /// Returns true if a working direct path would be an improvement.
    pub(super) fn needs_direct_path(&self) -> bool {
        self.is_alive
            && (self.path == Path::Silent || self.endpoint.is_none_or(|endpoint| relay_of(endpoint).is_some()))
    }
}

/// The state of the path to one peer.
#[derive(Debug, Default)]
pub(super) struct Link {
    silent_since: Option<Ms>,
    /// The earliest times of the next change of path, return to the direct one, and smaller MTU.
    change_at: Ms,
    return_at: Ms,
    step_at: Ms,
    return_pause: Ms,
    /// The MTU that pings have found, and the endpoint for which it holds.
    limit: Option<(u32, Option<SocketAddrV4>)>,
}

impl Link {
    /// Returns the endpoint to which the tunnel should change. `options` lists the direct endpoint
    /// and then those through relays.
    pub(super) fn redirect(
        &mut self,
        situation: &Situation,
        options: impl FnOnce() -> Vec<SocketAddrV4>,
    ) -> Option<SocketAddrV4> {
        let Situation { now, is_alive, path, endpoint, answer } = *situation;
        self.silent_since = (is_alive && path == Path::Silent).then(|| self.silent_since.unwrap_or(now));
        if now < self.change_at {
            return None;
        }
        let next = if let Some(answer) = answer.filter(|_| situation.needs_direct_path() && now >= self.return_at) {
            let is_recent = now < self.return_at + RETURN_MS.1;
            self.return_pause = (if is_recent { self.return_pause * 2 } else { 0 }).clamp(RETURN_MS.0, RETURN_MS.1);
            self.return_at = now + self.return_pause;
            answer.from
        } else if endpoint.is_none() || self.silent_since.is_some_and(|since| now >= since + SILENT_MS) {
            let options = options();
            let is_current =
                |option: &SocketAddrV4| endpoint.is_some_and(|endpoint| relay_of(endpoint) == relay_of(*option));
            let after = options.iter().position(is_current).map_or(0, |at| at + 1);
            *options.get(after).or_else(|| options.first()).filter(|next| Some(**next) != endpoint)?
        } else {
            return None;
        };
        self.change_at = now + TRY_MS;
        Some(next)
    }

    /// Returns the MTU for containers. `known` follows from the interfaces and from ICMP errors.
    pub(super) fn mtu(&mut self, situation: &Situation, known: u32) -> u32 {
        let Situation { now, path, endpoint, answer, .. } = *situation;
        let has_expired = endpoint.and_then(relay_of).is_some() && now >= self.step_at + RELAYED_LIMIT_MS;
        let mut limit = self.limit.filter(|(_, of)| *of == endpoint && !has_expired).map(|(limit, _)| limit);
        if answer.zip(self.larger_probe()).is_some_and(|(answer, bytes)| answer.bytes >= bytes) {
            limit = limit.and_then(step_above);
        } else if path == Path::SmallOnly && now >= self.step_at {
            self.step_at = now + STEP_MS;
            limit = STEPS.into_iter().find(|step| *step < limit.unwrap_or(known).min(known)).or(limit);
        }
        self.limit = limit.map(|limit| (limit, endpoint));
        limit.unwrap_or(known).min(known)
    }

    /// Returns the size of a probe whose answer allows the next larger MTU, if one was given up.
    pub(super) fn larger_probe(&self) -> Option<usize> {
        let larger = step_above(self.limit?.0).map_or(1_500, |step| step + VXLAN_BYTES + WIREGUARD_BYTES);
        usize::try_from(larger).ok()
    }
}

fn step_above(mtu: u32) -> Option<u32> {
    STEPS.into_iter().rfind(|step| *step > mtu)
}

#[cfg(test)]
mod tests {
    use super::*;
    use container::overlay::PORT;

    const DIRECT: SocketAddrV4 = SocketAddrV4::new(std::net::Ipv4Addr::new(192, 0, 2, 1), PORT);

    fn via(via: u16) -> SocketAddrV4 {
        SocketAddrV4::new(TunnelAddress { via, node: 9 }.ip(), PORT)
    }

    fn at(now: Ms, path: Path, endpoint: SocketAddrV4, answer_bytes: usize) -> Situation {
        let answer = (answer_bytes > 0).then_some(Answer { from: DIRECT, bytes: answer_bytes });
        Situation { now, is_alive: true, path, endpoint: Some(endpoint), answer }
    }

    #[test]
    fn a_silent_path_tries_each_relay_and_returns_when_a_probe_is_answered() {
        let mut link = Link::default();
        let mut review = |situation| link.redirect(&situation, || vec![DIRECT, via(1), via(2)]);
        assert_eq!(review(at(0, Path::Silent, DIRECT, 0)), None);
        assert_eq!(review(at(2_000, Path::Silent, DIRECT, 0)), Some(via(1)));
        assert_eq!(review(at(4_000, Path::Silent, via(1), 0)), None);
        assert_eq!(review(at(8_000, Path::Silent, via(1), 0)), Some(via(2)));
        assert_eq!(review(at(20_000, Path::Good, via(2), 0)), None);
        assert_eq!(review(at(22_000, Path::Good, via(2), 70)), Some(DIRECT));
        // A firewall that passes probes but not WireGuard must not keep the relay from working.
        assert_eq!(review(at(24_000, Path::Silent, DIRECT, 70)), None);
        assert_eq!(review(at(28_000, Path::Silent, DIRECT, 70)), Some(via(1)));
        assert_eq!(review(Situation { is_alive: false, ..at(90_000, Path::Silent, via(1), 0) }), None);
    }

    #[test]
    fn the_mtu_falls_while_large_pings_are_lost_and_rises_with_answered_probes() {
        let mut link = Link::default();
        let known = inside_wireguard(1_500) - VXLAN_BYTES;
        let steps =
            [(0, Path::Good, 0), (0, Path::SmallOnly, 0), (500, Path::SmallOnly, 0), (1_000, Path::SmallOnly, 0)];
        let steps = steps.into_iter().chain([
            (3_000, Path::Good, 1_484),
            (5_000, Path::Good, 1_484),
            (7_000, Path::Good, 1_500),
        ]);
        let found = steps.map(|(now, path, bytes)| link.mtu(&at(now, path, DIRECT, bytes), known));
        assert_eq!(found.collect::<Vec<_>>(), [1_390, 1_374, 1_374, 1_342, 1_374, 1_374, 1_390]);
        let relayed = [(8_000, Path::SmallOnly), (9_000, Path::Good), (900_000, Path::Good)];
        assert_eq!(relayed.map(|(now, path)| link.mtu(&at(now, path, via(1), 0), 1_326)), [1_310, 1_310, 1_326]);
    }
}
