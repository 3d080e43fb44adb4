//! Tests of overlay networks, of the addresses of services in them, and of a stack's networks.

use client::view::{StackChange, StackStep};
use client::{Problem, request};
use serde_json::{Value, from_value, json};
use service::ServiceSpec;
use testnode::Bench;
use testnode::samples::{create, spec, update};

fn network(name: &str, subnet: &str) -> request::NetworkCreate {
    let subnets = vec![container::overlay::Subnet::new(subnet.parse().unwrap())];
    request::NetworkCreate {
        body: container::overlay::Overlay { name: name.to_owned(), subnets, ..Default::default() },
    }
}

fn member(name: &str, replicas: u32, overlays: Value) -> ServiceSpec {
    let mut spec = ServiceSpec { name: name.to_owned(), ..spec("a:1", replicas) };
    spec.template.overlays = from_value(overlays).unwrap();
    spec
}

#[track_caller]
fn assert_fails<T>(result: Result<T, Problem>, text: &str) {
    let detail = result.map(drop).unwrap_err().detail;
    assert!(detail.contains(text), "{detail}");
}

fn deploy(services: &[ServiceSpec], networks: Value) -> request::StackDeploy {
    let body = from_value(json!({"services": services, "networks": networks, "resolve_image": "never"})).unwrap();
    let name = "shop".to_owned();
    request::StackDeploy { name, prune: true, dry_run: false, progress: false, body }
}

fn lines(change: &StackChange) -> Vec<String> {
    let line = |step: &StackStep| format!("{:?} {}", step.action, step.subject());
    change.steps.iter().map(line).collect()
}

#[tokio::test]
async fn a_network_needs_a_free_name_and_subnet_and_stays_while_it_is_used() {
    let bench = Bench::start().await;
    let id = bench.call(network("back", "10.1.0.0/24")).await.unwrap().network.id;
    assert_fails(bench.call(network("back", "10.2.0.0/24")).await, "network with name back already exists");
    assert_fails(bench.call(network("other", "10.1.0.0/16")).await, "the subnet of network back");
    assert_fails(bench.call(network("other", "10.209.0.0/24")).await, "the address range of the mesh");
    bench.call(create(member("web", 1, json!({&id: {}})))).await.unwrap();
    let remove = || request::NetworkRemove { name: id[..12].to_owned() };
    assert_fails(bench.call(remove()).await, "network back is in use by service web");
    bench.call(update(spec("a:1", 1))).await.unwrap();
    bench.call(remove()).await.unwrap();
    let rollback = request::ServiceRollback { name: "web".to_owned(), revision: Some(1), dry_run: false };
    assert_fails(bench.call(rollback).await, "no overlay network back");
}

#[tokio::test]
async fn services_share_a_subnet_until_it_is_exhausted() {
    let bench = Bench::start().await;
    bench.call(network("back", "10.1.0.0/29")).await.unwrap();
    let web = |replicas| member("web", replicas, json!({"back": {}}));
    let db = |ip: &str| create(member("db", 1, json!({"back": {"ip": ip}})));
    let vip = [10, 1, 0, 6].into();
    assert!(bench.call(create(web(2))).await.unwrap().virtual_addresses.contains(&vip));
    for (ip, text) in [("10.1.0.6", "in use by service web"), ("10.1.0.1", "reserved"), ("10.2.0.2", "outside")] {
        assert_fails(bench.call(db(ip)).await, text);
    }
    assert!(bench.call(db("10.1.0.2")).await.unwrap().service.spec.virtual_addresses.is_empty());
    assert_fails(bench.call(update(web(4))).await, "for 4 replicas, and only 3 are free");
    assert_eq!(bench.call(update(web(3))).await.unwrap().service.spec.virtual_addresses, [vip].into());
    assert_fails(bench.call(create(member("api", 1, json!({"back": {}})))).await, "is exhausted");
}

#[tokio::test]
async fn a_stack_is_checked_first_and_owns_its_networks() {
    let bench = Bench::start().await;
    let back = || json!([network("shop_back", "10.1.0.0/24").body]);
    let web = member("shop_web", 1, json!({"shop_back": {}}));
    let db = |ip: &str| member("shop_db", 1, json!({"shop_back": {"ip": ip}}));
    assert_fails(bench.call(deploy(&[web.clone(), db("10.2.0.2")], back())).await, "outside");
    assert_eq!(bench.call(request::NetworkList).await.unwrap().len(), 1, "only mesh");
    for action in ["Create", "Unchanged"] {
        let change = bench.call(deploy(&[web.clone(), db("10.1.0.254")], back())).await.unwrap();
        assert_eq!(lines(&change), ["network shop_back", "shop_db", "shop_web"].map(|it| format!("{action} {it}")));
        assert_eq!(change.warnings, [""; 0]);
    }
    let internal = json!([{"name": "shop_back", "internal": true}]);
    assert_fails(bench.call(deploy(&[web], internal)).await, "another setting of `internal`");
    let moved = [member("shop_web", 1, json!({"shop_front": {}}))];
    let change = bench.call(deploy(&moved, json!([{"name": "shop_front"}]))).await.unwrap();
    let expected = ["Create network shop_front", "Update shop_web", "Remove shop_db", "Remove network shop_back"];
    assert_eq!(lines(&change), expected);
    for dry_run in [true, false] {
        let change = bench.call(request::StackRemove { name: "shop".to_owned(), dry_run, progress: false }).await;
        assert_eq!(lines(&change.unwrap()), ["Remove shop_web", "Remove network shop_front"]);
    }
}

#[test]
fn the_label_of_a_network_names_no_other_project() {
    let mut network = container::overlay::Overlay::mesh("id", 0);
    for (given, is_allowed) in [("shop", true), ("bank", false)] {
        network.labels.insert(service::PROJECT_LABEL.to_owned(), given.to_owned());
        assert_eq!(super::confine::check_network_label("shop", &network).is_ok(), is_allowed);
    }
}
