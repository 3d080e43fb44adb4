//! Tests the unpacked copies of layers that one-off containers mount often.

use crate::engine::case::Place;
use integration::Cmd;
use std::fs;

#[test]
fn an_often_mounted_layer_gets_a_copy_that_lasts_while_it_is_used() {
    let place = Place::new("hot");
    // The tar has no entry for `bin`.
    let script = "mkdir -p $0/fs/bin && cd $0/fs && cp /bin/busybox bin/sh && ln bin/sh bin/stat && \
                  truncate -s 16M big && chown 7:8 big && chmod 4750 big && tar -cf ../big.tar big bin/*";
    let _ = Cmd::new("sh").args(["-c", script]).arg(place.host.root()).ok();
    let _ = place.ok("import ~/big.tar big");
    let files = || place.ok("run --rm big stat -c '%n %a %u %g %Y' /big /bin /bin/sh");
    let before = files();
    let layers = fs::read_dir(place.host.root().join("data/images/layers")).expect("the store exists");
    let Some(index) = layers.flatten().map(|entry| entry.path()).find(|path| path.join("index").exists()) else {
        return eprintln!("NOT RUN: this host cannot mount EROFS from a file");
    };
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("procfs is mounted");
    let (copy, stale) = (index.join(format!("copy-{}", boot.trim())), index.join("copy-of-an-earlier-boot"));
    let counted = || fs::read(index.join("mounts")).map_or(0, |dots| dots.len());
    fs::create_dir(&stale).expect("the test has permission");
    let _ = place.ok("run -dt --name service big sh");
    assert_eq!((files(), counted()), (before.clone(), 1), "a layer that stays mounted costs nothing");
    let _ = place.ok("stop -t 0 service");
    let runs = (2..20).find(|_| {
        assert_eq!(files(), before);
        copy.exists()
    });
    assert!(matches!(runs, Some(9 | 10)), "one mount for each 2 MiB, not {runs:?}");
    assert!(!stale.exists());

    // Mark the copy, to see which containers use it.
    fs::write(copy.join("marker"), "").expect("the test has permission");
    let sees_copy = |flags: &str, form: &str| {
        place.cmd(&format!("run {flags} big sh -c 'echo /mark*'")).env("SHOAL_LAYER_FORM", form).ok() == "/marker\n"
    };
    assert_eq!(
        [sees_copy("--rm", ""), sees_copy("--rm", "index"), sees_copy("--name other", "")],
        [true, false, false]
    );

    let _ = (place.ok("create --rm -t --name once big sh"), place.ok("start once"), place.ok("image gc"));
    assert_eq!(place.ok("exec once stat -c %n /marker"), "/marker");
    let _ = (place.ok("rm -f once"), place.ok("image prune -f"));
    assert!(!copy.exists(), "only containers without --rm remain");
    assert_eq!((files(), counted()), (before, 1));
}
