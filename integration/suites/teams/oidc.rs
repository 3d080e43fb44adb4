//! Logs in at `oidc-provider` with Chromium, uses the page as a project's member, and exchanges the
//! ID tokens of CI jobs. `page/browser/teams.mjs` has the steps.

use crate::mesh::rig::{IMAGE, Mesh, SERVE};
use crate::page::browser::{host, script};
use integration::binaries::{clients_folder, has_client};

#[test]
fn users_and_jobs_sign_in_by_oidc_and_members_use_the_page() {
    if !["node", "crane", "docker"].into_iter().all(has_client) {
        return integration::skip("node");
    }
    let mesh = Mesh::of(vec![(host(), &["--api", "127.0.0.1:4443"])]);
    let node = &mesh.nodes[0];
    for project in ["test", "prod"] {
        let _ = node.shoal(["project", "create", project]).ok();
    }
    // The browser runs on this host, and cancels its requests when a network interface appears.
    for (name, replicas) in [("prod_web", "0"), ("test_web", "1")] {
        let create = ["service", "create", "--stop-grace-period", "0s", "--name", name, "--replicas", replicas];
        // Members see only the series of confined services.
        let owner = format!("--container-label=shoal.project={}", name.trim_end_matches("_web"));
        let _ = node.shoal(create).args([owner.as_str(), IMAGE]).args(SERVE).ok();
    }
    let steps = script(&node.host, &node.host, "teams.mjs").env("CLIENTS", clients_folder());
    print!("{}", steps.ok());
}
