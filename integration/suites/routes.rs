//! End-to-end tests of HTTP routes, with real nodes, containers and proxies.

mod autoscale;
mod canaries;
mod certificates;
mod commands;
mod declared;
mod nodes;
