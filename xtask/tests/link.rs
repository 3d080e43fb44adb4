//! Links a small program with xtask as the linker, as the release build of `shoal` is linked.
#![cfg(all(target_arch = "x86_64", target_env = "gnu"))]

use std::fs;
use std::path::Path;
use std::process::Command;

const PROGRAM: &str = r#"fn main() { println!("{}", std::panic::catch_unwind(|| panic!()).is_err()); }"#;

#[test]
fn a_stripped_program_is_ordered_and_can_unwind() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("link");
    fs::remove_dir_all(&folder).ok();
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("program.rs"), PROGRAM).unwrap();
    let linked = Command::new("rustc")
        .args(["program.rs", "-Cstrip=symbols", "-Clinker-flavor=gcc", "--print=link-args"])
        .arg(concat!("-Clinker=", env!("CARGO_BIN_EXE_xtask")))
        .env("SHOAL_XTASK_LINKS", "1")
        .current_dir(&folder)
        .output()
        .unwrap();
    assert!(linked.status.success(), "{}", String::from_utf8_lossy(&linked.stderr));
    assert_eq!(Command::new(folder.join("program")).output().unwrap().stdout, b"true\n");
    // A distribution's rustc may use another linker, which gets no order.
    if String::from_utf8_lossy(&linked.stdout).contains("-fuse-ld=lld") {
        let order = fs::read_to_string(folder.join("program.order")).unwrap();
        assert!(order.lines().any(|symbol| symbol == "main"), "{order}");
    }
}
