//! The floating address of the shop.

use super::{DATABASE, Failure, Operator};
use crate::os;
use crate::plan::Feature;
use std::net::Ipv4Addr;

pub(super) const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);

impl Operator {
    pub(super) fn add_address(&self) -> Result<(), Failure> {
        if self.setup.has(Feature::Address) {
            let service = if self.setup.has(Feature::Database) { &format!("--service {DATABASE}") } else { "" };
            self.must(&format!("address create {ADDRESS} {service}"))?;
        }
        Ok(())
    }

    /// Checks that clients reach the address on one host that serves it, and that is not `away`.
    pub(super) fn check_address(&self, away: &[usize]) -> Result<(), Failure> {
        let (holders, target) = os::holders(ADDRESS);
        let mut homes = Vec::from_iter(self.ready(DATABASE));
        let hosts = &self.mesh.hosts;
        let may_hold =
            |host: &usize| !away.contains(host) && !hosts[*host].is_worker && hosts[*host].site == hosts[0].site;
        homes.retain(may_hold);
        // The address of a database that cannot move has no better place.
        let must_move =
            !homes.is_empty() || !self.setup.has(Feature::Database) && (0..hosts.len()).any(|it| may_hold(&it));
        let serves = |host: &usize| !away.contains(host) && (homes.is_empty() || homes.contains(host));
        let name = |host: &usize| hosts[*host].name.as_str();
        match holders[..] {
            _ if !self.setup.has(Feature::Address) || (!away.is_empty() && !must_move) => Ok(()),
            [holder] if target == Some(holder) && serves(&holder) => Ok(()),
            _ => Err(format!(
                "address lost: {:?} have it, the router sends to {:?}, and the database is on {:?}",
                Vec::from_iter(holders.iter().map(name)),
                target.as_ref().map(name),
                homes.first().map(name),
            )),
        }
    }
}
