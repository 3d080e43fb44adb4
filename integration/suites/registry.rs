//! Registry tests: shoal's server with docker, podman, skopeo, buildah and ctr, and shoal's client
//! with docker-registry. Also covers dropped connections, killed processes and full disks. All
//! servers run on loopback.

mod archives;
mod clients;
pub(crate) mod deltas;
mod faults;
mod oci_client;
pub(crate) mod place;
pub(crate) mod proxy;
mod related;
mod settings;
mod signature;
mod soak;
