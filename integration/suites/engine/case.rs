//! The shared fixture of the engine tests: a host with the test image loaded.
//!
//! With `SHOAL_ENGINE=podman` the tests run against podman, to confirm that they expect standard
//! behaviour.

use integration::image::Builder;
use integration::{Cmd, Host, Outcome, Scratch};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

/// Timeout for a state change on a busy two-core machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(15);

/// The name of the test image. Test command lines abbreviate it as `BB`.
pub(crate) const IMAGE: &str = "localhost/bb:1";

/// Returns the archive of the test image, building it on first use.
pub(crate) fn archive() -> &'static Path {
    static ARCHIVE: OnceLock<(Scratch, PathBuf)> = OnceLock::new();
    let made = || {
        let scratch = Scratch::new("image");
        let mut builder = Builder::busybox(IMAGE);
        // Whiteouts that hide nothing make a layer with so many entries that it is mounted. Each
        // container then has both forms of layer.
        let mut tar = tar::Builder::new(Vec::new());
        for number in 0..2_000 {
            let mut header = tar::Header::new_gnu();
            header.set_size(0);
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            tar.append_data(&mut header, format!(".wh.{number}"), std::io::empty()).expect("a tar in memory");
        }
        builder.layer(&tar.into_inner().expect("a tar in memory"));
        let path = builder.archive_in(scratch.path());
        (scratch, path)
    };
    &ARCHIVE.get_or_init(made).1
}

/// A test host with helpers for running engine commands.
pub(crate) struct Place {
    pub(crate) host: Host,
    /// Set if `SHOAL_ENGINE=podman` selects podman as the engine under test.
    podman: Option<Podman>,
}

impl Place {
    /// Creates a host and loads the test image.
    pub(crate) fn new(what: &str) -> Self {
        Self::on(Host::new(what))
    }

    /// Loads the test image on `host`.
    pub(crate) fn on(host: Host) -> Self {
        let podman = match std::env::var("SHOAL_ENGINE").as_deref() {
            Ok("podman") => Some(Podman::new(&host)),
            Ok("shoal" | "") | Err(_) => None,
            Ok(other) => panic!("SHOAL_ENGINE={other}: shoal or podman"),
        };
        let place = Self { host, podman };
        let _ = place.command(["load", "-q", "-i"]).arg(archive()).ok();
        place
    }

    /// Returns a command that runs the engine under test with `args`.
    fn command<S: AsRef<std::ffi::OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Cmd {
        match &self.podman {
            Some(podman) => podman.command(&self.host).args(args),
            None => self.host.shoal(args),
        }
    }

    /// Builds the command `shoal LINE`. Arguments are split at spaces outside single quotes. `BB`
    /// expands to the test image and `~` to the root directory.
    pub(crate) fn cmd(&self, line: &str) -> Cmd {
        let root = self.host.root().to_string_lossy().into_owned();
        let words = words(line).into_iter().map(|word| match word.as_str() {
            "BB" => IMAGE.to_owned(),
            _ => word.replace('~', &root),
        });
        self.command(words.collect::<Vec<_>>())
    }

    /// Runs `shoal LINE`.
    pub(crate) fn run(&self, line: &str) -> Outcome {
        self.cmd(line).run()
    }

    /// Runs `shoal LINE`, asserts success, and returns stdout without trailing whitespace.
    pub(crate) fn ok(&self, line: &str) -> String {
        self.run(line).expect_success().stdout.trim_end().to_owned()
    }

    /// Runs `shoal run --rm FLAGS BB sh -c SCRIPT` and returns its output.
    pub(crate) fn sh(&self, flags: &str, script: &str) -> String {
        self.cmd(&format!("run --rm {flags} BB sh -c")).arg(script).run().expect_success().stdout.trim_end().to_owned()
    }

    /// Runs `shoal LINE`, which must fail with this code and this text on stderr.
    pub(crate) fn refused(&self, line: &str, code: i32, text: &str) -> Outcome {
        let outcome = self.run(line).expect_code(code);
        assert!(outcome.stderr.contains(text), "{line}: {text:?} is not in stderr: {}", outcome.stderr);
        outcome
    }

    /// Returns the first JSON object printed by `shoal inspect NAME`.
    pub(crate) fn inspect(&self, name: &str) -> Value {
        let text = self.ok(&format!("inspect {name}"));
        serde_json::from_str::<Value>(&text).expect("inspect prints JSON")[0].clone()
    }

    /// Returns a field of the container's `State`, as printed by `inspect`.
    pub(crate) fn state(&self, name: &str, field: &str) -> String {
        self.ok(&format!("inspect -f '{{{{.State.{field}}}}}' {name}"))
    }

    /// Waits until a field of the container's `State` equals `wanted`. The container need not exist
    /// yet.
    pub(crate) fn await_state(&self, name: &str, field: &str, wanted: &str) {
        let query = format!("inspect -f '{{{{.State.{field}}}}}' {name}");
        integration::eventually(&format!("{name}: {field} is {wanted}"), PATIENCE, || {
            (self.cmd(&query).run().stdout.trim() == wanted).then_some(())
        });
    }

    /// Returns the host PID of the container's init process.
    pub(crate) fn pid(&self, name: &str) -> i32 {
        self.state(name, "Pid").parse().expect("a number")
    }

    /// Reads a cgroup file of the container. `v1` is the controller and file name on cgroup v1, and
    /// `v2` is the file name on cgroup v2.
    pub(crate) fn cgroup_value(&self, name: &str, v1: (&str, &str), v2: &str) -> String {
        let text = std::fs::read_to_string(format!("/proc/{}/cgroup", self.pid(name))).expect("a running process");
        for line in text.lines() {
            let mut fields = line.splitn(3, ':').skip(1);
            let controllers = fields.next().unwrap_or_default();
            let path = fields.next().unwrap_or_default();
            let named = controllers.split(',').any(|own| own == v1.0);
            let file = match named {
                true => format!("/sys/fs/cgroup/{}{path}/{}", v1.0, v1.1),
                false => format!("/sys/fs/cgroup{path}/{v2}"),
            };
            if (named || controllers.is_empty())
                && let Ok(value) = std::fs::read_to_string(&file)
            {
                return value.trim().to_owned();
            }
        }
        panic!("neither {v1:?} nor {v2} in {text}");
    }

    /// Writes a file below the root folder and returns its path.
    pub(crate) fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.host.root().join(name);
        std::fs::write(&path, text).expect("the scratch folder is writable");
        path
    }

    /// Writes an executable shell script below the root folder and returns its path.
    pub(crate) fn script(&self, name: &str, commands: &str) -> PathBuf {
        let text = self.file("script", &format!("#!/bin/sh\n{commands}"));
        let path = self.host.root().join(name);
        // A child of another test may have inherited the descriptor that wrote `text`. Executing
        // that file would then fail with ETXTBSY.
        let _ = Cmd::new("install").arg(text).arg(&path).ok();
        path
    }
}

/// Podman on a test host, with private directories. It runs in a mount namespace that hides the
/// cgroup v2 mount, because its runtime rejects hybrid cgroups.
struct Podman {
    holder: std::process::Child,
}

impl Podman {
    fn new(host: &Host) -> Self {
        use std::io::Read;
        let conf = "[containers]\ndefault_ulimits = [\"nofile=1024:1024\", \"nproc=1024:1024\"]\n[engine]\ncgroup_manager = \"cgroupfs\"\nevents_logger = \"file\"\n";
        std::fs::write(host.root().join("containers.conf"), conf).expect("the scratch folder is writable");
        let script = "for m in $(awk '$3 == \"cgroup2\" { print $2 }' /proc/mounts); do umount \"$m\" || exit 1; done; echo; exec sleep 100000";
        let line = host.cmd("unshare").args(["--mount", "--propagation", "slave", "--", "sh", "-c", script]);
        let mut holder = line.command().stdout(std::process::Stdio::piped()).spawn().expect("unshare is installed");
        let mut ready = [0];
        holder.stdout.as_mut().expect("piped").read_exact(&mut ready).expect("the mount namespace is made");
        Self { holder }
    }

    fn command(&self, host: &Host) -> Cmd {
        let place = |name: &str| host.root().join("podman").join(name).to_string_lossy().into_owned();
        let mounts = format!("--mount=/proc/{}/ns/mnt", self.holder.id());
        let mut line = host.cmd("nsenter").args([&mounts, "--"]).arg(integration::binaries::tool("podman", "podman"));
        for (flag, folder) in
            [("--root", "root"), ("--runroot", "run"), ("--tmpdir", "tmp"), ("--network-config-dir", "net")]
        {
            line = line.args([flag, &place(folder)]);
        }
        line.args(["--cgroup-manager", "cgroupfs", "--storage-driver", "overlay"])
            .env("CONTAINERS_CONF", host.root().join("containers.conf"))
            .deadline(Duration::from_secs(120))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Some(podman) = &mut self.podman {
            let _ = podman.command(&self.host).args(["rm", "-f", "-a", "-v", "-t", "0"]).attempt();
            // Kill the process that holds the mount namespace. Dropping the host cleans up the
            // rest.
            let _ = podman.holder.kill();
            let _ = podman.holder.wait();
        }
    }
}

fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quoted = false;
    let mut begun = false;
    for letter in line.chars() {
        match letter {
            '\'' => (quoted, begun) = (!quoted, true),
            ' ' if !quoted => {
                if begun {
                    words.push(std::mem::take(&mut word));
                }
                begun = false;
            }
            _ => {
                word.push(letter);
                begun = true;
            }
        }
    }
    if begun {
        words.push(word);
    }
    words
}
