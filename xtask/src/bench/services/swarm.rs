//! A Swarm of dockerd processes, one on each host.
//!
//! The setup needs neither IPVS nor ESP in the kernel. It therefore has no routing mesh, no virtual
//! addresses and no encrypted networks, and less work to do than shoal.

use crate::bench::mesh::rig::Node;
use crate::bench::network::lan::output;
use crate::bench::observe::rig::{read, wait_for};
use crate::shell::Result;
use serde_json::{Value, json};

/// Starts dockerd in the background, with its files in `$0` and the programs of the folder `$1`.
/// Its socket has the default path, because each host has its own `/run`. With `$2` = 1,
/// dockerd pulls no image for a task. It keeps the files of its load balancers in
/// `/var/lib/docker` despite `--data-root`, so a tmpfs covers that directory.
const DAEMON: &str = r#"echo '{"insecure-registries": ["10.0.0.0/8"]}' > "$0/daemon.json" && mount --mkdir -t tmpfs tmpfs /var/lib/docker || exit
export PATH="$1:$PATH:/usr/sbin" DOCKER_SERVICE_PREFER_OFFLINE_IMAGE=$2
setsid dockerd --config-file "$0/daemon.json" --data-root "$0/data" --ip6tables=false > "$0/log" 2>&1 &"#;

/// Starts dockerd on a host whose program is `docker`. Unless it `pulls`, tasks use local images.
pub(crate) fn start_daemon(node: &Node, pulls: bool) -> Result<()> {
    let offline = if pulls { "0" } else { "1" };
    output(node.inside("sh").args(["-c", DAEMON]).arg(&node.root).args(node.program.parent()).arg(offline))?;
    let log = || read(&format!("{}/log", node.root.display())).unwrap_or_default();
    wait_for("dockerd", || node.shoal(&["info"])).map(drop).map_err(|error| format!("{error}\n{}", log()))
}

/// Starts the daemons, and makes all of them managers. The first is the leader.
pub(crate) fn start(nodes: &[Node], pulls: bool) -> Result<()> {
    start_as("manager", nodes, pulls)
}

/// Starts the daemons. The first is the leader, and the others join with `role`.
pub(crate) fn start_as(role: &str, nodes: &[Node], pulls: bool) -> Result<()> {
    nodes.iter().try_for_each(|node| start_daemon(node, pulls))?;
    let leader = &nodes[0];
    println!("version dockerd {}", leader.shoal(&["version", "--format", "{{.Server.Version}}"])?.trim());
    // The default /24 of an overlay network is too small for 400 replicas.
    let pool = ["--default-addr-pool", "10.128.0.0/9", "--default-addr-pool-mask-length", "20"];
    leader.shoal(&[&["swarm", "init", "--advertise-addr", &leader.address], &pool[..]].concat())?;
    let token = leader.shoal(&["swarm", "join-token", "--quiet", role])?;
    for node in &nodes[1..] {
        node.shoal(&["swarm", "join", "--advertise-addr", &node.address, "--token", token.trim(), &leader.address])?;
    }
    Ok(())
}

/// Returns a service that publishes its port only on the host of its replica.
pub(super) fn service(mut service: Value, port: u16) -> Value {
    service["ports"] = json!([{ "published": port, "target": 80, "mode": "host" }]);
    service["deploy"] = json!({ "endpoint_mode": "dnsrr" });
    service
}
