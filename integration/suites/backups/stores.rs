//! Nodes as stores of backups: their choice, their faults, the mesh's key, and restores.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, Disk, Host, Scratch, eventually, soon};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::path::{Path, PathBuf};

fn shoal(node: &Node, line: &str) -> Cmd {
    node.shoal(line.split(' ')).deadline(3 * PATIENCE)
}

/// Runs a command, checks its success, and returns its messages.
fn messages(node: &Node, line: &str, succeeds: bool) -> String {
    let output = shoal(node, line).run();
    assert_eq!(output.status.success(), succeeds, "{line}: {}", output.stderr);
    output.stderr
}

#[track_caller]
fn has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

fn restic(repository: &Path, key: &str) -> Cmd {
    let program = Cmd::new(integration::binaries::clients_folder().join("bin/restic"));
    program.args(["--no-cache", "-r"]).arg(repository).env("RESTIC_PASSWORD", key).deadline(2 * PATIENCE)
}

fn store(node: &Node) -> PathBuf {
    node.host.root().join("data/backup-store")
}

fn in_replica(node: &Node, script: &str) -> Option<String> {
    let id = shoal(node, "ps -q --filter label=shoal.service=db").ok();
    let output = node.shoal(["exec", id.split_whitespace().next()?, "sh", "-c", script]).run();
    output.status.success().then_some(output.stdout)
}

/// Cancels a restore of `data` while it lists the snapshots. A bucket that refuses connections
/// holds it there for ten seconds.
fn cancel_a_restore(node: &Node) {
    let restore = shoal(node, "backup restore data --from mesh --from s3:http://127.0.0.1:1/bucket");
    let restore = restore.env("AWS_ACCESS_KEY_ID", "a").env("AWS_SECRET_ACCESS_KEY", "b");
    let mut command = restore.command().spawn().unwrap();
    eventually("the command has its job, and catches SIGTERM", PATIENCE, || {
        let status = fs::read_to_string(format!("/proc/{}/status", command.id())).ok()?;
        let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"))?;
        let caught = u64::from_str_radix(mask.trim(), 16).ok()?;
        (caught & (1 << (Signal::SIGTERM as i32 - 1)) != 0).then_some(())
    });
    kill(Pid::from_raw(command.id().cast_signed()), Signal::SIGTERM).unwrap();
    let status = eventually("the restore ends", 2 * PATIENCE, || command.try_wait().unwrap());
    assert_eq!(status.code(), Some(130));
}

/// Changes a byte in the middle of the largest pack.
fn damage(repository: &Path) {
    let entries = |folder: PathBuf| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let packs = entries(repository.join("data")).flat_map(entries);
    let pack = packs.max_by_key(|pack| pack.metadata().unwrap().len()).unwrap();
    let mut bytes = fs::read(&pack).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(pack, bytes).unwrap();
}

#[test]
fn a_replica_continues_from_the_backups_on_its_peers() {
    let mesh = Mesh::new();
    let mounts = "--mount type=volume,source=data,target=/data --mount type=volume,source=wal,target=/wal";
    let create = format!("service create --name db {mounts} --stop-grace-period 0s --wait {IMAGE} sleep 10000");
    let _ = shoal(&mesh.nodes[0], &create).ok();
    let fill = "echo row >/data/row; echo log >/wal/log; head -c 300000 /dev/urandom >/data/noise";
    let home = mesh.nodes.iter().find(|node| in_replica(node, fill).is_some()).unwrap();
    let peers: Vec<&Node> = mesh.nodes.iter().filter(|node| node.name != home.name).collect();
    peers.iter().for_each(|peer| peer.load_image());

    has(&messages(peers[0], "backup create data", true), "shoal backup key");
    assert!(!store(home).exists());
    let key = shoal(peers[1], "backup key").ok();
    assert!(!shoal(home, "secret ls").ok().contains("backup"));
    let listed = shoal(home, "backup ls --format {{.Target}}={{.Owner}}={{.Volumes}}").ok();
    for peer in &peers {
        has(&listed, &format!("{}:{}=db.1=data,wal", peer.name, store(peer).display()));
    }
    let out = Scratch::new("restic");
    let _ = restic(&store(peers[0]), key.trim()).args(["restore", "latest", "--target"]).arg(out.path()).ok();
    assert_eq!(fs::read_to_string(out.join("volumes/data/row")).unwrap(), "row\n");

    has(&messages(peers[0], "backup restore data", false), "--replace");
    has(&messages(peers[0], "backup restore data --replace", false), "shoal service scale db=0");

    // The newest copy gives `wal`, and then fails on `data`.
    let newest = listed.lines().last().unwrap();
    damage(&store(peers.iter().find(|peer| newest.starts_with(&peer.name)).unwrap()));
    home.kill();
    mesh.lan.cable(home.plug, false);
    let waits = || shoal(peers[0], "service explain db").run().stdout.contains("--force-new-volume").then_some(());
    eventually("the replica waits for its home", 2 * PATIENCE, waits);
    let stderr = messages(peers[0], "backup restore data", true);
    has(&stderr, "trying another copy");
    has(&stderr, &format!("{}: the node is down", home.name));
    let read = eventually("the replica runs", PATIENCE, || in_replica(peers[0], "cat /data/row /wal/log"));
    assert_eq!(read, "row\nlog\n");
    assert_eq!(shoal(peers[0], "volume ls -q").ok(), "data\nwal\n");
    let stderr = messages(peers[1], "backup verify", false);
    has(&stderr, "damaged");
    assert!(stderr.lines().all(|line| line.matches("failed to verify").count() < 2), "{stderr}");
    has(&stderr, &format!("shoal: failed to verify the backups on {}", home.name));
}

#[test]
fn a_backup_goes_on_without_a_store_that_is_full_or_away() {
    let mesh = Mesh::new();
    let [home, full, other] = &mesh.nodes[..] else { panic!("three nodes") };
    let _ = shoal(home, &format!("run --rm -v data:/data {IMAGE} cp /bin/busybox /data")).ok();
    let disk = Disk::new(&store(full), 16);
    disk.fill();
    // A folder with foreign files would be refused for them.
    let filler = disk.path().join("lost+found/filler");
    fs::rename(disk.path().join("filler"), &filler).unwrap();
    let stderr = messages(other, "backup create n1:data", true);
    has(&stderr, "only 1 of 2 copies: n2: ");
    has(&stderr, "No space");
    let _ = shoal(other, "mesh down").ok();
    has(&messages(home, "backup create data", false), "no node took the backup");
    fs::remove_file(filler).unwrap();
    disk.flush();
    has(&messages(home, "backup create data", true), "only 1 of 2 copies: n3: ");
    for node in ["n2", "n3"] {
        let _ = shoal(home, &format!("node update --label-add shoal.backup-store=false {node}")).ok();
    }
    has(&messages(home, "backup create data", false), "shoal.backup-store");
    cancel_a_restore(full);
    // This would need `--replace` if the cancelled restore had written the volume.
    assert_eq!(shoal(full, "backup restore data").ok(), "n2:data\n");

    drop(disk);
    let _ = shoal(home, "node update --label-add shoal.backup-store=true n2").ok();
    has(&messages(home, "backup create data", false), "backup-store is not mounted");
    assert!(!store(full).join("config").exists());
}

#[test]
fn a_policy_keeps_its_credentials_and_leaves_manual_snapshots_alone() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let folder = Scratch::new("repository");
    let policy = format!("--backup @yearly --backup-keep last=1 --backup-to {}", folder.path().display());
    let mount = "--mount type=volume,source=data,target=/data --stop-grace-period 0s";
    let _ = shoal(node, &format!("service create --name db {mount} {policy} --wait {IMAGE} sleep 10000")).ok();
    let manual = shoal(node, "backup create data").ok();
    let _ = shoal(node, "service update --detach --backup 1s db").ok();
    let mut seen = std::collections::BTreeSet::new();
    eventually("the retention removes a snapshot", PATIENCE, || {
        let list = shoal(node, "backup ls -q data").run().stdout;
        seen.extend(list.lines().map(str::to_owned));
        (!list.is_empty() && seen.len() > list.lines().count()).then_some(())
    });
    has(&shoal(node, "backup ls -q data").ok(), manual.trim());

    // The recovery key is the only secret so far.
    let keyless = shoal(node, "backup mesh create -").input("").run().expect_code(2);
    has(&keyless.stderr, "--passphrase-file");

    fs::write(node.host.root().join("s3"), "AWS_ACCESS_KEY_ID=a").unwrap();
    let _ = shoal(node, &format!("secret create s3 {}/s3", node.host.root().display())).ok();
    let _ = shoal(node, "service update --detach --backup-to s3:http://127.0.0.1:1/b --backup-credentials s3 db").ok();
    has(&messages(node, "secret rm s3", false), "--backup-credentials");
}

#[test]
fn every_key_opens_the_repositories_after_a_partition() {
    let mut mesh = Mesh::with(&[&[]]);
    let folder = Scratch::new("repository");
    let to_folder = format!("backup create n1:data --to {}", folder.path().display());
    let _ = shoal(&mesh.nodes[0], "volume create data").ok();
    has(&messages(&mesh.nodes[0], "backup create data", false), "no other member");
    let _ = shoal(&mesh.nodes[0], &format!("backup create data --local --to {}", folder.path().display())).ok();
    let host = Host::new("node");
    let address = mesh.lan.plug(&host);
    mesh.join(host, address, &[]);
    mesh.all_alive();
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };

    mesh.lan.cable(first.plug, false);
    let keys = [second, first].map(|node| shoal(node, "backup key").ok());
    assert_ne!(keys[0], keys[1]);
    let _ = shoal(first, &to_folder).ok();
    mesh.lan.cable(first.plug, true);
    let has_both = || (shoal(first, "backup key").ok() == keys.concat()).then_some(());
    eventually("the mesh has both keys", 2 * PATIENCE, has_both);
    let _ = shoal(first, &to_folder).ok();
    for key in &keys {
        assert_eq!(restic(folder.path(), key.trim()).args(["list", "snapshots"]).ok().lines().count(), 3);
    }
}

#[test]
fn a_signal_or_the_removal_of_the_policy_cancels_a_backup() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [home, other] = &mesh.nodes[..] else { panic!("two nodes") };
    let flags = "--constraint node.hostname==n1 --mount type=volume,source=data,target=/data --stop-grace-period 0s";
    let hooks = ["--backup-before", ": > /data/prepared; sleep 1000", "--backup-after", "rm /data/prepared"];
    let create = shoal(home, &format!("service create --name db {flags} --backup @yearly --wait")).args(hooks);
    let _ = create.args([IMAGE, "sh", "-c", "echo row > /data/row; exec sleep 10000"]).ok();
    let mark = home.host.root().join("data/volumes/data/_data/prepared");
    let count = |folder: &str| fs::read_dir(store(other).join(folder)).into_iter().flatten().count();
    let is_undone = || !mark.exists() && count("locks") == 0 && count("snapshots") == 0;

    for line in ["backup create n1:data", "backup mesh create --to mesh"] {
        let mut command = shoal(other, line).command().spawn().unwrap();
        eventually("`before` runs", 2 * PATIENCE, || mark.exists().then_some(()));
        kill(Pid::from_raw(command.id().cast_signed()), Signal::SIGTERM).unwrap();
        let status = eventually("the command ends", PATIENCE, || command.try_wait().unwrap());
        if line.starts_with("volume") {
            assert!(is_undone(), "the backup goes on");
            assert_eq!(status.code(), Some(130));
        }
        eventually("the backup is undone", 2 * PATIENCE, || is_undone().then_some(()));
    }

    let _ = shoal(home, "service update --detach --backup 1s db").ok();
    eventually("the scheduled `before` runs", PATIENCE, || mark.exists().then_some(()));
    let _ = shoal(home, "service update --detach --no-backup db").ok();
    eventually("the scheduled backup is undone", PATIENCE, || is_undone().then_some(()));
}

#[test]
fn the_snapshots_of_a_removed_service_can_be_deleted() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [home, other] = &mesh.nodes[..] else { panic!("two nodes") };
    let flags = "--constraint node.hostname==n1 --mount type=volume,source=data,target=/data --stop-grace-period 0s";
    let _ = shoal(home, &format!("service create --name db {flags} --backup @yearly --wait {IMAGE} sleep 10000")).ok();
    let forget = format!("backup rm {}", shoal(home, "backup create data").ok().trim());
    has(&messages(home, &forget, false), "the last backup of db.1");
    let _ = shoal(home, "service rm db").ok();
    has(&messages(home, &forget, true), &format!("n2:{}: deleted 1 snapshot,", store(other).display()));
    assert_eq!(shoal(home, "backup ls -q data").ok(), "");
    let _ = shoal(other, "mesh down").ok();
    has(&messages(home, "backup verify", false), "on the nodes that answer");
    has(&messages(other, "volume ls", true), "only this host's volumes");
}

#[test]
fn a_backup_is_not_shown_after_an_older_one_has_replaced_its_data() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let files = Scratch::new("repository");
    let folder = files.join("repository").display().to_string();
    let flags = format!("--mount type=volume,source=data,target=/data --backup @yearly --backup-to {folder}");
    let _ = shoal(node, &format!("service create --name db {flags} --stop-grace-period 0s --wait {IMAGE} sleep 10000"))
        .ok();
    let await_pending = |expected: bool| {
        let is_shown = || (shoal(node, "volume ls").ok().contains("pending") == expected).then_some(());
        eventually(&format!("the backup is pending: {expected}"), PATIENCE, is_shown);
    };
    let [older, newer] = [(); 2].map(|()| shoal(node, "backup create data").ok());
    await_pending(false);
    let _ = shoal(node, "service scale -d db=0").ok();
    eventually("the replica has stopped", PATIENCE, || shoal(node, "ps -q").ok().is_empty().then_some(()));
    for (snapshot, is_pending) in [(older, true), (newer, false)] {
        let _ = shoal(node, &format!("backup restore data --replace --snapshot {}", snapshot.trim())).ok();
        await_pending(is_pending);
    }
    let _ = shoal(node, "volume create other").ok();
    let _ = shoal(node, &format!("backup create other --to {folder}")).ok();
    let _ = shoal(node, &format!("backup restore other --as data --replace --from {folder}")).ok();
    await_pending(true);
}

#[test]
fn restores_on_a_home_that_is_cut_off_do_not_undo_an_adoption() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [home, heir] = &mesh.nodes[..] else { panic!("two nodes") };
    let files = Scratch::new("repository");
    let folder = files.join("repository").display().to_string();
    let flags = format!("--mount src=data,dst=/data --backup @yearly --backup-to {folder} --stop-grace-period 0s");
    let create = format!("service create --name db {flags} --constraint node.name==n1 --wait {IMAGE} sleep 10000");
    let _ = shoal(home, &create).ok();
    in_replica(home, "echo row >/data/row").unwrap();
    let _ = shoal(home, "backup create data").ok();
    let _ = shoal(home, "service update -d --replicas 0 --constraint-rm node.name==n1 db").ok();
    eventually("the replica has stopped", PATIENCE, || shoal(home, "ps -q").ok().is_empty().then_some(()));
    let _ = shoal(home, "volume copy n1:data n2:data").ok();

    mesh.lan.cable(home.plug, false);
    let succeeds = |node, line: &str| shoal(node, line).run().status.success().then_some(());
    eventually("the copy is adopted", 2 * PATIENCE, || succeeds(heir, "volume adopt n2:data"));
    for _ in 0..2 {
        let _ = shoal(home, &format!("backup restore data --replace --from {folder}")).ok();
    }
    for node in [home, heir] {
        let _ = shoal(node, &format!("config create from-{} -", node.name)).input("written last").ok();
    }
    mesh.lan.cable(home.plug, true);
    for (node, line) in [(home, "config inspect from-n2"), (heir, "config inspect from-n1")] {
        eventually("the node has the rows of the other", 2 * PATIENCE, || succeeds(node, line));
    }
    let _ = shoal(heir, "service scale db=1").ok();
    assert_eq!(in_replica(heir, "cat /data/row").as_deref(), Some("row\n"));
}

#[test]
fn a_last_member_keeps_the_last_backup_and_leaves_only_with_a_saved_key() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let files = Scratch::new("repository");
    let folder = files.join("repository").display().to_string();
    let flags = format!("--mount type=volume,source=data,target=/data --backup @yearly --backup-to {folder}");
    let _ = shoal(node, &format!("service create --name db {flags} --stop-grace-period 0s --wait {IMAGE} sleep 10000"))
        .ok();
    let last = shoal(node, "backup create data").ok();
    let full_disk = fs::File::create("/dev/full").unwrap();
    assert!(!shoal(node, "backup key").command().stdout(full_disk).output().unwrap().status.success());
    for flag in ["--dry-run", "--yes"] {
        has(&messages(node, &format!("mesh leave {flag}"), false), "shoal backup key");
    }
    fs::write(files.join("key"), shoal(node, "backup key").ok()).unwrap();

    node.terminate();
    let key = files.join("key").display().to_string();
    let forget = format!("backup rm --local --from {folder} --key-file {key} {}", last.trim());
    has(&messages(node, &forget, false), "the last backup of db.1");
    node.up(None);
    let left = messages(node, "mesh leave --yes", true);
    has(&left, "your copy of the recovery key");
    has(&left, "loses all its state (services: 1)");
    has(&messages(node, &forget, true), "1 deleted");
    has(&messages(node, "backup key", true), "this is its own key");
}

#[test]
fn a_store_on_a_disk_of_its_own_serves_the_next_mesh() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [home, other] = &mesh.nodes[..] else { panic!("two nodes") };
    fs::create_dir(store(other)).unwrap();
    let _ = other.host.cmd("mount").arg("--bind").args([store(other), store(other)]).ok();
    let _ = shoal(home, &format!("run --rm -v data:/data {IMAGE} cp /bin/busybox /data")).ok();
    let _ = shoal(home, "backup create data").ok();
    other.terminate();
    let _ = shoal(other, "mesh leave --yes").ok();
    assert!(store(other).join("backup-store.old-1/config").exists());

    has(&messages(home, "mesh evict --yes n2", true), "its store of backups");
    other.up(Some(&home.token("member")));
    mesh.all_alive();
    let _ = shoal(home, "backup create data").ok();
    assert!(store(other).join("config").exists());

    has(&messages(home, "mesh evict --compromised --yes n2", true), "n2 is not asked");
    let doctor = || shoal(home, "mesh doctor").run().stdout;
    assert!(soon(PATIENCE, || doctor().contains("n2 is not asked").then_some(())).is_some(), "{}", doctor());
}

/// Returns three nodes. Only the store of n2 has a backup of the volume `data` of n1.
fn mesh_with_one_copy() -> Mesh {
    let mut mesh = Mesh::with(&[&[], &[]]);
    let _ = shoal(&mesh.nodes[0], &format!("run --rm -v data:/data {IMAGE} cp /bin/busybox /data")).ok();
    let _ = shoal(&mesh.nodes[0], "backup create data").ok();
    let host = Host::new("node");
    let address = mesh.lan.plug(&host);
    mesh.join(host, address, &[]);
    mesh.all_alive();
    mesh
}

#[test]
fn a_store_that_leaves_hands_its_snapshots_over() {
    let mesh = mesh_with_one_copy();
    let output = messages(&mesh.nodes[1], "mesh leave --yes", true);
    has(&shoal(&mesh.nodes[0], "backup ls --format {{.Target}}").run().stdout, "n3:");
    has(&output, "are copied to other stores");
    let _ = shoal(&mesh.nodes[0], "backup restore data --replace").ok();
    assert!(mesh.nodes[0].host.root().join("data/volumes/data/_data/busybox").exists());
}

#[test]
fn a_drained_store_copies_its_snapshots() {
    let mesh = mesh_with_one_copy();
    let _ = shoal(&mesh.nodes[0], "node drain n2").ok();
    let stores = || shoal(&mesh.nodes[0], "backup ls --format {{.Target}}").run().stdout;
    let copied = soon(2 * PATIENCE, || stores().contains("n3:").then_some(()));
    assert!(copied.is_some(), "n2 is drained, but n3 has no copy; the snapshot is only in: {}", stores());

    // The retention of n3 would remove the copy too. A leave is the last chance to bring it back.
    let _ = soon(PATIENCE, || mesh.nodes[1].host.root().join("data/backup-handover.json").exists().then_some(()));
    let copies = || fs::read_dir(store(&mesh.nodes[2]).join("snapshots")).unwrap().map(|it| it.unwrap().path());
    copies().for_each(|path| fs::remove_file(path).unwrap());
    let _ = shoal(&mesh.nodes[1], "mesh leave --yes").ok();
    assert_eq!(copies().next(), None, "n2 has copied the snapshot again");
}
