//! Templates: the configuration of a real nginx on a host, and configs of services.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE, ask};
use crate::observe::programs::Server;
use integration::{Cmd, Scratch, eventually, pace};
use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const NGINX: &str = r#"user root; pid nginx.pid; error_log stderr;
events {}
http {
  access_log off;
  upstream web {
    {{- range service "web"}}
    server {{.Address}}:{{.Port}};
    {{- end}}
  }
  server { listen 8080; location / { proxy_pass http://web; {{key "nginx/extra"}} } }
}
"#;

const STACK: &str = r#"
configs:
  greeting: {content: '{{key "app/greeting"}} {{env "WHO"}}'}
  colour: {content: '{{meshKeyOrDefault "colour" "grey"}}'}
services:
  signalled:
    image: IMAGE
    command:
      - sh
      - -c
      - mkfifo /tmp/go; read _ </tmp/go; trap "cat /etc/greeting >>/tmp/seen" HUP; while :; do sleep 1000 & wait; done
    environment: {WHO: "slot{{.Task.Slot}};"}
    read_only: true
    tmpfs: /tmp
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.name==n2]}}
    configs:
      - source: greeting
        target: /etc/greeting
        x-mesh:
          template: {on_change: SIGHUP, keys: [app/], check: [sh, -c, '! grep bad $$SHOAL_TEMPLATE_FILE']}
  restarted:
    image: IMAGE
    command: [sleep, "1000"]
    stop_grace_period: 0s
    deploy: {replicas: 2}
    configs:
      - {source: colour, x-mesh: {template: {on_change: restart, keys: [colour]}}}
"#;

/// Runs a command when it is dropped.
struct Finally<F: Fn()>(F);

impl<F: Fn()> Drop for Finally<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

fn shoal(node: &Node, line: &str) -> Cmd {
    node.shoal(line.split(' '))
}

fn put(node: &Node, key: &str, value: &str) {
    let _ = node.shoal(["kv", "put", "--consistent", key, value]).ok();
}

fn restart(node: &Node) {
    let _ = shoal(node, "mesh down").ok();
    node.up(None);
}

#[test]
fn nginx_follows_a_service_that_scales_and_keeps_its_file_after_a_failed_check() {
    let mesh = Mesh::with(&[&[], &[]]);
    let node = &mesh.nodes[0];
    let create = format!("service create --name web -p 8001:8000 --hostname slot{{{{.Task.Slot}}}} --wait {IMAGE}");
    let _ = shoal(node, &create).args(SERVE).ok();
    let folder = Scratch::new("nginx");
    let read = |name: &str| fs::read_to_string(folder.join(name)).unwrap_or_default();
    let wait_for = |text: &str| eventually(text, PATIENCE, || read("log").contains(text).then_some(()));
    fs::write(folder.join("in"), NGINX).expect("the folder is writable");
    let waiting = shoal(node, "template --dry-run in:nginx.conf").folder(folder.path()).run().expect_failure();
    assert!(waiting.stderr.contains("in: waiting for key nginx/extra"), "{}", waiting.stderr);
    put(node, "nginx/extra", "");
    assert!(shoal(node, "template --dry-run in:nginx.conf").folder(folder.path()).ok().contains("+    server "));

    let nginx = format!("/usr/sbin/nginx -e stderr -p {}", folder.path().display());
    let start = format!("in:nginx.conf:{nginx} -c nginx.conf 2>/dev/null >&2");
    let _stop = Finally(|| drop(Cmd::new("sh").args(["-c", &format!("{nginx} -c nginx.conf -s stop")]).run()));
    let _ = shoal(node, "template --once").arg(start).folder(folder.path()).ok();
    let follow = shoal(node, "template --check").arg(format!("{nginx} -qtc $SHOAL_TEMPLATE_FILE"));
    let follow = follow.arg(format!("in:nginx.conf:{nginx} -c nginx.conf -s reload && echo >>reloads")).command();
    let logged =
        Cmd::new("sh").args(["-c", r#"exec "$@" 2>log"#, "sh"]).arg(follow.get_program()).args(follow.get_args());
    let logged = follow.get_envs().fold(logged, |logged, (name, value)| logged.env(name, value.unwrap_or_default()));
    let _follower = Server::start(&logged.folder(folder.path()));

    let netns = node.host.netns_path();
    let slot = || ask(&netns, Ipv4Addr::LOCALHOST, 8080).and_then(|line| Some(line.split(' ').next()?.to_owned()));
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _done = Finally(|| is_done.store(true, Ordering::Relaxed));
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                assert!(slot().is_some(), "a request failed with {}", read("nginx.conf"));
                pace(Duration::from_millis(20));
            }
        });
        for count in [3, 2] {
            let _ = shoal(node, &format!("service scale web={count}")).ok();
            eventually("nginx uses all replicas and no others", PATIENCE, || {
                let slots: BTreeSet<_> = (0..12).filter_map(|_| slot()).collect();
                (slots.len() == count && read("nginx.conf").matches(":8000;").count() == count).then_some(())
            });
        }
    });

    let good = read("nginx.conf");
    put(node, "nginx/extra", "nonsense;");
    wait_for("the file stays as it is");
    assert_eq!(read("nginx.conf"), good);
    put(node, "nginx/extra", "");

    // The restart of the node causes no reload, as one with an incomplete list would.
    let reloads = read("reloads").len();
    restart(node);
    wait_for("the node answers again");
    put(node, "nginx/extra", "expires 1h;");
    eventually("nginx is reloaded", PATIENCE, || (read("reloads").len() > reloads).then_some(()));
    assert_eq!(read("nginx.conf").replace("expires 1h;", ""), good);
    assert!(read("nginx.conf").contains("expires") && read("reloads").len() == reloads + 1, "{}", read("log"));
}

#[test]
fn the_configs_of_services_follow_their_keys() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let deploy = |text: &str| shoal(first, "stack deploy -d -c - app").input(text.replace("IMAGE", IMAGE));
    let refused = deploy(&STACK.replace("[app/]", "[other/]")).run().expect_failure().stderr;
    assert!(refused.contains("config app_greeting:1: service app_signalled may not read"), "{refused}");
    let _ = deploy(STACK).ok();
    let refused = shoal(first, "config update app_greeting -").input("\n{{file \"/a\"}}").run().expect_failure().stderr;
    assert!(refused.contains("app_greeting:2: the template of a service cannot read files"), "{refused}");
    let reported = |text: &str| {
        eventually(text, PATIENCE, || shoal(first, "mesh doctor").run().stdout.contains(text).then_some(()))
    };
    reported("waiting for key app/greeting");

    let inside = |node: &Node, service: &str, command: &str| -> Vec<String> {
        let ids = shoal(node, &format!("ps -q --filter name=app_{service}")).ok();
        ids.lines().map(|id| shoal(node, &format!("exec {id} {command}")).run().stdout).collect()
    };
    let holds = |path: &str, text: &str| {
        let read = || inside(second, "signalled", &format!("cat {path}"));
        eventually(&format!("{path} holds {text}"), PATIENCE, || (read() == [text]).then_some(()));
    };
    put(first, "app/greeting", "bad morning");
    holds("/etc/greeting", "bad morning slot1;");
    reported("so the new replica is not ready");
    let _ = shoal(first, "service wait --wait-timeout 1s app_signalled").run().expect_failure();
    let _ = shoal(first, "kv put colour red").ok();
    put(first, "app/greeting", "hi");
    holds("/etc/greeting", "hi slot1;");
    reported("the signal waits for a handler");
    // The program installs its handler only now.
    inside(second, "signalled", "dd if=/dev/null of=/tmp/go");
    holds("/tmp/seen", "hi slot1;");
    let _ = shoal(first, "service wait app_signalled").ok();
    put(first, "app/greeting", "bad");
    reported("exit code 1 (the node's log has its output), so the old file stays");
    holds("/etc/greeting", "hi slot1;");
    put(first, "app/greeting", "hi");

    eventually("both replicas are replaced, one after the other", PATIENCE * 2, || {
        let list = first.json(&["service", "inspect", "app_restarted"]);
        assert_ne!(list.get(0).unwrap_or(&list)["running"], 0, "{list}");
        let colours = mesh.nodes.iter().flat_map(|node| inside(node, "restarted", "cat /run/templates/app_colour"));
        colours.eq(["red", "red"]).then_some(())
    });

    restart(second);
    put(first, "app/greeting", "again");
    holds("/tmp/seen", "hi slot1;again slot1;");
    holds("/run/templates/app_greeting", "again slot1;");
}
