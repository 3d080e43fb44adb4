//! Tests the builds of `shoal compose`, and `compose watch`.

use crate::api::rig::PATIENCE;
use crate::build::project::Project;
use crate::build::running::Running;
use integration::eventually;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::process::Stdio;

#[test]
fn compose_passes_the_build_section_to_the_builder() {
    let project = Project::new("compose-build", "FROM base\nRUN --network=none false\n");
    project.write(".env", "TOKEN=from-dotenv\nWORD=hello\n");
    project.write("extra/file", "extra\n");
    project.write(
        "web/Own",
        "FROM library AS chosen\nARG WORD\nCOPY --from=extra file /out\n\
         RUN --mount=type=secret,id=key (echo $WORD; cat /library; wc -c < /run/secrets/key; ulimit -n; \
         grep -c 10.1.2.3.db /etc/hosts; df -k /dev/shm | grep -o 3072 | head -1) >> /out\nFROM base\nRUN false\n",
    );
    project.write(
        "compose.yaml",
        r#"
name: shop
services:
  library: {build: {dockerfile_inline: "FROM base\nRUN echo library > /library", network: none}, scale: 0}
  web:
    network_mode: none
    build:
      context: web
      dockerfile: Own
      target: chosen
      args: [WORD]
      additional_contexts: {extra: ./extra, library: "service:library"}
      secrets: [{source: token, target: key}]
      extra_hosts: ["db=10.1.2.3"]
      ulimits: {nofile: 321}
      shm_size: 3m
      labels: {tier: front}
      tags: [app]
      cache_from: [type=gha]
  broken: {build: ., profiles: [broken]}
secrets: {token: {environment: TOKEN}}
"#,
    );
    let built = project.shoal("compose build web").run().expect_success();
    assert!(built.stderr.contains("ignoring a cache"), "{built:?}");
    assert_eq!(project.sh("cat /out"), "extra\nhello\nlibrary\n11\n321\n1\n3072\n");
    assert_eq!(project.shoal("image inspect -f {{.Config.Labels.tier}} shop-web").ok(), "front\n");

    project.write("extra/file", "changed\n");
    assert_eq!(project.shoal("compose run --rm -T web head -1 /out").ok(), "extra\n");
    assert_eq!(project.shoal("compose run --rm -T --build web head -1 /out").ok(), "changed\n");

    let failed = project.shoal("compose up -d broken").run().expect_code(1);
    assert!(failed.stderr.contains("failed to build broken") && failed.stderr.contains("Dockerfile:2"), "{failed:?}");
    assert_eq!(project.shoal("ps -aq").ok(), "");
}

#[test]
fn compose_watch_applies_each_action() {
    let project = Project::new("compose-watch", "FROM base\nCOPY version /\nCOPY src /app\n");
    project.write("version", "1");
    project.write("src/old", "");
    project.write(
        "compose.yaml",
        r#"
name: shop
services:
  web:
    build: .
    network_mode: none
    stop_signal: SIGKILL
    command: [sh, -c, "echo start >> /starts; exec sleep 1000"]
    develop:
      watch:
        - {action: sync, path: src, target: /app, ignore: ["*.log"]}
        - {action: sync+exec, path: hook, target: /hook, exec: {command: [cp, /hook, /hooked]}}
        - {action: sync+restart, path: settings, target: /etc/web/settings}
        - {action: restart, path: trigger}
        - {action: rebuild, path: version}
"#,
    );
    let log = project.host.root().join("watch.log");
    let mut command = project.shoal("compose up --watch").command();
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap());
    let mut watch = command.spawn().unwrap();
    let expect = |script: &str| {
        let exec = project.shoal("exec shop-web-1 sh -c").arg(script);
        let held = integration::soon(PATIENCE, || exec.run().status.success().then_some(()));
        assert!(held.is_some(), "{script}\n{}", fs::read_to_string(&log).unwrap());
    };
    // An editor's save is one event. Two could arrive in two batches and cause two restarts.
    let save = |name: &str, text: &str| {
        project.write("../saved", text);
        fs::rename(project.host.root().join("saved"), project.context.join(name)).unwrap();
    };
    expect("test -f /app/old -a -s /starts");

    project.write("src/debug.log", "");
    project.write("src/new/file", "new");
    fs::remove_file(project.context.join("src/old")).unwrap();
    save("hook", "hook");
    expect("grep -q new /app/new/file && grep -q hook /hooked && test ! -e /app/old -a ! -e /app/debug.log");
    save("settings", "on");
    expect("grep -q on /etc/web/settings && test $(wc -l < /starts) = 2");
    save("trigger", "");
    expect("test $(wc -l < /starts) = 3");
    save("version", "2");
    expect("grep -q 2 /version && test ! -e /hooked");
    eventually("the old image is removed", PATIENCE, || {
        project.shoal("images -q --filter dangling=true").ok().is_empty().then_some(())
    });

    kill(Pid::from_raw(watch.id().cast_signed()), Signal::SIGINT).unwrap();
    assert_eq!(eventually("the watch ends", PATIENCE, || watch.try_wait().unwrap()).code(), Some(130));
    assert_eq!(project.shoal("ps -q").ok(), "");
}

/// Without bake, docker compose 2.40.1 builds `library` first, and `app` gets the new file. shoal
/// does not need `depends_on` for that.
#[test]
fn a_build_waits_for_the_images_that_the_same_command_replaces() {
    let project = Project::new("compose-order", "FROM base\nCOPY f /f\n");
    project.write(
        "compose.yaml",
        r#"
name: shop
x-idle: &idle
  network_mode: none
  stop_signal: SIGKILL
  command: [sleep, "1000"]
  develop: {watch: [{action: rebuild, path: f}]}
services:
  app:
    <<: *idle
    image: app
    depends_on: [mounted]
    build: {dockerfile_inline: "ARG BASE\nFROM $$BASE AS mounted", args: {BASE: mounted}, pull: true}
  mounted:
    <<: *idle
    image: mounted
    depends_on: [copied]
    build: {dockerfile_inline: "FROM base\nRUN --mount=from=copied:latest,dst=/m cp /m/f /f", network: none}
  copied: {<<: *idle, image: copied, build: {dockerfile_inline: "FROM base\nCOPY --from=library /f /f"}}
  library: {<<: *idle, image: library, build: .}
"#,
    );
    for command in ["compose build", "builder bake", "compose up -d --build"] {
        project.write("f", command);
        let _ = project.shoal(command).ok();
        assert_eq!(project.sh("cat /f"), command);
    }
    let watch = Running::start(&project.shoal("compose watch --no-up")).until("Watch enabled");
    project.write("f", "watched");
    let _watch = watch.until("successfully built");
    assert_eq!(project.shoal("exec shop-app-1 cat /f").ok(), "watched");
}

/// docker compose 5.5.1 writes through the image's link too. It leaves the old files of a replaced
/// directory, whereas shoal treats them as deleted.
#[test]
fn sync_keeps_the_links_of_the_image_and_follows_replaced_directories() {
    let project = Project::new(
        "compose-sync",
        "FROM base\nCOPY src /app\nRUN --network=none mkdir /linked && ln -s /linked /app/sub && touch /app/d/own\n",
    );
    for file in ["src/d/old", "next/new", "sub/file"] {
        project.write(file, "");
    }
    let path = |name: &str| project.context.join(name);
    std::os::unix::fs::symlink("d", path("src/link")).unwrap();
    project.write(
        "compose.yaml",
        "name: shop\nservices: {web: {build: ., network_mode: none, command: sleep 1000, \
         develop: {watch: [{action: sync, path: src, target: /app}]}}}",
    );
    let _watch = Running::start(&project.shoal("compose watch")).until("Watch enabled");
    for (one, other) in [("next", "src/d"), ("plain", "src/link")] {
        fs::create_dir_all(path(one)).unwrap();
        renameat2(AT_FDCWD, &path(one), AT_FDCWD, &path(other), RenameFlags::RENAME_EXCHANGE).unwrap();
    }
    fs::rename(path("sub"), path("src/sub")).unwrap();
    let sh = |script: &str| project.shoal("exec shop-web-1 sh -c").arg(script);
    let synced = sh("test -f /app/sub/file -a -f /app/d/new");
    eventually("the files are synced", PATIENCE, || synced.run().status.success().then_some(()));
    assert_eq!(sh("find /app /linked ! -type d | sort").ok(), "/app/d/new\n/app/d/own\n/app/sub\n/linked/file\n");
}
