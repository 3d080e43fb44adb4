//! Tests Dockerfiles and contexts that attack the host.

use crate::build::project::Project;
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};

#[test]
fn a_step_cannot_change_the_null_device_of_the_host() {
    let null = fs::metadata("/dev/null").unwrap();
    let mode = null.mode() & 0o777;
    let device = null.dev();
    let text = format!(
        "FROM base\nRUN --mount=type=cache,target=/dev \
         ! chmod {mode:o} /proc/keys && test $(stat -Lc %d /proc/self/fd/0) != {device}\n"
    );
    let _ = Project::new("null", &text).build("--network none").expect_code(0);
}

#[test]
fn exported_files_grant_no_privileges() {
    let project = Project::new("set-uid", "FROM scratch\nCOPY --chmod=6755 Dockerfile /program\n");
    let _ = project.shoal("build -o out .").ok();
    assert_eq!(fs::metadata(project.context.join("out/program")).unwrap().mode() & 0o7777, 0o755);
}

#[test]
fn endless_layers_and_links_to_files_of_the_host_are_refused() {
    let project = Project::new("refused", "FROM base\nRUN truncate -s 1100G /sparse\n");
    let stderr = || project.build("--network none").expect_code(1).stderr.clone();
    assert!(stderr().contains("more than 1 TiB"));

    fs::rename(project.context.join("Dockerfile"), project.host.root().join("private")).unwrap();
    symlink("../private", project.context.join("Dockerfile")).unwrap();
    assert!(stderr().contains("leads out of the context"));
}

#[test]
fn steps_and_images_cannot_control_the_terminal() {
    let project = Project::new("escapes", "FROM base\nRUN echo 'a\x1b]0;title\x07b'\n");
    let progress = project.build("--network none").expect_success().stderr;
    assert!(progress.contains(" ab\n") && !progress.contains('\x1b'), "{progress:?}");
    let history = project.shoal("history --no-trunc app").ok();
    assert!(history.contains("title") && !history.contains('\x1b'), "{history:?}");
}
