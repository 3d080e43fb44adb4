//! One client for each server, which keeps trying to commit whatever the server's role is.
//!
//! A client connects from inside the server's network namespace. No partition, name or route
//! therefore hides a former primary from it.

use super::history::Commit;
use super::stack::{NODES, Server};
use crate::mesh::rig::Mesh;
use crate::operator::postgres::Session;
use integration::pace;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Inserts a row and returns the timeline. A standby returns nothing, which keeps its log short.
pub(super) const SCHEMA: &str = "
    CREATE TABLE writes (number bigint);
    CREATE FUNCTION write(bigint) RETURNS SETOF text LANGUAGE plpgsql AS $$ BEGIN
        IF pg_is_in_recovery() THEN RETURN; END IF;
        INSERT INTO writes VALUES ($1);
        RETURN NEXT left(pg_walfile_name(pg_current_wal_lsn()), 8);
    END $$";

const RHYTHM: Duration = Duration::from_millis(50);
const RECONNECT_AFTER: Duration = Duration::from_millis(250);

struct Shared {
    began: Instant,
    commits: Mutex<Vec<Commit>>,
    next_row: AtomicU64,
    is_unsafe: AtomicBool,
    is_over: AtomicBool,
}

pub(super) struct Writers(Arc<Shared>);

impl Writers {
    pub(super) fn start(mesh: &Mesh) -> Self {
        let shared = Arc::new(Shared {
            began: Instant::now(),
            commits: Mutex::default(),
            next_row: AtomicU64::new(0),
            is_unsafe: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
        });
        for server in 0..NODES {
            let shared = Arc::clone(&shared);
            let root = mesh.nodes[server].host.root().to_owned();
            std::thread::spawn(move || {
                while shared.write(server, &root).is_err() && !shared.is_over.load(Ordering::Relaxed) {
                    pace(RECONNECT_AFTER);
                }
            });
        }
        Self(shared)
    }

    pub(super) fn now(&self) -> Duration {
        self.0.began.elapsed()
    }

    pub(super) fn commits(&self) -> Vec<Commit> {
        self.0.commits.lock().unwrap().clone()
    }

    /// Returns the latest commit that was sent after `since` and matches `is_wanted`.
    pub(super) fn latest(&self, since: Duration, is_wanted: impl Fn(&Commit) -> bool) -> Option<Commit> {
        let commits = self.0.commits.lock().unwrap();
        let recent = commits.iter().rev().take_while(|commit| commit.acknowledged > since);
        recent.copied().find(|commit| commit.sent > since && is_wanted(commit))
    }

    /// From now on, commits do not wait for the synchronous standby.
    pub(super) fn give_up_safety(&self) {
        self.0.is_unsafe.store(true, Ordering::Relaxed);
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    /// Writes over one connection. There is no time limit, so that a late answer counts too.
    fn write(&self, server: usize, root: &Path) -> io::Result<()> {
        let mut session = Session::open(Server::below(root).ok_or(io::ErrorKind::NotFound)?.connect(5432)?)?;
        while !self.is_over.load(Ordering::Relaxed) {
            let row = self.next_row.fetch_add(1, Ordering::Relaxed);
            if self.is_unsafe.load(Ordering::Relaxed) {
                session.query("SET synchronous_commit = local")?;
            }
            let sent = self.began.elapsed();
            if let Some(timeline) = session.query(&format!("SELECT write({row})"))?.first() {
                let timeline = u32::from_str_radix(timeline, 16).expect("a segment's name begins with its timeline");
                let mut commits = self.commits.lock().unwrap();
                commits.push(Commit { row, server, timeline, sent, acknowledged: self.began.elapsed() });
            }
            pace(RHYTHM);
        }
        Ok(())
    }
}
