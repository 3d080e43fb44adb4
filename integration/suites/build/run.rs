//! Tests RUN and its mounts.

mod faults;
mod unprivileged;

use crate::build::project::Project;
use integration::host::Lan;
use integration::{Cmd, Host, Outcome, eventually};
use std::fs;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);

#[track_caller]
fn assert_says(outcome: &Outcome, text: &str) {
    assert!(outcome.stderr.contains(text), "no {text:?} in:\n{}", outcome.stderr);
}

/// Builds the Dockerfile `text`, expects a failure and looks for `message`.
#[track_caller]
fn refused(project: &Project, text: &str, flags: &str, message: &str) {
    project.write("Dockerfile", text);
    assert_says(&project.build(flags).expect_failure(), message);
}

/// Returns the paths in each layer of the image `app` above the base.
fn layers(project: &Project) -> Vec<String> {
    let folder = project.host.root().join("saved");
    fs::create_dir_all(&folder).unwrap();
    let _ = project.shoal("save app -o").arg(folder.join("app.tar")).ok();
    let _ = Cmd::new("tar").args(["xf", "app.tar"]).folder(&folder).ok();
    let manifest: serde_json::Value = serde_json::from_slice(&fs::read(folder.join("manifest.json")).unwrap()).unwrap();
    let list = |layer: &serde_json::Value| {
        let names = Cmd::new("tar").args(["tf", layer.as_str().unwrap()]).folder(&folder).ok();
        let names = names.lines().map(|name| name.trim_start_matches("./").trim_end_matches('/'));
        names.filter(|name| !name.is_empty()).collect::<Vec<_>>().join(" ")
    };
    manifest[0]["Layers"].as_array().unwrap()[1..].iter().map(list).collect()
}

#[test]
fn mounts_have_their_content_and_leave_no_trace_in_the_layer() {
    let project = Project::new(
        "run-mounts",
        r#"FROM base AS tool
RUN mkdir /made && echo tool > /made/file && ln -s /made /link
FROM base
RUN --mount=target=/src/in --mount=source=note,target=/etc/note --mount=from=tool,source=/link,target=/rw,rw \
    --mount=type=tmpfs,target=/t/u,size=1m --mount=type=secret,id=key,uid=1000,mode=0440 \
    --mount=type=secret,id=key,env=KEY --mount=type=secret,id=absent --mount=type=ssh <<EOF
set -ex
test "$(cat /src/in/note /etc/note /rw/file /run/secrets/key)$KEY" = "note
note
tool
hunter2hunter2"
test "$(stat -c %u:%a /run/secrets/key) $(ls /run/secrets)" = "1000:440 key"
for path in /src/in/new /etc/note /etc/hosts /etc/resolv.conf /run/secrets/key; do touch $path && exit 1; done
head -c 2000000 /dev/zero > /t/u/large && exit 1
rm /rw/file
touch /t/passing && rm /t/passing
EOF
RUN --mount=type=cache,target=/a/b/c --mount=from=tool,source=/made,target=/ro cp /ro/file /a/x
RUN --mount=type=secret,id=key mv /a /z && (echo start; cat /run/secrets/key) > /z/x
"#,
    );
    project.write("note", "note\n");
    fs::write(project.host.root().join("key"), "hunter2").unwrap();
    let built = project.build("--secret id=key,src=../key").expect_success();
    assert_eq!(layers(&project), ["", "a a/x", ".wh.a z z/x"]);
    assert_says(&built, "the step wrote the secret key to /z/x");
    assert_eq!(built.stderr.matches("the step wrote the secret").count(), 1, "{}", built.stderr);

    refused(&project, "FROM base\nRUN --mount=type=secret,id=key,required true", "", "--secret id=key");
    refused(&project, "FROM base\nRUN --mount=type=secret,id=key false", "", "ran without the secret key");
    refused(&project, "FROM base", "--secret id=key,src=absent", "of the secret key does not exist");
    refused(&project, "FROM base\nRUN --mount=type=ssh,required true", "", "--ssh default");
    refused(&project, "FROM base\nRUN --mount=from=base,source=/absent,target=/x true", "", "/absent");
}

#[test]
fn cache_mounts_are_volumes_that_outlive_a_build() {
    let project = Project::new(
        "run-cache",
        "FROM base
RUN --mount=type=cache,id=go,target=/c --mount=type=cache,target=/own,uid=1000,mode=0700 \\
    --mount=type=cache,target=/seeded,from=base,source=/etc,ro \\
    printf x >> /c/count && cp /c/count /count && ! touch /seeded/new && test -s /seeded/passwd \\
    && test $(stat -c %u:%a /own) = 1000:700",
    );
    let _ = project.build("").expect_success();
    let _ = project.build("--no-cache").expect_success();
    assert_eq!(project.sh("cat /count"), "xx");
    assert!(project.shoal("volume ls -q").ok().lines().any(|name| name == "build-cache.go"));
    let _ = project.shoal("volume rm build-cache.go").ok();
}

#[test]
fn steps_that_run_at_once_share_a_cache_mount_as_its_mode_says() {
    // Both steps wait in the shared cache until the other has come, so they overlap.
    let stage = |own: &str, other: &str| {
        format!(
            "FROM base AS {own}
RUN --mount=type=cache,target=/shared --mount=type=cache,target=/private,sharing=private \\
    touch /private/{own} /shared/{own} && until test -e /shared/{other}; do sleep 0.01; done \\
    && test ! -e /private/{other}
RUN --mount=type=cache,target=/locked,sharing=locked \\
    mkdir /locked/busy && sleep 0.2 && rmdir /locked/busy && touch /{own}
"
        )
    };
    let last = "FROM scratch\nCOPY --from=one /one /\nCOPY --from=two /two /";
    let project = Project::new("run-sharing", &[&stage("one", "two"), &stage("two", "one"), last].concat());
    let _ = project.build("--jobs 2").expect_success();
}

#[test]
fn a_step_can_use_an_ssh_key_through_an_agent() {
    let project = Project::new(
        "run-ssh",
        "FROM base
USER 1000
RUN --mount=type=ssh,uid=1000 --mount=from=host,target=/host \\
    LD_LIBRARY_PATH=/host /host/ld-linux* /host/ssh-add -l | grep for-the-build",
    );
    let script = "ssh-keygen -q -t ed25519 -N '' -C for-the-build -f key && mkdir programs && \
                  cp -L /usr/bin/ssh-add $(ldd /usr/bin/ssh-add | grep -o '/[^ ]*') programs";
    let _ = Cmd::new("sh").args(["-c", script]).folder(project.host.root()).ok();
    let _ = project.build("--ssh default=../key --build-context host=../programs").expect_success();
}

#[test]
fn a_step_reaches_other_hosts_unless_its_network_is_none() {
    let lan = Lan::new(23, 1);
    let server = Host::new("run-server");
    let project = Project::new(
        "run-network",
        "FROM base
RUN wget -Y off -qO /page http://server/page && cp /etc/resolv.conf /resolver && ! ip address | grep 10.23.1.
RUN --network=none test $(ls /sys/class/net) = lo && ping -c 1 $(hostname)
RUN --network=host ip address | grep 10.23.1.",
    );
    let address = lan.plug(&server);
    let _ = lan.plug(&project.host);
    fs::write(server.root().join("page"), "served\n").unwrap();
    let _ = server.cmd("busybox").args(["httpd", "-h"]).arg(server.root()).ok();
    let fetch = project.host.cmd("busybox").args(["wget", "-Y", "off", "-qO-", &format!("http://{address}/page")]);
    eventually("the server answers", PATIENCE, || fetch.run().status.success().then_some(()));

    assert_says(&project.build("").expect_failure(), "--allow network.host");
    let _ = project.build(&format!("--add-host server:{address} --allow network.host")).expect_success();
    let resolver = project.shoal("run --rm base cat /etc/resolv.conf").ok();
    assert_eq!(project.sh("cat /page /resolver"), format!("served\n{resolver}"));
}

#[test]
fn limits_and_proxies_reach_a_step_but_not_the_image_or_the_key() {
    let project = Project::new(
        "run-limits",
        "FROM base
RUN (ulimit -n; df -k /dev/shm | awk 'NR == 2 { print $2 }'; nproc; echo $http_proxy $NO_PROXY $FTP_PROXY; \\
    cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes; true) > /seen",
    );
    let flags = "--network none --ulimit nofile=777 --shm-size 2m --resource memory=64m --resource cpuset-cpus=0";
    let build = |proxy: &str| {
        let words = format!("build --progress plain -t app {flags} --build-arg HTTP_PROXY={proxy} .");
        // A step cannot reach a proxy on the host's loopback address.
        let _ = project.shoal(&words).env("NO_PROXY", "inside").env("FTP_PROXY", "http://127.0.0.1:3128").ok();
    };
    build("http://first");
    build("http://second");
    assert_eq!(project.sh("cat /seen"), "777\n2048\n1\nhttp://first inside\n67108864\n");
    assert!(!project.shoal("history --no-trunc app").ok().contains("http://"));
}

#[test]
fn privileges_and_devices_must_be_allowed() {
    let project = Project::new("run-privileges", "");
    refused(&project, "FROM base\nRUN mount -t tmpfs none /tmp", "--network none", "exited with code");
    let text = "FROM base
RUN --security=insecure mount -t tmpfs none /tmp
RUN --device=acme.com/gpu=0 head -c 1 /dev/gpu0";
    refused(&project, text, "--allow device", "--allow security.insecure");
    refused(&project, text, "--allow security.insecure", "--allow device");
    let device =
        r#"{"name": "0", "containerEdits": {"deviceNodes": [{"path": "/dev/gpu0", "hostPath": "/dev/zero"}]}}"#;
    let file = format!(r#"{{"cdiVersion": "0.5.0", "kind": "acme.com/gpu", "devices": [{device}]}}"#);
    project.write("../cdi/acme.json", file);
    let _ = project.build("--network none --allow security.insecure --allow device").expect_success();
}

#[test]
fn a_program_that_cannot_start_is_explained() {
    let project = Project::new("run-start", "");
    refused(&project, "FROM base\nRUN [\"absent\"]", "--network none", "absent");
    refused(&project, "FROM base\nUSER nobody-here\nRUN true", "--network none", "nobody-here");
    project.write("program", b"\x7fELF for no processor");
    let text = "FROM scratch\nCOPY --chmod=755 program /\nRUN [\"/program\"]";
    refused(&project, text, "--network none --platform linux/s390x", "qemu-user-static");
}

#[test]
fn shell_on_failure_has_the_files_and_mounts_of_the_step() {
    let project =
        Project::new("run-shell", "FROM base\nRUN --mount=type=cache,id=c,target=/c echo half > /work && exit 3");
    let line = format!("{} build --network none --shell-on-failure .", integration::binaries::shoal().display());
    let mut script = project.host.cmd("script").args(["-qefc", &line, "../screen"]).folder(&project.context).command();
    let mut child = script.stdin(std::process::Stdio::piped()).stdout(std::process::Stdio::null()).spawn().unwrap();
    let screen = || fs::read_to_string(project.host.root().join("screen")).unwrap_or_default();
    eventually("the shell prompts", PATIENCE, || screen().contains("/ # ").then_some(()));
    std::io::Write::write_all(child.stdin.as_mut().unwrap(), b"test -d /c && tr a-z A-Z < /work; exit\n").unwrap();
    let status = eventually("the build ends", PATIENCE, || child.try_wait().unwrap());
    assert!(!status.success() && screen().contains("HALF") && screen().contains("code 3"), "{}", screen());
    assert!(!screen().contains("hint:"), "{}", screen());
}

#[test]
fn a_step_has_limits_for_processes_and_memory_by_default() {
    let project = Project::new(
        "run-default-limits",
        "FROM base
RUN cd /sys/fs/cgroup; cat pids.max pids/pids.max memory.max memory/memory.limit_in_bytes > /seen; true",
    );
    for (flag, wanted) in [("", "8192"), (" --resource pids=99", "99")] {
        let _ = project.shoal(&format!("build --no-cache --network none{flag} -t app .")).ok();
        let seen = project.sh("cat /seen");
        let (processes, memory) = seen.trim().split_once('\n').expect("two limits");
        assert!(processes == wanted && memory.parse::<u64>().is_ok_and(|bytes| bytes < 1 << 50), "{seen}");
    }
}
