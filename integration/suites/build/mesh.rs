//! Tests builds on a mesh: cached steps of other members, and steps for another processor.

use crate::build::running::Running;
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, archive};
use integration::{Cmd, Host, Scratch, eventually, soon};
use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The start of an ELF header. The word in its padding limits the test's emulator to the program
/// below, so that other programs for arm64 fail on this host as before.
const MAGIC: &[u8; 16] = b"\x7fELF\x02\x01\x01\0\0shoal\0\0";

const TAKES_ARM64: &[&str] = &["--label", "build.platforms=linux/arm64"];

/// Returns a program for arm64 that creates the directory `made` and prints `made`.
fn arm64_program() -> Vec<u8> {
    const ADDRESS: u64 = 0x40_0000;
    const HEADERS: u64 = 120;
    let code: [u32; 12] = [
        0x9280_0c60, // mov x0, #AT_FDCWD
        0x1000_0161, // adr x1, the word after the code
        0xd280_3da2, // mov x2, #0o755
        0xd280_0448, // mov x8, #mkdirat
        0xd400_0001, // svc #0
        0xd280_0020, // mov x0, #1
        0xd280_0082, // mov x2, #4
        0xd280_0808, // mov x8, #write
        0xd400_0001, // svc #0
        0xd280_0000, // mov x0, #0
        0xd280_0ba8, // mov x8, #exit
        0xd400_0001, // svc #0
    ];
    let size = HEADERS + 53;
    let mut file = MAGIC.to_vec();
    file.extend([2u16, 183, 1, 0].into_iter().flat_map(u16::to_le_bytes));
    file.extend([ADDRESS + HEADERS, 64, 0].into_iter().flat_map(u64::to_le_bytes));
    file.extend([0u16, 0, 64, 56, 1, 0, 0, 0].into_iter().flat_map(u16::to_le_bytes));
    file.extend([1 | 5 << 32, 0, ADDRESS, ADDRESS, size, size, 0x1_0000].into_iter().flat_map(u64::to_le_bytes));
    file.extend(code.into_iter().flat_map(u32::to_le_bytes));
    file.extend(b"made\0");
    file
}

/// QEMU as the interpreter of [`arm64_program`], until this is dropped.
struct Emulator(Scratch);

impl Emulator {
    const NAME: &str = "shoal-test-arm64";

    fn register() -> Self {
        let folder = Scratch::new("binfmt");
        let _ = Cmd::new("mount").args(["-t", "binfmt_misc", "none"]).arg(folder.path()).ok();
        let magic: String =
            MAGIC.iter().flat_map(|byte| format!("\\x{byte:02x}").into_bytes()).map(char::from).collect();
        let rule = format!(":{}:M::{magic}::/usr/bin/qemu-aarch64-static:F", Self::NAME);
        let _ = fs::write(folder.join(Self::NAME), "-1");
        fs::write(folder.join("register"), rule).expect("qemu-user-static is installed");
        Self(folder)
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        let _ = fs::write(self.0.join(Self::NAME), "-1");
        let _ = Cmd::new("umount").arg(self.0.path()).run();
    }
}

fn build(node: &Node, context: &Path, flags: &str) -> Cmd {
    let words = ["build", "--progress", "plain", "--network", "none"].into_iter().chain(flags.split(' '));
    node.shoal(words).arg(context).deadline(2 * PATIENCE)
}

fn await_label(mesh: &Mesh) {
    for node in &mesh.nodes {
        eventually("the nodes know each other", PATIENCE, || {
            let nodes = node.json(&["node", "ls"]).to_string();
            (nodes.contains("n1") && nodes.contains("build.platforms")).then_some(())
        });
    }
}

/// Returns a context whose step runs `on_member` on every host but `home`, and then writes `/done`.
/// Its shell is this machine's, so the step needs no emulator whatever its platform.
fn step_context(home: &Node, on_member: &str) -> Scratch {
    let context = Scratch::new("mesh-step");
    fs::copy("/bin/busybox", context.join("sh")).unwrap();
    let write = |script: &str| {
        let text = format!("FROM scratch\nCOPY sh /bin/\nRUN --mount=type=cache,target=/host {script}\n");
        fs::write(context.join("Dockerfile"), text).unwrap();
    };
    write("echo > /host/home");
    let _ = build(home, context.path(), "-o type=cacheonly").env("SHOAL_BUILD_MESH", "off").ok();
    write(&format!("[ -e /host/home ] || {{ {on_member}; }}; echo > /done"));
    context
}

/// Starts the build of a [`step_context`] for arm64.
fn start_step(node: &Node, context: &Scratch) -> Running {
    Running::start(&build(node, context.path(), "--platform linux/arm64 --no-cache").arg("-o").arg(context.join("out")))
}

/// Applies `fault` while the second node runs a step for the first and sends it a cached layer.
/// Both builds must succeed without the member.
fn lose_member(fault: impl FnOnce(&Mesh)) -> Mesh {
    let mesh = Mesh::with(&[&[], TAKES_ARM64]);
    let first = &mesh.nodes[0];
    let second = &mesh.nodes[1];
    let cached = Scratch::new("mesh-layer");
    let step = step_context(first, "while echo begun; do usleep 500000; done");
    let content = vec![7; 4 << 20];
    fs::write(cached.join("Dockerfile"), "FROM scratch\nCOPY big /\n").unwrap();
    fs::write(cached.join("big"), &content).unwrap();
    let _ = build(second, cached.path(), "-t cached").env("SHOAL_BUILD_MESH", "off").ok();
    await_label(&mesh);
    let stepping = start_step(first, &step).until(" begun");
    let slow = ["qdisc", "add", "dev", "eth0", "root", "tbf", "rate", "500kbit", "burst", "64kb", "latency", "100ms"];
    let _ = second.host.cmd("tc").args(slow).ok();
    let temporary = first.host.root().join("data/images/tmp");
    let is_receiving = || Cmd::new("find").arg(&temporary).args(["-maxdepth", "1", "-type", "f", "-size", "+0"]).run();
    // A build does without a member that is slow to answer, so a busy host may need several tries.
    let fetching = eventually("a part of the layer has arrived", 4 * PATIENCE, || {
        let _ = first.shoal(["builder", "prune", "-af", "--filter", "type=regular"]).ok();
        let running = Running::start(&build(first, cached.path(), "--jobs 4").arg("-o").arg(cached.join("out")));
        soon(PATIENCE, || (!is_receiving().stdout.is_empty()).then_some(())).map(|()| running)
    });
    fault(&mesh);
    assert!(stepping.finish().contains("n2 could not run the step") && step.join("out/done").exists());
    assert!(fetching.finish().contains("failed to fetch a layer from n2"));
    assert!(fs::read(cached.join("out/big")).unwrap() == content);
    assert_eq!(fs::read_dir(temporary).unwrap().count(), 0);
    mesh
}

/// Waits until a member has ended the step of a build, and has removed its unfinished layers.
fn await_idle(member: &Node) {
    let is_empty = |folder: &&str| fs::read_dir(member.host.root().join(folder)).into_iter().flatten().count() == 0;
    let folders = ["run/sandboxes", "data/images/tmp", "data/build/active"];
    eventually("the member has cleaned up", 2 * PATIENCE, || folders.iter().all(is_empty).then_some(()));
}

#[test]
fn a_build_goes_on_if_a_member_is_killed_during_a_step_or_transfer() {
    lose_member(|mesh| mesh.nodes[1].kill());
}

#[test]
fn a_build_goes_on_and_the_member_ends_its_step_if_their_link_is_cut() {
    await_idle(&lose_member(|mesh| mesh.lan.cable(2, false)).nodes[1]);
}

#[test]
fn a_build_goes_on_if_the_disk_of_a_member_is_full() {
    let host = Host::new("node");
    let data = host.root().join("data");
    fs::create_dir(&data).unwrap();
    let _ = Cmd::new("mount").args(["-t", "tmpfs", "-o", "size=32m", "tmpfs"]).arg(&data).ok();
    let mesh = Mesh::of(vec![(Host::new("node"), &[]), (host, TAKES_ARM64)]);
    let context = step_context(&mesh.nodes[0], "while :; do cat /bin/sh >> /endless; done");
    await_label(&mesh);
    // A transfer leaves 64 MiB free, so the step starts only on the larger disk.
    for (size, reason) in [("32m", "not enough free disk space"), ("100m", "the disk is nearly full")] {
        let _ = Cmd::new("mount").args(["-o", &format!("remount,size={size}")]).arg(&data).ok();
        let progress = start_step(&mesh.nodes[0], &context).finish();
        assert!(progress.contains("n2 could not run the step") && progress.contains(reason), "{progress}");
        fs::remove_file(context.join("out/done")).unwrap();
        await_idle(&mesh.nodes[1]);
    }
}

/// Returns a member's answer to a step that a build would not send.
fn answer(member: &Node, architecture: &str, layers: usize) -> String {
    let digest = format!("sha256:{}", "0".repeat(64));
    let blob = json!({"mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": digest, "size": 1});
    let run = json!({
        "base": 0, "platform": {"os": "linux", "architecture": architecture}, "argv": ["true"], "env": [], "user": "",
        "working_dir": "/", "mounts": [], "network": "None", "insecure": false, "devices": [],
    });
    let job = json!({
        "run": run, "instruction": "RUN true", "base": vec![json!({"blob": blob, "diff_id": digest}); layers],
        "sources": [], "args": {}, "network": "None", "extra_hosts": [], "ulimits": [], "limits": {},
    });
    member.shoal(["builder", "serve-member"]).input(format!("{}\n", json!({"run": job}))).ok()
}

#[test]
fn members_share_cached_steps_and_take_steps_for_their_processor() {
    let mesh = Mesh::with(&[&[], TAKES_ARM64]);
    let first = &mesh.nodes[0];
    let second = &mesh.nodes[1];
    let context = Scratch::new("mesh-build");
    let _ = second.shoal(["load", "-i"]).arg(archive()).ok();
    await_label(&mesh);

    let text =
        format!("FROM {IMAGE} AS a\nRUN cat /proc/sys/kernel/random/uuid > /id\nFROM scratch\nCOPY --from=a /id /\n");
    fs::write(context.join("Dockerfile"), text).unwrap();
    let built_id = |command: Cmd| {
        let out = Scratch::new("out");
        let _ = command.arg("-o").arg(out.path()).ok();
        fs::read_to_string(out.join("id")).unwrap()
    };
    let id = built_id(build(second, context.path(), "--jobs 1"));
    // A build does without a member that is slow to answer, so a busy host may need several tries.
    let prune = || first.shoal(["builder", "prune", "-af"]).ok();
    eventually("the step comes from the other member", 4 * PATIENCE, || {
        prune();
        (built_id(build(first, context.path(), "--jobs 1")) == id).then_some(())
    });
    prune();
    assert_ne!(built_id(build(first, context.path(), "--jobs 1").env("SHOAL_BUILD_MESH", "off")), id);

    let _emulator = Emulator::register();
    fs::write(context.join("program"), arm64_program()).unwrap();
    fs::set_permissions(context.join("program"), fs::Permissions::from_mode(0o755)).unwrap();
    let text = "FROM scratch\nCOPY program /\nRUN [\"/program\"]\nWORKDIR /made\n\
                RUN --mount=source=program,target=/mounted [\"/mounted\"]\n";
    fs::write(context.join("Dockerfile"), text).unwrap();
    let out = Scratch::new("out");
    eventually("the other member runs both steps", 4 * PATIENCE, || {
        let built = build(first, context.path(), "--platform linux/arm64 --no-cache").arg("-o").arg(out.path()).run();
        let built = built.expect_code(0).stderr;
        println!("{built}");
        (built.matches("running on n2").count() == 2 && !built.contains("could not run")).then_some(())
    });
    assert!(out.join("made/made").is_dir());
    assert!(second.shoal(["builder", "du"]).ok().contains("for another member"));

    assert!(answer(second, "amd64", 1).contains("takes no steps for linux/amd64"));
    assert!(answer(second, "arm64", 1001).contains("cannot run on another member"));

    // Without the member, this host's emulator runs the steps.
    second.kill();
    assert!(answer(second, "arm64", 1).contains("failed to ask the member's node"));
    fs::write(context.join("program"), [arm64_program(), vec![1; 1 << 20]].concat()).unwrap();
    fs::write(first.host.root().join("config.toml"), "version = 1\n[build-cache]\nlimit = \"500KB\"\n").unwrap();
    let _ = build(first, context.path(), "--platform linux/arm64 --no-cache -t app").ok();

    // The image's layers exceed the limit of the cache once the node has removed the image.
    let is_cached = || first.shoal(["builder", "du"]).ok().contains("COPY program");
    assert!(is_cached());
    let curl = first.host.cmd("curl").args(["-sSf", "--noproxy", "*", "-X", "DELETE", "--unix-socket"]);
    let _ = curl.arg(first.host.root().join("run/node.sock")).arg("http://node/v1/images?image=app&node=n1").ok();
    assert!(!is_cached());
}
