//! A node that is down still has keys and volumes on its disk.

use crate::mesh::rig::{Mesh, PATIENCE};
use integration::eventually;

#[test]
fn the_disk_of_an_absent_member_is_not_overlooked() {
    let mesh = Mesh::with(&[&["--api", "0.0.0.0:8443"], &[], &[]]);
    let node = &mesh.nodes[0];
    let shoal = |line: &str| node.shoal(line.split(' '));
    let client =
        |line: &str| mesh.client.shoal(line.split(' ')).env("XDG_CONFIG_HOME", mesh.client.root().join("home"));
    let _ = shoal("user create root --role administrator --password-stdin").input("correct-horse").ok();
    let status = shoal("mesh status").ok();
    let pin = status.split([' ', '\n', ')', ',']).find(|word| word.starts_with("sha256//")).expect("a pin");
    let host = format!("--host https://{}:8443 --tls-pin {pin}", node.address);
    let _ = client(&format!("context create office {host} --user root --password-stdin")).input("correct-horse").ok();

    let _ = shoal("project create test").ok();
    let _ = mesh.nodes[2].shoal(["volume", "create", "test_data"]).ok();
    mesh.nodes[2].kill();
    eventually("the removal names the node that is down", PATIENCE, || {
        let removal = shoal("project rm test").run();
        assert!(!removal.status.success(), "the project is removed, although n3 has its volume");
        removal.stderr.contains("n3: the node is down").then_some(())
    });
    assert!(shoal("volume ls").run().stderr.contains("volumes of n3: the node is down"));
    let whoami = || client("--context office whoami");
    let _ = whoami().ok();

    mesh.nodes[1].terminate();
    let _ = mesh.nodes[1].shoal("mesh up --detach --forget-after 1s".split(' ')).ok();
    eventually("the eviction ends the session", PATIENCE, || {
        whoami().run().stderr.contains("context login").then_some(())
    });
    eventually("the project is removed", PATIENCE, || {
        let _ = shoal("project rm test").run();
        (!shoal("project ls").ok().contains("test")).then_some(())
    });
}
