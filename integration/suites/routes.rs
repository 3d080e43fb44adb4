//! End-to-end tests of HTTP routes, with real nodes, containers and proxies.

#[path = "routes/certificates.rs"]
mod certificates;
#[path = "routes/commands.rs"]
mod commands;
#[path = "routes/declared.rs"]
mod declared;
#[path = "routes/nodes.rs"]
mod nodes;
#[expect(dead_code, reason = "the mesh suite uses the rest of its rig")]
#[path = "mesh/rig.rs"]
mod rig;
