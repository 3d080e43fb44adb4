//! Links a small program with xtask as the linker, as the release build of `shoal` is linked.
#![cfg(all(target_arch = "x86_64", target_env = "gnu"))]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const PROGRAM: &str = r#"fn main() { println!("{}", std::panic::catch_unwind(|| panic!()).is_err()); }"#;

/// Compiles `source` in the new folder `name`. Returns that folder and rustc's output.
fn link(name: &str, source: &str, flags: &[&str]) -> (PathBuf, Output) {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    fs::remove_dir_all(&folder).ok();
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("program.rs"), source).unwrap();
    let linked = Command::new("rustc")
        .args(["program.rs", "-Cstrip=symbols", "-Clinker-flavor=gcc", "--print=link-args"])
        .args(flags)
        .arg(concat!("-Clinker=", env!("CARGO_BIN_EXE_xtask")))
        .env("SHOAL_XTASK_LINKS", "1")
        .current_dir(&folder)
        .output()
        .unwrap();
    (folder, linked)
}

#[test]
fn a_static_program_must_not_use_the_name_service() {
    let flags = ["-Ctarget-feature=+crt-static"];
    let (folder, linked) = link("static", PROGRAM, &flags);
    assert_eq!(Command::new(folder.join("program")).output().unwrap().stdout, b"true\n");
    if String::from_utf8_lossy(&linked.stdout).contains("-fuse-ld=lld") {
        for call in [r#"std::net::TcpStream::connect("a:1")"#, "std::env::home_dir()"] {
            let (_, linked) = link("static", &format!("fn main() {{ drop({call}); }}"), &flags);
            assert!(String::from_utf8_lossy(&linked.stderr).contains("a static program calls"), "{call}");
        }
    }
}

#[test]
fn a_stripped_program_is_ordered_and_can_unwind() {
    let (folder, linked) = link("link", PROGRAM, &[]);
    assert!(linked.status.success(), "{}", String::from_utf8_lossy(&linked.stderr));
    assert_eq!(Command::new(folder.join("program")).output().unwrap().stdout, b"true\n");
    // A distribution's rustc may use another linker, which gets no order.
    if String::from_utf8_lossy(&linked.stdout).contains("-fuse-ld=lld") {
        let order = fs::read_to_string(folder.join("program.order")).unwrap();
        assert!(order.lines().any(|symbol| symbol == "main"), "{order}");
    }
}
