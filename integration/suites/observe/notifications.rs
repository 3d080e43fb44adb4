//! Alerts on their way to aiosmtpd, a webhook and a real Alertmanager, and amtool and vmalert as
//! clients of the node.

use super::inbox::Inbox;
use super::programs::{Server, monitoring};
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, Host, binaries, eventually};
use serde_json::Value;
use std::fs;
use std::time::{Duration, SystemTime};

const API: &str = "0.0.0.0:4780";
/// The time from the power cut of a host to the mail that the documentation promises.
const GOAL_SECONDS: f64 = 20.0;

fn alert(node: &Node, words: &str) -> Cmd {
    node.shoal(["alert"]).args(words.split(' '))
}

/// Starts an Alertmanager that passes its alerts to the path `/real` of the inbox.
fn alertmanager(host: &Host) -> Server {
    let config = "route: {receiver: hook, group_by: [alertname], group_wait: 0s, group_interval: 1s}\n\
                  receivers: [{name: hook, webhook_configs: [{url: 'http://127.0.0.1/real'}]}]";
    fs::write(host.root().join("alertmanager.yml"), config).expect("writable");
    // Debian's build reads its templates from a fixed folder.
    let script = r#"mount --bind "${0%/bin/*}/share" /usr/share && exec "$0" --cluster.listen-address= "$@""#;
    let command = host.cmd("unshare").args(["-m", "sh", "-c", script]).arg(monitoring("prometheus-alertmanager"));
    Server::start(&command.args(["--config.file=alertmanager.yml", "--storage.path=am"]).folder(host.root()))
}

fn create_services(node: &Node, count: usize, on: &str) {
    for number in 0..count {
        let name = format!("{on}-{number}");
        let flags = ["--name", &name, "--constraint", &format!("node.hostname=={on}"), "--stop-grace-period", "0s"];
        let _ = node.shoal(["service", "create", "--detach"]).args(flags).args([IMAGE, "sleep", "10000"]).ok();
    }
}

fn await_no_alert(node: &Node) {
    eventually("all services run and no alert fires", 4 * PATIENCE, || {
        // The load of the machine that runs the test can make an alert pending.
        let is_calm = !alert(node, "ls").ok().contains("firing");
        (is_calm && !node.shoal(["service", "ls"]).ok().contains(" 0/1")).then_some(())
    });
}

#[test]
fn a_dead_host_and_a_crash_reach_every_kind_of_receiver() {
    let _ = binaries::tool("unshare", "util-linux");
    let mesh = Mesh::with(&[&["--api", API], &[], &[]]);
    let [n1, n2, n3] = &mesh.nodes[..] else { panic!("three nodes") };
    create_services(n1, 6, "n3");
    let _alertmanager = alertmanager(&mesh.client);
    let inbox = Inbox::start(&mesh);
    let server = mesh.client_address;
    let ca = format!("--ca-file {}", inbox.folder.join("ca.pem").display());
    let add = |words: &str| alert(n1, &format!("receiver add {words}"));

    let _ = add(&format!("ops smtp://ann@{server}?to=ops@a.example --password-file - {ca}")).input("hunter2\n").ok();
    let _ = add(&format!("tls smtps://{server}?to=tls@a.example --match Absent {ca}")).ok();
    let _ = add(&format!("untrusted smtps://{server}?to=tls@a.example --match Absent")).ok();
    assert_eq!(alert(n2, "test ops tls").ok().trim(), "ops: 250 queued\ntls: 250 queued");
    assert!(alert(n1, "test untrusted").run().expect_failure().stderr.contains("failed to notify untrusted"));
    let _ = n1.shoal(["secret", "create", "url", "-"]).input(format!("http://{server}/hook-hunter2")).ok();
    let _ = add("hook --url-secret url --group-interval 1s").ok();
    let _ = add(&format!("picky http://{server}/picky --match NodeDown")).ok();
    let _ = add(&format!("am alertmanager+http://{server}:9093")).ok();
    await_no_alert(n1);

    mesh.lan.cable(n3.plug, false);
    n3.kill();
    let mail = inbox.wait("ops@a.example", "[FIRING] NodeDown");
    assert!(mail["body"].as_str().is_some_and(|body| body.contains("shoal node rm n3")), "{mail}");
    inbox.wait("/picky", "NodeDown");
    let [ours, real] = ["/hook-hunter2", "/real"].map(|path| inbox.wait(path, "NodeDown")["body"].take());
    for field in ["receiver", "status", "groupKey", "groupLabels", "commonLabels", "version", "notification_reason"] {
        assert_eq!(ours[field], real[field], "{field}");
    }
    for field in ["fingerprint", "startsAt", "endsAt", "labels"] {
        assert_eq!(ours["alerts"][0][field], real["alerts"][0][field], "{field}");
    }

    let script = "echo starting; echo 'no database'; exit 3";
    let create = ["service", "create", "--detach", "--name", "shop", "--restart-delay", "100ms", IMAGE, "sh", "-c"];
    let _ = n1.shoal(create).arg(script).ok();
    let _ = add(&format!("broken http://{server}:81/hunter2 --match NodeDown --group-wait 0s")).ok();
    other_clients(&mesh, &inbox);
    let mail = inbox.wait("ops@a.example", "shop");
    let body = mail["body"].as_str().expect("the mail has a text").replace('\r', "");
    for text in ["exit code: 3", "| starting\n", "| no database\n", "next: "] {
        assert!(body.contains(text), "{text:?} is missing in {body}");
    }
    let is_reported = || n2.shoal(["mesh", "doctor"]).run().stdout.contains("receiver-failing").then_some(());
    eventually("the broken receiver is a condition", PATIENCE, is_reported);

    let subjects = inbox.subjects("ops@a.example");
    assert_eq!(subjects.iter().filter(|subject| subject.contains("n3")).count(), 1, "{subjects:#?}");
    assert_eq!(inbox.find("/hook-hunter2", "Watchdog"), [] as [Value; 0]);
    for words in ["alert receiver ls -o json", "alert history", "mesh audit", "mesh doctor"] {
        eventually(&format!("`{words}` names the broken receiver"), PATIENCE, || {
            let output = n2.shoal(words.split(' ')).run();
            assert!(!format!("{output:?}").contains("hunter2"), "{output:?}");
            output.stdout.contains("broken").then_some(())
        });
    }
}

/// Posts, lists and silences alerts through Alertmanager's API.
fn other_clients(mesh: &Mesh, inbox: &Inbox) {
    let n1 = &mesh.nodes[0];
    let url = format!("https://{}:4780/alertmanager", n1.address);
    let token = |role| n1.shoal(["mesh", "token", "create", "--api", "--role", role]).ok().trim().to_owned();
    let [operator, reader] = ["operator", "reader"].map(token);
    let amtool = |token: &str, words: &str| {
        let file = inbox.folder.join("http.yml");
        let config =
            format!("{{basic_auth: {{username: u, password: '{token}'}}, tls_config: {{insecure_skip_verify: true}}}}");
        fs::write(&file, config).expect("writable");
        let command = mesh.client.cmd(monitoring("amtool")).args(["--alertmanager.url", &url, "--http.config.file"]);
        command.arg(file).args(words.split(' ')).run()
    };
    let output = |token: &str, words: &str| amtool(token, words).expect_success().stdout;

    let rules = "groups: [{name: a, interval: 1s, rules: [{alert: FromVmalert, expr: 'vector(1)'}]}]";
    fs::write(inbox.folder.join("rules.yml"), rules).expect("writable");
    let mut flags = vec!["-rule=rules.yml".to_owned()];
    for (peer, url) in [("notifier", url.clone()), ("datasource", url.replace("alertmanager", "prometheus"))] {
        let settings = [format!("url={url}"), format!("bearerToken={operator}"), "tlsInsecureSkipVerify".to_owned()];
        flags.extend(settings.map(|setting| format!("-{peer}.{setting}")));
    }
    let _vmalert = Server::start(&mesh.client.cmd(monitoring("vmalert")).args(flags).folder(&inbox.folder));

    let _ = amtool(&reader, "alert add Backup").expect_failure();
    let id = output(&operator, "silence add --comment=later --author=ann alertname=Backup site=~a.*");
    output(&operator, "alert add alertname=Backup site=a1 --annotation=summary=late");
    assert!(output(&reader, "silence query alertname=Backup").contains(id.trim()));
    assert!(output(&reader, "alert query --silenced site=a1").contains("suppressed"));
    let active = output(&reader, "alert query");
    assert!(active.contains("NodeDown") && !active.contains("Backup"), "{active}");
    assert!(alert(n1, "silence ls").ok().contains(r#"alertname="Backup" site=~"a.*""#));
    let short = alert(n1, "silence NodeDown --for 2h").ok();
    assert!(alert(n1, "ls").ok().contains("silenced"));
    let _ = alert(n1, &format!("silence rm {}", &short[..8])).ok();
    output(&operator, &format!("silence expire {}", id.trim()));
    inbox.wait("/real", "Backup");
    inbox.wait("/hook-hunter2", "Backup");
    inbox.wait("/hook-hunter2", "FromVmalert");
    output(&operator, "alert add alertname=Backup site=a1 --end=2020-01-01T00:00:00Z");
    for path in ["/hook-hunter2", "/real"] {
        let is_resolved = |message: &Value| message["body"]["status"] == "resolved";
        eventually("the end is told", PATIENCE, || inbox.find(path, "Backup").iter().any(is_resolved).then_some(()));
    }
}

#[test]
fn a_refused_recipient_is_reported_and_the_others_get_the_mail() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let inbox = Inbox::start(&mesh);
    let url = format!("smtp://{}?to=gone@a.example,ops@a.example,grey@a.example", mesh.client_address);
    let _ = alert(node, &format!("receiver add ops {url} --match Watchdog --group-wait 0s")).ok();
    assert_ne!(inbox.wait("ops@a.example", "Watchdog")["hello"], "[127.0.0.1]");
    inbox.wait("grey@a.example", "Watchdog");
    let error = alert(node, "test ops").run().expect_failure().stderr;
    assert!(error.contains("recipient 1 of 3") && error.contains("no such user"), "{error}");
    let is_reported = || node.shoal(["mesh", "doctor"]).run().stdout.contains("recipient 1 of 3").then_some(());
    eventually("the refusal is a condition", PATIENCE, is_reported);
    assert!(alert(node, "history").ok().contains("sent to some"));
}

#[test]
fn a_receiver_may_have_a_self_signed_certificate_and_any_login_prompt() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let inbox = Inbox::start(&mesh);
    let server = mesh.client_address;
    let other = rcgen::generate_simple_self_signed([server.to_string()]).expect("the address is valid");
    fs::write(inbox.folder.join("other.pem"), other.cert.pem()).expect("writable");
    for url in [
        format!("https://{server}:8443/hook"),
        format!("smtps://{server}?to=tls@a.example"),
        format!("smtp://ann:hunter2@{server}:588?to=ops@a.example&hello=n.a.example"),
    ] {
        let test = |file: &str| {
            let add = alert(node, &format!("receiver add ops {url} --match Absent --ca-file"));
            let _ = add.arg(inbox.folder.join(file)).ok();
            alert(node, "test ops")
        };
        let _ = test("ca.pem").ok();
        let error = test("other.pem").run().expect_failure().stderr;
        assert!(error.contains("among the trusted certificates"), "{url}: {error}");
    }
    assert_eq!(inbox.find("ops@a.example", "n.a.example").len(), 1);
}

#[test]
fn a_single_node_mails_that_its_disk_is_full() {
    let mesh = Mesh::of(vec![(Host::new("node").with_disk(96), &[])]);
    let node = &mesh.nodes[0];
    let inbox = Inbox::start(&mesh);
    let _ = alert(node, &format!("receiver add ops smtp://{}?to=ops@a.example", mesh.client_address)).ok();
    let mut keys = (0..).map(|number: u32| format!("k{number}"));
    eventually("the table takes no more rows", 2 * PATIENCE, || {
        node.host.disk().fill();
        let put = node.shoal(["kv", "put", &keys.next()?, "-"]).input(vec![b'x'; 200_000]).run();
        (!put.status.success()).then_some(())
    });
    eventually("the mail arrives", 4 * PATIENCE, || {
        node.host.disk().fill();
        inbox.find("ops@a.example", "[FIRING] DiskFull").pop()
    });
}

#[test]
#[ignore = "run it with `cargo xtask soak alerts`"]
fn the_power_cut_of_each_host_is_mailed_in_time() {
    let rounds = std::env::var("SHOAL_ALERT_ROUNDS").map_or(1, |text| text.parse().expect("a number"));
    let mesh = Mesh::of((0..3).map(|_| (Host::new("node").with_disk(512), &[] as &[&str])).collect());
    let inbox = Inbox::start(&mesh);
    for node in &mesh.nodes {
        create_services(node, 10, &node.name);
    }
    let _ = alert(&mesh.nodes[0], &format!("receiver add ops smtp://{}?to=ops@a.example", mesh.client_address)).ok();
    let mut worst: f64 = 0.0;
    for node in mesh.nodes.iter().cycle().take(3 * rounds) {
        await_no_alert(node);
        node.host.disk().flush();
        let about_node = format!("{} does not answer", node.name);
        let before = inbox.find("ops@a.example", "").len();
        let cut = SystemTime::UNIX_EPOCH.elapsed().expect("the clock is set").as_secs_f64();
        node.host.power_off();
        let is_news = |mail: &Value| {
            mail["subject"]
                .as_str()
                .is_some_and(|subject| subject.starts_with("[FIRING") && subject.contains(&about_node))
        };
        let await_mail = |what, test: &dyn Fn(&Value) -> bool| {
            let find = || inbox.find("ops@a.example", "").into_iter().skip(before).find(test);
            eventually(what, Duration::from_secs(120), find)
        };
        let seconds = await_mail("the mail arrives", &is_news)["at"].as_f64().expect("a time") - cut;
        worst = worst.max(seconds);
        node.host.power_on();
        node.up(None);
        await_mail("the end is mailed", &|mail| mail["subject"].to_string().contains("[RESOLVED] NodeDown"));
        println!("{}: {seconds:.1} s from the power cut to the mail (goal: {GOAL_SECONDS} s)", node.name);
        inbox.subjects("ops@a.example").iter().skip(before).for_each(|subject| println!("    {subject}"));
    }
    assert!(worst <= GOAL_SECONDS, "the slowest mail took {worst:.1} s");
}

#[test]
fn a_promotion_is_mailed_and_outlasts_the_node_that_made_it() {
    let mesh = Mesh::new();
    let [n1, n2, n3] = &mesh.nodes[..] else { panic!("three nodes") };
    let inbox = Inbox::start(&mesh);
    let run = |node: &Node, line: &str| node.shoal(line.split(' ')).deadline(2 * PATIENCE).ok();
    let _ = alert(n3, &format!("receiver add hook http://{}/hook --group-wait 0s", mesh.client_address)).ok();
    let flags = "--stop-grace-period 0s --standby-every 1s --constraint node.name==n1 --mount src=data,dst=/data";
    let _ = run(n1, &format!("service create --name db --wait {flags} {IMAGE} sleep 1000"));
    let _ = run(n1, "service update -d --constraint-rm node.name==n1 --constraint-add node.name!=n3 db");
    eventually("n2 has the standby", PATIENCE, || run(n2, "volume ls").contains("n2, ").then_some(()));
    mesh.lan.cable(n1.plug, false);
    n1.kill();
    eventually("the home counts as lost", PATIENCE, || {
        n2.shoal(["service", "explain", "db"]).run().stdout.contains("shoal volume failover").then_some(())
    });
    let _ = run(n2, "volume failover --force data");
    let message = inbox.wait("/hook", "DataLost").to_string();
    for text in ["the writes from", "data.superseded-", "shoal mesh acknowledge data/"] {
        assert!(message.contains(text), "{text:?} is missing in {message}");
    }
    let is_reported = || n3.shoal(["mesh", "doctor"]).run().stdout.contains("data-lost").then_some(());
    eventually("n3 knows the loss", PATIENCE, is_reported);
    n2.kill();
    n3.kill();
    n3.up(None);
    eventually("n3 still knows the loss", PATIENCE, is_reported);
}
