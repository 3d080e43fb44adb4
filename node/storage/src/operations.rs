//! The operations of this crate.

pub mod drain;
pub mod homes;
pub mod transfer_slots;
pub mod volume_content;
pub mod volume_users;
mod volumes;
