//! Tests that data reported as durable survives power failures and a full disk.

use std::sync::{Arc, Mutex, mpsc};

use super::*;

/// The offset and data of an unsynced write.
type Write = (usize, Vec<u8>);

/// A simulated disk that loses or tears unsynced writes on power failure.
#[derive(Debug, Clone, Default)]
struct TearingDisk {
    now: Arc<Mutex<Vec<u8>>>,
    synced: Arc<Mutex<Vec<u8>>>,
    pending: Arc<Mutex<Vec<Write>>>,
    full: Arc<std::sync::atomic::AtomicBool>,
}

/// Store callback for tests: sends the number of each synced batch to a channel, and panics if the
/// store fails.
fn forward(sender: &mpsc::Sender<u64>, it: StoreEvent) {
    match it {
        StoreEvent::Batch(upto) => sender.send(upto).unwrap(),
        StoreEvent::Epoch(_) => {}
        StoreEvent::Failed(error) => panic!("{error}"),
    }
}

impl TearingDisk {
    /// Returns the disk after a power failure. Each unsynced write is randomly kept, lost or torn.
    fn cut(&self, seed: u64) -> Self {
        let mut image = self.synced.lock().unwrap().clone();
        let mut rng = crate::node::Rng(seed);
        for (at, data) in self.pending.lock().unwrap().iter() {
            let keep = match rng.below(3) {
                0 => 0,
                1 => data.len() / 2,
                _ => data.len(),
            };
            if image.len() < at + keep {
                image.resize(at + keep, 0);
            }
            image[*at..at + keep].copy_from_slice(&data[..keep]);
        }
        let copy = Self::default();
        *copy.now.lock().unwrap() = image.clone();
        *copy.synced.lock().unwrap() = image;
        copy
    }
}

impl StorageBackend for TearingDisk {
    fn len(&self) -> Result<u64, std::io::Error> {
        Ok(self.now.lock().unwrap().len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), std::io::Error> {
        let at = usize::try_from(offset).unwrap();
        let now = self.now.lock().unwrap();
        out.copy_from_slice(now.get(at..at + out.len()).ok_or_else(|| std::io::Error::other("beyond the end"))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), std::io::Error> {
        let len = usize::try_from(len).unwrap();
        self.now.lock().unwrap().resize(len, 0);
        self.synced.lock().unwrap().resize(len, 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), std::io::Error> {
        self.pending.lock().unwrap().clear();
        *self.synced.lock().unwrap() = self.now.lock().unwrap().clone();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), std::io::Error> {
        if self.full.load(std::sync::atomic::Ordering::Relaxed) {
            return Err(std::io::Error::from(std::io::ErrorKind::StorageFull));
        }
        let at = usize::try_from(offset).unwrap();
        self.now.lock().unwrap()[at..at + data.len()].copy_from_slice(data);
        self.pending.lock().unwrap().push((at, data.to_vec()));
        Ok(())
    }
}

#[test]
fn durable_batches_survive_a_power_failure_at_any_write() {
    for seed in 0..40 {
        let disk = TearingDisk::default();
        let (sender, durable) = mpsc::channel();
        let (store, found) = Store::open_backend(disk.clone(), move |it| forward(&sender, it)).unwrap();
        assert_eq!((found.epoch, found.rows.len()), (0, 0));
        store.keep_epoch(seed + 1).unwrap();
        store.put(0, vec![]).unwrap();
        assert_eq!(durable.recv().unwrap(), 0, "batch 0 and the earlier epoch are durable");
        let mut durable_upto = 0;
        let last = 3 + seed % 7;
        for number in 1..=last {
            store
                .put(
                    number,
                    vec![(u128::from(number), Some(vec![1; 300])), (u128::from(number % 3) << 100, Some(vec![2; 40]))],
                )
                .unwrap();
            if number % 2 == 0 {
                while durable_upto < number {
                    durable_upto = durable.recv().unwrap();
                }
            }
        }
        // Simulate a power failure without waiting for the last batches to be synced to disk.
        let after = disk.cut(seed);
        while let Ok(upto) = durable.try_recv() {
            let _ = upto;
        }
        let (_, found) = Store::open_backend(after, |_| ()).unwrap();
        assert_eq!(found.epoch, seed + 1);
        for number in 1..=durable_upto {
            assert!(
                found.rows.iter().filter(|row| row.len() == 300).count() >= usize::try_from(number).unwrap(),
                "seed {seed}"
            );
        }
        drop(store);
    }
}

#[test]
fn writes_and_deletions_survive_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("t.redb");
    let (sender, durable) = mpsc::channel();
    let (store, _) = Store::open(&path, move |it| forward(&sender, it)).unwrap();
    store.put(1, vec![(1, Some(vec![1])), (2, Some(vec![2]))]).unwrap();
    store.put(2, vec![(1, None)]).unwrap();
    while durable.recv().unwrap() < 2 {}
    drop(store);
    let (_, found) = Store::open(&path, |_| ()).unwrap();
    assert_eq!(found.rows, [vec![2]]);
}

#[test]
fn a_full_disk_is_reported_and_durable_rows_survive() {
    let disk = TearingDisk::default();
    let (sender, heard) = mpsc::channel();
    let (store, _) = Store::open_backend(disk.clone(), move |it| sender.send(it).unwrap()).unwrap();
    store.put(1, vec![(1, Some(vec![1; 300]))]).unwrap();
    assert!(matches!(heard.recv().unwrap(), StoreEvent::Batch(1)));
    disk.full.store(true, std::sync::atomic::Ordering::Relaxed);
    store.put(2, vec![(2, Some(vec![2; 300]))]).unwrap();
    assert!(matches!(heard.recv().unwrap(), StoreEvent::Failed(_)), "the failed batch must not be reported durable");
    drop(store);
    disk.full.store(false, std::sync::atomic::Ordering::Relaxed);
    let (sender, heard) = mpsc::channel();
    let (store, found) = Store::open_backend(disk, move |it| sender.send(it).unwrap()).unwrap();
    assert!(found.positions.contains(&1));
    store.put(3, vec![(2, Some(vec![2; 300]))]).unwrap();
    assert!(matches!(heard.recv().unwrap(), StoreEvent::Batch(3)));
}

#[test]
fn put_does_not_block_when_the_listener_blocks() {
    let (gate, opened) = mpsc::channel::<()>();
    let opened = Mutex::new(opened);
    let (store, _) = Store::open_backend(TearingDisk::default(), move |_| {
        let _ = opened.lock().unwrap().recv();
    })
    .unwrap();
    let mut given_back = 0;
    for number in 1..=3 * BATCHES_MAX as u64 {
        given_back += usize::from(store.put(number, vec![(1, Some(vec![0]))]).unwrap().is_some());
    }
    assert!(given_back > 0, "a full queue gives batches back");
    drop(gate);
}

/// Creates a database with the rows 1 and 2, and changes row 2 without its checksum.
fn with_changed_row(path: &Path) {
    let rows = Found { damage: None, epoch: 1, rows: vec![vec![1], vec![2]], positions: vec![1, 2] };
    let db = recovery::replace(path, &rows).unwrap();
    let write = db.begin_write().unwrap();
    write.open_table(ROWS).unwrap().insert(2, [3].as_slice()).unwrap();
    write.commit().unwrap();
}

#[test]
fn a_damaged_row_is_dropped_and_the_damage_is_remembered_until_the_repair() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("t.redb");
    with_changed_row(&path);
    drop(Store::open(&path, |_| ()).unwrap());
    let (store, found) = Store::open(&path, |_| ()).unwrap();
    assert_eq!((found.damage, found.epoch, found.rows), (Some(Damage::Rows), 1, vec![vec![1]]));
    assert!(Store::open(&path, |_| ()).is_err(), "a file in use is not replaced");
    assert!(store.try_set_damage(None));
    drop(store);
    assert_eq!(Store::open(&path, |_| ()).unwrap().1.damage, None);
}

#[test]
fn a_file_of_another_format_is_refused_and_not_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("t.redb");
    let db = recovery::replace(&path, &Found::default()).unwrap();
    let write = db.begin_write().unwrap();
    write.open_table(META).unwrap().insert("format", 1).unwrap();
    write.commit().unwrap();
    drop(db);
    assert!(matches!(Store::open(&path, |_| ()), Err(StoreError::Format(1))));
    assert!(!dir.path().join("t.redb.damaged").exists());
}

#[test]
fn an_unreadable_file_is_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("t.redb");
    assert_eq!(Store::open(&path, |_| ()).unwrap().1.damage, Some(Damage::Missing));
    assert_eq!(recovery::open_with(&path, |_| panic!("in the reader")).unwrap().1.damage, Some(Damage::File));
    for text in ["", "not a database"] {
        std::fs::write(&path, text).unwrap();
        assert_eq!(Store::open(&path, |_| ()).unwrap().1.damage, Some(Damage::File));
        assert_eq!(std::fs::read_to_string(dir.path().join("t.redb.damaged")).unwrap(), text);
    }
}
