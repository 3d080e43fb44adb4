//! Runs whole requests against repositories in temporary directories.

mod turns;

use crate::job::Job;
use crate::lock::{Lock, Mode};
use crate::repository::Repository;
use backup::store::{Directory, Kind, Name, Store};
use backup::{Action, Error, ErrorKind, Filter, Key, Outcome, Request, Retention, Saved, Target};
use engine::host::volume::Volumes;
use engine::roots::Roots;
use rustic_core::repofile::{Node, NodeType};
use rustic_core::{BackupOptions, ReadSource, ReadSourceEntry, RusticResult};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

struct Bench {
    scratch: tempfile::TempDir,
    key: Key,
}

impl Bench {
    fn new() -> Self {
        let bench = Self { scratch: tempfile::tempdir().unwrap(), key: Key::generate() };
        Volumes::new(&bench.roots()).create("data", &BTreeMap::new(), &[("a".into(), "b".into())].into()).unwrap();
        bench
    }

    fn roots(&self) -> Roots {
        Roots::below(self.scratch.path())
    }

    fn file(&self, volume: &str, name: &str) -> PathBuf {
        self.roots().data.join("volumes").join(volume).join("_data").join(name)
    }

    /// Writes bytes that do not compress, and returns them.
    fn write(&self, name: &str, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        blake3::Hasher::new().update(&kernel::random::bytes::<8>()).finalize_xof().fill(&mut bytes);
        fs::write(self.file("data", name), &bytes).unwrap();
        bytes
    }

    /// Waits until the stamp of a file can prove that it is unchanged.
    fn settle(&self) {
        let (tree, began) = (snapshot::Tree::new(&self.file("data", "")).unwrap(), Instant::now());
        let is_racy = |entry| tree.open(&entry).unwrap().is_some_and(|opened| !opened.stamp.is_settled);
        while tree.list().unwrap().into_iter().any(is_racy) {
            assert!(began.elapsed().as_secs() < 30, "TMPDIR must not be a tmpfs");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn path(&self) -> PathBuf {
        self.scratch.path().join("repository")
    }

    /// Returns the paths of the files of a kind, largest first.
    fn stored(&self, kind: Kind) -> Vec<PathBuf> {
        let mut files = Directory::new(&self.path()).list(kind).unwrap();
        files.sort_by_key(|(_, size)| std::cmp::Reverse(*size));
        files.into_iter().map(|(id, _)| self.path().join(Name(kind, id).to_string())).collect()
    }

    fn request(&self, action: Action) -> Request {
        Request::new(Target::Directory(self.path()), self.key.clone(), action)
    }

    fn run(&self, action: Action) -> Result<Outcome, Error> {
        execute(&self.request(action))
    }

    fn open(&self) -> Repository {
        Repository::open(&self.request(VERIFY), &Job::new(drop), true).unwrap()
    }

    fn backup_action(&self) -> Action {
        Action::BackUp {
            roots: (&self.roots()).into(),
            volumes: vec!["data".into()],
            owner: None,
            before: None,
            after: None,
        }
    }

    fn back_up(&self) -> Saved {
        let Outcome::Saved(saved) = self.run(self.backup_action()).unwrap() else { panic!("wrong outcome") };
        saved
    }

    fn restore(&self, name: &str, replace: bool) -> Result<Option<String>, ErrorKind> {
        let (roots, volume, name) = ((&self.roots()).into(), "data".into(), name.into());
        let outcome = self.run(Action::Restore { roots, snapshot: None, volume, name, labels: None, replace });
        let Outcome::Restored(restored) = outcome.map_err(|error| error.kind)? else { panic!("wrong outcome") };
        Ok(restored.previous)
    }
}

const VERIFY: Action = Action::Verify { round: 0, parts: 1 };

fn execute(request: &Request) -> Result<Outcome, Error> {
    crate::execute(request, &Job::new(drop))
}

fn corrupt(path: &PathBuf) {
    fs::OpenOptions::new().write(true).open(path).unwrap().write_all_at(b"damage", 20).unwrap();
}

#[test]
fn only_changed_and_racy_files_are_read_again() {
    let bench = Bench::new();
    let big = bench.write("big", 3 << 19);
    bench.write("small", 100);
    bench.settle();
    assert_eq!(bench.back_up().read_bytes, big.len() as u64 + 100, "the second pass reads nothing again");
    assert_eq!(bench.stored(Kind::Snapshot).len(), 1, "the first pass leaves no snapshot");
    assert_eq!(bench.back_up().read_bytes, 0);

    let modified = fs::metadata(bench.file("data", "small")).unwrap().modified().unwrap();
    let small = bench.write("small", 100);
    fs::File::open(bench.file("data", "small")).unwrap().set_modified(modified).unwrap();
    assert_eq!(bench.back_up().read_bytes, 100);

    assert_eq!(bench.restore("data", false), Err(ErrorKind::Exists));
    bench.write("small", 7);
    let previous = bench.restore("data", true).unwrap().unwrap();
    assert_eq!(fs::read(bench.file(&previous, "small")).unwrap().len(), 7);
    assert!(["big", "small"].map(|name| fs::read(bench.file("data", name)).unwrap()) == [big, small]);
    Volumes::new(&bench.roots()).remove("data").unwrap();
    bench.restore("data", false).unwrap();
    assert_eq!(Volumes::new(&bench.roots()).find("data").unwrap().labels["a"], "b");
}

#[test]
fn a_state_takes_the_linked_files_from_its_parent() {
    let bench = Bench::new();
    let folder = bench.file("data", "");
    fs::create_dir(folder.join("images")).unwrap();
    bench.write("tables", 10);
    let layer = bench.write("images/layer", 5000);
    let save = |parent: Option<&Saved>| {
        let parent = parent.map(|saved| saved.snapshot.id.clone());
        let outcome = bench.run(Action::BackUpMesh { folder: folder.clone(), parent });
        outcome.ok().and_then(|outcome| if let Outcome::Saved(saved) = outcome { Some(saved) } else { None })
    };
    let first = save(None).unwrap();
    fs::remove_file(folder.join("images/layer")).unwrap();
    std::os::unix::fs::symlink("parent", folder.join("images/layer")).unwrap();
    assert_eq!(save(None), None, "a link without a parent makes no snapshot");
    let second = save(Some(&first)).unwrap();
    let tables = bench.write("tables", 10);
    let third = save(Some(&second)).unwrap();
    assert_eq!((first.read_bytes, third.read_bytes), (5010, 10));
    for (name, is_shallow) in [("whole", false), ("shallow", true)] {
        let folder = bench.scratch.path().join(name);
        let snapshot = Some(third.snapshot.id.clone());
        bench.run(Action::RestoreMesh { snapshot, folder: folder.clone(), is_shallow }).unwrap();
        assert_eq!(fs::read(folder.join("tables")).unwrap(), tables);
        assert_eq!(fs::read(folder.join("images/layer")).ok().as_ref(), (!is_shallow).then_some(&layer));
    }
}

#[test]
fn a_state_restores_without_its_damaged_images_but_not_without_its_documents() {
    let bench = Bench::new();
    let source = bench.file("data", "");
    let save = || bench.run(Action::BackUpMesh { folder: source.clone(), parent: None }).unwrap();
    fs::create_dir(source.join("images")).unwrap();
    bench.write("images/damaged", 90_000);
    save();
    let expected = [bench.write("tables", 20_000), bench.write("images/sound", 20_000), Vec::new()];
    save();
    let restore = |name: &str, is_shallow: bool| {
        let folder = bench.scratch.path().join(name);
        let outcome = bench.run(Action::RestoreMesh { snapshot: None, folder: folder.clone(), is_shallow });
        let read = |path: &str| fs::read(folder.join(path)).unwrap();
        outcome.map(|_| ["tables", "images/sound", "images/damaged"].map(read) == expected).map_err(|it| it.kind)
    };
    corrupt(&bench.stored(Kind::Pack)[0]);
    assert_eq!(restore("corrupt", false), Ok(true));
    // The verification takes the blob out of the index.
    assert_eq!(bench.run(VERIFY).unwrap_err().kind, ErrorKind::Damaged);
    assert_eq!(restore("missing", false), Ok(true));
    assert_eq!(restore("shallow", true), Err(ErrorKind::Damaged), "no later state may inherit the file");
    fs::remove_file(&bench.stored(Kind::Pack)[0]).unwrap();
    assert_eq!(restore("documents", false), Err(ErrorKind::Damaged));
}

#[test]
fn an_emptied_volume_is_backed_up_only_once_it_is_adopted() {
    let bench = Bench::new();
    bench.write("rows", 10);
    let good = bench.back_up().snapshot;
    fs::remove_file(bench.file("data", "rows")).unwrap();
    assert_eq!(bench.run(bench.backup_action()).unwrap_err().kind, ErrorKind::DataLost);
    Volumes::new(&bench.roots()).adopt("data", false).unwrap();
    let empty = [(); 2].map(|()| bench.back_up().snapshot);
    let forget = |filter: Filter| match bench.run(Action::Forget { filter, keep: Retention::default(), prune: false }) {
        Ok(Outcome::Forgotten(forgotten)) => forgotten.removed.into_iter().map(|it| it.id).collect::<Vec<_>>(),
        other => panic!("{other:?}"),
    };
    assert!(forget(Filter { since_ms: empty[1].time_ms, ..Filter::default() }).is_empty());
    assert_eq!(forget(Filter::default()), [empty[0].id.as_str()], "{} has the data", good.id);
}

#[test]
fn a_queue_that_has_just_been_emptied_is_backed_up() {
    let bench = Bench::new();
    bench.write("message", 10);
    bench.back_up();
    fs::remove_file(bench.file("data", "message")).unwrap();
    execute(&Request { may_be_empty: vec!["data".into()], ..bench.request(bench.backup_action()) }).unwrap();
}

#[test]
fn a_repository_that_has_vanished_is_not_created_again() {
    let bench = Bench::new();
    let identities = Some(backup::Identity::folder(&bench.roots()));
    let request = Request { identities, ..bench.request(bench.backup_action()) };
    execute(&request).unwrap();
    fs::remove_file(bench.path().join("config")).unwrap();
    execute(&request).unwrap();
    fs::remove_dir_all(bench.path()).unwrap();
    assert_eq!(execute(&request).unwrap_err().kind, ErrorKind::Vanished);
    assert!(!bench.path().exists());
}

#[test]
fn a_project_reuses_only_its_own_data() {
    let bench = Bench::new();
    let rows = bench.write("rows", 2 << 20);
    let added_mib = |project: &str| {
        let mut action = bench.backup_action();
        if let Action::BackUp { owner, .. } = &mut action {
            let project_id = Some(project.to_owned());
            *owner = Some(backup::Owner { service: "db".into(), slot: Some(1), is_manual: false, project_id });
        }
        let Ok(Outcome::Saved(saved)) = bench.run(action) else { panic!("the backup of {project} failed") };
        saved.snapshot.added_bytes >> 20
    };
    bench.settle();
    assert_eq!([added_mib("a"), added_mib("b")], [2, 2]);
    fs::write(bench.file("data", "copy"), &rows).unwrap();
    assert_eq!(added_mib("a"), 0);
    bench.run(VERIFY).unwrap();

    bench.run(Action::Forget { filter: Filter::default(), keep: Retention::default(), prune: true }).unwrap();
    let Outcome::Verified(found) = bench.run(VERIFY).unwrap() else { panic!("wrong outcome") };
    assert_eq!((found.snapshots, found.stored_bytes >> 20), (2, 2), "one of the duplicates stays");
    assert_eq!([added_mib("a"), added_mib("b")], [0, 0]);
    bench.restore("restored", false).unwrap();
    assert!(fs::read(bench.file("restored", "rows")).unwrap() == rows);
}

#[test]
fn the_first_backup_after_a_boot_reads_every_file() {
    let bench = Bench::new();
    bench.write("rows", 100);
    bench.settle();
    let first = bench.back_up().snapshot;
    let repository = bench.open();
    let mut file = repository.opened.get_all_snapshots().unwrap().remove(0);
    crate::snapshots::describe(&mut file, &backup::SnapshotInfo { boot: Some("earlier".into()), ..first });
    fs::remove_file(&bench.stored(Kind::Snapshot)[0]).unwrap();
    file.id = Default::default();
    let earlier = repository.backend.add(Kind::Snapshot, repository.cipher.seal_json(&file).unwrap()).unwrap();
    let second = bench.back_up();
    assert_eq!((second.read_bytes, second.snapshot.parent), (100, Some(earlier.1.to_string())));
    assert_eq!(bench.back_up().read_bytes, 0);
}

#[test]
fn a_backup_after_damage_is_whole() {
    let bench = Bench::new();
    let files = ["a", "b"].map(|name| bench.write(name, 50_000));
    bench.settle();
    bench.back_up();

    corrupt(&bench.stored(Kind::Pack)[0]);
    assert_eq!(bench.restore("copy", false), Err(ErrorKind::Damaged));
    assert!(!bench.file("copy", "").exists());
    assert_eq!(bench.run(VERIFY).unwrap_err().kind, ErrorKind::Damaged);
    assert_eq!(bench.back_up().read_bytes, 50_000, "the sound blob of the pack was saved");

    // A backup notices these losses by itself.
    fs::remove_file(&bench.stored(Kind::Pack)[0]).unwrap();
    bench.back_up();
    fs::remove_file(bench.stored(Kind::Pack).last().unwrap()).unwrap();
    fs::remove_file(bench.path().join("config")).unwrap();
    bench.back_up();
    bench.stored(Kind::Index).iter().for_each(corrupt);
    bench.restore("copy", false).unwrap();
    assert!(["a", "b"].map(|name| fs::read(bench.file("copy", name)).unwrap()) == files);

    bench.back_up();
    bench.run(Action::Forget { filter: Filter::default(), keep: Retention::default(), prune: true }).unwrap();
    corrupt(&bench.stored(Kind::Key)[0]);
    assert!(matches!(bench.run(VERIFY), Ok(Outcome::Verified(found)) if found.repaired == 1 && found.snapshots == 1));
}

#[test]
fn concurrent_creators_and_prunes_leave_a_whole_repository() {
    let bench = Bench::new();
    bench.write("file", 10_000);
    let forget = Action::Forget { filter: Filter::default(), keep: Retention::default(), prune: true };
    std::thread::scope(|scope| {
        for slashes in ["", "/", "//"] {
            // Backups of one volume would take turns if their targets had the same name.
            let target = Target::Directory(format!("{}{slashes}", bench.path().display()).into());
            scope.spawn(|| {
                let request = Request { target, ..bench.request(bench.backup_action()) };
                for _ in 0..2 {
                    execute(&request).unwrap();
                    bench.run(forget.clone()).unwrap();
                }
            });
        }
    });
    assert!(matches!(bench.run(VERIFY), Ok(Outcome::Verified(found)) if found.repaired == 0));
    assert!(bench.stored(Kind::Lock).is_empty());
    let stranger = Request { key: Key::generate(), ..bench.request(bench.backup_action()) };
    assert_eq!(execute(&stranger).unwrap_err().kind, ErrorKind::WrongKey);
}

#[test]
fn a_prune_frees_space_and_keeps_a_file_that_equals_a_tree() {
    let bench = Bench::new();
    fs::create_dir(bench.file("data", "empty")).unwrap();
    fs::write(bench.file("data", "twin"), rustic_core::repofile::Tree::default().serialize().unwrap().0).unwrap();
    bench.back_up();
    for _ in 0..3 {
        bench.write("file", 100_000);
        bench.back_up();
        bench.run(Action::Forget { filter: Filter::default(), keep: Retention::default(), prune: true }).unwrap();
        assert!(matches!(bench.run(VERIFY), Ok(Outcome::Verified(found)) if found.stored_bytes < 250_000));
    }
}

#[test]
fn the_last_snapshot_can_be_removed_with_its_data() {
    let bench = Bench::new();
    let ids = [(); 2].map(|()| {
        bench.write("file", 100_000);
        bench.back_up().snapshot.id
    });
    for (id, kept) in ids.into_iter().zip([1, 0]) {
        let Ok(Outcome::Forgotten(done)) = bench.run(Action::Remove { ids: [id].into() }) else {
            panic!("not removed")
        };
        assert!(done.removed.len() == 1 && done.kept == kept && done.freed_bytes > Some(90_000), "{done:?}");
    }
    assert!(bench.stored(Kind::Pack).is_empty());
    bench.back_up();
    bench.run(VERIFY).unwrap();
}

#[test]
fn an_exclusive_lock_excludes_and_a_lost_lock_is_noticed() {
    let bench = Bench::new();
    assert_eq!(bench.run(VERIFY).unwrap_err().kind, ErrorKind::NoRepository);
    let repository = bench.open();
    let take = |mode| Lock::take(&repository, mode, Duration::ZERO).map_err(|error| error.kind);
    let shared = [take(Mode::Shared).unwrap(), take(Mode::Shared).unwrap()];
    assert_eq!(take(Mode::Exclusive).err(), Some(ErrorKind::Busy));
    drop(shared);
    let exclusive = take(Mode::Exclusive).unwrap();
    assert_eq!(take(Mode::Shared).err(), Some(ErrorKind::Busy));
    fs::remove_file(&bench.stored(Kind::Lock)[0]).unwrap();
    assert!(exclusive.confirm().is_err());
}

#[test]
fn a_silent_store_fails_the_request() {
    let bench = Bench::new();
    let path = bench.scratch.path().join("socket");
    let _listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
    let target = Target::Socket { path, name: "node b".into() };
    let error = execute(&Request { target, timeout_ms: 1, ..bench.request(bench.backup_action()) }).unwrap_err();
    assert_eq!(error, Error::new(ErrorKind::Unreachable, "failed to back up to node b: it has not answered for 1ms"));
}

#[test]
fn a_directory_shows_life_within_a_large_file() {
    let (scratch, (pulse, pulses)) = (tempfile::tempdir().unwrap(), std::sync::mpsc::channel());
    let store = Directory::with_pulse(scratch.path(), std::sync::Arc::new(move || pulse.send(()).unwrap()));
    store.write(Name::CONFIG, &vec![1; 5 << 20]).unwrap();
    assert_eq!(store.read(Name::CONFIG, None).unwrap().len(), 5 << 20);
    assert_eq!(pulses.try_iter().count(), 6);
}

#[test]
fn a_target_that_cannot_be_written_still_restores() {
    let bench = Bench::new();
    bench.back_up();
    fs::remove_dir(bench.path().join("tmp")).unwrap();
    fs::write(bench.path().join("tmp"), "").unwrap();
    bench.restore("copy", false).unwrap();
}

#[test]
fn a_repair_keeps_a_pack_that_it_cannot_read_and_a_prune_refuses_damage() {
    let bench = Bench::new();
    bench.write("file", 50_000);
    bench.back_up();
    let pack = bench.stored(Kind::Pack).remove(0);
    fs::OpenOptions::new().write(true).open(&pack).unwrap().set_len(backup::store::FILE_BYTES_MAX + 1).unwrap();
    assert_eq!(bench.run(VERIFY).unwrap_err().kind, ErrorKind::Damaged);
    let error =
        bench.run(Action::Forget { filter: Filter::default(), keep: Retention::default(), prune: true }).unwrap_err();
    assert!(error.message.contains("/volumes/data/file is missing") && pack.exists(), "{error}");
}

#[test]
fn a_cancelled_backup_starts_no_hook() {
    let (bench, (sender, events)) = (Bench::new(), std::sync::mpsc::channel());
    let slot = std::sync::Arc::new(std::sync::OnceLock::<std::sync::Weak<Job>>::new());
    let shared = slot.clone();
    let job = Job::new(move |event| {
        if matches!(event, backup::Event::Progress { phase: backup::Phase::Capturing, .. }) {
            shared.get().unwrap().upgrade().unwrap().fail(Error::new(ErrorKind::Cancelled, "cancelled"));
        }
        sender.send(event).unwrap();
    });
    slot.set(std::sync::Arc::downgrade(&job)).unwrap();
    let hook = Some(backup::Hook { container: "missing".into(), command: vec!["true".into()] });
    let (roots, volumes) = ((&bench.roots()).into(), vec!["data".into()]);
    let request = bench.request(Action::BackUp { roots, volumes, owner: None, before: hook.clone(), after: hook });
    assert_eq!(crate::execute(&request, &job).unwrap_err().kind, ErrorKind::Cancelled);
    assert!(!events.try_iter().any(|event| matches!(event, backup::Event::Warning(_))));
}

#[test]
fn an_unreadable_file_fails_the_backup() {
    let bench = Bench::new();
    bench.write("file", 10);
    let (repository, folder) = (bench.open(), bench.file("data", ""));
    let entries = snapshot::Tree::new(&folder).unwrap().list().unwrap();
    // Reading a directory fails.
    let items = entries.into_iter().map(move |entry| Ok((0, entry, fs::File::open(&folder).ok())));
    let (indexed, parent) = (repository.indexed().unwrap(), std::sync::Arc::default());
    let archived = crate::source::archive(&indexed, &repository.job, &["/mesh".into()], &parent, items);
    assert!(archived.is_err_and(|error| error.message.contains("failed to read /mesh/file")));
}

/// Nodes with their paths, which need not agree.
struct Forged(Vec<(&'static str, Node)>);

impl ReadSource for Forged {
    type Open = std::io::Empty;
    type Iter = std::vec::IntoIter<RusticResult<ReadSourceEntry<Self::Open>>>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let entry =
            |(path, node): (&str, Node)| Ok(ReadSourceEntry { path: path.into(), node, open: Some(std::io::empty()) });
        self.0.iter().cloned().map(entry).collect::<Vec<_>>().into_iter()
    }
}

#[test]
fn a_hostile_tree_writes_nothing_outside() {
    let bench = Bench::new();
    let outside = bench.scratch.path().join("outside");
    fs::create_dir(&outside).unwrap();
    let node = |name: &str, node_type| Node { name: name.into(), node_type, ..Node::default() };
    let link = |to: &std::path::Path| ("/a", node("a", NodeType::from_link(to)));
    let trees = [
        vec![("/a", node("../outside/f", NodeType::File))],
        vec![("/a", node("..", NodeType::Dir)), ("/a/f", node("f", NodeType::File))],
        vec![link(&outside), ("/a", node("a", NodeType::Dir)), ("/a/f", node("f", NodeType::File))],
        vec![link(&outside.join("f")), ("/a", node("a", NodeType::File))],
    ];
    for tree in trees {
        let repository = bench.open();
        let (indexed, options) = (repository.indexed().unwrap(), BackupOptions::default());
        let file =
            indexed.archive(&options, &Forged(tree), rustic_core::repofile::SnapshotFile::default(), &["/".into()]);
        let root = Node { subtree: Some(file.unwrap().tree), ..node("root", NodeType::Dir) };
        let folder = tempfile::tempdir_in(bench.scratch.path()).unwrap();
        assert!(
            crate::unpack::unpack(
                &repository.indexed().unwrap(),
                &repository.job,
                &root,
                folder.path(),
                crate::unpack::Extent::Whole
            )
            .is_err()
        );
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    }
}

#[test]
fn snapshots_are_copied_once_and_restore_without_their_source() {
    let old = Bench::new();
    let mut times = Vec::new();
    let mut ids = std::collections::BTreeSet::new();
    let mut bytes = Vec::new();
    for _ in 0..2 {
        bytes = old.write("file", 300_000);
        let snapshot = old.back_up().snapshot;
        times.push(snapshot.time_ms);
        ids.insert(snapshot.id);
    }
    // This one is not asked for.
    old.back_up();
    let new = Bench::new();
    let keys = vec![new.key.clone(), old.key.clone()];
    let copy = Action::Copy { from: old.path(), keys, ids };
    assert_eq!(new.run(copy.clone()), Ok(Outcome::Copied(2)));
    assert_eq!(new.run(copy), Ok(Outcome::Copied(0)));
    drop(old);
    let Ok(Outcome::Snapshots(list)) = new.run(Action::List { filter: Filter::default() }) else { panic!("no list") };
    assert_eq!(list.iter().map(|snapshot| snapshot.time_ms).collect::<Vec<_>>(), times);
    assert_eq!(list[1].parent.as_ref(), Some(&list[0].id));
    new.run(VERIFY).unwrap();
    new.restore("again", false).unwrap();
    assert!(fs::read(new.file("again", "file")).unwrap() == bytes);
}

#[test]
fn a_restore_for_a_project_needs_its_share_of_the_memory() {
    let bench = Bench::new();
    bench.write("file", 100);
    bench.back_up();
    let labels = BTreeMap::from([("shoal.project-id".to_owned(), "1".to_owned())]);
    let restore = Action::Restore {
        roots: (&bench.roots()).into(),
        snapshot: None,
        volume: "data".into(),
        name: "copy".into(),
        labels: Some(labels.clone()),
        replace: false,
    };
    let other_work = Volumes::new(&bench.roots()).memory_share([&labels]).unwrap();
    while other_work.add(1 << 20).is_ok() {}
    assert!(bench.run(restore.clone()).unwrap_err().message.contains("when its other work has ended"));
    assert!(!bench.file("copy", "").exists());
    drop(other_work);
    bench.run(restore).unwrap();
}
