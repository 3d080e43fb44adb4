//! Floating addresses: one healthy node of a LAN holds an address, and another takes it over.
//!
//! The candidates exchange heartbeats. A candidate takes an address only if it hears no holder and
//! no machine answers ARP or neighbour discovery for it, so a stalled process causes no second
//! holder. The kernel removes an address that is not renewed. Only the answer of a host that is cut
//! off from the mesh does not count. That host releases the address when it hears the announcement.

mod election;
mod hook;
mod keeper;
mod lan;

pub use election::Fitness;
pub use keeper::{Address, Keeper, State};
pub use lan::find_owner;
