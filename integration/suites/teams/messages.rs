//! No message tells a project's member the names of another project.

use crate::mesh::rig::{IMAGE, Mesh, PATIENCE};
use crate::page::client::Client;
use integration::eventually;
use serde_json::json;

/// The name of the other project, and so a part of the name of each of its objects.
const MARKER: &str = "zebra";

#[test]
fn clashes_with_another_project_do_not_name_it() {
    let mesh = Mesh::with(&[&["--api", "127.0.0.1:8443"]]);
    let node = &mesh.nodes[0];
    let shoal = |line: &str| node.shoal(line.split(' ')).ok();
    let common = "--stop-grace-period 0s --container-label=shoal.project=";
    let create = |flags: &str| shoal(&format!("service create {flags} {common} {IMAGE} sleep 600"));
    let _ = shoal("project create test --ports 8080-8089");
    let _ = shoal("project create zebra");
    let token = shoal("robot create test/ci --role developer");
    let developer = Client::tls(&node.host, 8443, &node.host.root().join("data/api/certificate.pem"))
        .with(&[("authorization", &format!("Bearer {}", token.trim()))]);

    let _ = shoal("network create -d overlay --label shoal.project=test test_net");
    let _ = node.shoal("secret create --label shoal.project=test test_key -".split(' ')).input("value").ok();
    let _ = create("--wait --name test_low --priority 10 --reserve-memory 1500m");
    let _ = create("-d --name zebra_urgent --priority 80 --reserve-memory 1500m");
    let _ = create("-d --name zebra_web --replicas 0 -p 8080:80 --network test_net --secret test_key");
    let file =
        format!("services: {{web: {{image: '{IMAGE}', labels: {{shoal.project: ''}}, deploy: {{replicas: 0}}}}}}");
    let _ = node.shoal("stack deploy -c - test".split(' ')).input(file).ok();
    let _ = create("-d --name zebra_guest --replicas 0 --label com.docker.stack.namespace=test");
    assert!(shoal("stack history test").contains("zebra_guest"));
    eventually("the operator sees the preempting service", PATIENCE, || {
        node.shoal(["service", "explain", "test_low"]).run().stdout.contains("stop for zebra_urgent").then_some(())
    });
    assert!(node.shoal(["secret", "rm", "test_key"]).run().stderr.contains("zebra_web"));

    let ports = json!([{"published": 8080, "target": 80}]);
    let clash = json!({"name": "test_api", "template": {"image": IMAGE}, "ports": ports});
    for (reply, expected) in [
        (developer.send("POST", "/v1/services", &clash.to_string()), "is published by"),
        (developer.send("DELETE", "/v1/networks/test_net", ""), "is in use by"),
        (developer.send("DELETE", "/v1/secrets/test_key", ""), "is in use by"),
        (developer.get("/v1/services"), "had to stop for"),
        (developer.get("/v1/conditions"), "had to stop for"),
        (developer.get("/v1/instances"), "preempted by"),
        (developer.get("/v1/networks"), "test_net"),
        (developer.get("/v1/secrets"), "test_key"),
        (developer.get("/v1/nodes"), "n1"),
        (developer.get("/v1/stacks/test/releases"), "changes"),
        (developer.get("/v1/stacks"), "changes"),
    ] {
        assert!(reply.body.contains(expected) && !reply.body.contains(MARKER), "{expected}: {}", reply.body);
    }

    // The audit log follows the objects of an action, whatever its text says.
    let silence = json!({"matchers": ["service=test_low"], "duration_ms": 60_000, "comment": "upgrade"});
    let reply = developer.send("POST", "/v1/alert-silences", &silence.to_string());
    assert!(reply.status < 300, "{}", reply.body);
    let _ = shoal("volume create test_data");
    let _ = shoal("project adopt test test_data");
    let _ = shoal(&format!("volume export -o {} n1:test_data", node.host.root().join("data.tar").display()));
    let audit = shoal("project audit test");
    for expected in
        ["create project test", "service/test_low", "muting/silence/", "give volume", "export volume test_data"]
    {
        assert!(audit.contains(expected) && !audit.contains(MARKER), "{expected}: {audit}");
    }

    // The removal is the last event.
    let removal = developer.send("DELETE", "/v1/volumes/n1/test_data", "");
    assert!(removal.status < 300, "{}", removal.body);
    let events = developer.get("/v1/events?past=1").expect(200).read_to("removed from n1");
    for events in [events, developer.get("/v1/observe/events").expect(200).body] {
        assert!(events.contains("preempted by") && !events.contains(MARKER), "{events}");
    }
}
