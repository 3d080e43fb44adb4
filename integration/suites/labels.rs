//! Tests container confinement with AppArmor and SELinux.
//!
//! These tests are ignored by default. `suites/vm.rs` runs them in a virtual machine, once for each
//! of the two security modules (`cargo xtask vm --lsm MODULE`). The policies are in enforcing mode,
//! so a wrongly labelled process or file causes an access error.

mod apparmor {
    use crate::engine::case::Place;
    use integration::{Cmd, Scratch, binaries};
    use std::fs;

    /// Runs `apparmor_parser` on shoal's default profile: `-r` loads it and `-R` unloads it.
    fn parser(flag: &str) {
        let profile = Cmd::new(binaries::shoal()).args(["generate", "apparmor"]).ok();
        let _ = Cmd::new(binaries::tool("apparmor_parser", "apparmor")).args([flag, "-K"]).input(profile).ok();
    }

    #[test]
    #[ignore = "needs AppArmor: suites/vm.rs runs it in cargo xtask vm --lsm apparmor"]
    fn a_container_is_confined_by_the_profile_and_can_be_stopped_and_entered() {
        let place = Place::new("apparmor");
        // shoal's AppArmor profile is not loaded yet. The first `shoal run` must print a warning
        // that explains how to load it, and the second must not repeat the warning.
        let output = place.run("run --rm --network none BB true").expect_success().stderr;
        assert!(output.contains("shoal generate apparmor | apparmor_parser -r"), "{output}");
        assert_eq!(place.run("run --rm --network none BB true").expect_success().stderr, "");
        parser("-r");
        assert!(place.ok("info").contains("name=apparmor,profile=shoal-default"));
        let own = |flags: &str| place.sh(&format!("--network none {flags}"), "cat /proc/self/attr/current");
        assert_eq!(own("--security-opt no-new-privileges"), "shoal-default (enforce)");
        assert_eq!(own("--privileged --security-opt apparmor=shoal-default"), "shoal-default (enforce)");
        assert_eq!(own("--security-opt apparmor=unconfined"), "unconfined");
        let _ = place.ok("create --name all --privileged BB true");
        assert_eq!(place.inspect("all")["AppArmorProfile"], "unconfined");
        let unknown = "run --rm --network none --security-opt apparmor=nobody BB true";
        let _ = place.refused(unknown, 125, "this host lacks AppArmor with this profile");

        let script = "trap 'echo asked; exit 3' TERM; while :; do sleep 0.1; done";
        let _ = place.cmd("run -d --name one --network none BB sh -c").arg(script).ok();
        assert_eq!(place.ok("exec one cat /proc/self/attr/current"), "shoal-default (enforce)");
        assert_eq!(place.inspect("one")["AppArmorProfile"], "shoal-default");
        // Check that the AppArmor profile lets processes in the same container signal and inspect
        // each other.
        assert_eq!(place.ok("exec one sh -c 'sleep 100 & kill $! && readlink /proc/1/exe'"), "/bin/busybox");
        let _ = place.ok("stop one");
        assert_eq!((place.ok("logs one").as_str(), place.state("one", "ExitCode").as_str()), ("asked", "3"));
        let _ = place.ok("start one");
        let _ = place.ok("kill one");
        place.await_state("one", "ExitCode", "137");
    }

    #[test]
    #[ignore = "needs AppArmor: suites/vm.rs runs it in cargo xtask vm --lsm apparmor"]
    fn profile_alone_blocks_writes_to_kernel_settings() {
        parser("-r");
        let place = Place::new("switches");
        let host = std::process::id();
        // Disable all other protections, so that any denial comes from the AppArmor profile.
        let script = format!(
            "t() {{ \"$@\" 2>/dev/null && echo \"$*\"; }}; w() {{ (: >> $1) 2>/dev/null && echo \"write $1\"; }}
             w /proc/sysrq-trigger; w /proc/sys/kernel/sysrq; w /proc/sys/kernel/core_pattern; w /proc/sys/vm/panic_on_oom
             w /proc/bus/input/devices; t head -c 1 /proc/kcore; t mount -t tmpfs none /home; t kill -WINCH {host}
             t readlink /proc/{host}/exe; w /proc/sys/kernel/shmmax; w /proc/self/oom_score_adj; w /tmp/mine"
        );
        let flags = "--network none --cap-add ALL --pid host --security-opt systempaths=unconfined \
                     --security-opt seccomp=unconfined";
        let may = "write /proc/sys/kernel/shmmax\nwrite /proc/self/oom_score_adj\nwrite /tmp/mine";
        assert_eq!(place.sh(flags, &script), may);
        let free = place.sh(&format!("{flags} --security-opt apparmor=unconfined"), &script);
        for word in ["sysrq-trigger", "core_pattern", "mount -t tmpfs", "kill -WINCH"] {
            assert!(free.contains(word), "{word} must succeed without the profile: {free}");
        }
    }

    #[test]
    #[ignore = "needs AppArmor: suites/vm.rs runs it in cargo xtask vm --lsm apparmor"]
    fn install_loads_and_uninstall_unloads_the_profile() {
        parser("-r");
        parser("-R");
        let loaded = || {
            let list = fs::read_to_string("/sys/kernel/security/apparmor/profiles").expect("AppArmor is on");
            list.contains("shoal-default (enforce)")
        };
        assert!(!loaded());
        let folder = Scratch::new("installed");
        let top = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace");
        for (from, to) in [
            ("xtask/dist/install.sh", "from/install.sh"),
            ("xtask/dist/node.env", "from/etc/node.env"),
            ("xtask/dist/shoal-boot.service", "from/systemd/shoal-boot.service"),
            ("xtask/dist/install.sh", "from/bin/shoal"),
            ("engine/engine/apparmor/shoal-default", "from/share/shoal/apparmor/shoal-default"),
        ] {
            let to = folder.join(to);
            fs::create_dir_all(to.parent().expect("the value is present")).expect("writable");
            let _ = fs::copy(top.join(from), to).expect("copied");
        }
        // The VM's `/etc` is read-only, so mount a writable overlay on it.
        let script = format!(
            "mkdir {0}/u {0}/w && mount -t overlay -o lowerdir=/etc,upperdir={0}/u,workdir={0}/w etc /etc",
            folder.path().display()
        );
        let _ = Cmd::new("sh").args(["-c", &script]).ok();
        let install = |args: &[&str]| {
            let line = Cmd::new("sh").arg(folder.join("from/install.sh")).args(args).env("PREFIX", folder.join("to"));
            let _ = line.env("DESTDIR", "").ok();
        };
        install(&[]);
        assert!(loaded() && fs::exists("/etc/apparmor.d/shoal-default").expect("readable"));
        install(&["--uninstall"]);
        assert!(!loaded() && !fs::exists("/etc/apparmor.d/shoal-default").expect("readable"));
    }
}

mod selinux {
    use crate::engine::case::Place;
    use integration::{Cmd, Scratch, binaries};
    use std::fmt::Write;
    use std::fs;
    use std::path::Path;
    use std::sync::Once;

    /// SELinux's initial security identifiers (SIDs), in the order the kernel expects.
    const INITIAL: &str = "kernel security unlabeled fs file file_labels init any_socket port netif netmsg node igmp_packet \
        icmp_socket tcp_socket sysctl_modprobe sysctl sysctl_fs sysctl_kernel sysctl_net sysctl_net_unix sysctl_vm sysctl_dev kmod \
        policy scmp_packet devnull";

    /// Creates a test host, after loading and enforcing the SELinux policy on first use.
    fn place(what: &str) -> Place {
        static LOADED: Once = Once::new();
        LOADED.call_once(|| {
            let mut text = include_str!("labels/policy.cil").to_owned();
            let categories: Vec<String> = (0..1024).map(|number| format!("c{number}")).collect();
            for category in &categories {
                writeln!(text, "(category {category})").expect("writing to a String succeeds");
            }
            writeln!(text, "(categoryorder ({}))\n(sidorder ({INITIAL}))", categories.join(" "))
                .expect("writing to a String succeeds");
            for sid in INITIAL.split_whitespace() {
                let context = match sid {
                    "kernel" | "init" => "system_r host_t ((s0) (s0 (range c0 c1023)))",
                    _ => "object_r host_file_t ((s0) (s0))",
                };
                writeln!(text, "(sid {sid})\n(sidcontext {sid} (system_u {context}))")
                    .expect("writing to a String succeeds");
            }
            let folder = Scratch::new("policy");
            let source = folder.join("policy.cil");
            let policy = folder.join("policy");
            fs::write(&source, text).expect("writable");
            let compiler =
                Cmd::new(binaries::tool("secilc", "secilc")).args(["-M", "true", "-c", "33", "-f", "/dev/null"]);
            let _ = compiler.arg("-o").arg(&policy).arg(source).ok();
            fs::write("/sys/fs/selinux/load", fs::read(policy).expect("the path was created"))
                .expect("the kernel takes the policy");
            fs::write("/sys/fs/selinux/enforce", "1").expect("it is enforced");
        });
        Place::new(what)
    }

    /// Returns the SELinux label of a file.
    fn label(path: &Path) -> String {
        let text = Cmd::new("getfattr").args(["-h", "--only-values", "-n", "security.selinux"]).arg(path).ok();
        text.trim_end_matches('\0').to_owned()
    }

    #[test]
    #[ignore = "needs SELinux: suites/vm.rs runs it in cargo xtask vm --lsm selinux"]
    fn every_container_has_categories_of_its_own_on_processes_and_files() {
        let place = place("categories");
        assert!(place.ok("info").contains("name=selinux"));
        for name in ["one", "two"] {
            let _ = place.ok(&format!(
                "run -d --name {name} --network none --ipc shareable --security-opt mask=/home BB sleep 1000"
            ));
        }
        let labels = |name: &str| {
            let container = place.inspect(name);
            let text = |key: &str| container[key].as_str().expect("text").to_owned();
            (text("ProcessLabel"), text("MountLabel"))
        };
        let (process, files) = labels("one");
        let (other, _) = labels("two");
        let level =
            process.strip_prefix("system_u:system_r:container_t:s0:c").expect("the default type, with categories");
        assert_eq!(files, format!("system_u:object_r:container_file_t:s0:c{level}"));
        assert_ne!(process, other);
        let current =
            |pid: i32| fs::read_to_string(format!("/proc/{pid}/attr/current")).expect("the process is running");
        assert_eq!(current(place.pid("one")).trim_end_matches('\0'), process);
        assert_eq!(place.ok("exec one cat /proc/self/attr/current").trim_end_matches('\0'), process);
        // Check that SELinux lets the container write to all the usual locations, including its
        // tmpfs mounts.
        let all = "for f in /new /tmp/new /dev/new /dev/shm/new /dev/mqueue/new /etc/hosts; do : >> $f || echo $f; done; ls /home";
        let _ = place.cmd("exec one sh -c").arg(all).run().expect_success();
        let new =
            place.inspect("one")["GraphDriver"]["Data"]["UpperDir"].as_str().map(|upper| Path::new(upper).join("new"));
        assert_eq!(label(&new.expect("the value is present")), files);
        // Check the SELinux labels of containers that are less isolated. A container that joins
        // another's IPC namespace must get that container's label. A container that is privileged
        // or uses a host namespace must get no process label, and its files get the reserved
        // categories `c1022,c1023`.
        let own = |flags: &str| {
            let text = place.sh(&format!("--network none {flags}"), "cat /proc/self/attr/current");
            text.trim_end_matches('\0').to_owned()
        };
        assert_eq!(own("--ipc container:one"), process);
        assert_eq!(own("--security-opt label=disable"), "system_u:system_r:host_t:s0-s0:c0.c1023");
        for (name, flags) in [("first", "--privileged"), ("second", "--pid host"), ("third", "--ipc host")] {
            let _ = place.ok(&format!("create --name {name} {flags} BB true"));
        }
        let apart = "system_u:object_r:container_file_t:s0:c1022,c1023";
        let shown = place.ok("inspect -f '{{.ProcessLabel}}{{.MountLabel}}' first second third");
        assert_eq!(shown, [apart; 3].join("\n"));
        let chosen = "--security-opt label=type:other_t --security-opt label=level:s0:c7,c8";
        assert_eq!(own(chosen), "system_u:system_r:other_t:s0:c7,c8");
        let _ = place.refused(
            "run --network none --security-opt label=type:no_t BB true",
            125,
            "this host lacks SELinux with this label",
        );
        // A container keeps its SELinux MCS categories across a restart. Removing the container
        // frees them for reuse.
        let _ = place.ok("restart -t 0 one");
        assert_eq!(labels("one").0, process);
        let all = place.ok("ps -aq").replace('\n', " ");
        let _ = place.ok(&format!("rm -f {all}"));
        assert_eq!(fs::read_dir(place.host.root().join("data/categories")).expect("the directory exists").count(), 0);
    }

    #[test]
    #[ignore = "needs SELinux: suites/vm.rs runs it in cargo xtask vm --lsm selinux"]
    fn bind_mount_is_inaccessible_until_relabelled() {
        let place = place("binds");
        let folder = place.host.root().join("site");
        fs::create_dir_all(folder.join("below")).expect("writable");
        fs::write(folder.join("below/page"), "page").expect("writable");
        std::os::unix::fs::symlink("/etc", folder.join("below/link")).expect("writable");
        let read = |option: &str| {
            let line = format!("run --rm --network none -v ~/site:/site{option} BB cat /site/below/page");
            place.run(&line).stdout
        };
        assert_eq!(read(""), "");
        assert_eq!(place.ok("run --rm --network none --secret ~/site/below/page BB cat /run/secrets/page"), "page");
        assert!(label(&folder.join("below/page")).contains("host_file_t"), "a secret keeps its label");
        integration::bundle::fill_rootfs(&place.host.root().join("tree"));
        assert!(place.run("create --rootfs ~/tree true").stderr.contains("tree:z"));
        let _ = place.ok("run --rm --network none --rootfs ~/tree:z true");
        assert_eq!(read(":ro,z"), "page");
        assert_eq!(label(&folder.join("below/page")), "system_u:object_r:container_file_t:s0");
        assert_eq!(read(""), "page");
        let _ = place.ok("run -d --name mine --network none -v ~/site:/site:Z BB sleep 1000");
        assert_eq!(place.ok("exec mine cat /site/below/page"), "page");
        assert_eq!(read(""), "", "a private label must block other containers");
        let _ = place.refused("create -v /etc:/x:z BB true", 125, "rely on its label");
        let _ = place.refused("create -v /usr/bin:/x:Z BB true", 125, "rely on its label");
        assert_ne!(label(&folder.join("below/link")), label(Path::new("/etc")));
        // Named volumes get an SELinux label that containers can access, even if the `:z` option is
        // not given.
        let _ = place.ok("run --rm --network none -v vol:/etc BB sh -c 'echo more > /etc/more'");
        assert_eq!(place.ok("run --rm --network none -v vol:/vol BB cat /vol/more"), "more");
        // The first container leaves the volume `late` empty. When a second container mounts it at
        // `/etc`, the image's files must be copied into it and be readable under SELinux.
        let _ = place.ok("run --rm --network none -v late:/late BB true");
        assert!(place.ok("run --rm --network none -v late:/etc BB cat /etc/passwd").contains("root"));
        // shoal must refuse SELinux relabelling (`:z`) of a volume that is a bind mount of a system
        // directory such as `/etc`.
        let _ = place.ok("volume create --opt type=none --opt o=bind --opt device=/etc hosts");
        let _ = place.refused("run --rm --network none -v hosts:/x:z BB true", 125, "rely on its label");
        assert_eq!(place.ok("run --rm --network none --tmpfs /t BB sh -c 'echo t > /t/t; cat /t/t'"), "t");
    }
}
