//! Users, projects, worker nodes, and the registry with accounts.
mod absent_nodes;
mod accounts;
mod accounts_registry;
mod confinement;
mod daily_work;
mod host_data;
mod mesh_registry;
mod messages;
mod mirrors;
mod names;
mod oidc;
mod ownership;
mod permissions;
mod safeguards;
mod shares;
mod workers;
