//! Real clients discover a service through Consul's API while it scales.

use super::rig::{self, Api};
use crate::mesh::rig::{IMAGE, Mesh, PATIENCE, SERVE};
use crate::observe::programs::Server;
use integration::{Host, eventually};
use serde_json::Value;
use std::collections::BTreeSet;

const PROMETHEUS: &str = "
scrape_configs:
  - job_name: web
    consul_sd_configs: [{server: '127.0.0.1:8500', services: [web], tags: [shown], refresh_interval: 1s}]
";
const TRAEFIK: [&str; 6] = [
    "--global.checknewversion=false",
    "--entrypoints.web.address=127.0.0.1:8090",
    "--providers.providersThrottleDuration=10ms",
    "--providers.consulcatalog.watch=true",
    // Only a blocking query can bring the change in time.
    "--providers.consulcatalog.refreshInterval=1h",
    "--providers.consulcatalog.defaultRule=PathPrefix(`/`)",
];

fn fetch(host: &Host, url: &str) -> Option<String> {
    let outcome = host.cmd("curl").args(["-fs", "-m", "5", "--noproxy", "*", url]).run();
    outcome.status.success().then_some(outcome.stdout)
}

fn targets(host: &Host) -> Option<usize> {
    let answer: Value = serde_json::from_str(&fetch(host, "http://127.0.0.1:9090/api/v1/targets")?).ok()?;
    Some(answer["data"]["activeTargets"].as_array()?.len())
}

/// Returns the host names of the replicas that answer some requests to Traefik.
fn backends(host: &Host) -> Option<BTreeSet<String>> {
    (0..4).map(|_| Some(fetch(host, "http://127.0.0.1:8090/")?.split(' ').next()?.to_owned())).collect()
}

fn scale(mesh: &Mesh, replicas: usize) {
    let _ = mesh.nodes[0].shoal(["service", "scale", "-d", &format!("web={replicas}")]).ok();
}

#[test]
fn traefik_prometheus_and_the_consul_command_follow_a_service() {
    if !integration::binaries::has_client("traefik") {
        return integration::skip("traefik");
    }
    let mesh = rig::mesh(2);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let host = &second.host;
    let api = Api::of(&mesh, first);
    let other_api = Api::of(&mesh, second);
    let path = |name: &str| host.root().join(name).display().to_string();
    std::fs::write(path("prometheus.yml"), PROMETHEUS).unwrap();
    let files = [format!("--config.file={}", path("prometheus.yml")), format!("--storage.tsdb.path={}", path("tsdb"))];
    let _prometheus = Server::start(&host.cmd(rig::program("prometheus/bin/prometheus")).args(files));
    let _traefik = Server::start(&host.cmd(rig::program("bin/traefik")).args(TRAEFIK));
    let handler = format!("cat > {0}.new && mv {0}.new {0}", path("watched"));
    let _watch = Server::start(&api.cli(&mesh.client, ["watch", "-type=service", "-service=web", &handler]));
    let watched = || Some(serde_json::from_slice::<Vec<Value>>(&std::fs::read(path("watched")).ok()?).ok()?.len());

    let create = "service create --name web -e SERVICE_TAGS=shown -p 8080:8000 --stop-grace-period 1s --wait";
    let _ = first.shoal(create.split(' ')).arg(IMAGE).args(SERVE).ok();
    let followed = |replicas: usize| {
        eventually("Traefik uses each replica", PATIENCE, || backends(host).filter(|names| names.len() == replicas));
        eventually("`consul watch` has each replica", PATIENCE, || watched().filter(|count| *count == replicas));
        eventually("Prometheus has each replica", PATIENCE, || targets(host).filter(|count| *count == replicas));
    };
    followed(1);

    // The index of one node means the same on another.
    let target = "/v1/health/service/web?passing";
    let before = api.get(target);
    let since = |wait: &str| format!("{target}&index={}&wait={wait}", before.index());
    eventually("both nodes agree", PATIENCE, || {
        (other_api.get(&since("10ms")).index() == before.index()).then_some(())
    });
    let blocked = other_api.begin("GET", &since("10m"), "").unwrap();
    scale(&mesh, 2);
    assert!(Api::finish(blocked).unwrap().index() > before.index());
    followed(2);
    for api in [&api, &other_api] {
        eventually("a watcher that comes late gets the change", PATIENCE, || {
            (api.get(&since("10m")).json().as_array()?.len() == 2).then_some(())
        });
    }

    let consul = |line: &str| api.cli(&mesh.client, line.split(' ')).ok();
    assert_eq!(consul("catalog services"), "web\n");
    for listing in [consul("catalog nodes"), consul("members")] {
        for node in &mesh.nodes {
            let is_of_node = |line: &str| line.starts_with(&node.name) && line.contains(&node.address.to_string());
            assert!(listing.lines().any(is_of_node), "{listing}");
        }
    }
    let missing = api.get("/v1/agent/connect/ca/roots");
    assert!(missing.status == 501 && missing.body.contains("GET /v1/agent/connect/ca/roots"), "{missing:?}");

    scale(&mesh, 1);
    followed(1);
}
