//! Tests the division of work between the programs `shoal` and `shoal-full`.

use crate::engine::case::{IMAGE, PATIENCE, Place};
use integration::{Cmd, binaries, eventually};
use std::fs;

#[test]
fn each_program_works_alone_or_names_the_missing_one() {
    let place = Place::new("launcher");
    let full = place.host.root().join("shoal-full");
    let shoal = place.host.root().join("shoal");
    let install = |name: &str| Cmd::new("install").arg(binaries::built(name)).arg(&shoal).ok();
    let run = |words: &[&str]| place.host.cmd(&shoal).env("SHOAL_ROOT", place.host.root()).args(words).run();
    let _ = install("shoal");
    let _ = run(&["create", IMAGE, "true"]).expect_success();
    let missing = run(&["images"]).expect_code(125).stderr;
    assert!(missing.contains(&format!("failed to execute {}", full.display())), "{missing}");
    std::os::unix::fs::symlink("shoal", &full).expect("the test has permission");
    assert!(run(&["images"]).expect_code(125).stderr.contains("under another name"));
    let _ = install("shoal-full");
    assert!(run(&["images"]).expect_success().stdout.contains("localhost/bb"));
}

#[test]
fn the_full_program_is_called_shoal_in_help_units_and_process_lists() {
    let place = Place::new("launcher-name");
    assert!(place.ok("run --help").contains("Usage: shoal run"));
    let _ = place.ok("create --name box BB true");
    assert!(place.ok("generate systemd box").contains("/shoal "));
    let mut events = place.cmd("events").command().spawn().expect("shoal starts");
    let process = std::path::PathBuf::from(format!("/proc/{}", events.id()));
    eventually("shoal-full has renamed itself", PATIENCE, || {
        let is_full = fs::read_link(process.join("exe")).ok()?.ends_with("shoal-full");
        (is_full && fs::read_to_string(process.join("comm")).ok()? == "shoal\n").then_some(())
    });
    events.kill().and_then(|()| events.wait()).expect("the process is ours");
}

#[test]
fn a_symlink_in_path_finds_the_full_program_without_proc() {
    let folder = integration::Scratch::new("no-proc");
    std::os::unix::fs::symlink(binaries::shoal(), folder.join("shoal")).expect("the test has permission");
    let script = "mount -t tmpfs none /proc && PATH=$0 shoal --version";
    assert!(Cmd::new("unshare").args(["-m", "sh", "-c", script]).arg(folder.path()).ok().starts_with("shoal"));
}
