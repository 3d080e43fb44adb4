//! Keys and sessions, with the real `consul kv` and `consul lock`.

use super::rig::{self, Api};
use crate::mesh::rig::PATIENCE;
use integration::{Scratch, eventually};
use serde_json::json;

#[test]
fn consul_kv_and_consul_lock_work_across_nodes() {
    let mesh = rig::mesh(3);
    let apis = [0, 1].map(|node| Api::of(&mesh, &mesh.nodes[node]));
    let [first, second] = &apis;
    let consul = |api: &Api, words: &str| api.cli(&mesh.client, words.split(' '));

    // A watcher from before the group exists sees the first key.
    let missing = second.get("/v1/kv/app/?recurse");
    assert_eq!(missing.status, 404);
    let watcher = second.begin("GET", &format!("/v1/kv/app/?recurse&index={}", missing.index()), "").unwrap();
    let _ = consul(first, "kv put -flags 18446744073709551615 app/color red").ok();
    assert_eq!(Api::finish(watcher).unwrap().json()[0]["Flags"], u64::MAX);

    let _ = consul(second, "kv put app/deep/size 3").ok();
    let _ = consul(second, "kv put -cas -modify-index 1 app/color blue").run().expect_failure();
    assert_eq!(consul(second, "kv get app/color").ok().trim(), "red");
    assert_eq!(consul(first, "kv get -keys app/").ok().trim(), "app/color\napp/deep/");
    assert_eq!(mesh.nodes[2].shoal(["kv", "--consistent", "get", "app/deep/size"]).ok().trim(), "3");
    let exported = consul(first, "kv export app/").ok();
    let _ = consul(second, "kv delete -recurse app/").ok();
    let _ = consul(first, "kv get app/color").run().expect_failure();
    let _ = consul(second, "kv import -").input(exported.clone()).ok();
    assert_eq!(consul(first, "kv export app/").ok(), exported);

    // Each holder takes a free seat, and waits until as many holders as seats have been there.
    for seats in [1, 2] {
        let scratch = Scratch::new("seats");
        let script = format!(
            "cd {}; for seat in $(seq {seats}) full; do mkdir $seat 2>/dev/null && break; done; touch seen.$$
            until [ $(ls seen.* | wc -l) -ge {seats} ]; do sleep 0.05; done; sleep 0.2; [ $seat != full ] && rmdir $seat",
            scratch.path().display()
        );
        std::thread::scope(|scope| {
            for api in [first, second, second] {
                let command = consul(api, &format!("lock -child-exit-code -n {seats} seats/{seats}")).arg(&script);
                scope.spawn(move || command.env("SHELL", "/bin/sh").ok());
            }
        });
    }

    // Consul's clients neither see nor end the locks of shoal.
    let script = "curl -sS 127.0.0.1:8500/v1/session/list; curl -sS '127.0.0.1:8500/v1/kv/?keys'";
    let seen = mesh.nodes[0].shoal(["lock", "private", "--", "sh", "-c", script]).ok();
    assert!(seen.contains("app/color") && !seen.contains("private"), "{seen}");

    let check = json!({"ID": "ready", "Name": "ready", "TTL": "10m", "Status": "passing"}).to_string();
    assert_eq!(second.put("/v1/agent/check/register", &check).status, 200);
    eventually("the catalog has the check and the third node", PATIENCE, || {
        let passing = second.get("/v1/health/state/passing").json().to_string();
        (passing.contains(r#""ready""#) && passing.contains(r#""n3""#)).then_some(())
    });
    let hold = |key: &str, body: &str| {
        let created = second.put("/v1/session/create", body);
        assert_eq!(created.status, 200, "{body}");
        let id = created.json()["ID"].as_str().unwrap().to_owned();
        assert_eq!(first.put(&format!("/v1/kv/{key}?acquire={id}"), "").json(), true);
        id
    };
    let checked = hold("checked", r#"{"Checks": ["ready"], "Behavior": "delete"}"#);
    let remote = hold("remote", r#"{"Node": "n3", "Behavior": "delete"}"#);
    let unchecked = hold("unchecked", r#"{"Node": "n3", "Checks": []}"#);
    let renew = |id: &str| first.put(&format!("/v1/session/renew/{id}"), "").status;
    assert_eq!(renew(&checked), 200);
    assert_eq!(second.put("/v1/agent/check/fail/ready", "").status, 200);
    eventually("the failed check ends its session", PATIENCE, || (renew(&checked) == 404).then_some(()));
    assert_eq!(first.get("/v1/kv/checked").status, 404);
    assert_eq!(first.put(&format!("/v1/kv/checked?acquire={unchecked}"), "").json(), false, "the lock delay");
    assert_eq!(renew(&remote), 200);
    mesh.nodes[2].kill();
    eventually("the dead node's session ends", PATIENCE * 2, || (renew(&remote) == 404).then_some(()));
    assert_eq!(renew(&unchecked), 200);
}

/// OpenTofu splits a state only after it has read the refusal of the whole.
#[test]
fn opentofu_saves_states_that_exceed_the_limit_of_a_value() {
    if !integration::binaries::has_client("tofu") {
        return integration::skip("tofu");
    }
    let mesh = rig::mesh(1);
    let api = Api::of(&mesh, &mesh.nodes[0]);
    assert_eq!(api.put("/v1/kv/large", &"x".repeat(16 << 20)).status, 413);

    let scratch = Scratch::new("tofu");
    let config = json!({"terraform": {"backend": {"consul": {"address": api.address.to_string(), "path": "state"}}}});
    std::fs::write(scratch.join("main.tf.json"), config.to_string()).unwrap();
    let tofu = |words: &str| {
        mesh.client.cmd(rig::program("bin/tofu")).args(words.split(' ')).folder(scratch.path()).deadline(PATIENCE)
    };
    tofu("init").ok();
    let count: usize = std::env::var("SHOAL_TOFU_STATES").map_or(1, |count| count.parse().unwrap());
    for round in 0..count {
        let value = "x".repeat(1_200_000 + round * 40_000);
        let outputs = json!({"large": {"type": "string", "value": value}});
        let state = json!({"version": 4, "serial": round + 1, "lineage": "test", "outputs": outputs});
        tofu("state push -force -").input(state.to_string()).ok();
        assert!(tofu("state pull").ok().contains(&value));
        println!("OpenTofu has saved {} of {count} states", round + 1);
    }
}
