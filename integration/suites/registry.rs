//! Registry tests: shoal's server with docker, podman, skopeo, buildah and ctr, and shoal's client
//! with docker-registry. Also covers dropped connections, killed processes and full disks. All
//! servers run on loopback.

#[path = "registry/archives.rs"]
mod archives;
#[path = "registry/clients.rs"]
mod clients;
#[path = "registry/faults.rs"]
mod faults;
#[path = "registry/place.rs"]
mod place;
#[path = "registry/proxy.rs"]
mod proxy;
#[path = "registry/related.rs"]
mod related;
#[path = "registry/settings.rs"]
mod settings;
#[path = "registry/signature.rs"]
mod signature;
#[path = "registry/soak.rs"]
mod soak;
