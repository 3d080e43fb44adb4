//! The ids, members, states and errors of a mesh, as its API shows them.
//!
//! `p2p` re-exports these types. They are apart from it, so that a client needs no libp2p.

pub mod error;
pub mod id;
pub mod member;
pub mod role;
pub mod row;
pub mod status;
