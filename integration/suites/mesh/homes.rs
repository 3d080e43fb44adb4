//! A service with one replica and a volume, for the tests that must keep its data.

use crate::mesh::rig::{IMAGE, Mesh, Node};
use integration::soon;
use std::time::Duration;

const SLOW: Duration = Duration::from_secs(60);
const NAME: &str = "store";
const ROW: &str = "precious";

/// A test service with one replica and a volume. `home` is the index of the node that stores the
/// volume.
pub(crate) struct Store {
    home: usize,
}

/// Returns the id of the service's running container on a node.
fn container(node: &Node) -> Option<String> {
    let filter = format!("label=shoal.service={NAME}");
    let ids = node.shoal(["ps", "-q", "--no-trunc", "--filter", &filter]).run().stdout;
    ids.split_whitespace().next().map(str::to_owned)
}

impl Store {
    /// Creates the test service and writes a marker file into its volume, so that later checks can
    /// detect data loss.
    pub(crate) fn new(mesh: &Mesh) -> Self {
        let create = ["service", "create", "--name", NAME, "--mount", "type=volume,source=data,target=/data"];
        let rest = ["--stop-grace-period", "1s", "--wait", "--wait-timeout", "60s", IMAGE, "sleep", "10000"];
        let _ = mesh.nodes[0].shoal(create.iter().chain(&rest)).deadline(SLOW).ok();
        let home = mesh.nodes.iter().position(|node| container(node).is_some()).expect("it runs somewhere");
        let node = &mesh.nodes[home];
        let write = format!("echo {ROW} > /data/row");
        let _ = node.shoal(["exec", &container(node).expect("the process is running"), "sh", "-c", &write]).ok();
        Self { home }
    }

    /// Waits until the service runs on the node that stores its volume, and checks that the marker
    /// file `/data/row` is intact. Panics if the service runs on any other node.
    pub(crate) fn is_kept(&self, mesh: &Mesh, when: &str) {
        let reads = || {
            let running: Vec<(usize, String)> =
                mesh.nodes.iter().enumerate().filter_map(|(at, node)| Some((at, container(node)?))).collect();
            assert!(running.iter().all(|(at, _)| *at == self.home), "{when}: home is {}, {running:?}", self.home);
            let (at, id) = running.first()?;
            let read = mesh.nodes[*at].shoal(["exec", id, "cat", "/data/row"]).run();
            read.status.success().then_some(read.stdout)
        };
        let output = || mesh.nodes[self.home].shoal(["service", "ps", "--no-trunc", NAME]).run().stdout;
        let read = soon(SLOW, reads).unwrap_or_else(|| panic!("{when}: it does not run: {}", output()));
        assert_eq!(read.trim(), ROW, "{when}: the volume has different data");
    }
}
