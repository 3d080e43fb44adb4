//! The mesh's own registry and an outside one, as the client's host uses them.

use crate::mesh::rig::{Mesh, PATIENCE};
use crate::observe::programs::Server;
use integration::{Cmd, eventually};
use std::path::Path;

/// The number of an address that the rig has marked as a registry without TLS.
const OUTSIDE: u8 = 5;
const PORT: u16 = 5000;

pub(crate) fn own(mesh: &Mesh) -> String {
    mesh.nodes[0].address.to_string()
}

pub(crate) fn outside(mesh: &Mesh) -> String {
    format!("{}:{PORT}", mesh.on_lan(OUTSIDE))
}

/// Starts the outside registry on the client's host. It keeps its images when it stops.
pub(crate) fn start_outside(mesh: &Mesh) -> Server {
    let address = format!("{}/24", mesh.on_lan(OUTSIDE));
    let _ = mesh.client.cmd("ip").args(["addr", "replace", &address, "dev", "eth0"]).ok();
    let server = Server::start(&mesh.client.shoal(["image", "serve", "--listen", &outside(mesh)]));
    mesh.client.await_listener(PORT, PATIENCE);
    server
}

/// Waits until the mesh's registry answers the request of `login` for `/v2/PATH`.
pub(crate) fn await_own(mesh: &Mesh, login: &str, path: &str) {
    let curl = mesh.client.cmd("curl").args(["-sfm", "10", "--noproxy", "*", "-u", login]);
    let curl = curl.arg(format!("http://{}/v2/{path}", own(mesh)));
    eventually(&format!("the registry serves /v2/{path}"), PATIENCE, || curl.run().status.success().then_some(()));
}

/// Returns a command that copies an image between two locations, which the caller adds.
pub(crate) fn copy(mesh: &Mesh) -> Cmd {
    let flags = ["--insecure-policy", "copy", "--src-tls-verify=false", "--dest-tls-verify=false"];
    mesh.client.cmd("skopeo").args(flags).env("no_proxy", "*").env("NO_PROXY", "*")
}

pub(crate) fn push(mesh: &Mesh, archive: &Path, image: &str, flags: &[&str]) {
    let locations = [format!("oci-archive:{}", archive.display()), format!("docker://{image}")];
    let _ = copy(mesh).args(flags).args(locations).ok();
}
