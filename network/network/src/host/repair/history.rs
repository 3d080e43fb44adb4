//! Remembers the latest repairs, so that a program that keeps undoing them is reported.

use crate::Advice;
use crate::host::Networks;
use kernel::file::{self, Unsynced};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const FILE: &str = "repairs.json";
const VERSION: u32 = 1;
/// So many repairs within [`WINDOW`] are reported. One restart of another program causes fewer.
const RECURRING: usize = 5;
const WINDOW: Duration = Duration::from_secs(600);
/// The node process and a monitor both repair one change, which counts once.
const SAME_CHANGE: Duration = Duration::from_secs(3);

#[derive(Serialize, Deserialize)]
struct History {
    version: u32,
    boot: String,
    /// The time since boot and the fault of each repair, newest first.
    repairs: Vec<(Duration, String)>,
}

impl Networks {
    fn recent_repairs(&self) -> History {
        let boot = kernel::boot::id().unwrap_or_default().to_owned();
        let bytes = std::fs::read(self.run.with_file_name(FILE)).unwrap_or_default();
        let stored = serde_json::from_slice::<History>(&bytes).ok();
        let stored = stored.filter(|stored| stored.version == VERSION && stored.boot == boot);
        let mut repairs = stored.map(|stored| stored.repairs).unwrap_or_default();
        repairs.retain(|(at, _)| kernel::time::since_boot().saturating_sub(*at) < WINDOW);
        History { version: VERSION, boot, repairs }
    }

    /// Notes the repair of `fault`, such as "bridge X is down". A failed write loses only the note.
    pub fn record_repair(&self, fault: &str) {
        let now = kernel::time::since_boot();
        let mut history = self.recent_repairs();
        if history.repairs.first().is_none_or(|(at, _)| now.saturating_sub(*at) >= SAME_CHANGE) {
            history.repairs.insert(0, (now, fault.to_owned()));
            history.repairs.truncate(RECURRING);
            let bytes = serde_json::to_vec(&history).unwrap_or_default();
            let _ = file::replace_private_unsynced(&self.run.with_file_name(FILE), &bytes, Unsynced::UntilReboot);
        }
    }

    pub(crate) fn forget_repairs(&self) {
        let _ = file::remove(&self.run.with_file_name(FILE));
    }

    /// Reports that the host's network was repaired five times in the last ten minutes.
    pub fn recurring_repairs(&self) -> Option<Advice> {
        let History { repairs, .. } = self.recent_repairs();
        let (_, fault) = repairs.first().filter(|_| repairs.len() >= RECURRING)?;
        Some(Advice {
            cause: format!(
                "another program keeps changing shoal's network, which shoal repairs; the last time: {fault}"
            ),
            remedy: "find it with `ip monitor` or `nft monitor`, and make it leave the links sh-* and ve* and the \
                     tables shoal* alone; then clear this report: shoal network reload"
                .to_owned(),
        })
    }
}
