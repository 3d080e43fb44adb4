//! Tests of records on a mesh of one node.

use super::*;
use crate::collector::Collector;

static RACKS: Record<u32> = Record {
    table: Table::KV,
    ids: Ids::Below("rack/"),
    format: Format { is_slow: true, ..Format::JSON },
    check: |_, width| require(*width > 0, "it has no width"),
    owner: Owner::User,
};
static BOOKS: Record<String> = Record {
    table: Table::KV,
    ids: Ids::Below("book/"),
    format: Format::JSON,
    check: |_, _| Ok(()),
    owner: Owner::Row { is_gone: |_, rack| RACKS.when(rack, |found| found.is_none()), grace: Duration::ZERO },
};

async fn start() -> (tempfile::TempDir, Mesh) {
    let folder = tempfile::tempdir().unwrap();
    let config = p2p::mesh::Config {
        dir: folder.path().join("mesh"),
        name: "n1".to_owned(),
        listen: vec!["127.0.0.1:0".to_owned()],
        ..p2p::mesh::Config::default()
    };
    (folder, Mesh::start(config).await.unwrap())
}

#[tokio::test]
async fn a_damaged_row_is_quarantined_and_not_taken_for_absent() {
    let (_folder, mesh) = start().await;
    RACKS.put("good", &1).apply(&mesh).await.unwrap();
    RACKS.put("invalid", &0).apply(&mesh).await.unwrap();
    mesh.put(RACKS.key("garbled"), b"[".to_vec()).await.unwrap();
    BOOKS.put("other", &String::new()).apply(&mesh).await.unwrap();
    assert_eq!(RACKS.list(&mesh).await.unwrap(), [("good".to_owned(), 1)]);
    assert_eq!(mesh.status().await.unwrap().quarantined.len(), 2);
    let entries = RACKS.entries_below(&mesh, "g").await.unwrap();
    assert_eq!(Vec::from_iter(entries.iter().map(|(_, entry)| entry.value.is_ok())), [false, true]);
    assert_eq!(RACKS.ids_below(&mesh, "i").await.unwrap(), ["invalid"]);
    assert!(RACKS.exists(&mesh, "invalid").await.unwrap());
    assert!(RACKS.put("invalid", &1).only_if(RACKS.when("invalid", |_| true)).apply(&mesh).await.is_err());
    let repair = RACKS.put("invalid", &1).only_if(RACKS.when_readable("invalid", |old| old.is_none()));
    repair.apply(&mesh).await.unwrap();
    assert_eq!(RACKS.list_first(&mesh, "", 1).await.unwrap(), [("good".to_owned(), 1)]);
    assert_eq!(mesh.status().await.unwrap().quarantined.len(), 1);
}

#[tokio::test]
async fn only_the_first_of_two_updates_is_written() {
    let (_folder, mesh) = start().await;
    let first = RACKS.put("a", &1).only_if(RACKS.entry(&mesh, "a").await.unwrap().unchanged);
    let second = RACKS.put("a", &1).only_if(RACKS.entry(&mesh, "a").await.unwrap().unchanged);
    first.apply(&mesh).await.unwrap();
    assert!(matches!(second.apply(&mesh).await, Err(Error::Changed { .. })));
}

#[tokio::test]
async fn a_follower_wakes_only_for_its_rows_and_repairs_lost_changes() {
    let (_folder, mesh) = start().await;
    RACKS.put("old", &1).apply(&mesh).await.unwrap();
    let mut racks = RACKS.follow(&mesh).await.unwrap();
    assert_eq!(racks.take().await.unwrap(), [("old".to_owned(), Some(1))]);
    for number in 0..p2p::mesh::WATCH_LAG_MAX {
        drop(BOOKS.put("busy", &number.to_string()).begin(&mesh).await.unwrap());
    }
    assert!(!racks.signal().has_changed().unwrap());
    RACKS.delete("old").apply(&mesh).await.unwrap();
    RACKS.put("new", &2).apply(&mesh).await.unwrap();
    racks.changed().await.unwrap();
    assert_eq!(racks.take().await.unwrap(), [("old".to_owned(), None), ("new".to_owned(), Some(2))]);
    assert!(racks.take().await.unwrap().is_empty());
}

#[tokio::test]
async fn the_collector_deletes_only_rows_whose_owner_stays_away() {
    let (_folder, mesh) = start().await;
    RACKS.put("present", &1).apply(&mesh).await.unwrap();
    RACKS.put("damaged", &0).apply(&mesh).await.unwrap();
    for rack in ["damaged", "gone", "late", "present"].map(str::to_owned) {
        BOOKS.put(&rack, &rack).apply(&mesh).await.unwrap();
    }
    let mut collector = Collector::new(mesh.clone(), vec![&BOOKS]);
    collector.sweep(tokio::time::Instant::now()).await.unwrap();
    assert_eq!(BOOKS.list(&mesh).await.unwrap().len(), 4);
    RACKS.put("late", &1).apply(&mesh).await.unwrap();
    collector.sweep(tokio::time::Instant::now()).await.unwrap();
    assert_eq!(BOOKS.values(&mesh).await.unwrap(), ["damaged", "late", "present"]);
}

#[tokio::test]
async fn a_damaged_owner_may_own_any_prefix() {
    static LABELS: Record<u32> = Record {
        table: Table::PANEL,
        ids: Ids::All,
        format: Format::JSON,
        check: |_, _| Ok(()),
        owner: Owner::ByPrefix {
            table: Table::KV,
            prefix: |row| Ok(format!("{}/", RACKS.parse(row)?)),
            grace: Duration::ZERO,
        },
    };
    let (_folder, mesh) = start().await;
    for id in ["1/a", "12/a"] {
        LABELS.put(id, &0).apply(&mesh).await.unwrap();
    }
    let mut collector = Collector::new(mesh.clone(), vec![&LABELS]);
    for (width, left) in [(0, "1/a 12/a"), (1, "1/a")] {
        RACKS.put("a", &width).apply(&mesh).await.unwrap();
        for _ in 0..2 {
            collector.sweep(tokio::time::Instant::now()).await.unwrap();
        }
        assert_eq!(LABELS.ids_below(&mesh, "").await.unwrap().join(" "), left);
    }
}
