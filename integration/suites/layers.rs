//! Tests mounted and unpacked layers on a real kernel, comparing them with the results of GNU tar
//! and umoci.

mod hostile;
mod odd;
mod verify;

use integration::{Cmd, Scratch, image::Builder};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

/// Returns the metadata and checksum of every path in a tree. Omits the sizes and link counts of
/// directories, which overlayfs does not preserve.
fn listing(root: &Path) -> BTreeMap<String, String> {
    let script = r#"
        cd "$1"
        find . -printf '%P|%y %m %U %G %n %T@ %l|%s\n' | awk -F'|' '{ split($2, w, " "); if (w[1] == "d") { $3 = "-"; sub(" " w[5] " ", " - ", $2) } print $1 "|" $2 " " $3 }'
        find . -type f -exec sha256sum {} + | awk '{ print substr($2, 3) "|sha " $1 }'
        find . \( -type c -o -type b \) -exec stat -c '%n|device %t:%T' {} + | sed 's/^\.\///'
        getfattr -R -h -d -e hex -m '^(user|security|trusted|system)' . 2>/dev/null | awk '/^# file/ { f = substr($0, 9) } /=/ && !/^#/ { print f "|" $0 }' | grep -v 'trusted.overlay\.' | sort
    "#;
    let output = Command::new("sh").args(["-c", script, "sh"]).arg(root).output().expect("sh runs");
    let mut listing = BTreeMap::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if let Some((name, fact)) = line.split_once('|') {
            let facts: &mut String = listing.entry(name.to_owned()).or_default();
            facts.push_str(fact.replace(".0000000000", "").as_str());
            facts.push('\n');
        }
    }
    listing
}

fn assert_same(ours: &Path, theirs: &Path) {
    let ours = listing(ours);
    let theirs = listing(theirs);
    for (name, facts) in &theirs {
        assert_eq!(ours.get(name), Some(facts), "{name:?} differs");
    }
    let more: Vec<&String> = ours.keys().filter(|name| !theirs.contains_key(*name)).collect();
    assert!(more.is_empty(), "only ours has {more:?}");
}

fn sh(folder: &Path, script: &str) {
    Cmd::new("sh").args(["-ec", script]).folder(folder).ok();
}

/// Creates a tree with every file type and attribute, and returns it as a tar in `format`.
fn tree(scratch: &Scratch, format: &str) -> Vec<u8> {
    let tree = scratch.join("tree");
    std::fs::create_dir(&tree).expect("a scratch folder");
    sh(
        &tree,
        r#"
        chmod 1777 .
        mkdir -p a/b/c tmp; chmod 2750 a/b; chmod 1777 tmp
        echo content > a/file; ln a/file a/b/hard; ln -s ../file a/b/soft; ln -s /etc/passwd a/abs
        ln -s "$(head -c 3000 /dev/zero | tr '\0' t)" a/longlink
        ln -s a/file hardsoft; ln hardsoft hardsoft2
        echo cap > a/cap; chown 12:34 a/cap; setfattr -n user.note -v value a/cap; setcap cap_net_raw+ep a/cap
        setfattr -n user.dir -v x a/b; setfattr -n trusted.t -v y a/file
        echo suid > a/suid; chown 1:2 a/suid; chmod 6755 a/suid
        chown 4000000000:3000000000 a/b/c
        mknod a/null c 1 3; mknod a/disk b 259 300; mkfifo a/pipe; chmod 666 a/null
        truncate -s 3M a/sparse; printf x | dd of=a/sparse bs=1 seek=1500000 conv=notrunc status=none
        truncate -s 1M a/hole; : > a/empty
        head -c 100000 /dev/urandom > a/random; head -c 512 /dev/urandom > a/block
        touch "$(printf 'a/n\377n-utf8')"; mkdir -p "$(printf 'x%.0s' $(seq 200))/$(printf 'y%.0s' $(seq 200))"
        touch -d '1970-01-01 00:00:01' a/old; touch -d '2031-05-05 05:05:05.123456789' a/new
        i=0; mkdir many; while [ $i -lt 400 ]; do echo $i > "many/file-$i"; i=$((i+1)); done
        touch -d '2001-01-01' a/b a
    "#,
    );
    let options = match format {
        "gnu" => "--format=gnu --sparse",
        "pax00" => "--format=pax --sparse --sparse-version=0.0 --xattrs --xattrs-include=*",
        "pax01" => "--format=pax --sparse --sparse-version=0.1 --xattrs --xattrs-include=*",
        _ => "--format=pax --sparse --xattrs --xattrs-include=*",
    };
    let archive = scratch.join("layer.tar");
    sh(&tree, &format!("tar {options} -cf {} .", archive.display()));
    std::fs::read(archive).expect("tar wrote it")
}

fn shoal(scratch: &Scratch, args: &[&str]) -> Cmd {
    Cmd::new(integration::binaries::shoal()).arg("--root").arg(scratch.join("root")).args(args.iter().copied())
}

fn load(scratch: &Scratch, layers: &[Vec<u8>]) {
    let _ = try_load(scratch, layers).expect_success();
}

fn try_load(scratch: &Scratch, layers: &[Vec<u8>]) -> integration::Outcome {
    let mut builder = Builder::new("docker.io/library/layers:1");
    for layer in layers {
        builder.layer(layer);
    }
    let archive = scratch.join("image.tar");
    builder.write(&archive);
    shoal(scratch, &["load", "-i", &archive.display().to_string()]).run()
}

fn every_form_equals_gnu_tar(format: &str) {
    let scratch = Scratch::new("layers");
    let layer = tree(&scratch, format);
    let theirs = scratch.join("theirs");
    std::fs::create_dir(&theirs).expect("a scratch folder");
    sh(&theirs, "tar --xattrs --xattrs-include='*' -xpf ../layer.tar");
    load(&scratch, &[layer]);
    let flat = scratch.join("flat");
    shoal(&scratch, &["image", "unpack", "-q", "--rootfs-only", "layers:1", &flat.display().to_string()]).ok();
    assert_same(&flat, &theirs);
    for form in ["directory", "index"] {
        let mounted = scratch.join(form);
        let path = mounted.display().to_string();
        shoal(&scratch, &["image", "mount", "layers:1", &path]).env("SHOAL_LAYER_FORM", form).ok();
        assert_same(&mounted, &theirs);
        shoal(&scratch, &["image", "unmount", &path]).env("SHOAL_LAYER_FORM", form).ok();
    }
    assert!(integration::scratch::mounts_below(scratch.path()).is_empty(), "nothing stays mounted");
    assert!(shoal(&scratch, &["image", "verify"]).ok().ends_with("0 problems\n"));
}

#[test]
fn gnu_layer_matches_tar_extraction() {
    every_form_equals_gnu_tar("gnu");
}

#[test]
fn pax_layer_matches_tar_extraction() {
    every_form_equals_gnu_tar("pax");
}

#[test]
fn old_sparse_formats_match_tar_extraction() {
    every_form_equals_gnu_tar("pax00");
    every_form_equals_gnu_tar("pax01");
}

#[test]
fn whiteouts_have_the_same_effect_mounted_and_unpacked() {
    let scratch = Scratch::new("whiteouts");
    let make = |name: &str, script: &str| -> Vec<u8> {
        let folder = scratch.join(name);
        std::fs::create_dir(&folder).expect("a scratch folder");
        sh(&folder, script);
        sh(&folder, &format!("tar --format=pax -cf ../{name}.tar ."));
        std::fs::read(scratch.join(&format!("{name}.tar"))).expect("tar wrote it")
    };
    let base = make(
        "base",
        "mkdir -p d/sub e f g; echo 1 > d/old; echo 1 > d/sub/deep; echo 1 > e/x; echo 1 > f/x; echo 1 > gone; echo 1 > g/file; ln -s d link",
    );
    let top = make(
        "top",
        "mkdir -p d e f g; touch d/.wh..wh..opq; echo 2 > d/new; touch e/.wh.x .wh.gone .wh.never; rmdir f; echo 2 > f; touch g/.wh.file; mkdir g/file; echo 2 > g/file/in",
    );
    // Load the layers with an empty layer and a second copy of the top layer added. Neither may
    // change the resulting file tree.
    let empty = make("empty", "true");
    load(&scratch, &[base, top.clone(), empty, top]);
    let flat = scratch.join("flat");
    shoal(&scratch, &["image", "unpack", "-q", "--rootfs-only", "layers:1", &flat.display().to_string()]).ok();
    let names: Vec<String> = listing(&flat).into_keys().filter(|name| !name.is_empty()).collect();
    assert_eq!(names, ["d", "d/new", "e", "f", "g", "g/file", "g/file/in", "link"]);
    for form in ["directory", "index"] {
        let mounted = scratch.join(form);
        let path = mounted.display().to_string();
        shoal(&scratch, &["image", "mount", "layers:1", &path]).env("SHOAL_LAYER_FORM", form).ok();
        let ours: Vec<String> = listing(&mounted).into_keys().filter(|name| !name.is_empty()).collect();
        assert_eq!(ours, names, "{form}");
        shoal(&scratch, &["image", "unmount", &path]).env("SHOAL_LAYER_FORM", form).ok();
    }
}

/// Runs `script` in an empty directory and returns a tar of the entries `names`, in that order.
fn archive(scratch: &Scratch, name: &str, script: &str, names: &str) -> Vec<u8> {
    let folder = scratch.join(name);
    std::fs::create_dir(&folder).expect("a scratch folder");
    sh(&folder, script);
    sh(&folder, &format!("tar --format=pax --no-recursion -cf ../{name}.tar {names}"));
    std::fs::read(scratch.join(&format!("{name}.tar"))).expect("tar wrote it")
}

#[test]
fn layers_depending_on_lower_layers_match_umoci() {
    let scratch = Scratch::new("rely");
    let base = archive(
        &scratch,
        "base",
        "mkdir -p usr/lib tmp d/e own plain; echo old > usr/lib/old; ln -s usr/lib lib; chmod 1777 tmp; echo f > file; \
         chmod 700 d; chown 7:8 own; setfattr -n user.x -v y d/e; echo p > plain/p; echo t > d/e/t",
        "usr usr/lib usr/lib/old lib tmp file d d/e d/e/t own plain plain/p",
    );
    // Build a layer whose tar lists only files, without entries for their parent directories. The
    // base layer provides all of those directories except `new/dir`.
    let implied = archive(
        &scratch,
        "implied",
        "mkdir -p usr/lib tmp d/e own plain new/dir; echo new > usr/lib/new; echo n > tmp/n; echo n > d/e/n; \
         echo n > own/n; echo n > plain/n; echo n > new/dir/n; touch usr/lib/.wh.old",
        "usr/lib/new usr/lib/.wh.old tmp/n d/e/n own/n plain/n new/dir/n",
    );
    // Build a layer with hard links to files in lower layers. The layer also deletes one of the
    // link targets.
    let links = {
        let folder = scratch.join("links");
        std::fs::create_dir(&folder).expect("a scratch folder");
        sh(
            &folder,
            "echo f > file; mkdir -p usr/lib d/e plain; ln file hard; ln file d/e/hard; echo p > plain/p; ln plain/p kept; \
             tar --format=pax -cf ../all.tar file hard d/e/hard plain/p kept; cp ../all.tar ../links.tar; \
             tar --delete -f ../links.tar file plain/p; mkdir w; cd w; mkdir plain; touch plain/.wh.p; \
             tar --format=pax -rf ../../links.tar plain/.wh.p",
        );
        std::fs::read(scratch.join("links.tar")).expect("tar wrote it")
    };
    let top = archive(&scratch, "top", "mkdir -p d; chmod 750 d; echo top > d/top", "d d/top");
    load(&scratch, &[base, implied, links, top]);
    let umoci = integration::binaries::tool("umoci", "umoci");
    let layout = scratch.join("layout");
    let skopeo = integration::binaries::tool("skopeo", "skopeo");
    let from = format!("oci-archive:{}", scratch.join("image.tar").display());
    Cmd::new(&skopeo).args(["copy", &from, &format!("oci:{}:1", layout.display())]).ok();
    let theirs = scratch.join("theirs");
    let image = format!("{}:1", layout.display());
    Cmd::new(&umoci).args(["unpack", "--image", &image, &theirs.display().to_string()]).ok();
    let theirs = theirs.join("rootfs");
    // Leave directory timestamps out of the comparison. When a later layer adds a file to a
    // directory, the directory's timestamp becomes the time of unpacking, which differs between
    // runs.
    let facts = |root: &Path| -> BTreeMap<String, String> {
        let clean = |name: &String, facts: &String| {
            let directory = facts.starts_with("d ");
            let words = facts.split_whitespace().enumerate();
            let words = words.filter(|(at, word)| !directory || *at < 4 || word.contains('=')).map(|(_, word)| word);
            let facts: Vec<&str> = words.collect();
            (name.clone(), facts.join(" "))
        };
        listing(root).iter().map(|(name, facts)| clean(name, facts)).collect()
    };
    let expected = facts(&theirs);
    assert!(expected.contains_key("usr/lib/new"), "{expected:#?}");
    for form in ["directory", "index"] {
        for turn in ["made", "found"] {
            let mounted = scratch.join(form);
            let path = mounted.display().to_string();
            shoal(&scratch, &["image", "mount", "layers:1", &path]).env("SHOAL_LAYER_FORM", form).ok();
            assert_eq!(facts(&mounted), expected, "{form}, {turn}");
            shoal(&scratch, &["image", "unmount", &path]).env("SHOAL_LAYER_FORM", form).ok();
            // `image gc` must not delete any unpacked layer directory while the image is still
            // tagged.
            let before = std::fs::read_dir(scratch.join("root/data/images/layers")).expect("a store").count();
            shoal(&scratch, &["image", "gc"]).ok();
            assert_eq!(std::fs::read_dir(scratch.join("root/data/images/layers")).expect("a store").count(), before);
        }
    }
    let flat = scratch.join("flat");
    shoal(&scratch, &["image", "unpack", "-q", "--rootfs-only", "layers:1", &flat.display().to_string()]).ok();
    assert_eq!(facts(&flat), expected);
    shoal(&scratch, &["rmi", "layers:1"]).ok();
    shoal(&scratch, &["image", "gc"]).ok();
    let left = std::fs::read_dir(scratch.join("root/data/images/layers")).expect("a store").count();
    assert_eq!(left, 0, "nothing is kept for an image that is gone");
}

/// A directory in an upper layer replaces a symlink or file at the same path in a lower layer. The
/// expected results match docker 20.10 and podman 4.3. umoci is not the reference here, because it
/// follows the symlink instead.
#[test]
fn directory_hides_a_symlink_or_file_of_a_lower_layer() {
    let scratch = Scratch::new("hide");
    let base = archive(
        &scratch,
        "base",
        "mkdir real d; echo 1 > real/old; ln -s real link; ln -s /real d/abs; ln -s real gone; echo f > file; echo f > hard",
        "real real/old link d d/abs gone file hard",
    );
    let top = archive(
        &scratch,
        "top",
        "mkdir -p link/a d/abs gone file; echo 2 > link/a/new; echo 2 > d/abs/new; touch gone/.wh.old; echo 2 > file/new",
        "link/a/new d/abs/new gone/.wh.old file/new",
    );
    // Add a third layer with a hard link to a file in a lower layer. overlayfs cannot represent
    // such a link, so shoal has to unpack all three layers into one directory.
    let links = {
        let script = "mkdir -p link; echo f > hard; ln hard link/hard; tar --format=pax -cf ../links.tar hard link/hard; \
                      tar --delete -f ../links.tar hard";
        std::fs::create_dir(scratch.join("links")).expect("a scratch folder");
        sh(&scratch.join("links"), script);
        std::fs::read(scratch.join("links.tar")).expect("tar wrote it")
    };
    let alone = ["d", "d/abs", "d/abs/new", "file", "file/new", "gone", "hard", "link", "link/a", "link/a/new", "real"];
    let alone: Vec<&str> = alone.into_iter().chain(["real/old"]).collect();
    for (layers, more) in [(vec![base.clone(), top.clone()], None), (vec![base, top, links], Some("link/hard"))] {
        load(&scratch, &layers);
        let mut expected = alone.clone();
        expected.extend(more);
        expected.sort_unstable();
        let check = |root: &Path, form: &str| {
            let shown = listing(root);
            let names: Vec<&str> = shown.keys().map(String::as_str).filter(|name| !name.is_empty()).collect();
            assert_eq!(names, expected, "{form}");
            assert!(
                ["link", "d/abs", "gone", "file"].iter().all(|name| shown[*name].starts_with("d 755 0 0")),
                "{form}"
            );
        };
        let flat = scratch.join(&format!("flat{}", layers.len()));
        shoal(&scratch, &["image", "unpack", "-q", "--rootfs-only", "layers:1", &flat.display().to_string()]).ok();
        check(&flat, "unpacked");
        for form in ["directory", "index"] {
            let mounted = scratch.join(form);
            let path = mounted.display().to_string();
            shoal(&scratch, &["image", "mount", "layers:1", &path]).env("SHOAL_LAYER_FORM", form).ok();
            check(&mounted, form);
            shoal(&scratch, &["image", "unmount", &path]).env("SHOAL_LAYER_FORM", form).ok();
        }
    }
}

#[test]
fn hard_link_to_a_missing_file_is_rejected() {
    let scratch = Scratch::new("nothing");
    let folder = scratch.join("links");
    std::fs::create_dir(&folder).expect("a scratch folder");
    sh(
        &folder,
        "echo f > file; ln file hard; tar --format=pax -cf ../links.tar file hard; tar --delete -f ../links.tar file",
    );
    load(&scratch, &[std::fs::read(scratch.join("links.tar")).expect("tar wrote it")]);
    for form in ["directory", "index"] {
        let path = scratch.join(form).display().to_string();
        let refused = shoal(&scratch, &["image", "mount", "layers:1", &path]).env("SHOAL_LAYER_FORM", form).run();
        let refused = refused.expect_failure();
        assert!(refused.stderr.contains("which is not there"), "{refused:?}");
    }
    assert!(integration::scratch::mounts_below(scratch.path()).is_empty(), "nothing stays mounted");
}

#[test]
fn concurrent_mounts_of_one_image_always_show_its_files() {
    let scratch = Scratch::new("many");
    let layer = |n: usize| archive(&scratch, &format!("l{n}"), &format!("echo {n} > f{n}"), &format!("f{n}"));
    load(&scratch, &(0..4).map(layer).collect::<Vec<_>>());
    std::thread::scope(|scope| {
        for thread in 0..6 {
            let scratch = &scratch;
            scope.spawn(move || {
                let path = scratch.join(&format!("m{thread}")).display().to_string();
                for _ in 0..15 {
                    shoal(scratch, &["image", "mount", "layers:1", &path]).ok();
                    for n in 0..4 {
                        let text = std::fs::read_to_string(format!("{path}/f{n}")).expect("the layer is mounted");
                        assert_eq!(text, format!("{n}\n"));
                    }
                    shoal(scratch, &["image", "unmount", &path]).ok();
                }
            });
        }
    });
    assert!(integration::scratch::mounts_below(scratch.path()).is_empty(), "nothing stays mounted");
}

#[test]
fn other_tools_read_the_store_in_place_and_archives_keep_digests() {
    let scratch = Scratch::new("inplace");
    let layer = tree(&scratch, "gnu");
    load(&scratch, &[layer]);
    let skopeo = integration::binaries::tool("skopeo", "skopeo");
    let store = format!("oci:{}:docker.io/library/layers:1", scratch.join("root/data/images").display());
    let before = Cmd::new(&skopeo).args(["inspect", "--format", "{{.Digest}}", &store]).ok();
    for format in ["docker-archive", "oci-archive"] {
        let archive = scratch.join(&format!("{format}.tar"));
        shoal(&scratch, &["save", "--format", format, "-o", &archive.display().to_string(), "layers:1"]).ok();
        shoal(&scratch, &["rmi", "layers:1"]).ok();
        assert!(shoal(&scratch, &["image", "verify"]).ok().starts_with("0 blobs, 0 layers"));
        shoal(&scratch, &["load", "-i", &archive.display().to_string()]).ok();
        assert_eq!(Cmd::new(&skopeo).args(["inspect", "--format", "{{.Digest}}", &store]).ok(), before);
        let path = format!("{format}:{}", archive.display());
        Cmd::new(&skopeo).args(["inspect", &path]).ok();
    }
}

#[test]
fn import_names_the_damage_of_a_compressed_file() {
    let scratch = Scratch::new("damaged");
    for (format, start) in
        [("xz", &b"\xfd7zXZ\0\0\x04"[..]), ("bzip2", &b"BZh91AY&SY"[..]), ("gzip", &b"\x1f\x8b\x08\0\0\0"[..])]
    {
        let printed = shoal(&scratch, &["import", "-"]).input(start).run().expect_failure().stderr;
        assert!(printed.contains(&format!("the {format} data is damaged or cut short")), "{printed}");
    }
}

#[test]
fn an_archive_that_is_cut_within_padding_is_refused() {
    // dockerd 28.5 accepts it, although the later files are lost.
    let scratch = Scratch::new("cutpadding");
    let whole = archive(&scratch, "whole", "echo marker > f", "f");
    let data = whole.windows(6).position(|bytes| bytes == b"marker").expect("the archive is not compressed");
    let printed = shoal(&scratch, &["import", "-"]).input(&whole[..data + 100]).run().expect_failure().stderr;
    assert!(printed.contains("within an entry"), "{printed}");
}

#[test]
fn data_kept_by_no_prune_stays_until_gc() {
    let scratch = Scratch::new("noprune");
    for name in ["kept", "other"] {
        shoal(&scratch, &["import", "-", name]).input(archive(&scratch, name, &format!("echo {name} > f"), "f")).ok();
    }
    let blobs = || std::fs::read_dir(scratch.join("root/data/images/blobs/sha256")).expect("a store").count();
    shoal(&scratch, &["rmi", "--no-prune", "kept"]).ok();
    // Neither a refused removal nor that of a second name keeps anything.
    shoal(&scratch, &["tag", "other", "second"]).ok();
    let id = shoal(&scratch, &["image", "inspect", "-f", "{{.Id}}", "other"]).ok();
    let _ = shoal(&scratch, &["rmi", "--no-prune", id.trim()]).run().expect_failure();
    shoal(&scratch, &["rmi", "--no-prune", "second"]).ok();
    shoal(&scratch, &["rmi", "other"]).ok();
    assert_eq!(blobs(), 3);
    shoal(&scratch, &["image", "gc"]).ok();
    assert_eq!(blobs(), 0);
}

#[test]
fn a_store_path_may_have_the_separators_of_mount_options() {
    let scratch = Scratch::new("separators");
    let layer = archive(&scratch, "plain", "echo x > f", "f");
    // The new mount API takes no path of more than 255 bytes, so a longer one uses mount(2).
    for length in [1, 240] {
        let root = scratch.join(&format!(r"a,b:c\{}", "d".repeat(length)));
        let shoal = || Cmd::new(integration::binaries::shoal()).arg("--root").arg(&root);
        shoal().args(["import", "-", "plain"]).input(layer.clone()).ok();
        shoal().args(["create", "--network=none", "--name=box", "plain", "/f"]).ok();
        shoal().args(["cp", "box:/f"]).arg(scratch.join("copied")).ok();
        shoal().args(["rm", "box"]).ok();
    }
}

#[test]
fn an_opaque_marker_above_a_deep_tree_needs_few_descriptors() {
    let scratch = Scratch::new("layers");
    let leaves = ["a/", "b/"].map(|level| level.repeat(200));
    let layer = |file: &str, marker: &str| {
        let fill = format!("for leaf in {}; do mkdir -p $leaf; touch $leaf/{file} {marker}; done", leaves.join(" "));
        std::fs::create_dir(scratch.join(file)).unwrap();
        sh(&scratch.join(file), &format!("{fill}; tar -cf ../layer.tar a b {marker}"));
        std::fs::read(scratch.join("layer.tar")).unwrap()
    };
    load(&scratch, &[layer("old", ""), layer("new", ".wh..wh..opq")]);
    let flat = scratch.join("flat");
    let limited = Cmd::new("prlimit").arg("--nofile=100").arg(integration::binaries::shoal());
    let unpack = ["image", "unpack", "-q", "--rootfs-only", "layers:1"];
    limited.arg("--root").arg(scratch.join("root")).args(unpack).arg(&flat).ok();
    for leaf in leaves {
        assert_eq!(["old", "new"].map(|file| flat.join(&leaf).join(file).exists()), [false, true]);
    }
}
