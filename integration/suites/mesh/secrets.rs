//! Tests secrets and configs: delivery to containers, versions, confidentiality and backups.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, archive};
use integration::{Cmd, eventually};

const FIRST: &str = "first-password-4711";
const SECOND: &str = "second-password-4711";
/// Flags that make the rolling updates of a service fast.
const FAST: &str = "--stop-grace-period 0s --update-monitor 100ms --rollback-monitor 100ms";
/// The flag that makes a service or secret a part of the stack `app`.
const IN_STACK: &str = "-l com.docker.stack.namespace=app";

/// Returns a `shoal` command from a line of arguments that contain no spaces.
fn shoal(node: &Node, line: &str) -> Cmd {
    node.shoal(line.split(' ')).deadline(PATIENCE * 3)
}

fn refusal(command: Cmd) -> String {
    let output = command.run();
    assert!(!output.status.success(), "{}", output.stdout);
    output.stderr
}

/// Returns the id of the only running container on `node`.
fn container(node: &Node) -> String {
    eventually("one container runs", PATIENCE, || {
        Some(shoal(node, "ps -q").ok().trim().to_owned()).filter(|ids| ids.lines().count() == 1)
    })
}

fn inside(node: &Node, script: &str) -> String {
    node.shoal(["exec", &container(node), "sh", "-c", script]).ok().trim().to_owned()
}

/// Checks that no file in the node's root directory contains a password. The search does not enter
/// other file systems, such as a tmpfs.
fn assert_not_on_disk(node: &Node) {
    let search = ["-xdev", "-type", "f", "-exec", "grep", "-l", "-e", FIRST, "-e", SECOND, "{}", "+"];
    let control = node.host.root().join("data/control");
    std::fs::write(&control, FIRST).expect("the root directory is writable");
    let found = Cmd::new("find").arg(node.host.root()).args(search).run().stdout;
    assert_eq!(found.trim(), control.display().to_string(), "only the control file has a password");
}

#[test]
fn secrets_reach_containers_in_memory_and_follow_updates_and_rollbacks() {
    let trace: &[&str] = &["--log-level", "trace"];
    let mesh = Mesh::with(&[trace, trace]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let missing = refusal(shoal(first, &format!("service create --name web --secret app_db.pw {IMAGE}")));
    assert!(missing.contains("shoal secret create app_db.pw"), "{missing}");
    let _ = shoal(first, "secret create --dry-run app_db.pw -").input(FIRST).ok();
    let _ = shoal(first, "secret create -l team=web app_db.pw -").input(FIRST).ok();
    assert!(refusal(shoal(first, "secret create app_db.pw -").input(FIRST)).contains("exists"));
    let script = "#!/bin/sh\necho configured\n";
    let _ = shoal(first, "config create start.sh -").input(script).ok();
    assert!(shoal(first, "config inspect --pretty start.sh").ok().contains(script.trim()));

    let files = "--secret source=app_db.pw,target=pw,uid=5,gid=6,mode=0440 --config src=start.sh,mode=555";
    let create = format!("service create --name web --read-only --constraint node.name==n2 {files} {IN_STACK} {FAST}");
    let _ = shoal(first, &format!("{create} {IMAGE} sleep 1000")).ok();
    let seen =
        inside(second, "cd /run/secrets; stat -c '%u %g %a' pw; stat -f -c %T pw; /start.sh; echo x >pw; cat pw");
    assert_eq!(seen, format!("5 6 440\ntmpfs\nconfigured\n{FIRST}"));
    assert!(refusal(shoal(first, "secret rm app_db.pw")).contains("in use by these services: web"));

    // Stop the shoal node process, then restart the container. The container must still be able to
    // read its secret file.
    let _ = shoal(second, "mesh down").ok();
    let _ = second.shoal(["restart", "-t", "0", &container(second)]).ok();
    assert_eq!(inside(second, "cat /run/secrets/pw"), FIRST);
    second.up(None);
    mesh.all_alive();

    let before = container(second);
    let _ = shoal(first, "secret update app_db.pw -").input(FIRST).ok();
    let plan = shoal(first, "secret update --dry-run app_db.pw -").input(SECOND).ok();
    assert!(plan.contains("would update service web"), "{plan}");
    assert_eq!(container(second), before);
    let _ = shoal(first, "secret update app_db.pw -").input(SECOND).ok();
    assert_eq!(inside(second, "cat /run/secrets/pw"), SECOND);
    let _ = shoal(first, "service rollback web").ok();
    assert_eq!(inside(second, "cat /run/secrets/pw"), FIRST);

    assert_eq!(shoal(second, "secret ls -f label=team=web -f name=app --format {{.Name}}").ok().trim(), "app_db.pw");
    let inspect = format!("inspect {}", container(second));
    for line in ["secret inspect app_db.pw", "secret inspect -o json app_db.pw", "mesh audit", &inspect] {
        let shown = shoal(second, line).ok();
        // The output must contain neither password. `Zmlyc3QtcGFz` is the start of `FIRST` in
        // base64, which catches a leak in encoded form.
        assert!([FIRST, SECOND, "Zmlyc3QtcGFz"].iter().all(|value| !shown.contains(value)), "{shown}");
    }
    mesh.nodes.iter().for_each(assert_not_on_disk);

    let _ = shoal(first, "service update --secret-rm app_db.pw web").ok();
    let _ = shoal(first, "secret rm app_db.pw").ok();
    assert!(refusal(shoal(first, "service rollback web")).contains("no longer exists"));
    let _ = shoal(first, &format!("secret create {IN_STACK} app_key -")).input(FIRST).ok();
    let _ = shoal(first, "service update -d --secret-add app_key web").ok();
    assert_eq!(shoal(first, "stack rm app").ok().trim(), "web\nsecret app_key");
    eventually("the files are gone", PATIENCE, || {
        std::fs::read_dir(second.host.root().join("run/secrets")).ok()?.next().is_none().then_some(())
    });
    let evicted = shoal(first, "mesh evict --yes n2").run().expect_success().stderr;
    assert!(evicted.contains("n2 could read these configs: start.sh."), "{evicted}");
}

#[test]
fn a_backup_and_its_passphrase_restore_secrets_in_a_new_mesh() {
    let old = Mesh::with(&[&[]]);
    let new = Mesh::with(&[&[], &[]]);
    let (old, [first, second]) = (&old.nodes[0], &new.nodes[..]) else { panic!("two nodes") };
    let _ = shoal(old, "secret create pw -").input(FIRST).ok();
    let largest = "0123456789".repeat(100 * 1024);
    assert!(refusal(shoal(old, "config create large -").input(format!("{largest}x"))).contains("larger than"));
    let _ = shoal(old, "config create large -").input(largest).ok();
    let create = "service create -d --name web --constraint node.name==n2 --secret pw --config large";
    let _ = shoal(old, &format!("{create} {FAST} {IMAGE} sleep 1000")).ok();

    let file = old.host.root().join("mesh.backup");
    assert!(refusal(shoal(old, "backup mesh create").arg(&file).input("")).contains("--passphrase-file"));
    let _ = shoal(old, "backup mesh create --passphrase-file -").arg(&file).input("right\n").ok();
    assert_not_on_disk(old);

    assert!(refusal(shoal(first, "backup mesh restore").arg(&file).input("")).contains("--passphrase-file"));
    let restore =
        |passphrase: &str| shoal(first, "backup mesh restore --passphrase-file -").arg(&file).input(passphrase);
    assert!(refusal(restore("wrong")).contains("passphrase is wrong"));
    assert_eq!(shoal(first, "secret ls -q").ok().trim(), "");
    let _ = second.shoal(["load", "-i"]).arg(archive()).ok();
    let _ = restore("right").ok();
    assert_eq!(inside(second, "wc -c </large; cat /run/secrets/pw"), format!("1024000\n{FIRST}"));
}
