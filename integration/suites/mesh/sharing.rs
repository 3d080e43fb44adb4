//! Tests priorities and quotas.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, eventually};

fn shoal(node: &Node, line: &str) -> Cmd {
    node.shoal(line.split(' ')).deadline(2 * PATIENCE)
}

/// Returns a stack of two services, each replica of which needs almost half of a node's 2 GiB.
fn stack(quota: &str, workers: u32, reports: u32) -> String {
    let service = |name: &str, replicas: u32, priority: u8| {
        format!(
            "  {name}:
    image: {IMAGE}
    command: [sleep, '1000']
    stop_grace_period: 0s
    deploy: {{replicas: {replicas}, resources: {{reservations: {{memory: 900M}}}}}}
    x-mesh: {{priority: {priority}}}
"
        )
    };
    format!("x-mesh: {{{quota}}}\nservices:\n{}{}", service("a", workers, 20), service("b", reports, 10))
}

#[test]
fn a_quota_refuses_growth_and_a_higher_priority_preempts() {
    let mesh = Mesh::with(&[&[], &[]]);
    let first = &mesh.nodes[0];
    let second = &mesh.nodes[1];
    let deploy = |file: String| shoal(first, "stack deploy --wait -c - batch").input(file).run();
    let shows = |line: &str, text: &str| {
        eventually(&format!("`{line}` shows {text:?}"), PATIENCE, || {
            shoal(second, line).run().stdout.contains(text).then_some(())
        });
    };

    let refused = deploy(stack("quota: {memory: 3600M}", 3, 2)).expect_code(1).stderr;
    let reason = "service batch_a: resources.reservations.memory: stack batch would exceed its quota for memory";
    assert!(refused.contains(reason), "{refused}");
    assert_eq!(shoal(first, "service ls -q").ok() + &shoal(first, "stack quota show -q").ok(), "");

    // The second deploy passes as a whole, although `a` grows before `b` shrinks.
    let _ = deploy(stack("quota: {memory: 3600M}", 1, 3)).expect_code(0);
    let _ = deploy(stack("", 2, 2)).expect_code(0);
    shows("stack quota show batch", "3.516GiB/3.516GiB");
    for line in ["service scale batch_b=3", "service update --reserve-memory 1g batch_b"] {
        let refused = shoal(second, line).run().expect_code(1).stderr;
        assert!(refused.contains("would exceed its quota for memory"), "{refused}");
    }

    let flags = "--name urgent --priority 80 --reserve-memory 900m --stop-grace-period 0s --wait";
    let _ = shoal(second, &format!("service create {flags} {IMAGE} sleep 1000")).ok();
    shows("service explain batch_b", "had to stop for urgent");
    shows("service ps --no-trunc batch_b", "preempted by a service with priority 80: urgent");
    shows("service explain batch_a", "served as specified");
    let _ = shoal(first, "service rm urgent").ok();
    shows("service explain batch_b", "served as specified");

    let _ = shoal(first, "stack quota set --replicas 2 batch").ok();
    shows("service explain batch_a", "it exceeds its quota (replicas: 4 of 2)");
    let _ = shoal(second, "service scale --detach batch_b=1").ok();
    let _ = shoal(first, "stack quota rm batch").ok();
    shows("service explain batch_a", "served as specified");
}
