//! Deploys stack files that have Traefik's labels but do not start Traefik, and sends
//! requests to their hosts.

use super::project::{NAME, Project};
use super::{own_folder, public_folder, stand_in, swarm};
use crate::mesh::rig::{self, Mesh, PATIENCE};
use integration::{Host, eventually};
use std::path::Path;

/// The password `secret` as `htpasswd -s` hashes it.
const HASH: &str = "{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=";

#[test]
fn labels_route_by_host_and_ask_for_passwords() {
    let mesh = deploy(&own_folder(), "stacks/routed.yaml", &["DOMAIN=localhost", &format!("ACCOUNT=admin:{HASH}")]);
    assert_answered_by(&mesh, "site", &["https://www.shop.test/"]);
    assert_answered_by(&mesh, "site", &["https://shop.test/"]);
    assert_eq!(request(&mesh, &["https://other.shop.test/"]).0, "404");
    assert_answered_by(&mesh, "orders", &["https://orders.localhost/v2/"]);
    assert_answered_by(&mesh, "admin", &["--user", "admin:secret", "https://admin.localhost/"]);
    assert_eq!(request(&mesh, &["--user", "admin:guess", "https://admin.localhost/"]).0, "401");
    assert_ne!(request(&mesh, &["http://admin.localhost/"]).0, "200");
}

/// <https://github.com/BretFisher/dogvscat>: one router with two hosts, and three replicas.
#[test]
#[ignore = "needs the public corpus: run cargo xtask soak corpus"]
fn the_menu_of_dogvscat_answers_on_both_hosts() {
    let mesh = deploy(&public_folder(), "BretFisher+dogvscat/stack-menu.yml", &[]);
    assert_answered_by(&mesh, "menu", &["https://www.dogvs.cat/"]);
    assert_answered_by(&mesh, "menu", &["https://dogvs.cat/"]);
    assert_eq!(request(&mesh, &["https://other.dogvs.cat/"]).0, "404");
}

/// <https://github.com/sameersbn/docker-gitlab>: two services, with a certificate resolver.
#[test]
#[ignore = "needs the public corpus: run cargo xtask soak corpus"]
fn gitlab_and_its_registry_answer_on_their_own_hosts() {
    let variables = ["GITLAB_HOST=git.localhost", "REGISTRY_HOST=registry.localhost"];
    let mesh = deploy(&public_folder(), "sameersbn+docker-gitlab/docker-compose.swarm.yml", &variables);
    assert_answered_by(&mesh, "gitlab", &["https://git.localhost/"]);
    assert_answered_by(&mesh, "registry", &["https://registry.localhost/v2/"]);
}

/// <https://github.com/stefanprodan/swarmprom>: four services, three of them behind a password.
#[test]
#[ignore = "needs the public corpus: run cargo xtask soak corpus"]
fn swarmprom_answers_and_asks_for_its_password() {
    let variables = ["DOMAIN=localhost", "ADMIN_USER=admin", &format!("HASHED_PASSWORD={HASH}")];
    let mesh = deploy(&public_folder(), "stefanprodan+swarmprom/docker-compose.traefik.yml", &variables);
    assert_answered_by(&mesh, "grafana", &["https://grafana.localhost/"]);
    for service in ["alertmanager", "unsee", "prometheus"] {
        let url = format!("https://{service}.localhost/");
        assert_answered_by(&mesh, service, &["--user", "admin:secret", &url]);
        assert_eq!(request(&mesh, &["--user", "admin:guess", &url]).0, "401");
        // The router for plain HTTP names a middleware that only Traefik's own stack defines.
        assert_ne!(request(&mesh, &[&format!("http://{service}.localhost/")]).0, "200");
    }
}

/// Deploys `file` on a mesh of one node.
fn deploy(corpus: &Path, file: &str, variables: &[&str]) -> Mesh {
    let image_folder = rig::archive().parent().expect("a file is in a folder");
    let mesh = Mesh::of(vec![(Host::new("node").with_private_files(&[image_folder]), &[])]);
    let host = &mesh.nodes[0].host;
    let mut project = Project::copy(corpus, file, host).unwrap();
    project.variables.extend(variables.iter().map(ToString::to_string));
    swarm::prepare(&mesh, &project).unwrap();
    stand_in::load(host, &project).unwrap();
    let args = ["stack", "deploy", "-c", project.file_name(), "--wait", "--wait-timeout", "120s", NAME];
    let _ = project.shoal(host, &args).deadline(5 * PATIENCE).ok();
    mesh
}

/// Runs curl with `args` against the node, whatever the URL's host. Returns status and body.
fn request(mesh: &Mesh, args: &[&str]) -> (String, String) {
    let curl = mesh.client.cmd("curl").args(["--silent", "--insecure", "--noproxy", "*", "--max-time", "20"]);
    let curl = curl.arg("--connect-to").arg(format!("::{}:", mesh.nodes[0].address));
    let output = curl.args(["--write-out", "\n%{http_code}"]).args(args).deadline(PATIENCE).run().stdout;
    let (body, status) = output.rsplit_once('\n').unwrap_or_default();
    (status.to_owned(), body.to_owned())
}

/// Asserts that a container of `service` answers. A stand-in's answer starts with its host name.
fn assert_answered_by(mesh: &Mesh, service: &str, args: &[&str]) {
    let answer = || Some(request(mesh, args)).filter(|(status, _)| status == "200");
    let (_, body) = eventually(&format!("{args:?} gets 200"), PATIENCE, answer);
    let node = &mesh.nodes[0];
    let ids = node.shoal(["ps", "--quiet", "--filter", &format!("label=shoal.service={NAME}_{service}")]).ok();
    let names = node.shoal(["inspect", "--format", "{{.Config.Hostname}}"]).args(ids.split_whitespace()).ok();
    assert!(names.lines().any(|name| body.split(' ').next() == Some(name)), "{body:?} is not from {service}: {names}");
}
