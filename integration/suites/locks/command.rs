//! `shoal lock` and `shoal kv --consistent`.

use super::histories::leader;
use crate::mesh::rig::{Mesh, Node, PATIENCE};
use integration::{Cmd, Scratch, binaries, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Stdio};

/// A running `shoal lock`.
struct Holder {
    process: Child,
    token: u64,
}

impl Holder {
    /// Waits until `script` has printed its token.
    fn start(node: &Node, scratch: &Scratch, options: &str, script: &str) -> Self {
        let command = lock(node, scratch, options, script);
        let mut process = command.command().stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let mut holder = Self { process, token: 0 };
        holder.token = line.trim().parse().unwrap_or_else(|_| panic!("{:?}", holder.end()));
        holder
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.process.id().cast_signed()), signal).unwrap();
    }

    fn end(&mut self) -> (Option<i32>, String) {
        let status = eventually("shoal lock exits", PATIENCE, || self.process.try_wait().unwrap());
        let mut errors = String::new();
        self.process.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
        (status.code(), errors)
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn lock(node: &Node, scratch: &Scratch, options: &str, script: &str) -> Cmd {
    node.shoal(["lock"]).args(options.split(' ')).args(["--", "bash", "-c", script]).env("FILE", scratch.join("file"))
}

/// Closes the inherited descriptors, ignores SIGTERM, and leaves a grandchild that locks `$FILE`.
const STUBBORN: &str = r#"for fd in {3..30}; do eval "exec $fd<&-"; done; trap '' TERM
    flock "$FILE" sh -c 'echo $SHOAL_FENCING_TOKEN; sleep 600' & wait"#;
/// Fails if a process of [`STUBBORN`] is left.
const ALONE: &str = r#"flock -n "$FILE" echo $SHOAL_FENCING_TOKEN"#;

#[test]
fn a_command_runs_only_while_it_has_the_lock() {
    let mesh = Mesh::new();
    let scratch = Scratch::new("lock");
    let [first, second, _] = &mesh.nodes[..] else { panic!("three nodes") };
    assert_eq!(first.json(&["lock", "ls"]).to_string(), "[]");
    let _ = lock(first, &scratch, "a", "exit 7").run().expect_code(7);
    let _ = first.shoal(["lock", "a", "--no-wait", "--", "/missing"]).run().expect_code(127);
    let _ = lock(first, &scratch, "a --ttl 10ms", "true").run().expect_code(125);
    keys_compare_and_set(first, second);
    the_command_reads_the_terminal(first);
    let leader = &mesh.nodes[leader(&mesh)];
    let other = if leader.name == first.name { second } else { first };

    let polite = "trap 'exit 9' TERM; echo $SHOAL_FENCING_TOKEN; sleep 600 & wait";
    let mut holder = Holder::start(first, &scratch, "a --no-wait", polite);
    let refused = lock(second, &scratch, "a --timeout 200ms", "true").run().expect_code(124);
    assert!(refused.stderr.contains("held by bash"), "{}", refused.stderr);
    holder.signal(Signal::SIGTERM);
    assert_eq!(holder.end().0, Some(9));

    let mut last = holder.token;
    for (signal, code) in [(Signal::SIGKILL, None), (Signal::SIGSTOP, Some(123))] {
        let mut holder = Holder::start(other, &scratch, "a --ttl 3s", STUBBORN);
        let agent = Pid::from_raw(other.agent());
        kill(agent, Signal::SIGSTOP).unwrap();
        holder.signal(signal);
        let next = lock(leader, &scratch, "a", ALONE).run();
        kill(agent, Signal::SIGCONT).unwrap();
        let next: u64 = next.expect_success().stdout.trim().parse().unwrap();
        assert!(last < holder.token && holder.token < next);
        assert_eq!(holder.end().0, code);
        last = next;
    }

    // Only a renewal after the restart and the election can tell the holder of the break.
    let mut holder = Holder::start(leader, &scratch, "a --ttl 30s", polite);
    kill(Pid::from_raw(leader.agent()), Signal::SIGKILL).unwrap();
    let listed = eventually("a new leader knows the lock", PATIENCE, || {
        other.shoal(["lock", "ls", "--format", "{{.Token}}"]).run().stdout.trim().parse::<u64>().ok()
    });
    leader.up(None);
    assert_eq!((listed, holder.process.try_wait().unwrap()), (holder.token, None));
    let _ = other.shoal(["lock", "break", "a", "--token", "1"]).run().expect_code(5);
    let _ = other.shoal(["lock", "break", "a"]).ok();
    let (code, errors) = holder.end();
    assert!(code == Some(123) && errors.contains("was broken"), "{code:?}: {errors}");
    let _ = lock(other, &scratch, "a --no-wait", "true").ok();
    assert!(other.shoal(["mesh", "audit"]).ok().contains("break lock a"));
}

fn keys_compare_and_set(first: &Node, second: &Node) {
    let kv = |node: &Node, words: &str| node.shoal(["kv", "--consistent"]).args(words.split(' ')).run();
    let _ = kv(first, "put color red --over none").expect_success();
    let refused = kv(second, "put color green --over none").expect_code(5);
    assert!(refused.stderr.contains("key color already exists"), "{}", refused.stderr);
    let version = second.json(&["kv", "ls", "--consistent"])[0]["version"].to_string();
    let _ = kv(second, &format!("put color blue --over {version}")).expect_success();
    let _ = kv(first, &format!("rm color --over {version}")).expect_code(5);
    assert_eq!(kv(first, "get color").stdout, "blue");
    let missing = first.shoal(["kv", "get", "color"]).run().expect_failure();
    assert!(missing.stderr.contains("--consistent"), "{}", missing.stderr);
    let _ = kv(first, "rm color").expect_success();
    let _ = kv(first, "rm color").expect_code(1);
}

/// The script reads the second line only if the terminal was given back to it.
fn the_command_reads_the_terminal(node: &Node) {
    let script = r#""$SHOAL" lock terminal -- sh -c 'read word; echo "got $word"'; read word; echo "then $word""#;
    let command = node.host.cmd("script").args(["-qec", script, "/dev/null"]).env("SHOAL", binaries::shoal());
    let output = command.env("SHELL", "/bin/sh").input("one\ntwo\n").deadline(PATIENCE).ok();
    assert!(output.contains("got one") && output.contains("then two"), "{output}");
}
