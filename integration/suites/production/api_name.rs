//! Tests the API behind a route, and the restart of a node with other settings.

use crate::mesh::rig::{IMAGE, Mesh, PATIENCE, SERVE};
use integration::eventually;

#[test]
fn a_route_gives_the_api_a_name_with_a_certificate() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let create = "route create ops.localhost --service api@shoal";
    let plain = first.shoal(create.split(' ')).args(["--tls", "off"]).run().expect_failure();
    assert!(plain.stderr.contains("needs HTTPS"), "{plain:?}");
    let _ = first.shoal(create.split(' ')).args(["--tls", "optional"]).ok();
    let ca = first.host.root().join("ca.pem");
    std::fs::write(&ca, first.shoal(["route", "cert", "ca"]).ok()).unwrap();
    let token = first.shoal(["mesh", "token", "create", "--api", "--role", "operator", "--quiet"]).ok();
    let bearer = format!("Authorization: Bearer {}", token.trim());
    let curl = |url: &str| second.host.cmd("curl").args(["-s", "--noproxy", "*", url, "--cacert"]).arg(&ca);
    let page = || curl("https://ops.localhost/").run().stdout.contains("<title>").then_some(());
    eventually("the other node serves the page", PATIENCE, page);
    assert!(curl("https://ops.localhost/v1/nodes").ok().contains("Bearer TOKEN"));
    assert!(curl("http://ops.localhost/v1/nodes").args(["-H", &bearer]).ok().contains("only HTTPS"));
    let forged = ["-H", &bearer, "-H", "X-Real-Ip: 192.0.2.1", "-H", "X-Forwarded-Proto: https"];
    assert!(curl("http://ops.localhost/v1/nodes").args(forged).ok().contains("only HTTPS"));
    let local = second.host.cmd("setpriv").args(["--reuid", "12345", "curl", "-s", "--noproxy", "*"]);
    assert!(local.args(forged).arg("http://127.0.0.1:661/v1/nodes").ok().contains("only HTTPS"));

    // A command on the node needs an upgraded connection. The client has no pin.
    let _ = first.shoal(["route", "create", "localhost", "--service", "api@shoal"]).ok();
    let remote = second.shoal(["--host", "https://localhost", "mesh", "status"]).env("SHOAL_TOKEN", token.trim());
    let trusting = remote.clone().env("SSL_CERT_FILE", &ca);
    eventually("a command runs through the route", PATIENCE, || trusting.run().stdout.contains("n2").then_some(()));
    assert!(remote.run().expect_failure().stderr.contains("--tls-pin"));

    let _ = first.shoal(["project", "create", "api", "--domains", "api.localhost"]).ok();
    let robot = first.shoal(["robot", "create", "api/ci", "--role", "developer"]).ok();
    let theft =
        first.shoal("--host https://localhost route create api.localhost --name api --service api@shoal".split(' '));
    let theft = theft.env("SHOAL_TOKEN", robot.trim()).env("SHOAL_TLS_CA", &ca).run().expect_failure();
    assert!(theft.stderr.contains("api@shoal"), "{theft:?}");
}

#[test]
fn mesh_up_restarts_a_running_node_with_new_settings_or_keeps_the_former_ones() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let _ = node.shoal(["service", "create", "--name", "web", IMAGE]).args(SERVE).ok();
    let containers = node.shoal(["ps", "-q"]).ok();
    let up = |flags: &str| node.shoal(["mesh", "up"]).args(flags.split(' ')).run();
    let url = || node.json(&["mesh", "status"])["api"]["url"].clone();
    assert!(up("--api 127.0.0.1:4443").expect_failure().stderr.contains("add --detach"));
    let _ = up("--detach --api 127.0.0.1:4443").expect_success();
    assert_eq!(url(), "https://127.0.0.1:4443");
    let process = node.agent();
    let _ = up("--detach --api 127.0.0.1:4443").expect_success();
    assert_eq!(node.agent(), process, "a repeated command restarts nothing");
    let refused = up("--detach --api 192.0.2.1:4443").expect_failure();
    assert!(refused.stderr.contains("its former ones") && refused.stderr.contains("192.0.2.1"), "{refused:?}");
    assert!(up("--detach --consul 192.0.2.1:8500").expect_failure().stderr.contains("Consul's API"));
    assert!(up("--detach --gelf 192.0.2.1:12201").expect_failure().stderr.contains("GELF"));
    assert_eq!(url(), "https://127.0.0.1:4443");
    assert_eq!(node.shoal(["ps", "-q"]).ok(), containers);
}
