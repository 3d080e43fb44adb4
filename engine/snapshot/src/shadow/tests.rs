//! Tests transfers between real directories, with broken connections and simulated crashes.

use super::listing::{Incoming, Node};
use super::*;
use crate::{Entry, Kind, NoWriters, Tree};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

const BLOCK: u64 = blocks::BLOCK_BYTES;

/// Two source trees `a` and `b`, and the shadow `shadows/m`.
struct Rig(PathBuf);

impl Drop for Rig {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Rig {
    fn new(script: &str) -> Self {
        // tmpfs never proves that a file is unchanged, so stay next to the test program.
        let rig = Self(std::env::current_exe().unwrap().with_file_name(format!("shadow-{}", kernel::random::new_id())));
        ["a", "b"].iter().for_each(|name| fs::create_dir_all(rig.0.join(name)).unwrap());
        rig.sh(script);
        rig
    }

    fn sh(&self, script: &str) {
        assert!(
            std::process::Command::new("sh").args(["-ec", script]).current_dir(&self.0).status().unwrap().success()
        );
    }

    fn shadow(&self) -> PathBuf {
        self.0.join("shadows/m")
    }

    /// Runs a transfer whose connection breaks after `limit` bytes from the sender.
    fn cut(&self, pass: Pass, limit: u64) -> Result<Sent, Error> {
        self.run(pass, limit, &|_, _| {})
    }

    fn run(&self, pass: Pass, limit: u64, progress: &dyn Fn(u64, u64)) -> Result<Sent, Error> {
        let trees = ["a", "b"].map(|name| Tree::new(&self.0.join(name)).unwrap());
        let shadow = Shadow::create(&self.shadow(), 2, serde_json::Value::Null)?;
        let ((near, left), (right, far)) = (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
        std::thread::scope(|scope| {
            scope.spawn(move || shadow.receive(&far, |_| Ok(())));
            scope.spawn(|| {
                let _ = io::copy(&mut &right, &mut &left);
                left.shutdown(std::net::Shutdown::Both)
            });
            scope.spawn(|| {
                let _ = io::copy(&mut (&left).take(limit), &mut &right);
                right.shutdown(std::net::Shutdown::Write)
            });
            let capture =
                &mut |has: &dyn Fn(usize, &Entry) -> bool| Ok(crate::capture(&trees, &self.0, has, &mut NoWriters)?);
            let near = near;
            send(&near, Source { trees: &trees, has_reflinks: false, capture }, pass, progress)
        })
    }

    fn send(&self, pass: Pass) -> Sent {
        self.cut(pass, u64::MAX).unwrap()
    }

    /// Describes the trees with these paths: attributes, hard links and content.
    fn describe(&self, paths: [&str; 2]) -> Vec<String> {
        let mut lines = Vec::new();
        for tree in paths.map(|path| Tree::new(&self.0.join(path)).unwrap()) {
            let entries = tree.list().unwrap();
            for Entry { path, kind, mode, uid, gid, xattrs, stamp, .. } in &entries {
                let first = entries.iter().position(|other| other.stamp.inode == stamp.inode);
                let file = tree.path().join(std::str::from_utf8(path).unwrap());
                let content = (*kind == Kind::File).then(|| blake3::hash(&fs::read(file).unwrap()));
                let path = String::from_utf8_lossy(path);
                lines.push(format!(
                    "{path} {kind:?} {mode:o} {uid}:{gid} {xattrs:?} {:?} {first:?} {content:?}",
                    stamp.mtime
                ));
            }
        }
        lines
    }

    fn source(&self) -> Vec<String> {
        self.describe(["a", "b"])
    }

    fn expect_equal(&self) {
        assert_eq!(self.describe(["shadows/m/trees/0", "shadows/m/trees/1"]), self.source());
    }

    fn install(&self) -> Vec<String> {
        let place = |root, tree: &Path| Ok(fs::rename(tree, self.0.join(format!("new{root}")))?);
        Shadow::open(&self.shadow()).unwrap().unwrap().install(&[0, 1], place).unwrap();
        assert_eq!(fs::read_dir(self.0.join("shadows")).unwrap().count(), 0);
        self.describe(["new0", "new1"])
    }

    fn write(&self, path: &str, offset: u64) {
        let file = File::options().write(true).open(self.0.join(path)).unwrap();
        file.write_all_at(kernel::random::new_id().as_bytes(), offset).unwrap();
    }
}

#[test]
fn every_kind_of_change_arrives() {
    let rig = Rig::new(
        "cd a; mkdir -p d/e was-dir/x; echo 1 > d/f; ln d/f twin; ln -s /etc out; mkfifo pipe; ln pipe d/pipe
         echo 2 > was-file; head -c 300000 /dev/urandom > big; cp big shrinks; echo 3 > grows; : > ../b/empty
         truncate -s 20M sparse; echo end >> sparse; chmod 2750 d; chmod 700 .
         if [ $(id -u) = 0 ]; then mknod null c 1 3; chown -h 12:34 big out; fi; chmod 4755 big",
    );
    let xattr = |name| rustix::fs::setxattr(rig.0.join("a/big"), name, b"v", rustix::fs::XattrFlags::empty());
    let _ = xattr("user.one");
    for script in [
        "true",
        "cd a; rm -r was-dir was-file out; echo 4 > was-dir; mkdir was-file out; ln -s x was-file/y; echo 5 > out/passwd",
        "cd a; mv d moved; mv big moved/e/big; ln moved/e/big big; rm twin; chmod 600 moved/f",
        "cd a; truncate -s 10 shrinks; cat big >> grows; fallocate -p -o 65536 -l 131072 big; echo x >> big",
        "cd a; cat big >> shrinks; truncate -s 70000 grows; truncate -s 400000 big; mv sparse ../b",
    ] {
        rig.sh(script);
        rig.send(Pass::Moment);
        rig.expect_equal();
        let _ = (rustix::fs::removexattr(rig.0.join("a/big"), "user.one"), xattr("user.two"));
    }
    rig.send(Pass::Stopped);
    assert_eq!(rig.install(), rig.source());
    let found = |path: &str| fs::metadata(rig.0.join(path)).unwrap();
    assert!(found("new1/sparse").blocks() < 1024 && found("new0/big").blocks() * 512 < 5 * BLOCK);
    assert_eq!(found("new0/big").nlink(), 2);
}

#[test]
fn only_changed_files_are_read_and_only_changed_blocks_are_sent() {
    let rig = Rig::new("head -c 1M /dev/urandom > a/hot; mkdir b/d; head -c 2M /dev/urandom > b/d/cold");
    let tree = Tree::new(&rig.0.join("b")).unwrap();
    let is_settled = || tree.open(&tree.list().unwrap()[2]).unwrap().unwrap().stamp.is_settled;
    if !(0..100).any(|_| is_settled() || (std::thread::sleep(Duration::from_millis(50)), false).1) {
        return eprintln!("skipped: this file system does not track changes");
    }
    assert_eq!(rig.send(Pass::Live).sent_bytes, 3 << 20);
    rig.write("a/hot", 5 * BLOCK);
    rig.sh("mv b/d b/renamed");
    let sent = rig.send(Pass::Stopped);
    assert_eq!((sent.read_bytes, sent.sent_bytes), (1 << 20, BLOCK));
    assert_eq!(rig.install(), rig.source());
}

#[test]
fn a_broken_transfer_keeps_the_last_moment_and_resumes() {
    let rig = Rig::new("head -c 1M /dev/urandom > a/big; echo 1 > b/small");
    assert!(rig.cut(Pass::Moment, 10 * BLOCK + 5000).is_err());
    assert_eq!(Shadow::inspect(&rig.shadow()).unwrap().as_of_ms, None);
    assert!(rig.send(Pass::Moment).sent_bytes < 7 * BLOCK);
    let rewrite = "head -c 1M /dev/urandom | dd of=a/big conv=notrunc status=none; echo 2 >> b/small";
    rig.sh(rewrite);
    assert!(rig.cut(Pass::Live, 10 * BLOCK + 5000).is_err());
    let sent = rig.send(Pass::Live);
    assert!(sent.sent_bytes < 7 * BLOCK && sent.as_of_ms.is_some(), "{sent:?}");
    let moment = rig.source();
    rig.sh(rewrite);
    assert!(rig.cut(Pass::Moment, 16 * BLOCK + 2000).is_err());
    assert_eq!(Shadow::inspect(&rig.shadow()).unwrap().as_of_ms, sent.as_of_ms);
    assert_eq!(rig.install(), moment);
}

#[test]
fn damaged_files_are_found_and_sent_again() {
    let rig = Rig::new("head -c 1M /dev/urandom > a/big; echo 1 > a/small; echo 1 > b/sound; truncate -s 1M b/holes");
    let damaged = || {
        let mut shadow = Shadow::open(&rig.shadow()).unwrap().unwrap();
        shadow.load().unwrap();
        shadow.find_damage(&(0..check::PERIOD_MS)).len()
    };
    rig.send(Pass::Moment);
    assert_eq!(damaged(), 0);
    rig.write("shadows/m/trees/0/big", 5 * BLOCK);
    rig.sh("echo 2 > shadows/m/trees/0/small; echo 0 > shadows/m/checked");
    assert_eq!(damaged(), 2);
    // Seven transfers catch up with a week, and each damaged file repeats one.
    for _ in 0..9 {
        rig.send(Pass::Moment);
    }
    rig.expect_equal();
    assert_eq!(damaged(), 0);

    rig.sh("rm -r shadows/m/files/* shadows/m/trees/*/*");
    assert_eq!(Shadow::find(&rig.shadow()).unwrap(), None);
    rig.send(Pass::Moment);
    rig.expect_equal();
}

#[test]
fn an_interrupted_commit_makes_an_incomplete_shadow_a_copy_again() {
    let rig = Rig::new("echo 1 > a/small");
    rig.send(Pass::Moment);
    rig.sh("cd shadows/m; cp listing next; touch incomplete");
    assert!(Shadow::find(&rig.shadow()).unwrap().is_some());
    Shadow::open(&rig.shadow()).unwrap().unwrap().load().unwrap();
    assert!(Shadow::find(&rig.shadow()).unwrap().is_some());
}

#[test]
fn a_shadow_that_misses_a_file_is_no_copy_until_its_next_commit() {
    let rig = Rig::new("head -c 1M /dev/urandom > a/big; echo 1 > b/small");
    rig.send(Pass::Moment);
    rig.sh("rm shadows/m/files/0-*");
    assert!(rig.cut(Pass::Moment, BLOCK).is_err());
    assert_eq!(Shadow::find(&rig.shadow()).unwrap(), None);
    rig.send(Pass::Moment);
    assert!(Shadow::find(&rig.shadow()).unwrap().is_some());
    rig.expect_equal();
}

#[test]
fn a_commit_is_completed_after_a_crash_and_void_before_it() {
    for is_committed in [false, true] {
        let rig = Rig::new("head -c 1M /dev/urandom > a/big; echo 1 > b/small; echo 1 > b/gone");
        rig.send(Pass::Moment);
        let before = rig.source();
        rig.sh("cp -a shadows/m saved; echo 2 > b/small; echo 3 > b/new; rm b/gone");
        rig.write("a/big", 3 * BLOCK);
        rig.send(Pass::Moment);
        // Rebuild the state in which the pending files are durable and the trees half updated.
        let big = format!("0-0-{}", fs::metadata(rig.0.join("a/big")).unwrap().ino());
        rig.sh(&format!(
            "mv shadows/m/files/* saved/pending; mv saved/pending/{big} saved/pending/{big}.patch
             if {is_committed}; then cp shadows/m/listing saved/next; fi
             touch saved/stale; rm -r saved/trees/1 shadows/m; mv saved shadows/m"
        ));
        assert_eq!(rig.install(), if is_committed { rig.source() } else { before });
    }
}

#[test]
fn an_interrupted_install_goes_on_and_no_transfer_changes_its_files() {
    for is_resumed in [false, true] {
        let rig = Rig::new("head -c 1M /dev/urandom > a/big; echo 1 > b/small");
        rig.send(Pass::Moment);
        let moment = rig.source();
        let place = |root, tree: &Path| Ok(fs::rename(tree, rig.0.join(format!("new{root}")))?);
        let open = || Shadow::open(&rig.shadow()).unwrap().unwrap();
        let fails = |root, tree: &Path| {
            if root == 0 {
                place(root, tree)
            } else {
                fs::remove_dir_all(tree).map_err(Into::into).and(Err("crash".into()))
            }
        };
        assert!(open().install(&[0, 1], fails).is_err());
        if is_resumed {
            open().install(&[1], place).unwrap();
        } else {
            rig.write("a/big", 0);
            rig.send(Pass::Moment);
            rig.expect_equal();
        }
        assert_eq!(rig.describe(["new0", if is_resumed { "new1" } else { "b" }]), moment);
    }
}

#[test]
fn a_listing_cannot_leave_its_tree() {
    let rig = Rig::new("mkdir a/d; ln -s /tmp a/link");
    let entries = Tree::new(&rig.0.join("a")).unwrap().list().unwrap();
    let check = |root, path: &str| {
        let mut listing = Incoming::default();
        entries.iter().for_each(|entry| {
            listing.push(Node { root: 0, entry: entry.clone(), sum: None }, &Default::default()).unwrap()
        });
        listing
            .push(
                Node { root, entry: Entry { path: path.into(), ..entries[1].clone() }, sum: None },
                &Default::default(),
            )
            .unwrap();
        listing.finish(1).is_ok()
    };
    assert!(check(0, "d/e"));
    for path in ["..", "../x", "d/..", "d/../../x", "/x", "/", "d/", "d//x", "./x", "link/x", "link", "", "no/x", "x\0"]
    {
        assert!(!check(0, path), "{path:?}");
    }
    assert!(!check(1, "") && !check(1, "x"));
}

#[test]
fn invalid_frames_leave_the_shadow_as_it_is() {
    let rig = Rig::new("head -c 200000 /dev/urandom > a/big");
    rig.send(Pass::Moment);
    let frame = |kind: u8, body: &[u8]| [&[kind][..], &u32::try_from(body.len()).unwrap().to_be_bytes(), body].concat();
    let inode = fs::metadata(rig.0.join("a/big")).unwrap().ino();
    let file = |size: u64| frame(0, format!(r#"{{"file":{{"id":[0,0,{inode}],"size":{size}}}}}"#).as_bytes());
    let block = |index: u64| frame(1, &[&index.to_be_bytes()[..], &blocks::sum(b"x"), b"x"].concat());
    let commit = |moment: &str| frame(0, format!(r#"{{"commit":{{"as_of_ms":{moment},"is_kept":true}}}}"#).as_bytes());
    for bytes in [
        vec![1, 255, 255, 255, 255],
        frame(9, b""),
        frame(1, b"short"),
        file(u64::MAX),
        [file(200_000), block(u64::MAX)].concat(),
        [file(200_000), block(0)].concat(),
        commit("null"),
        commit("1"),
    ] {
        let (mut near, far) = UnixStream::pair().unwrap();
        near.write_all(&bytes).unwrap();
        near.shutdown(std::net::Shutdown::Write).unwrap();
        let error = Shadow::open(&rig.shadow()).unwrap().unwrap().receive(&far, |_| Ok(())).unwrap_err();
        assert!(matches!(error, Error::Protocol(_) | Error::Files(_)), "{error}");
    }
    assert_eq!(rig.install(), rig.source());
}

#[test]
fn a_sweep_removes_abandoned_shadows_but_no_standby() {
    let rig = Rig::new("true");
    for (pass, left) in [(Pass::Live, 0), (Pass::Moment, 1)] {
        rig.send(pass);
        Shadow::sweep(&rig.0.join("shadows"), Duration::from_secs(3600)).unwrap();
        assert!(rig.shadow().exists());
        Shadow::sweep(&rig.0.join("shadows"), Duration::ZERO).unwrap();
        assert_eq!(Shadow::list(&rig.0.join("shadows")).len(), left);
    }
    rig.sh("echo unreadable > shadows/m/listing");
    assert!(Shadow::may_be_kept(&rig.shadow()) && !Shadow::may_be_kept(&rig.0.join("shadows/none")));
}

#[test]
fn only_the_checksums_that_were_asked_for_are_accepted() {
    let hear = |frames: &[&[u64]]| {
        let (mut near, far) = UnixStream::pair().unwrap();
        for indexes in frames {
            let body = blocks::encode(&indexes.iter().map(|index| (*index, blocks::sum(b""))).collect());
            near.write_all(&[&[2][..], &u32::try_from(body.len()).unwrap().to_be_bytes(), &body].concat()).unwrap();
        }
        near.write_all(b"\0\0\0\0\x06\"done\"").unwrap();
        near.shutdown(std::net::Shutdown::Write).unwrap();
        wire::run(&far, Duration::ZERO, |wire| wire.hear_sums(3)).ok().map(|sums| sums.len())
    };
    assert_eq!(hear(&[&[0], &[1, 2]]), Some(3));
    assert_eq!([hear(&[&[0, 3]]), hear(&[&[1], &[1]]), hear(&[&[]])], [None; 3]);
}

#[test]
fn a_file_that_grows_after_the_listing_gets_its_holes() {
    let rig = Rig::new("echo 1 > a/first; head -c 1M /dev/urandom > b/big");
    rig.send(Pass::Live);
    rig.sh("echo 2 > a/first; truncate -s 128K b/big");
    let once = std::sync::Once::new();
    rig.run(Pass::Live, u64::MAX, &|_, _| once.call_once(|| rig.sh("truncate -s 1M b/big"))).unwrap();
    rig.expect_equal();
}

#[test]
fn a_final_pass_fails_if_a_file_is_written_meanwhile() {
    let rig = Rig::new("echo 1 > a/first; echo 1 > b/log");
    let error = rig.run(Pass::Stopped, u64::MAX, &|_, _| rig.sh("echo 2 >> b/log")).unwrap_err();
    assert!(error.to_string().contains("is writing it"), "{error}");
    assert_eq!(Shadow::inspect(&rig.shadow()).unwrap().as_of_ms, None);
}

#[test]
fn a_transfer_leaves_a_reserve_of_inodes() {
    let space = |f_files, f_ffree| rustix::fs::StatVfs {
        f_files,
        f_ffree,
        f_bavail: u64::MAX,
        f_flag: rustix::fs::StatVfsMountFlags::empty(),
        ..rustix::fs::statvfs("/").unwrap()
    };
    let fits = |files, free| pending::has_space(&space(files, free), 0, 10);
    assert_eq!([fits(1000, 60), fits(1000, 59), fits(0, 0), fits(1 << 30, 1 << 19)], [true, false, true, true]);
}

/// XFS lists an ACL under two names, so this test matters most there.
#[test]
fn a_directory_with_an_acl_can_change() {
    let rig = Rig::new("mkdir a/d");
    let rule = |tag: u8, id: u32| [[tag, 0, 7, 0], id.to_le_bytes()].concat();
    let rules = [rule(1, !0), rule(2, 12), rule(4, !0), rule(16, !0), rule(32, !0)];
    let acl = [vec![2, 0, 0, 0], rules.concat()].concat();
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        let _ = rustix::fs::setxattr(rig.0.join("a/d"), name, &acl, rustix::fs::XattrFlags::empty());
    }
    for script in ["true", "mkdir a/d/inherits"] {
        rig.sh(script);
        rig.send(Pass::Moment);
        rig.expect_equal();
    }
    let entries = Tree::new(&rig.0.join("a")).unwrap().list().unwrap();
    assert!(entries[1].xattrs.iter().all(|(name, _)| !name.starts_with(b"trusted.")));
}

#[test]
fn a_large_disk_keeps_no_larger_reserve() {
    let mut space = rustix::fs::statvfs(std::env::temp_dir()).unwrap();
    (space.f_frsize, space.f_bavail) = (1 << 30, 10);
    for (size, receivable) in [(20, 9), (10_000, 6)] {
        space.f_blocks = size;
        assert_eq!(receivable_bytes(&space), receivable << 30);
    }
}
