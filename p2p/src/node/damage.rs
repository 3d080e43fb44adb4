//! Decides when a table that lost rows on disk is complete again. The table sync fetches the rows.

use super::{Node, Now};
use crate::id::NodeId;
use crate::table::schema::TABLES;
use crate::table::{Class, Damage, Sum, Table};

impl Node {
    /// Returns the damage that has not been repaired yet.
    #[must_use]
    pub fn damage(&self) -> Option<Damage> {
        self.damage
    }

    /// Marks the table as damaged or as complete, and tells the peers.
    pub fn set_damage(&mut self, now: Now, damage: Option<Damage>) {
        if std::mem::replace(&mut self.damage, damage) != damage {
            self.setup.facts.is_incomplete = damage.is_some();
            self.write_facts(now);
        }
    }

    /// Ends the repair if a peer has the same shared rows, nodes and instances. The other tables
    /// change so often that they may never be equal in a large mesh.
    pub(super) fn check_repair(&mut self, now: Now, peer: NodeId, sums: &[(u16, Sum)]) {
        let matters = |table: &Table| !table.is_owned() || matches!(*table, Table::NODE | Table::INSTANCE);
        let is_equal = |table: Table| {
            let class = Class::of(table, false);
            let theirs = sums.iter().find(|(other, _)| *other == class.0).map(|(_, sum)| *sum);
            theirs.unwrap_or_default() == self.replica.rows().sum(class)
        };
        if self.damage.is_some() && TABLES.iter().map(|schema| schema.table).filter(matters).all(is_equal) {
            self.end_repair(now, peer);
        }
    }

    /// Ends the repair after this node has received all rows of `peer`, if that table is complete.
    pub(super) fn end_repair(&mut self, now: Now, peer: NodeId) {
        let is_source =
            |node: NodeId| self.role(node).is_trusted() && self.facts(node).is_some_and(|facts| !facts.is_incomplete);
        // If every member has lost some rows, no better copy exists. A node that lost the whole
        // file cannot tell, because it may not know all members.
        let has_no_source = || self.role(peer).is_trusted() && !self.view.peers().keys().any(|node| is_source(*node));
        if self.damage.is_some_and(|damage| is_source(peer) || (damage == Damage::Rows && has_no_source())) {
            self.set_damage(now, None);
        }
    }
}
