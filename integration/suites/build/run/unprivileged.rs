//! Tests builds by an ordinary user, and inside a container without privileges.

use super::{assert_says, layers};
use crate::build::project::Project;
use integration::binaries;
use integration::user::User;
use std::fs;
use std::os::unix::fs::PermissionsExt;

/// Steps that change owners, delete and replace files of lower layers, and use mounts.
const STEPS: &str = "FROM base
RUN mkdir -p /d/old && echo one > /d/old/f && chown -R 1000:1000 /d && rm /bin/vi
RUN test $(readlink /proc/self/exe) = /bin/busybox && test $(readlink /bin/sh) = busybox
RUN --mount=type=cache,target=/c/d --mount=source=note,target=/note --mount=type=secret,id=key \\
    rm -r /d/old && mkdir /d/old && cat /note /run/secrets/key > /d/old/new && echo cached > /c/d/f
USER 1000
RUN --mount=type=cache,target=/c/d --mount=type=tmpfs,target=/t cp /c/d/f /t/f && cp /t/f /d/mine
";

fn project(what: &str) -> Project {
    let project = Project::new(what, STEPS);
    project.write("note", "note\n");
    project.write("key", "key\n");
    project.write("../out/.keep", "");
    let _ = project.shoal("save base -o ../out/base.tar").ok();
    project
}

/// Loads the image that [`STEPS`] made elsewhere, and checks its files.
fn check(project: &Project) {
    let _ = project.shoal("load -q -i ../out/app.tar").ok();
    let script = "stat -c '%n %u' /d /d/* /d/old/*; cat /d/old/new /d/mine; ls -d /bin/vi /c /t /note /run/*; true";
    assert_eq!(project.sh(script), "/d 1000\n/d/mine 1000\n/d/old 0\n/d/old/new 0\nnote\nkey\ncached\n");
    assert_eq!(layers(project)[3], "d d/mine");
}

fn script(shoal: &str) -> String {
    format!(
        "{shoal} load -q -i ../out/base.tar && {shoal} build --progress plain --secret id=key,src=key -t app . \
         && {shoal} save app -o ../out/app.tar"
    )
}

#[test]
fn a_user_without_root_builds_with_several_owners() {
    let project = project("run-rootless");
    let user = User::new("build");
    let root = project.host.root();
    let mut shoal = binaries::shoal();
    if !user.can_execute(&shoal) {
        for name in ["shoal", "shoal-full", "shoal-monitor", "shoal-runtime"] {
            fs::copy(binaries::built(name), root.join("out").join(name)).unwrap();
        }
        shoal = root.join("out/shoal");
    }
    fs::set_permissions(root, fs::Permissions::from_mode(0o755)).unwrap();
    user.own(&root.join("out"));
    let home = root.join("out").display().to_string();
    let words = user.words(&["PATH=/usr/sbin:/usr/bin:/bin", &format!("SHOAL_ROOT={home}"), &format!("HOME={home}")]);
    // `/dev/net/tun`, which pasta needs, is root-only on some test machines.
    let tun = "mknod -m 666 ../tun c 10 200 && mount --bind ../tun /dev/net/tun && exec \"$@\"";
    let command = project.host.cmd("unshare").args(["--mount", "--propagation", "slave", "sh", "-c", tun, "sh"]);
    let _ = command.args(words).args(["sh", "-c", &script(&shoal.to_string_lossy())]).folder(&project.context).ok();
    check(&project);
}

#[test]
fn a_build_works_in_a_container_without_privileges() {
    let project = project("run-nested");
    let root = project.host.root().display();
    let shoal = binaries::built("shoal-full");
    let libraries = "-v /lib:/lib:ro -v /lib64:/lib64:ro -v /usr/lib:/usr/lib:ro";
    let files = format!("-v {}:/shoal:ro -v {root}/context:/context:ro -v {root}/out:/out", shoal.display());
    let run = project.shoal(&format!("run --rm --network none {libraries} {files} -w /context base sh -c"));
    assert_says(&run.arg(script("/shoal")).run().expect_success(), "chroot");
    check(&project);
}
