//! The overlay network between the containers of all nodes.

pub(crate) mod paths;
pub(crate) mod traffic;
pub(crate) mod tunnels;
