//! Damages each form of a layer and expects `image verify` to name the damage.

use super::{archive, load, sh, shoal};
use integration::Scratch;

/// Scripts that damage the files of a layer, each with the expected report.
const DAMAGES: &[(&str, &str)] = &[
    ("touch -r fs/d/file time; echo evil > fs/d/file; touch -r time fs/d/file", "/d/file was changed"),
    ("chmod u+s fs/d/file", "/d/file was changed"),
    ("chown 7 fs/d", "/d was changed"),
    ("setfattr -n user.x -v y fs/d/file", "/d/file was changed"),
    ("rm fs/d/file", "/d/file was removed"),
    ("touch fs/extra", "/extra was added"),
    ("mknod fs/hidden c 0 0", "/.wh.hidden was added"),
];

/// Claims in the metadata that the layer has no files of its own, and adds one.
const CONCEALED: (&str, &str) = (
    r#"touch fs/extra; python3 -c "import json
meta = json.load(open('meta.json'))
meta.setdefault('below', {})['needs'] = 'x'
json.dump(meta, open('meta.json', 'w'))""#,
    "/extra was added",
);

fn base(scratch: &Scratch) -> Vec<u8> {
    archive(scratch, "base", "mkdir -m 700 d; echo good > d/file", "d d/file")
}

/// Mounts the image once, so that its layers exist in `form`.
fn make_layers(scratch: &Scratch, form: &str) {
    let path = scratch.join("mounted").display().to_string();
    shoal(scratch, &["image", "mount", "layers:1", &path]).env("SHOAL_LAYER_FORM", form).ok();
    shoal(scratch, &["image", "unmount", &path]).ok();
}

/// Applies each damage to the only layer with `suffix`, and restores the layer afterwards.
fn expect_reports(scratch: &Scratch, suffix: &str, damages: &[(&str, &str)]) {
    let layer = format!("root/data/images/layers/*.{suffix}");
    sh(scratch.path(), &format!("cp -a {layer} intact"));
    for (damage, report) in damages {
        let intact = shoal(scratch, &["image", "verify"]).run().expect_success();
        assert_eq!(intact.stderr, "", "every layer is verified");
        sh(scratch.path(), &format!("cd {layer}; {damage}"));
        let found = shoal(scratch, &["image", "verify"]).run().expect_failure();
        assert!(found.stdout.contains(report) && found.stdout.ends_with(" 1 problems\n"), "{damage}: {found:?}");
        sh(scratch.path(), &format!("rm -r {layer}/*; cp -a intact/* {layer}"));
    }
}

#[test]
fn damage_to_an_unpacked_layer_is_found() {
    let scratch = Scratch::new("verify-directory");
    load(&scratch, &[base(&scratch)]);
    make_layers(&scratch, "directory");
    expect_reports(&scratch, "d", &[DAMAGES, &[CONCEALED]].concat());
}

#[test]
fn damage_to_merged_layers_is_found() {
    let scratch = Scratch::new("verify-merged");
    // This tar has no entry for `d`, so the mode of `d` must come from the base layer.
    let top = archive(&scratch, "top", "mkdir d; echo top > d/top", "d/top");
    load(&scratch, &[base(&scratch), top]);
    make_layers(&scratch, "directory");
    expect_reports(&scratch, "c", &[DAMAGES, &[CONCEALED]].concat());
}

#[test]
fn damage_to_an_indexed_layer_is_found() {
    let scratch = Scratch::new("verify-index");
    load(&scratch, &[base(&scratch)]);
    // The store makes no index for a layer that is unpacked already.
    sh(scratch.path(), "rm -rf root/data/images/layers/*");
    make_layers(&scratch, "index");
    let damages = [
        ("sed -i s/good/evil/ tar", "its tar has another digest"),
        ("sed -i s/file/evil/ index", "its index does not match"),
        ("rm index", "is damaged"),
    ];
    expect_reports(&scratch, "i", &damages);
}

#[test]
fn damage_to_a_built_layer_is_found() {
    let scratch = Scratch::new("verify-tree");
    base(&scratch);
    sh(&scratch.join("base"), r"printf 'FROM scratch\nCOPY d /d\n' > Dockerfile");
    shoal(&scratch, &["build", "-t", "layers:1"]).arg(scratch.join("base")).ok();
    let damages: Vec<_> = DAMAGES.iter().map(|(damage, _)| (*damage, "were changed")).collect();
    expect_reports(&scratch, "t", &damages);
}

#[test]
fn damage_to_the_build_cache_is_found() {
    let scratch = Scratch::new("verify-cache");
    base(&scratch);
    let dockerfile = r"printf 'FROM scratch AS a\nCOPY d /d\nFROM scratch\nCOPY --from=a /d /e\n' > Dockerfile";
    sh(&scratch.join("base"), dockerfile);
    shoal(&scratch, &["build", "-t", "layers:1"]).arg(scratch.join("base")).ok();
    shoal(&scratch, &["image", "verify"]).ok();
    sh(scratch.path(), "chmod 777 root/data/images/layers/*.t/fs/d");
    let found = shoal(&scratch, &["image", "verify"]).run().expect_failure();
    assert!(found.stdout.contains("were changed"), "{found:?}");
}

#[test]
fn a_layer_that_cannot_be_compared_is_a_problem() {
    let scratch = Scratch::new("verify-unknown");
    load(&scratch, &[base(&scratch)]);
    make_layers(&scratch, "directory");
    sh(scratch.path(), "mount -t tmpfs -o ro none root/data/images/tmp");
    let found = shoal(&scratch, &["image", "verify"]).run();
    sh(scratch.path(), "umount root/data/images/tmp");
    assert!(!found.status.success() && found.stdout.contains("was not verified"), "{found:?}");
}
