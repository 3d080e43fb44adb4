//! Users log in from another host, work in their project, and lose their access on every node.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, Host, eventually, soon};
use std::cell::RefCell;
use std::io::{BufRead as _, Write as _};
use std::process::Stdio;

const PASSWORD: &str = "correct-horse";
const API: [&str; 2] = ["--api", "0.0.0.0:8443"];
const STACK: &str = r#"
services:
  web:
    image: IMAGE
    command: [sh, -c, "echo started; exec probe serve 8000"]
    stop_grace_period: 0s
    secrets: [test_key]
    deploy: {placement: {constraints: [node.name==n1]}, update_config: {monitor: 100ms}}
secrets: {test_key: {external: true}}
"#;

/// Two members, a worker, and a client whose commands go through contexts.
struct Team {
    mesh: Mesh,
    faults: RefCell<Vec<String>>,
}

#[test]
fn users_work_in_their_project_until_their_access_ends() {
    let team = Team::start();
    team.developer_deploys();
    team.developer_observes_only_the_project();
    team.administrators_stay_within_their_rights();
    team.a_late_body_restores_no_role();
    team.revocations_reach_every_node();
    team.guessing_is_slowed();
    team.secrets_stay_on_members();
    team.a_recovery_revokes_everything();
    team.an_eviction_ends_sessions();
    team.a_former_member_keeps_users_but_no_passwords();
    team.a_restore_undoes_no_revocation();
    team.a_damaged_copy_is_a_condition();
    let faults = team.faults.take();
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

impl Team {
    /// The first user and project exist before the mesh does.
    fn start() -> Self {
        let first = Host::new("node");
        let _ = first.shoal("user create root --role administrator --password-stdin".split(' ')).input(PASSWORD).ok();
        let _ = first.shoal(["volume", "create", "test_old"]).ok();
        let created = first.shoal("project create test --adopt --replicas 5".split(' ')).run().expect_success();
        assert!(created.stderr.contains("volume test_old"), "{}", created.stderr);
        let mut mesh = Mesh::of(vec![(first, &API), (Host::new("node"), &API)]);
        let worker = Host::new("worker");
        let address = mesh.lan.plug(&worker);
        mesh.join_as("worker", worker, address, &API);
        let team = Self { mesh, faults: RefCell::default() };
        let _ = team.log_in("root", "root", 0, PASSWORD).ok();
        let _ = team.on("root", "user create anna --password-stdin").input(PASSWORD).ok();
        let _ = team.on("root", "user import -").input("ben:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n").ok();
        let _ = team.on("root", "secret create prod_key -").input("value").ok();
        team.says(team.on("root", "project create prod --adopt"), true, "secret prod_key");
        let _ = team.on("root", "project member add test anna --role administrator").ok();
        let _ = team.log_in("anna", "anna", 0, PASSWORD).ok();
        let _ = team.on("anna", "project member add test ben --role developer").ok();
        eventually("the second node knows ben", PATIENCE, || {
            team.node(1).shoal(["project", "member", "ls", "test"]).run().stdout.contains("ben").then_some(())
        });
        let _ = team.log_in("ben", "ben", 1, "secret").ok();
        team
    }

    fn node(&self, index: usize) -> &Node {
        &self.mesh.nodes[index]
    }

    fn client(&self, line: &str) -> Cmd {
        let client = &self.mesh.client;
        client.shoal(line.split(' ')).env("XDG_CONFIG_HOME", client.root().join("home")).deadline(PATIENCE)
    }

    fn on(&self, context: &str, line: &str) -> Cmd {
        self.client(&format!("--context {context} {line}"))
    }

    fn log_in(&self, context: &str, user: &str, node: usize, password: &str) -> Cmd {
        let status = self.node(node).shoal(["mesh", "status"]).ok();
        let pin = status.split([' ', '\n', ')', ',']).find(|word| word.starts_with("sha256//")).expect("a pin");
        let host = format!("https://{}:8443", self.node(node).address);
        let line = format!("context create {context} --host {host} --tls-pin {pin} --user {user} --password-stdin");
        self.client(&line).input(password)
    }

    fn token(&self, context: &str) -> String {
        let exported: serde_json::Value =
            serde_json::from_str(&self.client(&format!("context export {context} -")).ok()).expect("it is JSON");
        exported["token"].as_str().expect("a token").to_owned()
    }

    fn curl(&self, from: &Host, node: usize, path: &str) -> Cmd {
        from.cmd("curl").args(["-skN", "--noproxy", "*", &format!("https://{}:8443{path}", self.node(node).address)])
    }

    /// Returns the status of a request such as `GET /v1/session`.
    fn status(&self, node: usize, token: &str, request: &str, body: &str) -> String {
        let (method, path) = request.split_once(' ').expect("a method and a path");
        let curl = self.curl(&self.mesh.client, node, path).args(["-X", method, "--oauth2-bearer", token, "-d", body]);
        curl.args(["-o", "/dev/null", "-w", "%{http_code}"]).ok()
    }

    fn check(&self, holds: bool, fault: String) {
        self.faults.borrow_mut().extend((!holds).then_some(fault));
    }

    fn says(&self, command: Cmd, succeeds: bool, text: &str) {
        let outcome = command.run();
        let output = format!("{}{}", outcome.stdout, outcome.stderr);
        let holds = outcome.status.success() == succeeds && output.contains(text);
        self.check(holds, format!("{}: expected {succeeds} and {text:?}: {output}", command.line()));
    }

    /// Waits until both members answer `token` with `status`.
    fn everywhere(&self, what: &str, token: &str, status: &str) {
        let agree =
            || [0, 1].iter().all(|node| self.status(*node, token, "GET /v1/session", "") == status).then_some(());
        self.check(soon(PATIENCE, agree).is_some(), format!("{what} does not get {status} on every member"));
    }

    fn developer_deploys(&self) {
        self.says(self.on("ben", "whoami"), true, "test (developer)");
        self.says(self.on("ben", "secret create test_key -").input("its-value"), true, "");
        let file = self.mesh.client.root().join("compose.yaml");
        std::fs::write(&file, STACK.replace("IMAGE", IMAGE)).expect("the scratch folder is writable");
        self.says(self.on("ben", &format!("stack deploy -c {} test", file.display())), true, "test_web");
        self.says(self.on("ben", "service exec test_web cat /run/secrets/test_key"), true, "its-value");
        for (line, text) in [
            ("service ls", "test_web"),
            ("service ps test_web", "test_web"),
            ("service logs test_web", "started"),
            ("service inspect test_web", "test_key"),
            ("service update -d --label-add a=b test_web", ""),
            ("stack ls", "test"),
            ("stack ps test", "test_web"),
            ("grep started", "started"),
            ("kv put test/color blue", ""),
            ("project ls", "5 replicas"),
        ] {
            self.says(self.on("ben", line), true, text);
        }
        self.check(!self.on("ben", "secret ls").ok().contains("prod"), "ben sees a foreign secret".to_owned());
        for line in ["ps", "secret rm prod_key", "user ls", "project audit test", "robot create test/ci"] {
            self.says(self.on("ben", line), false, "");
        }
        self.says(self.on("ben", "volume failover test_data"), false, "has no standby copy");
        self.says(self.on("ben", "volume adopt n1:test_data"), false, "no such replica");
        self.says(self.on("root", "ps"), true, "test_web");
        let audit = || Some(self.on("anna", "project audit test").ok()).filter(|text| text.contains("kv/test/color"));
        let audit = eventually("the audit log arrives", PATIENCE, audit);
        let has = |who: &str, what: &str| audit.lines().any(|line| line.contains(who) && line.contains(what));
        let holds = has("user ben", "test_key") && has("user anna", "make ben developer") && !audit.contains("prod");
        self.check(holds, audit);
    }

    fn developer_observes_only_the_project(&self) {
        let node = self.node(0);
        let program = [IMAGE, "sh", "-c", "echo started in prod; exec sleep 1000"];
        let create = "service create -d --name prod_web --stop-grace-period 0s --constraint node.role==manager";
        let _ = node.shoal(create.split(' ')).arg("--container-label=shoal.project=").args(program).ok();
        // A compose service on one host may have the name of a project.
        let labels = "-l com.docker.compose.project=prod -l com.docker.compose.service=test";
        let _ = node.shoal(format!("run -d --name prod-test-1 {labels}").split(' ')).args(program).ok();
        for line in ["grep started", "query container_memory_working_set_bytes"] {
            eventually(line, PATIENCE, || {
                let all = self.on("root", line).run().stdout;
                ["test_web", "prod_web", "prod-test-1"].iter().all(|name| all.contains(name)).then_some(())
            });
            let own = self.on("ben", line).ok();
            self.check(own.contains("test_web") && !own.contains("prod"), format!("{line} shows ben: {own}"));
        }
        self.says(self.on("ben", "grep started --service prod_web"), false, "not a service of your projects");
        let values = self.curl(&self.mesh.client, 1, "/prometheus/api/v1/label/service/values");
        let values = values.args(["--oauth2-bearer", &self.token("ben")]).ok();
        self.check(values.contains(r#"["test_web"]"#), format!("ben's label values are {values}"));
        let _ = node.shoal("rm -f prod-test-1".split(' ')).ok();
        let _ = node.shoal("service rm prod_web".split(' ')).ok();
    }

    fn administrators_stay_within_their_rights(&self) {
        for (context, line, text) in [
            ("anna", "project member add prod anna", "not a name of a project"),
            ("anna", "project member add test robot:prod/ci", "not a name of a project"),
            ("anna", "user update anna --role administrator", "needs an operator"),
            ("anna", "project update test --replicas none", "needs an operator"),
            ("anna", "robot create test/ci --role administrator", "viewer, developer"),
            ("anna", "project member add test anna --role viewer", "last administrator"),
            ("anna", "project leave test", "last administrator"),
            ("anna", "project leave prod", "not a member"),
            ("root", "user update root --disable", "last administrator"),
            ("root", "project rm test", "service test_web"),
            ("root", "project create test-2", "same names"),
        ] {
            self.says(self.on(context, line), false, text);
        }
        for line in ["project create spare0", "project member add spare0 anna"] {
            let _ = self.on("root", line).ok();
        }
        self.says(self.on("anna", "project leave spare0"), true, "spare0");
        self.says(self.on("anna", "project inspect spare0"), false, "not a name of a project");
        let _ = self.on("root", "project rm spare0").ok();
        let personal = self.on("anna", "user token create laptop").ok();
        for (token, request, body) in [
            (personal.trim(), "POST /v1/account/tokens", r#"{"name": "longer"}"#),
            (personal.trim(), "POST /v1/projects/test/robots", r#"{"name": "ci", "role": "viewer"}"#),
            (
                personal.trim(),
                "PUT /v1/projects/test/trust-rules/ci",
                r#"{"issuer": "https://ci.invalid", "audience": "a", "claims": {}, "role": "viewer", "ttl_ms": 1}"#,
            ),
            (&self.token("anna"), "POST /v1/account/session", ""),
            (&self.token("anna"), "PUT /v1/account/password", r#"{"password": "stolen-session"}"#),
        ] {
            let status = self.status(0, token, request, body);
            self.check(status == "403", format!("{request}: {status}"));
        }
    }

    fn a_late_body_restores_no_role(&self) {
        let _ = self.on("root", "project create late").ok();
        let _ = self.on("root", "project member add late root --role administrator").ok();
        let _ = self.on("root", "project member add late anna --role administrator").ok();
        let token = self.token("anna");
        for (meanwhile, status) in [("whoami", "200"), ("project member rm late anna", "401")] {
            let curl = self.curl(&self.mesh.client, 0, "/v1/projects/late/members/anna");
            let curl = curl.args(["--oauth2-bearer", &token, "-H", "Expect: 100-continue", "-w", "%{http_code}"]);
            let mut curl =
                curl.args("-v --http1.1 -T - --expect100-timeout 60 -m 60 -o /dev/null".split(' ')).command();
            curl.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
            let mut child = curl.spawn().expect("curl runs");
            let mut lines = std::io::BufReader::new(child.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
            self.check(lines.any(|line| line.contains("100 Continue")), "the node awaits no body".to_owned());
            let _ = self.on("root", meanwhile).ok();
            child.stdin.take().expect("a pipe").write_all(br#"{"role": "administrator"}"#).expect("curl reads");
            let output = child.wait_with_output().expect("curl ends");
            self.check(output.stdout == status.as_bytes(), format!("a body after `{meanwhile}`: {output:?}"));
        }
        let _ = self.on("root", "project rm late").ok();
    }

    fn revocations_reach_every_node(&self) {
        let create = |context, line| self.on(context, line).ok().trim().to_owned();
        let session = self.token("ben");
        let personal = create("ben", "user token create laptop");
        let _ = create("root", "project create spare");
        let robot = create("root", "robot create spare/ci");
        for token in [&session, &personal, &robot] {
            self.everywhere("a valid token", token, "200");
            let last = if token.ends_with('0') { '1' } else { '0' };
            self.everywhere("a forged token", &format!("{}{last}", &token[..token.len() - 1]), "401");
        }
        self.everywhere("an expired robot", &create("anna", "robot create test/short --ttl 1ms"), "401");
        let _ = (create("root", "project rm spare"), create("root", "project create spare"));
        self.everywhere("the robot of a former project", &robot, "401");

        let events = self.curl(&self.mesh.client, 1, "/v1/kv?watch=1").args(["--oauth2-bearer", &session]);
        let mut stream = events.args(["--max-time", "60"]).command().stdout(Stdio::piped()).spawn().expect("curl runs");
        let mut lines = std::io::BufReader::new(stream.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
        self.check(lines.any(|line| line == "event: synced"), "the stream did not open".to_owned());
        let _ = create("root", "user update ben --disable");
        let has_ended = soon(PATIENCE, || stream.try_wait().expect("curl is a child")).is_some();
        self.check(has_ended, "the stream of a disabled user stays open".to_owned());
        let _ = (stream.kill(), stream.wait());
        self.everywhere("the token of a disabled user", &personal, "401");
        let _ = create("root", "user update ben --enable");
        self.everywhere("the token of an enabled user", &personal, "200");
        self.everywhere("the session of a once disabled user", &session, "401");

        let session = self.token("anna");
        self.says(
            self.on("anna", "user password --password-stdin").input(format!("{PASSWORD}\nnew-password\n")),
            true,
            "",
        );
        self.everywhere("the session of an old password", &session, "401");
        self.says(self.client("context login anna -u anna --password-stdin").input("new-password"), true, "Logged in");
        self.everywhere("a new session", &self.token("anna"), "200");
        self.says(self.client("context logout anna"), true, "");
        self.everywhere("an ended session", &self.token("anna"), "401");
    }

    fn guessing_is_slowed(&self) {
        let attempt = |from: &Host, pair: &str| {
            let curl = self.curl(from, 0, "/v1/account/session").args(["-X", "POST", "-u", pair]);
            curl.args(["-o", "/dev/null", "-w", "%{http_code}"]).ok()
        };
        let attacker = &self.node(2).host;
        let statuses: Vec<String> = (0..8).map(|_| attempt(attacker, "root:guess")).collect();
        self.check(statuses[0] == "401" && statuses.contains(&"429".to_owned()), format!("guesses: {statuses:?}"));
        self.check(attempt(attacker, "nobody:guess") == "401", "an unknown user gets another answer".to_owned());
        self.check(attempt(&self.mesh.client, &format!("root:{PASSWORD}")) == "201", "root is locked out".to_owned());
    }

    fn secrets_stay_on_members(&self) {
        let has_hash = |node: &Node| {
            Cmd::new("grep").args(["-rqF", "5en6G6MezRroT3XKqkdPOmY"]).arg(node.host.root().join("data/mesh")).run()
        };
        self.check(has_hash(self.node(1)).status.success(), "the search finds no hash on a member".to_owned());
        self.check(!has_hash(self.node(2)).status.success(), "a worker has a hash".to_owned());
        self.says(self.log_in("worker", "root", 2, PASSWORD), false, "ask a member");
        let rows =
            self.curl(&self.mesh.client, 0, "/v1/rows/account").args(["--oauth2-bearer", &self.token("root")]).ok();
        self.check(!rows.contains("secret") && !rows.contains("$2"), rows);
    }

    fn a_recovery_revokes_everything(&self) {
        let personal = self.on("root", "user token create laptop").ok();
        self.says(self.node(0).shoal("mesh evict --compromised --yes n3".split(' ')), true, "account user/root");
        self.everywhere("a session from before a recovery", &self.token("root"), "401");
        self.everywhere("a token from before a recovery", personal.trim(), "401");
        self.says(self.log_in("again", "root", 0, PASSWORD), false, "not known");
        self.says(self.node(0).shoal("user password root --password-stdin".split(' ')).input("new-password"), true, "");
        self.says(self.log_in("again", "root", 0, "new-password"), true, "Logged in");
    }

    /// Waits until the copy of the accounts on a node has the row `key`, or lacks it.
    fn await_copy(&self, node: usize, key: &str, is_present: bool) {
        let file = self.node(node).host.root().join("data/accounts/accounts.json");
        let holds = || (std::fs::read_to_string(&file).ok()?.contains(key) == is_present).then_some(());
        self.check(soon(PATIENCE, holds).is_some(), format!("expected {is_present} for {key} in {}", file.display()));
    }

    fn an_eviction_ends_sessions(&self) {
        self.await_copy(1, "login/root", true);
        let created = self.node(0).shoal("mesh token create --api".split(' ')).ok();
        let token = created.trim();
        self.everywhere("an API token", token, "200");
        self.says(self.on("again", "mesh evict --yes n2"), true, "all sessions end");
        let is_refused = || (self.status(1, token, "GET /v1/session", "") == "401").then_some(());
        self.check(soon(PATIENCE, is_refused).is_some(), "an evicted node accepts an API token".to_owned());
        let status = self.status(0, &self.token("again"), "GET /v1/session", "");
        self.check(status == "401", format!("a session whose key an evicted member has gets {status}"));
    }

    /// Without users, `image serve` on that host would be open to all.
    fn a_former_member_keeps_users_but_no_passwords(&self) {
        let former = self.node(1);
        self.await_copy(1, "login/", false);
        let _ = former.shoal(["mesh", "down"]).ok();
        let data = former.host.root().join("data");
        std::fs::rename(data.join("mesh"), data.join("mesh.old")).expect("the folder is writable");
        former.up(Some(&self.node(0).token("worker")));
        let has_note = || self.node(0).shoal(["mesh", "doctor"]).run().stdout.contains("other accounts").then_some(());
        self.check(soon(PATIENCE, has_note).is_some(), "the accounts of an earlier mesh are no note".to_owned());
        self.await_copy(1, "user/root", true);
    }

    fn a_restore_undoes_no_revocation(&self) {
        let shoal = |line: &str| self.node(0).shoal(line.split(' '));
        let file = self.mesh.client.root().join("mesh.backup");
        let robot = shoal("robot create test/saved").ok();
        let _ = shoal("service rm test_web").ok();
        let _ = shoal("backup mesh create --without-keys").arg(&file).ok();
        let _ = shoal("project member rm test ben").ok();
        self.says(shoal("backup mesh restore --without-keys").arg(&file), true, "those of this mesh are newer");
        self.check(!shoal("project member ls test").ok().contains("ben"), "a removed member is back".to_owned());

        let new = Self { mesh: Mesh::of(vec![(Host::new("node"), &API)]), faults: RefCell::default() };
        self.says(new.node(0).shoal(["backup", "mesh", "restore", "--without-keys"]).arg(&file), true, "test/saved");
        self.says(new.node(0).shoal("project member ls test".split(' ')), true, "ben");
        self.says(new.log_in("root", "root", 0, "new-password"), true, "Logged in");
        self.check(new.status(0, robot.trim(), "GET /v1/session", "") == "401", "a token is back".to_owned());
    }

    fn a_damaged_copy_is_a_condition(&self) {
        let node = self.node(0);
        // A write that is still under way would replace the damage.
        self.await_copy(0, "member/test/ben", false);
        std::fs::write(node.host.root().join("data/accounts/accounts.json"), "{").expect("the file is writable");
        let _ = node.shoal("user update ben --disable".split(' ')).ok();
        let has_condition = || node.shoal(["mesh", "doctor"]).run().stdout.contains("accounts.json").then_some(());
        self.check(soon(PATIENCE, has_condition).is_some(), "a damaged copy is no condition".to_owned());
    }
}
