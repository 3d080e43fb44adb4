//! Tests that removed objects leave no rows behind.

use crate::mesh::disks::api;
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{eventually, soon};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The commands that create and remove each object.
const OBJECTS: &[(&str, &str)] = &[
    ("kv put colour blue", "kv rm colour"),
    ("secret create key -", "secret rm key"),
    ("config create page -", "config rm page"),
    ("network create -d overlay back", "network rm back"),
    (
        "service create --name db --mount source=data,target=/data --secret key --config page --network back \
         ON_N2 sleep 600",
        "service rm db",
    ),
    ("service create --name job --mode replicated-job ON_N2 true", "service rm job"),
    ("stack deploy -c - shop", "stack rm shop"),
    ("stack quota set --replicas 2 shop", "stack quota rm shop"),
    ("route create / --name site -s db:8000", "route rm site"),
    ("address create 10.60.0.50 --hook /bin/true", "address rm 10.60.0.50"),
    ("image mirror create copy localhost:1/a localhost:1/b --site b", "image mirror rm copy"),
    ("alert rules create Always --expr vector(1)", "alert rules rm Always"),
    ("alert inhibit create db --source service=db --target service=web", "alert inhibit rm db"),
    ("alert receiver create ops https://localhost:1/", "alert receiver rm ops"),
    ("user create ann --password-stdin", "user rm ann"),
];

/// The tables in which the objects have rows.
const TABLES: &str = "account address alert-rules config instance kv mirror-policy mirror-state muting network \
    quota rollout route secret service stack volume-home";

fn tables_with_rows(node: &Node) -> Vec<&'static str> {
    TABLES.split(' ').filter(|table| api(node, &format!("rows/{table}")).get(0).is_some()).collect()
}

#[test]
fn objects_that_are_removed_while_their_node_is_down_leave_only_the_rows_that_locate_data() {
    let mesh = Mesh::with(&[&[], &["--site", "b"]]);
    let [other, responsible] = &mesh.nodes[..] else { panic!("two nodes") };
    let on_n2 = format!("--constraint node.name==n2 --stop-grace-period 0s --wait {IMAGE}");
    // The compose file also serves as secret, config and password.
    let input = format!("services: {{idle: {{image: \"{IMAGE}\", deploy: {{replicas: 0}}}}}}");
    let _ = responsible.shoal(["project", "create", "team"]).ok();
    for (create, _) in OBJECTS {
        let _ = responsible.shoal(create.replace("ON_N2", &on_n2).split(' ')).input(input.as_str()).ok();
    }
    eventually("n1 has rows in each table", PATIENCE, || (tables_with_rows(other).join(" ") == TABLES).then_some(()));

    kill(Pid::from_raw(responsible.agent()), Signal::SIGKILL).expect("the process exists");
    eventually("n2 is down", PATIENCE, || {
        other.json(&["node", "ls"]).as_array()?.iter().any(|node| node["liveness"] == "down").then_some(())
    });
    for (_, remove) in OBJECTS.iter().rev() {
        let _ = other.shoal(remove.split(' ')).ok();
    }
    // The project may own a volume on n2, so its removal needs that node.
    let remove_project = other.shoal(["project", "rm", "team"]);
    assert!(!remove_project.run().status.success());

    responsible.up(None);
    eventually("the project is removed", PATIENCE, || remove_project.run().status.success().then_some(()));
    for node in &mesh.nodes {
        let mut left = Vec::new();
        // The row of a stopped instance stays for some seconds.
        let _ = soon(2 * PATIENCE, || {
            left = tables_with_rows(node);
            (left == ["volume-home"]).then_some(())
        });
        assert_eq!(left, ["volume-home"], "{}", node.name);
    }
}
