//! Tests `--host` and contexts, with a real sshd and with a real node's TLS listener.
//!
//! Client and server share a network namespace. The client has a mount namespace of its own, in
//! which its working directory has files that the server cannot see.

mod rig;

use integration::{Cmd, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rig::{IMAGE, PATIENCE, Rig};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

#[test]
fn streams_exit_codes_and_terminals_pass_through_ssh() {
    streams(&Rig::ssh());
}

#[test]
fn streams_exit_codes_and_terminals_pass_through_https() {
    streams(&Rig::https());
}

fn streams(rig: &Rig) {
    // The input is larger than all buffers on its way.
    let input = "0123456789abcde\n".repeat(400_000);
    let run = rig.shoal(&format!("run --rm -i --network none {IMAGE} sh -c")).arg("cat; echo oops >&2; exit 7");
    let out = run.input(input.clone()).run().expect_code(7);
    assert!(out.stdout == input, "{} of {} bytes came back", out.stdout.len(), input.len());
    assert!(out.stderr.contains("oops"), "{}", out.stderr);
    assert_eq!(rig.shell("shoal ps -q; cat").input("unread").ok(), "unread");
    let _ = rig.shoal(&format!("run -d --name box --network none {IMAGE} sleep 999")).ok();
    rig.write(
        "inside",
        "stty rows 31 cols 97; shoal exec -it box sh -c 'until stty size | grep 31; do :; done; exit 3'",
    );
    let out = rig.shell("script -qec 'sh inside' /dev/null").run().expect_code(3);
    assert!(out.stdout.contains("31 97\r\n"), "{:?}", out.stdout);
    let out = rig.shell("shoal exec box yes | head -n 1").ok();
    assert_eq!(out, "y\n");
}

#[test]
fn a_signal_reaches_the_container_and_a_lost_connection_leaves_it_running() {
    let rig = Rig::ssh();
    let script = "trap 'echo got it' INT; echo ready; while :; do sleep 0.1; done";
    let run = rig.shoal(&format!("run --name box --network none --cidfile id {IMAGE} sh -c")).arg(script);
    let mut client = run.command().stdin(Stdio::null()).stdout(Stdio::null()).spawn().expect("it starts");
    let logged = |text: &str| rig.server.shoal(["logs", "box"]).run().stdout.contains(text).then_some(());
    eventually("the container is ready", PATIENCE, || logged("ready"));
    eventually("the id file is written", PATIENCE, || (rig.read("id").len() == 64).then_some(()));
    kill(Pid::from_raw(client.id().cast_signed()), Signal::SIGINT).expect("the client runs");
    eventually("the container gets the signal", PATIENCE, || logged("got it"));
    let is_served = || rig.server_commands().iter().any(|line| line.starts_with("shoal run"));
    assert!(is_served());
    client.kill().and_then(|()| client.wait()).expect("the client runs");
    eventually("the remote command ends", PATIENCE, || (!is_served()).then_some(()));
    assert_eq!(rig.shoal("inspect -f {{.State.Status}} box").ok(), "running\n");
}

#[test]
fn named_files_and_variables_are_the_clients() {
    let rig = Rig::ssh();
    rig.write("vars", "A=file\nB\n");
    rig.write("key", "secret");
    rig.write("tree/sub/file", "content");
    let run = format!("run -d --name box --network none --env-file vars -e C --secret key {IMAGE} sleep 999");
    let _ = rig.shoal(&run).env("B", "b").env("C", "c").ok();
    let _ = rig.shell("shoal cp tree box:/copy && shoal cp tree/sub/. box:/copy && shoal cp key box:/copy/").ok();
    let shown = rig.shoal("exec box sh -c").arg("echo $A $B $C; cat /run/secrets/key /copy/file /copy/key").ok();
    assert_eq!(shown, "file b c\nsecretcontentsecret");
    let _ =
        rig.shell("shoal cp box:/copy back && shoal cp box:/copy/sub/. back/sub/in && shoal cp box:/copy/key .").ok();
    assert_eq!([rig.read("back/sub/file"), rig.read("back/sub/in/file")], ["content", "content"]);
    let missing = rig.shoal("cp nothing box:/").run().expect_code(1);
    assert!(missing.stderr.contains("failed to read nothing"), "{}", missing.stderr);
    let _ = rig.shoal("export -o key nobody").run().expect_code(1);
    assert_eq!(rig.read("key"), "secret");
    let _ = rig.shell("shoal export -o root.tar box && shoal import root.tar again:1 && shoal rm -f box").ok();
    let _ = rig.shell("shoal save --format oci-archive -o saved.tar again:1 && shoal rmi again:1").ok();
    let loaded = rig.shell("mkdir layout && tar -C layout -xf saved.tar && shoal load -i layout").ok();
    assert!(loaded.contains("again:1"), "{loaded}");
}

#[test]
fn compose_runs_a_project_that_only_the_client_can_see() {
    let rig = Rig::https();
    let service = format!(
        "image: {IMAGE}, command: sleep 999, init: true, network_mode: none, env_file: web.env, \
         environment: [A=$A, B=$B], secrets: [key, token]"
    );
    let secrets = "secrets: {key: {file: key}, token: {environment: TOKEN}}";
    rig.write("compose.yaml", &format!("services: {{web: {{{service}}}}}\n{secrets}\n"));
    rig.write(".env", "A=dotenv\n");
    rig.write("web.env", "C=envfile\n");
    let show = "shoal compose exec web sh -c 'echo $A $B $C; cat /run/secrets/key /run/secrets/token'";
    for key in ["first", "second"] {
        rig.write("key", key);
        let shown = rig.shell(&format!("shoal compose up -d && {show}")).env("B", "shell").env("TOKEN", "!").ok();
        assert_eq!(shown, format!("dotenv shell envfile\n{key}!"));
    }
    let _ = rig.shell("shoal compose cp key web:/in && shoal compose cp web:/in out && shoal compose down").ok();
    assert_eq!(rig.read("out"), "second");
    let copies = std::fs::read_dir(rig.server.root().join("data/client-files")).expect("it was created");
    assert_eq!(copies.count(), 0, "the copies of the secret should be removed");
}

#[test]
fn https_needs_the_right_key_and_an_operator_token_and_is_audited() {
    let rig = Rig::https();
    rig.write("value", "hidden");
    let _ = rig.shell("shoal kv put colour - < value && shoal config create motd value").ok();
    assert_eq!(rig.server.shoal(["kv", "get", "colour"]).ok().trim(), "hidden");
    let _ = rig.shoal("kv put other hidden").ok();
    let audit = rig.shoal("mesh audit").ok();
    assert!(audit.contains("run shoal kv put") && !audit.contains("hidden"), "{audit}");
    let refused = |command: Cmd, reason: &str| {
        let out = command.run().expect_failure();
        assert!(out.stderr.contains(reason), "{}", out.stderr);
    };
    rig.write("in", r#"{{meshKey "colour"}} {{file "value"}} {{len nodes}}"#);
    let _ = rig.shoal("template --once in:out").env("SHOAL_TOKEN", rig.token("reader")).ok();
    assert_eq!(rig.read("out"), "hidden hidden 1");
    refused(rig.shoal("ps").env("SHOAL_TOKEN", rig.token("reader")), "needs an operator");
    refused(rig.shoal("ps").env("SHOAL_TOKEN", "wrong"), "not known");
    refused(rig.shoal("ps").env("SHOAL_TLS_PIN", "sha256//AAAA"), "does not match the pin; if the host was replaced");
    let with_ca = |file| rig.shoal("ps").env("SHOAL_TLS_PIN", "").env("SHOAL_TLS_CA", file);
    let _ = with_ca(rig.server.root().join("data/api/certificate.pem")).ok();
    refused(with_ca("/etc/ssl/certs/ca-certificates.crt".into()), "certificate");
}

#[test]
fn the_clients_login_is_used_for_a_pull() {
    let rig = Rig::ssh();
    let passwords = rig.server.root().join("htpasswd");
    // The bcrypt hash of `password`.
    std::fs::write(&passwords, "me:$2b$04$p4Bjl.Djdu3jlyrGqIILDOUjPWdIXxGN2Rzu2IS2eNEdRqZUI/rjG\n").expect("writable");
    let serve = rig.server.shoal(["image", "serve", "--listen", "127.0.0.1:5000", "--htpasswd"]).arg(passwords);
    let mut registry = serve.command().stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts");
    let push = rig.shoal(&format!("push -q --digestfile digest {IMAGE} 127.0.0.1:5000/private:1"));
    let login = rig.shoal("login -u me --password-stdin --authfile auth.json 127.0.0.1:5000").input("password");
    rig.server.await_listener(5000, PATIENCE);
    let _ = login.ok();
    let _ = push.run().expect_failure();
    let _ = push.env("REGISTRY_AUTH_FILE", "auth.json").ok();
    assert!(rig.read("digest").starts_with("sha256:"));
    let run = rig.shoal("run --rm --pull always --network none 127.0.0.1:5000/private:1 true");
    let _ = run.env("REGISTRY_AUTH_FILE", "auth.json").ok();
    registry.kill().and_then(|()| registry.wait()).expect("the registry runs");
}

#[test]
fn the_current_context_applies_unless_a_root_or_another_context_is_given() {
    let rig = Rig::https();
    let shell = |line: &str| rig.shell(line).env("SHOAL_HOST", "").env("URL", &rig.url);
    let create =
        r#"echo "$SHOAL_TOKEN" | shoal context create far --host $URL --token-file - --tls-pin "$SHOAL_TLS_PIN""#;
    let _ = shell(&format!("{create} && shoal context use far")).ok();
    let mode = std::fs::metadata(rig.file("config/shoal/contexts/far.json")).expect("stored").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    assert!(shell("shoal context ls").ok().contains("far *"));
    assert!(!shell("shoal context inspect").ok().contains("shoalapi"));
    for remote in ["shoal", "SHOAL_ROOT=$PWD/root shoal -c far", "SHOAL_ROOT=$PWD/root SHOAL_CONTEXT=far shoal"] {
        assert!(shell(&format!("{remote} images")).env("SHOAL_TOKEN", "").ok().contains("bb"), "{remote}");
    }
    for local in ["shoal --root root", "SHOAL_ROOT=$PWD/root shoal", "SHOAL_CONTEXT=far shoal --root root"] {
        assert!(!shell(&format!("{local} images")).ok().contains("bb"), "{local}");
    }
    let _ = shell("shoal context export far && shoal context import copy far.shoalcontext").ok();
    assert_eq!(shell("shoal --context copy context show; shoal context show").ok(), "copy\nfar\n");
    let _ = shell("shoal context update copy --docker host=ssh://me@other").ok();
    assert_eq!(shell("shoal context inspect -f '{{.Endpoints.docker.Host}}' copy").ok(), "ssh://me@other\n");
    let _ = shell("shoal context rm far").run().expect_code(1);
    assert_eq!(
        shell("shoal context rm -f far && shoal context ls -q && shoal context show").ok(),
        "far\ndefault\ncopy\ndefault\n"
    );
}

#[test]
fn a_command_that_stops_the_node_reports_its_success_over_https() {
    for line in ["mesh down", "mesh leave --yes"] {
        let rig = Rig::https();
        let _ = rig.shoal(line).ok();
        eventually("the node has stopped", PATIENCE, || {
            (!rig.server.cmd("ss").arg("-ltn").ok().contains(":4702")).then_some(())
        });
    }
}

#[test]
fn creating_scaling_and_removing_a_service_are_events() {
    let rig = Rig::https();
    let output = std::fs::File::create(rig.file("events")).expect("writable");
    let mut events =
        rig.server.shoal(["mesh", "events", "--follow"]).command().stdout(output).spawn().expect("it starts");
    let create = format!("service create -d --name web --replicas 0 {IMAGE} true");
    for (line, event) in
        [(create.as_str(), "was created"), ("service scale -d web=1", "from 0 to 1"), ("service rm web", "was removed")]
    {
        let _ = rig.shoal(line).ok();
        eventually(event, PATIENCE, || rig.read("events").contains(event).then_some(()));
    }
    assert_eq!(rig.read("events").matches("was created").count(), 1);
    events.kill().and_then(|()| events.wait()).expect("the process is ours");
}
