//! Tests `shoal grep` and the `--grep` of `logs` and `service logs`.

use crate::mesh::rig::{IMAGE, Mesh, PATIENCE, archive};
use integration::{Cmd, Host, eventually};
use serde_json::Value;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Child;

/// A command that follows logs into a file. It is killed when dropped.
pub(super) struct Follower(Child, PathBuf);

impl Follower {
    pub(super) fn start(command: &Cmd, output: PathBuf) -> Self {
        let file = File::create(&output).expect("the scratch folder is writable");
        Self(command.command().stdout(file).spawn().expect("shoal starts"), output)
    }

    /// Waits for a line that ends with `last`, and returns the texts of all lines.
    pub(super) fn until(&self, last: &str) -> Vec<String> {
        eventually(&format!("the follower prints {last}"), PATIENCE, || {
            let output = fs::read_to_string(&self.1).ok()?;
            output.contains(&format!("{last}\n")).then(|| texts(&output))
        })
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the lines without their time and origin.
pub(super) fn texts(output: &str) -> Vec<String> {
    let start = |line: &str| [" | ", " - "].iter().filter_map(|mark| line.find(mark)).min().map_or(0, |at| at + 3);
    output.lines().map(|line| line[start(line)..].to_owned()).collect()
}

#[test]
fn one_host_searches_and_follows_rotated_removed_and_archived_logs() {
    let host = Host::new("grep");
    let _ = host.shoal(["load", "-i"]).arg(archive()).ok();
    let run = |flags: &str, script: &str| {
        let _ = host.shoal(["run", "--network", "none"]).args(flags.split(' ')).args([IMAGE, "sh", "-c", script]).ok();
    };
    let grep = |args: &[&str]| host.shoal(["grep"]).args(args);
    run(
        "--name app",
        r#"echo '{"level":"error","status":503}'; echo '{"level":"info","status":200}'; echo 'item "0"' >&2
           head -c 16381 /dev/zero | tr '\0' x; echo border"#,
    );
    assert_eq!(texts(&grep(&["status:>=500"]).ok()), [r#"{"level":"error","status":503}"#]);
    assert_eq!(texts(&grep(&["-level:* stream:stderr", "--since", "7d"]).ok()), [r#"item "0""#]);
    assert_eq!(grep(&["XBORDER", "-ic"]).ok().trim(), "1");
    assert_eq!(host.shoal(["logs", "--grep", "level:info", "app"]).ok().trim(), r#"{"level":"info","status":200}"#);
    // `stdout` is in every record, but in no line.
    assert_eq!(grep(&["stdout"]).run().expect_code(1).stdout, "");
    assert!(grep(&["a (b"]).run().expect_code(2).stderr.contains("\n  a (b\n    ^"));
    assert!(grep(&["item", "--timeout", "0s"]).run().expect_code(2).stderr.contains("time limit"));

    let follower = Follower::start(&grep(&["item", "-f"]), host.root().join("followed"));
    let _ = follower.until(r#"item "0""#);
    // The log has about ten files, of which the container keeps two.
    run("--rm --name job --log-opt max-size=4k --log-opt max-file=2", "seq 500 | sed 's/^/item /'");
    let items: Vec<String> = (1..=500).map(|number| format!("item {number}")).collect();
    assert_eq!(follower.until("item 500")[1..], items);
    assert_eq!(texts(&grep(&["item", "--container", "job"]).ok()), items);
    let around = texts(&grep(&["-C1", "/^item (7|8|500)$/"]).ok());
    assert_eq!(around, ["item 6", "item 7", "item 8", "item 9", "--", "item 499", "item 500"]);
    assert_eq!(texts(&grep(&["/^item 2$/", "-B3", "-A", "1"]).ok()), items[..3]);

    let files =
        |folder: &str| fs::read_dir(host.root().join("data/observe").join(folder)).into_iter().flatten().flatten();
    eventually("all files are archived", PATIENCE, || {
        let _ = host.shoal(["system", "compact"]).ok();
        let kept = files("removed").chain(files("rotated")).flat_map(|entry| fs::read_dir(entry.path())).flatten();
        let is_plain = |entry: fs::DirEntry| entry.path().extension().is_some_and(|ending| ending == "log");
        (!kept.flatten().any(is_plain) && files("logs").count() > 2).then_some(())
    });
    assert_eq!(texts(&grep(&["item", "--container", "job"]).ok()), items);
    assert_eq!(texts(&grep(&["item", "-n", "2"]).ok()), items[498..]);
    let histogram: Value =
        serde_json::from_str(&grep(&["item", "--histogram", "--format", "json"]).ok()).expect("JSON");
    assert_eq!(histogram["counts"].as_array().expect("counts").iter().filter_map(Value::as_u64).sum::<u64>(), 501);
    run("--rm --name last", "echo item last");
    assert_eq!(follower.until("item last").len(), 502);
}

#[test]
fn a_mesh_searches_all_nodes_and_names_a_node_that_does_not_answer() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let create = |name: &str, node: &str, replicas: &str| {
        let flags = ["--name", name, "--replicas", replicas, "--constraint", &format!("node.hostname=={node}")];
        let script = format!("echo hello {name} $SLOT; echo other; exec sleep 1000");
        let rest = ["-e", "SLOT={{.Task.Slot}}", "--stop-signal", "KILL", "-d", IMAGE, "sh", "-c", &script];
        let _ = first.shoal(["service", "create"]).args(flags).args(rest).ok();
    };
    let lines = |args: &str| {
        let mut lines = texts(&first.shoal(args.split(' ')).run().stdout);
        lines.sort();
        lines
    };
    let expect = |args: &str, expected: &[&str]| eventually(args, PATIENCE, || (lines(args) == expected).then_some(()));
    create("db", "n1", "1");
    let follower = Follower::start(&first.shoal(["grep", "-f", "hello"]), first.host.root().join("followed"));
    let _ = follower.until("hello db 1");
    create("web", "n2", "2");
    let _ = follower.until("hello web 1");
    assert_eq!(follower.until("hello web 2").len(), 3);

    expect("grep hello", &["hello db 1", "hello web 1", "hello web 2"]);
    expect("grep hello --node n2 --service web.1,db", &["hello web 1"]);
    expect("grep -c node:n2", &["4"]);
    expect("service logs db web.2", &["hello db 1", "hello web 2", "other", "other"]);
    expect("service logs --grep hello db web.2", &["hello db 1", "hello web 2"]);
    assert!(first.shoal(["service", "logs", "web.3"]).run().expect_failure().stderr.contains("no replica 3"));

    let _ = first.shoal(["service", "rm", "web"]).ok();
    eventually("the containers are removed", PATIENCE, || second.shoal(["ps", "-aq"]).ok().is_empty().then_some(()));
    let line: Value = eventually("the removed replica is found", PATIENCE, || {
        serde_json::from_str(&first.shoal(["grep", "hello service:web.2", "--format", "json"]).run().stdout).ok()
    });
    assert_eq!([&line["node"], &line["service"], &line["slot"]], ["n2", "web", "2"]);

    second.kill();
    let partial = first.shoal(["grep", "hello", "--timeout", "10s"]).run().expect_success();
    assert!(texts(&partial.stdout) == ["hello db 1"] && partial.stderr.contains("n2"), "{}", partial.stderr);
}

#[test]
fn a_search_matches_the_text_behind_colours_and_json_escapes() {
    let host = Host::new("grep-readable");
    let _ = host.shoal(["load", "-i"]).arg(archive()).ok();
    let lines = [
        "\x1b[36mstatus=\x1b[0m500 ti\x1b(B\x1b[mmeout \x1b]8;;http://hidden\x07link",
        r#"{"path":"\/api\/a"}"#,
        r#"{"user":"M\u00fcller","msg":"a \u003e b","\u006bind":"\u001b[1mbold"}"#,
        "\x1b[31m{\"level\":\"error\"}\x1b[0m",
    ];
    for driver in ["json-file", "k8s-file"] {
        let run = host.shoal(["run", "--network", "none", "--name", driver, "--log-driver", driver]);
        let _ = run.args([IMAGE, "printf", r"%s\n"]).args(lines).ok();
    }
    let check = || {
        let count = |query: &str| host.shoal(["grep", "-c", "--", query]).run().stdout;
        for query in ["status=500", "timeout", "/api/a", "Müller", r"M\u00fc", "\"a > b\"", "kind:bold", "level:error"]
        {
            assert_eq!(count(query), "2\n", "{query}");
        }
        assert_eq!(["36m", "hidden", "-status=500"].map(count), ["0\n", "0\n", "6\n"]);
    };
    check();
    let _ = host.shoal(["rm", "json-file", "k8s-file"]).ok();
    eventually("both logs are archived", PATIENCE, || {
        let _ = host.shoal(["system", "compact"]).ok();
        (fs::read_dir(host.root().join("data/observe/logs")).ok()?.count() >= 2).then_some(())
    });
    check();
}

#[test]
fn messages_about_logs_and_history_name_the_real_cause() {
    let host = Host::new("hints");
    let _ = host.shoal(["load", "-i"]).arg(archive()).ok();
    fs::create_dir_all(host.root().join("data/observe/tasks")).unwrap();
    fs::write(host.root().join("data/observe/tasks/history"), vec![1; 4 << 20]).unwrap();
    let _ = host.shoal(["run", "--rm", "--network", "none", "--name", "brief", IMAGE, "echo", "text"]).ok();
    let cases = [
        ("grep -v text", "-- -WORD"),
        ("grep text --timeout 2m", "at most 60s"),
        ("stats --since 1h brief", "removed"),
        ("stats --since 1h --metric nosuch", "no series matches"),
        ("system df --format {{.Type}}:{{.Reclaimable}}", "(0%)"),
    ];
    let wrong = cases.map(|(line, expected)| {
        let out = host.shoal(line.split(' ')).run();
        let is_right = (out.stdout.clone() + &out.stderr).contains(expected);
        (!is_right || out.stderr.contains("--since")).then_some(out)
    });
    assert!(wrong.iter().all(Option::is_none), "{wrong:#?}");
}
