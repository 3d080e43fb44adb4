//! Tests the release tarball and the Debian package: builds, installs and removes each.

use integration::{Cmd, Scratch, binaries};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout for `cargo xtask dist`, which may first have to compile on a busy two-core machine.
const PATIENCE: Duration = Duration::from_secs(300);

fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("integration/ lies in the workspace").to_owned()
}

fn files(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).expect("readable").flatten() {
        if entry.path().is_dir() {
            files(&entry.path(), found);
        } else {
            found.push(entry.path());
        }
    }
}

#[test]
fn the_tarball_and_the_debian_package_install_and_uninstall() {
    let scratch = Scratch::new("dist");
    let out = scratch.join("out");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let _ = Cmd::new(cargo)
        .args(["xtask", "dist", "--fast"])
        .folder(&top())
        .env("SHOAL_BIN_DIR", binaries::folder())
        .env("SHOAL_DIST_DIR", &out)
        .deadline(PATIENCE)
        .ok();
    let _ = Cmd::new("sh")
        .args(["-c", "sha256sum -c *.sha256 && tar -xzf *.tar.gz --one-top-level=unpacked --strip-components=1"])
        .folder(&out)
        .ok();
    check_tarball(&out, &scratch.join("tarball"));
    check_package(&out, &scratch.join("package"));
}

/// Installs the package under `root`, which has its own dpkg database, then removes and purges it.
fn check_package(out: &Path, root: &Path) {
    let architecture = Cmd::new("dpkg").arg("--print-architecture").ok();
    let deb = format!("shoal_{}_{}.deb", env!("CARGO_PKG_VERSION"), architecture.trim());
    let depends = Cmd::new("dpkg-deb").args(["--field", deb.as_str(), "Depends"]).folder(out).ok();
    assert!(depends.contains("libc6 (>= "), "{depends}");

    fs::create_dir_all(root.join("var/lib/dpkg")).expect("writable");
    let dpkg = |action: &str, package: &str| {
        let flags = ["--log=/dev/null", "--force-depends,script-chrootless,unsafe-io"];
        Cmd::new("dpkg").arg("--root").arg(root).args(flags).args([action, package]).folder(out).ok()
    };
    let _ = dpkg("--install", &deb);
    let _ = Cmd::new(root.join("usr/bin/shoal")).arg("--version").ok();
    let unit = fs::read_to_string(root.join("usr/lib/systemd/system/shoal-node.service")).expect("installed");
    assert!(unit.contains("ExecStart=/usr/bin/shoal mesh up"), "{unit}");

    let _ = dpkg("--remove", "shoal");
    assert!(!root.join("usr").exists(), "removing the package deletes the programs");
    assert!(root.join("etc/shoal/node.env").exists(), "removing the package keeps the configuration");
    let _ = dpkg("--purge", "shoal");
    assert!(!root.join("etc/shoal").exists(), "purging the package deletes the configuration");
}

/// Installs the unpacked tarball under `root`. Uninstalling must leave only the configuration.
fn check_tarball(out: &Path, root: &Path) {
    let install = |args: &[&str]| {
        Cmd::new(out.join("unpacked/install.sh")).args(args).env("DESTDIR", root).env("PREFIX", "/opt/shoal").run()
    };
    let _ = install(&[]).expect_success();
    let prefix = root.join("opt/shoal");
    for program in
        ["shoal", "shoal-full", "shoal-runtime", "shoal-monitor", "shoal-edge", "shoal-tunnel", "shoal-backup"]
    {
        let mode = fs::metadata(prefix.join("bin").join(program)).expect("installed").permissions().mode();
        assert_eq!(mode & 0o777, 0o755, "{program}");
    }
    let version = Cmd::new(prefix.join("bin/shoal")).arg("--version").ok();
    assert!(version.starts_with("shoal "), "{version}");
    let _ = Cmd::new(prefix.join("bin/shoal-runtime")).arg("--version").ok();
    for file in [
        "share/man/man1/shoal.1",
        "share/man/man1/shoal-mesh-up.1",
        "share/man/man8/shoal-runtime.8",
        "share/bash-completion/completions/shoal-runtime",
        "share/zsh/site-functions/_shoal-runtime",
        "share/fish/vendor_completions.d/shoal-runtime.fish",
        "share/bash-completion/completions/shoal",
        "share/zsh/site-functions/_shoal",
        "share/fish/vendor_completions.d/shoal.fish",
        "share/shoal/apparmor/shoal",
        "share/doc/shoal/README.md",
        "share/doc/shoal/docs/tutorials/first-container.md",
    ] {
        assert!(fs::metadata(prefix.join(file)).is_ok_and(|file| file.len() > 100), "{file}");
    }
    for program in ["shoal", "shoal-runtime"] {
        let completion = prefix.join("share/bash-completion/completions").join(program);
        let _ = Cmd::new("bash").arg("-n").arg(&completion).ok();
    }
    let unit = fs::read_to_string(prefix.join("lib/systemd/system/shoal-node.service")).expect("installed");
    assert!(unit.contains("ExecStart=/opt/shoal/bin/shoal mesh up"), "{unit}");

    // Reinstalling must not overwrite a config file that the administrator has edited.
    let config = root.join("etc/shoal/node.env");
    fs::write(&config, "MESH_UP=--name here\n").expect("writable");
    let _ = install(&[]).expect_success();
    assert_eq!(fs::read_to_string(&config).expect("kept"), "MESH_UP=--name here\n");

    let _ = install(&["--uninstall"]).expect_success();
    let mut left = Vec::new();
    files(root, &mut left);
    assert_eq!(left, [config]);
    let again = install(&["--uninstall"]).expect_failure();
    assert!(again.stderr.contains("nothing is installed"), "{}", again.stderr);
}

/// glibc's name service loads the host's modules, which work only with the host's version of glibc.
#[test]
fn three_programs_are_static_and_do_not_use_the_name_service() {
    for name in ["shoal", "shoal-runtime", "shoal-monitor"] {
        let program = binaries::built(name);
        let headers = Cmd::new("readelf").arg("--program-headers").arg(&program).ok();
        assert!(!headers.contains("INTERP"), "{name} is dynamic; build it through .cargo/rustc-wrapper");
        let symbols = Cmd::new("nm").args(["--no-sort", "--just-symbols"]).arg(&program).ok();
        if symbols.is_empty() {
            testkit::skip("symbols");
        }
        let lookup = symbols.lines().find(|symbol| *symbol == "getaddrinfo" || symbol.starts_with("__nss_lookup"));
        assert_eq!(lookup, None, "{name} must use engine::host::nss, or leave the command to shoal-full");
    }
}
