//! A developer works from another machine without an operator, and only in the own project.

use crate::mesh::rig::{IMAGE, Mesh, PATIENCE};
use integration::{Cmd, eventually};

const FOREIGN: &str = "not a name of a project";

/// A node with the projects `test` and `prod`.
struct Team {
    mesh: Mesh,
    pin: String,
    /// The token of a developer of `test`.
    token: String,
}

#[test]
fn a_developer_needs_no_operator() {
    let team = Team::start();
    refusals(&team);
    builds(&team);
    volumes_and_networks(&team);
    second_project(&team);
    expiry(&team);
    silences(&team);
}

impl Team {
    fn start() -> Self {
        let mesh = Mesh::with(&[&["--api", "0.0.0.0:8443"]]);
        let shoal = |line: &str| mesh.nodes[0].shoal(line.split(' ')).ok();
        let _ = (shoal("project create test"), shoal("project create prod"));
        let token = shoal("robot create test/ci --role developer").trim().to_owned();
        let status = shoal("mesh status");
        let pin = status.split([' ', '\n', ')', ',']).find(|word| word.starts_with("sha256//")).expect("a pin");
        Self { mesh, pin: pin.to_owned(), token }
    }

    fn operator(&self, line: &str) -> String {
        self.mesh.nodes[0].shoal(line.split(' ')).ok().trim().to_owned()
    }

    fn with_token(&self, token: &str, line: &str) -> Cmd {
        let host = format!("https://{}:8443", self.mesh.nodes[0].address);
        let command = self.mesh.client.shoal(line.split(' ')).deadline(PATIENCE);
        command.env("SHOAL_HOST", host).env("SHOAL_TLS_PIN", &self.pin).env("SHOAL_TOKEN", token)
    }

    fn developer(&self, line: &str) -> Cmd {
        self.with_token(&self.token, line)
    }

    #[track_caller]
    fn refused(&self, line: &str, reason: &str) {
        let error = self.developer(line).run().expect_failure().stderr;
        assert!(error.contains(reason) && !error.contains("--role operator"), "{line}: {error}");
    }
}

fn refusals(team: &Team) {
    team.refused("ps", "shoal service ps");
    let error = team.with_token("wrong", "ps").run().expect_failure().stderr;
    assert!(error.contains("context login") && !error.contains("--role operator"), "{error}");
}

fn builds(team: &Team) {
    let folder = team.mesh.client.root().join("source");
    std::fs::create_dir(&folder).unwrap();
    std::fs::write(folder.join("Dockerfile"), "FROM scratch\nCOPY Dockerfile /\n").unwrap();
    let _ = team.developer("build -t localhost/test/built").arg(&folder).ok();
    assert!(team.mesh.client.shoal(["images"]).ok().contains("test/built"));
    // The client's store answers, and the node's images stay out of reach.
    team.refused(&format!("push --all-tags {IMAGE}"), "is in the store");
}

fn volumes_and_networks(team: &Team) {
    for line in ["volume create test_data", "volume create prod_data", "network create -d overlay prod_net"] {
        team.operator(line);
    }
    assert_eq!(team.developer("volume ls -q").ok().trim(), "n1:test_data");
    team.refused("volume rm n1:prod_data", FOREIGN);
    team.refused("volume rm prod_data", "no such volume");
    team.refused("volume promote prod_data", FOREIGN);
    let _ = team.developer("volume rm test_data").ok();
    assert_eq!(team.operator("volume ls -q"), "prod_data");

    let _ = team.developer("network create -d overlay test_net").ok();
    assert_eq!(team.developer("network ls --format {{.Name}}").ok().trim(), "test_net");
    team.refused("network create test_bridge", "--driver overlay");
    team.refused("network create -d overlay prod_other", FOREIGN);
    team.refused("network rm prod_net", FOREIGN);
    let _ = team.developer("network rm test_net").ok();
    assert_eq!(team.developer("network ls -q").ok().trim(), "");
}

fn second_project(team: &Team) {
    team.operator("kv put prod/color blue");
    let token = team.operator("robot create test/release --role developer");
    let reads = |token: &str| team.with_token(token, "kv get prod/color").run().stdout.contains("blue");
    assert!(!reads(&token));
    let add = "project member add prod robot:test/release";
    let node = &team.mesh.nodes[0];
    let _ = node.shoal(add.split(' ')).args(["--role", "developer"]).run().expect_failure();
    team.operator(add);
    assert!(reads(&token) && !reads(&team.token));
    assert!(team.with_token(&token, "kv put prod/color red").run().expect_failure().stderr.contains(FOREIGN));
    team.operator("robot rm test/release");
    assert!(!reads(&team.operator("robot create test/release")));
}

fn expiry(team: &Team) {
    let warns = |token: &str| team.with_token(token, "service ls").run().expect_success().stderr.contains("expires in");
    assert!(warns(&team.operator("robot create test/short --ttl 3d")) && !warns(&team.token));
}

fn silences(team: &Team) {
    let foreign = team.operator("alert silence service=test_db --for 1h");
    let own = team.developer("alert silence service=test_web --for 1h").ok();
    let listed = team.developer("alert silence ls").ok();
    assert!(listed.contains("test_web") && !listed.contains("test_db"), "{listed}");
    team.refused("alert silence service=prod_web --for 1h", FOREIGN);
    for matcher in ["node=n1", "service!=test_web", "service=~test_web|prod_web"] {
        team.refused(&format!("alert silence {matcher} --for 1h"), "service=NAME");
    }
    team.refused("alert silence service=test_web --for 8d", "7 days");
    team.refused(&format!("alert silence rm {foreign}"), "no silence");
    let remove = format!("alert silence rm {}", own.trim());
    let other = team.operator("robot create prod/ci --role developer");
    assert!(team.with_token(&other, &remove).run().expect_failure().stderr.contains("no silence"));

    team.operator("project create brief");
    let token = team.operator("robot create brief/ci --role developer");
    let _ = team.with_token(&token, "alert silence service=brief_web --for 1h").ok();
    team.operator("project rm brief");
    let listed = eventually("the silence ends with its project", PATIENCE, || {
        Some(team.operator("alert silence ls")).filter(|listed| !listed.contains("brief_web"))
    });
    assert!(listed.contains("test_web") && listed.contains("test_db"), "{listed}");
    let _ = team.developer(&remove).ok();
}
