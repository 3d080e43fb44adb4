//! Regression tests for edge cases: arguments after the image name, symlinks in volumes, early
//! input, interrupted commands and invalid limits.

use crate::engine::case::{PATIENCE, Place};
use integration::eventually;
use std::fs;
use std::io::Write;
use std::process::Stdio;
use std::time::{Duration, Instant};

#[test]
fn flags_after_the_image_name_are_passed_to_the_container() {
    let place = Place::new("behind");
    assert_eq!(place.ok("run --rm --entrypoint echo BB --init -d --help"), "--init -d --help");
    assert_eq!(place.ok("run --rm BB echo --rm -- -x"), "--rm -- -x");
    let _ = place.ok("create --name box --entrypoint echo BB --name other");
    assert_eq!(place.ok("start -a box"), "--name other");
    let _ = place.ok("run -d --name up BB sleep 1000");
    let _ = place.run("exec up -d").expect_code(127);
    let version = place.cmd("version --format '{{.Client.Os}}'").env("SHOAL_ROOT", "");
    // Without a root, the developer's current context would apply.
    let version = version.env("XDG_CONFIG_HOME", place.host.root()).ok();
    assert_eq!(version.trim(), "linux", "an empty SHOAL_ROOT counts as unset");
}

#[test]
fn volume_subpath_cannot_escape_the_volume() {
    let place = Place::new("subpath");
    let secret = place.host.root().join("secret");
    fs::create_dir(&secret).expect("the scratch folder is writable");
    fs::write(secret.join("file"), "of the host").expect("writable");
    let _ = place.sh("-v vol:/v", "mkdir /v/sub; echo in > /v/sub/file; ln -s / /v/all; ln -s ~ /v/out");
    let part = |name: &str| format!("--mount type=volume,src=vol,dst=/mnt,volume-subpath={name}");
    assert_eq!(place.sh(&part("sub"), "cat /mnt/file"), "in");
    let all = place.sh(&part("all"), "ls /mnt");
    assert!(all.lines().any(|name| name == "sub"), "the volume's own root: {all}");
    place.refused(&format!("run --rm {} BB true", part("absent")), 125, "absent");
    // Start a container that mounts the volume's subdirectory `sub`. Before its next start, a
    // second container replaces `sub` with a symlink to a host path.
    let swap = format!("rm -r /v/sub; ln -s {} /v/sub", secret.display());
    let _ =
        place.ok(&format!("run -d --name box --restart always {} BB sh -c 'cat /mnt/file; sleep 1000'", part("sub")));
    eventually("the file's content is logged", PATIENCE, || (place.ok("logs box") == "in").then_some(()));
    let _ = place.ok(&format!("create --name idle {} BB true", part("sub")));
    let _ = place.ok("start idle");
    let _ = place.sh("-v vol:/v", &swap);
    let _ = place.ok("kill box");
    // Starting the container must fail. The symlink `sub` must be resolved inside the volume and
    // not on the host, and its target does not exist inside the volume.
    place.refused("start box", 1, "sub");
    let logged = place.ok("logs box");
    assert!(!logged.contains("of the host"), "{logged}");
    fs::write(place.host.root().join("mine"), "copied").expect("writable");
    let _ = place.run("cp ~/mine idle:/mnt/mine");
    assert!(!secret.join("mine").exists(), "cp went to the host");
    let _ = place.ok("rm -f -v box idle");
    assert!(integration::scratch::mounts_below(&place.host.root().join("run/containers")).is_empty());
    assert_eq!(place.sh("-v vol:/v", "ls -d /v/all"), "/v/all", "the volume must be intact");
}

#[test]
fn attach_delivers_early_input_and_its_eof_leaves_stdin_open() {
    let place = Place::new("early");
    let _ = place.ok("run -d -i --name box BB sh -c 'while read line; do echo got $line; done; echo end'");
    for word in ["one", "two"] {
        // Start `shoal attach`, write one line to it immediately and close its stdin. That EOF must
        // not close the container's stdin.
        let mut client = place
            .cmd("attach box")
            .command()
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .expect("shoal starts");
        client.stdin.take().expect("piped").write_all(format!("{word}\n").as_bytes()).expect("it reads");
        eventually("it arrives", PATIENCE, || place.ok("logs box").contains(&format!("got {word}")).then_some(()));
        client.kill().expect("the child process exists");
        let _ = client.wait();
    }
    assert_eq!(place.state("box", "Status"), "running");
    // In contrast to `attach`, a foreground `run -i` must close the container's stdin at EOF.
    // Otherwise `cat` would never exit.
    assert_eq!(place.cmd("run --rm -i BB cat").input("through").ok(), "through");
}

#[test]
fn a_commit_that_is_killed_leaves_its_container_running() {
    let place = Place::new("thaw");
    let _ = place.ok("run -d --name box BB sh -c 'dd if=/dev/zero of=/big bs=1M count=400 2>/dev/null; echo made; while :; do echo tick; sleep 0.1; done'");
    eventually("the file is written", Duration::from_secs(60), || place.ok("logs box").contains("made").then_some(()));
    let mut commit = place.cmd("commit box made:1").command().stdout(Stdio::null()).spawn().expect("shoal starts");
    place.await_state("box", "Status", "paused");
    commit.kill().expect("the child process exists");
    let _ = commit.wait();
    place.await_state("box", "Status", "running");
    let before = place.ok("logs box").lines().count();
    eventually("more output is logged", PATIENCE, || (place.ok("logs box").lines().count() > before).then_some(()));
    // `commit` pauses the container while it works and unpauses it afterwards. A container that the
    // user had already paused must stay paused.
    let _ = place.ok("commit box made:2");
    assert_eq!(place.state("box", "Status"), "running");
    let _ = place.ok("pause box");
    let _ = place.ok("commit box made:3");
    assert_eq!(place.state("box", "Status"), "paused");
}

#[test]
fn damaged_or_oversized_record_does_not_block_its_name() {
    let place = Place::new("damaged");
    let labels = |name: &str| place.file(name, &format!("{name}={}\n", "x".repeat(3_000_000)));
    let _ = (labels("a"), labels("b"));
    place.refused("create --name giant --label-file ~/a --label-file ~/b BB true", 125, "larger than");
    let _ = place.ok("network create own");
    let _ = place.ok("run -d --name giant --network own -p 8080:80 -v /anonymous BB sleep 1000");
    let _ = place.ok("stop -t 0 giant");
    let id = place.ok("ps -aq --no-trunc");
    fs::write(place.host.root().join("data/containers").join(&id).join("record.json"), "{")
        .expect("the test has permission");
    let refusal = place.run("network prune -f").expect_failure().stderr;
    assert!(refusal.contains(&format!("shoal rm -f {id}")), "{refusal}");
    let _ = place.ok("system prune -f");
    let _ = place.ok("network inspect own");
    let _ = place.run("rm giant").expect_failure();
    let _ = place.ok("rm -f giant");
    assert!(!place.host.root().join("data/containers").join(&id).exists());
    assert_eq!(place.ok("volume ls -q"), "", "the volume it had made is gone");
    fs::write(place.host.root().join("data/containers/stray"), "").expect("the test has permission");
    assert!(place.ok("network prune -f").contains("own"));
    let _ = place.ok("run -d --name giant -p 8080:80 BB sleep 1000");
}

#[test]
fn a_small_layer_is_unpacked_and_again_after_a_power_failure() {
    let place = Place::new("small-layer");
    let _ = place.ok("run --rm BB true");
    let layers = fs::read_dir(place.host.root().join("data/images/layers")).expect("the store has layers");
    let mut layers = layers.flatten().map(|layer| layer.path());
    let layer = layers.find(|layer| layer.join("fs/bin/busybox").exists()).expect("the small layer is a directory");
    let meta = fs::read(layer.join("meta.json")).expect("the layer has metadata");
    let mut meta: serde_json::Value = serde_json::from_slice(&meta).expect("it is JSON");
    assert!(meta["boot"].is_string(), "the new layer is not synced: {meta}");
    meta["boot"] = "an earlier boot".into();
    fs::write(layer.join("meta.json"), meta.to_string()).expect("the test has permission");
    fs::write(layer.join("fs/bin/busybox"), "").expect("the test has permission");
    assert_eq!(place.ok("run --rm BB echo whole"), "whole");
}

#[test]
fn one_off_containers_share_mount_points_but_not_what_they_write_beside_them() {
    let place = Place::new("mount-points");
    let rootfs = place.host.root().join("rootfs");
    fs::create_dir_all(&rootfs).expect("the test has permission");
    fs::copy("/bin/busybox", rootfs.join("sh")).expect("busybox is installed");
    let _ =
        integration::Cmd::new("tar").arg("-C").arg(&rootfs).arg("-cf").arg(rootfs.with_extension("tar")).arg("sh").ok();
    let _ = place.ok("import ~/rootfs.tar bare");
    let run = |user: &str, script: &str| place.cmd(&format!("run --rm -u {user} -h box bare /sh -c")).arg(script);
    let first = run("7", "echo /* /etc/*; read name </etc/hostname; echo $name").command();
    let seen = integration::Cmd::new("sh").args(["-c", "umask 077; exec \"$@\"", "sh"]).arg(first.get_program());
    let seen = seen.args(first.get_args()).env("SHOAL_ROOT", place.host.root()).ok();
    assert_eq!(seen, "/dev /etc /proc /sh /sys /etc/hostname /etc/hosts /etc/mtab /etc/resolv.conf\nbox\n");
    let _ = run("0", "echo >/etc/mine && echo >/mine && echo other >/etc/hostname").ok();
    assert_eq!(run("7", "echo /* /etc/*; read name </etc/hostname; echo $name").ok(), seen);
    // The runtime could have created the same mount points, so mark the shared directory.
    let shared = place.host.root().join("data/mount-points");
    fs::create_dir_all(shared.join("marker")).expect("the test has permission");
    assert_eq!(run("0", "echo /mark*").ok(), "/marker\n");
    assert!(shared.join("proc").is_dir());
}

#[test]
fn ps_of_many_containers_shows_every_change() {
    let place = Place::new("summaries");
    let ids: Vec<String> = (0..60).map(|at| place.ok(&format!("create --name box{at} BB sleep 1000"))).collect();
    let row = |at: usize| place.ok("ps -a").lines().find(|row| row.starts_with(&ids[at][..12])).map(str::to_owned);
    let shows = |at: usize, text: &str| row(at).is_some_and(|row| row.contains(text));
    assert!(shows(59, "box59"));
    let _ = place.ok("rename box0 new0");
    assert!(shows(0, "new0"));
    let _ = place.ok("start box1");
    assert!(shows(1, "Up "));
    let _ = place.ok("rm box2");
    assert_eq!(row(2), None);
    let _ = (place.ok("start box3"), place.ok("stop -t 0 box3"));
    let record = place.host.root().join("data/containers").join(&ids[4]).join("record.json");
    let edited = fs::read_to_string(&record).expect("a record").replace("1000\"", "2000\"");
    fs::write(&record, edited).expect("the test has permission");
    assert!(shows(3, "Exited (") && shows(4, "sleep 2000"));
}

#[test]
fn one_off_container_whose_files_a_power_failure_emptied_is_gone() {
    let place = Place::new("emptied");
    let data = place.host.root().join("data");
    let id = place.ok("create --rm --name job BB true");
    fs::write(data.join("containers").join(id).join("state.json"), "").expect("the test has permission");
    let _ = place.ok("boot");
    let id = place.ok("create --rm --name job BB true");
    let folder = data.join("containers").join(&id);
    let layers = data.join("images/uses").join(&id);
    for file in [&folder.join("state.json"), &layers, &folder.join("record.json")] {
        fs::write(file, "").expect("the test has permission");
        assert_eq!(place.run("ps -a").stderr, "");
    }
    assert_eq!(place.ok("ps -aq"), "");
    let _ = place.ok("run --rm --name job BB true");
    let _ = place.ok("system prune -f");
    assert!(!folder.exists() && !layers.exists());
}

#[test]
fn running_container_whose_record_is_emptied_keeps_its_resources() {
    let place = Place::new("emptied-running");
    let _ = place.ok("network create own");
    let id = place.ok("run -d --name box --network own -v notes:/notes BB sleep 1000");
    fs::write(place.host.root().join("data/containers").join(&id).join("record.json"), "")
        .expect("the test has permission");
    let _ = (place.ok("system prune -f"), place.ok("volume prune -af"));
    let kept = ["network inspect own", "volume inspect notes"].map(|line| place.run(line).status.success());
    let _ = place.ok("rm -f box");
    assert_eq!(kept, [true, true]);
}

#[test]
fn slow_stop_or_export_does_not_block_other_commands() {
    let place = Place::new("locks");
    let _ = place.ok("run -d --name box BB sh -c 'trap \"echo told\" TERM; echo up; while :; do sleep 0.1; done'");
    let says = |word: &str| {
        eventually(word, PATIENCE, || place.ok("logs box").lines().any(|line| line == word).then_some(()));
    };
    says("up");
    let mut slow = place.cmd("stop -t 100 box").command().stdout(Stdio::null()).spawn().expect("shoal starts");
    says("told");
    let begun = Instant::now();
    let _ = place.ok("rm -f box");
    assert!(begun.elapsed() < integration::scaled(PATIENCE), "rm -f took {:?}", begun.elapsed());
    assert!(slow.wait().expect("the child process exists").success(), "stop must still succeed");
    let _ = place
        .ok("run -d --name box BB sh -c 'dd if=/dev/zero of=/big bs=1M count=8 2>/dev/null; echo made; sleep 1000'");
    says("made");
    let mut export = place.cmd("export box").command().stdout(Stdio::piped()).spawn().expect("shoal starts");
    let mut tar = export.stdout.take().expect("piped");
    let mut head = [0; 512];
    std::io::Read::read_exact(&mut tar, &mut head).expect("it writes");
    let begun = Instant::now();
    let _ = place.ok("stop -t 0 box");
    assert!(begun.elapsed() < integration::scaled(PATIENCE), "stop took {:?}", begun.elapsed());
    let mut rest = Vec::new();
    std::io::Read::read_to_end(&mut tar, &mut rest).expect("the output is readable");
    assert!(export.wait().expect("the child process exists").success() && rest.len() > 4 << 20, "{} bytes", rest.len());
}

#[test]
fn filters_accept_regexes_and_any_name_of_an_image() {
    let place = Place::new("filters");
    let _ = place.ok("create --name web-1 BB true");
    let _ = place.ok("create --name webs BB true");
    let names = |filter: &str| {
        let mut names: Vec<String> = place
            .ok(&format!("ps -a --filter '{filter}' --format '{{{{.Names}}}}'"))
            .lines()
            .map(str::to_owned)
            .collect();
        names.sort();
        names.join(" ")
    };
    for (filter, found) in [
        ("name=^web-[0-9]+$", "web-1"),
        ("name=web.1", "web-1"),
        ("name=^/webs$", "webs"),
        ("name=web", "web-1 webs"),
        ("name=^eb", ""),
        ("ancestor=localhost/bb", "web-1 webs"),
    ] {
        assert_eq!(names(filter), found, "{filter}");
    }
    place.refused("ps -a --filter 'name=['", 1, "name=[");
    let _ = place.ok("tag BB localhost/other:2");
    assert_eq!(names("ancestor=localhost/other:2"), "web-1 webs");
    let _ = place.ok("commit web-1 localhost/child:1");
    let _ = place.ok("create --name child localhost/child:1 true");
    assert_eq!(names("ancestor=localhost/other:2"), "child web-1 webs", "derived images must match too");
    assert_eq!(names("ancestor=localhost/child:1"), "child");
}

#[test]
fn inspect_has_the_fields_needed_to_recreate_a_container() {
    let place = Place::new("anew");
    let _ = place.ok("create --name web BB true");
    let _ = place.ok("create --name box -p 127.0.0.1:8080:80 -p 53/udp -v vol:/v:ro -v ~:/h:rslave --link web:w --health-cmd true BB true");
    assert_eq!(place.ok("inspect -f '{{if .State.Health}}some{{else}}none{{end}}' box"), "none");
    let box_ = place.inspect("box");
    assert_eq!(box_["HostConfig"]["PortBindings"]["80/tcp"][0]["HostPort"], "8080");
    assert_eq!(box_["HostConfig"]["PortBindings"]["80/tcp"][0]["HostIp"], "127.0.0.1");
    assert_eq!(box_["HostConfig"]["PortBindings"]["53/udp"][0]["HostPort"], "");
    let binds = box_["HostConfig"]["Binds"].to_string();
    assert!(binds.contains("vol:/v:ro") && binds.contains(":/h:rslave"), "{binds}");
    assert_eq!(box_["HostConfig"]["Links"][0], "/web:/box/w");
    assert_eq!(box_["Config"]["Healthcheck"]["Test"][1], "true");
    assert!(box_["Mounts"].to_string().contains("\"Propagation\":\"rslave\""));
}

#[test]
fn networks_and_volumes_have_events() {
    let place = Place::new("events");
    let _ = place.ok("network create web");
    let _ = place.ok("run -d --name box BB sleep 1000");
    let _ = place.ok("network connect web box");
    let _ = place.ok("network disconnect web box");
    let _ = place.ok("network rm web");
    let _ = place.ok("volume create data");
    let _ = place.ok("volume rm data");
    let seen = |kind: &str| {
        let all = place.ok("events --since 1h --until 0s --format '{{.Type}} {{.Action}}'");
        let of = all.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' ')).collect::<Vec<_>>();
        of.join(" ")
    };
    assert_eq!(
        seen("network"),
        "create connect connect disconnect destroy",
        "the start connects to the default network"
    );
    assert_eq!(seen("volume"), "create destroy");
}

#[test]
fn images_attaches_and_execs_have_events() {
    let place = Place::new("more-events");
    let _ = place.ok("tag BB localhost/second:1");
    let _ = place.ok("rmi localhost/second:1");
    let _ = place.ok("save -o ~/saved.tar BB");
    let _ = place.cmd("import - localhost/empty:1").input(vec![0; 1024]).ok();
    let _ = place.ok("rmi localhost/empty:1");
    let list = |flags: &str| {
        place.ok(&format!("events --since 1h --until 0s {flags} --format '{{{{.Action}}}}'")).replace('\n', ", ")
    };
    assert_eq!(list("--filter type=image"), "load, tag, untag, save, import, untag, delete");
    let id = place.ok("images -q --no-trunc BB");
    let tagged =
        place.ok("events --since 1h --until 0s --filter event=tag --format '{{.ID}} {{.Actor.Attributes.name}}'");
    assert_eq!(tagged, format!("{id} localhost/second:1"));
    assert_eq!(list("--filter image=localhost/second:1"), "tag");
    let _ = place.ok("run -d --name box BB sleep 1000");
    let _ = place.run("exec box sh -c 'exit 3'").expect_code(3);
    let execs = "exec_create: sh -c exit 3, exec_start: sh -c exit 3, exec_die";
    assert_eq!(list("--filter container=box"), format!("create, start, {execs}"));
    let code = "events --since 1h --until 0s --filter event=exec_die --format '{{.Actor.Attributes.exitCode}}'";
    assert_eq!(place.ok(code), "3");
    // Check that the container's terminal has the caller's size before the container's process
    // starts.
    let program = integration::binaries::shoal();
    let line = format!("stty rows 31 cols 97; {} run --rm --name tty -t localhost/bb:1 stty size", program.display());
    let seen = place.host.cmd("script").args(["-qec", &line, "/dev/null"]).ok();
    assert!(seen.contains("31 97"), "{seen:?}");
    let report = list("--filter container=tty");
    assert!(report.starts_with("create, attach, start") && report.ends_with("die, destroy"), "{report}");
    assert!(!place.run("events --filter type=colour").status.success());
}

#[test]
fn labels_and_the_tag_are_written_beside_each_line() {
    let place = Place::new("attrs");
    let _ = place.ok("run --name marked --label colour=blue --log-opt labels=colour --log-opt tag={{.Name}} BB echo x");
    let id = place.ok("inspect -f '{{.Id}}' marked");
    let log = fs::read_to_string(place.host.root().join("data/containers").join(id).join("container-json.log"));
    assert!(log.expect("logged").contains(r#""attrs":{"colour":"blue","tag":"marked"}"#));
}

#[test]
fn unsupported_options_and_invalid_updates_are_rejected() {
    let place = Place::new("refused");
    place.refused("run --rm -v ~:/o:O BB true", 125, "not supported");
    place.refused("run --rm -v ~:/o:U BB true", 125, "not supported");
    place.refused("run --rm --log-opt tag={{.Colour}} BB true", 125, "tag");
    let _ = place.ok("create --name box BB true");
    for (change, output) in [
        ("", "nothing to update"),
        ("-m 1k", "512k"),
        ("--cpus 1000", "--cpus"),
        ("--cpus 1 --cpu-quota 5000", "cannot be used together"),
    ] {
        place.refused(&format!("update {change} box"), 1, output);
    }
    let _ = place.ok("start -a box");
}

#[test]
fn variables_can_be_unset_and_home_follows_the_exec_user() {
    let place = Place::new("home");
    let _ = place.ok("create --name box BB true");
    let _ = place.ok("commit --change 'ENV FOO=image' box localhost/env:1");
    assert_eq!(place.ok("run --rm -e FOO localhost/env:1 sh -c 'echo [$FOO]'"), "[]");
    assert_eq!(
        place.cmd("run --rm -e FOO localhost/env:1 sh -c 'echo [$FOO]'").env("FOO", "here").ok().trim(),
        "[here]"
    );
    let _ = place.ok("run -d --name set -e HOME=/data BB sleep 1000");
    assert_eq!(place.ok("exec -u user set sh -c 'echo $HOME'"), "/data");
    assert_eq!(place.ok("exec -u user -e HOME=/x set sh -c 'echo $HOME'"), "/x");
    let _ = place.ok("run -d --name unset BB sleep 1000");
    let home = place.ok("exec -u user unset sh -c 'grep ^user: /etc/passwd | cut -d: -f6; echo $HOME'");
    let (known, given) = home.split_once('\n').expect("two lines");
    assert_eq!(known, given);
}

#[test]
fn generated_hosts_file_is_stored_on_disk() {
    let place = Place::new("files");
    let _ = place.ok("run -d --name box BB sleep 1000");
    let _ = place.ok("exec box sh -c 'echo 192.0.2.7 other >> /etc/hosts'");
    let path = place.ok("inspect -f '{{.HostsPath}}' box");
    assert!(path.starts_with(&*place.host.root().join("data").to_string_lossy()), "{path}");
    assert!(fs::read_to_string(path).expect("the path exists").contains("192.0.2.7"));
    assert!(place.ok("run --rm --network container:box BB cat /etc/hosts").contains("192.0.2.7"));
}
