//! Tests that every way to a registry obeys the same settings.

use crate::registry::place::{Process, SOON, Served, USER, noise, shoal, upload};
use integration::{Cmd, Scratch, eventually};
use std::process::Stdio;

#[test]
fn every_way_to_a_registry_uses_the_same_settings() {
    let scratch = Scratch::new("settings");
    let registry = Served::ours(&scratch, &scratch.join("server"), true);
    upload(&registry, &noise(scratch.path(), 1, 100).0, "app:1");
    let _ = registry.own_flags();
    let write = |name: &str, text: &str| std::fs::write(scratch.join(name), text).expect("writable");
    let rules = format!(
        "[aliases]\nshort='r.invalid/app'\n[[registry]]\nprefix='r.invalid'\nlocation='{}'\n",
        registry.address
    );
    write("Dockerfile", "FROM short:1\n");
    write("compose.yaml", "name: p\nservices: {a: {image: 'short:1'}, b: {build: .}}\n");
    std::fs::create_dir(scratch.join("containers")).expect("writable");
    let command = |line: &str| {
        let command = shoal(&scratch.join("root"), &[]).args(line.split(' ')).folder(scratch.path());
        let command = command.env("XDG_CONFIG_HOME", scratch.path()).env("SHOAL_REGISTRY_CREDS", USER);
        command.env("SHOAL_CERTS_D", registry.authority.join("certs.d"))
    };
    let socket = scratch.join("api.sock");
    let server = command(&format!("system service --listen unix://{}", socket.display()));
    let _server = Process(server.command().stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("shoal starts"));
    eventually("the API listens", SOON, || std::os::unix::net::UnixStream::connect(&socket).ok());
    let (user, password) = USER.split_once(':').expect("a pair");
    let login = serde_json::json!({"username": user, "password": password, "serveraddress": "r.invalid"}).to_string();
    let header = format!("X-Registry-Auth: {}", Cmd::new("base64").arg("-w0").input(login.clone()).ok());
    let api = |method: &str, path: &str| {
        let curl = Cmd::new("curl").args(["-s", "--fail-with-body", "-X", method, "-H", &header, "--unix-socket"]);
        curl.arg(&socket).arg(format!("http://localhost{path}"))
    };
    let pulls = [
        command("create --network=none --pull=always short:1 /x"),
        command("pull short:1"),
        command("build --pull --cache-from r.invalid/app:1 ."),
        command("compose pull"),
        command("compose build --pull"),
        command("image copy docker://r.invalid/app:1 dir:copy"),
        command("image mirror r.invalid/app oci:mirror"),
        api("POST", "/images/create?fromImage=r.invalid/app:1"),
    ];
    let others = [
        command("compose config --resolve-image-digests"),
        command("push r.invalid/app:1"),
        command("build --push -t r.invalid/built ."),
        command("login --authfile auth.json r.invalid").args(["-u", user, "-p", password]),
        api("POST", "/images/r.invalid/app/push?tag=1"),
        api("GET", "/distribution/r.invalid/app:1/json"),
        api("POST", "/auth").args(["--json", &login]),
    ];
    write("containers/registries.conf", &rules);
    for way in pulls.iter().chain(&others) {
        assert!(!way.ok().contains("errorDetail"), "{}", way.line());
    }
    let found = api("GET", &format!("/images/search?term={}/ap", registry.address)).ok();
    assert!(found.contains(r#""name":"app""#), "{found}");
    let says = |way: &Cmd, text: &str| {
        let outcome = way.run();
        assert!(outcome.stdout.contains(text) || outcome.stderr.contains(text), "{outcome:?}");
    };
    write("containers/registries.conf", &format!("{rules}blocked=true\n"));
    pulls.iter().chain(&others).for_each(|way| says(way, "is blocked by"));
    write("containers/registries.conf", &rules);
    write("containers/policy.json", r#"{"default":[{"type":"reject"}]}"#);
    // A mirror and a build download nothing that they already have.
    std::fs::remove_dir_all(scratch.join("mirror")).expect("it was written");
    command("rmi -f r.invalid/app:1").ok();
    pulls.iter().for_each(|way| says(way, "signature policy"));
}
