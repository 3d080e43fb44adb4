//! Watches the kernel's host-wide counts that no cgroup divides.

use base::controller::{Controller, Next};
use scheduler::condition::report::Symptom;
use std::collections::BTreeMap;
use std::time::Duration;

const CHECK_EVERY: Duration = Duration::from_secs(10);
/// An overflow is over within seconds, so it is reported for this many checks.
const OVERFLOW_CHECKS: u32 = 30;

#[derive(Default)]
pub(super) struct Counts {
    /// For each neighbour table: its overflows so far, and the checks that still report the last.
    overflows: BTreeMap<&'static str, (u64, u32)>,
}

impl Counts {
    /// Runs the passes, and never returns.
    pub(super) async fn run(mut self, mut controller: Controller) {
        loop {
            let turn = controller.next().await;
            turn.report(self.check(|path| std::fs::read_to_string(format!("/proc/{path}")).ok()));
            controller.done(Ok(Next::Every(CHECK_EVERY)));
        }
    }

    /// `read` returns the text of a file in `/proc`.
    fn check(&mut self, read: impl Fn(&str) -> Option<String>) -> Vec<Symptom> {
        let number = |name: &str| read(&format!("sys/{}", name.replace('.', "/")))?.trim().parse::<u64>().ok();
        let symptom = |resource: &str, setting: &str| {
            let limit = number(setting)?;
            Some(Symptom::KernelLimit { resource: resource.to_owned(), setting: setting.to_owned(), limit })
        };
        let mut found = Vec::new();
        for (resource, used, setting, reserve) in [
            ("slots for asynchronous I/O", "fs.aio-nr", "fs.aio-max-nr", 0),
            ("pseudoterminals", "kernel.pty.nr", "kernel.pty.max", number("kernel.pty.reserve").unwrap_or(0)),
        ] {
            let Some((used, limit)) = number(used).zip(number(setting)) else { continue };
            if used > limit.saturating_sub(reserve) / 10 * 9 {
                found.extend(symptom(resource, setting));
            }
        }
        for (family, file) in [("ipv4", "net/stat/arp_cache"), ("ipv6", "net/stat/ndisc_cache")] {
            let Some(total) = read(file).as_deref().and_then(table_fulls) else { continue };
            let (seen, checks) = self.overflows.entry(family).or_insert((total, 0));
            *checks = if total > *seen { OVERFLOW_CHECKS } else { checks.saturating_sub(1) };
            *seen = total;
            if *checks > 0 {
                found.extend(symptom("neighbour entries", &format!("net.{family}.neigh.default.gc_thresh3")));
            }
        }
        found
    }
}

/// Sums the overflows in a neighbour table's statistics, which have one row for each CPU.
fn table_fulls(text: &str) -> Option<u64> {
    let mut rows = text.lines().map(str::split_whitespace);
    let column = rows.next()?.position(|name| name == "table_fulls")?;
    rows.map(|mut row| u64::from_str_radix(row.nth(column)?, 16).ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_nearly_used_counts_and_recent_overflows() {
        let mut counts = Counts::default();
        let mut check = |used: u32, overflows: u32| {
            let read = |path: &str| match path {
                "sys/fs/aio-nr" | "sys/kernel/pty/nr" => Some(used.to_string()),
                "sys/kernel/pty/reserve" => Some("50".to_owned()),
                "net/stat/arp_cache" => Some(format!("entries table_fulls\n1 a\n1 {overflows:x}\n")),
                _ => Some("100\n".to_owned()),
            };
            counts.check(read).len()
        };
        assert_eq!([45, 46, 91].map(|used| check(used, 7)), [0, 1, 2]);
        assert!((0..OVERFLOW_CHECKS).all(|_| check(0, 8) == 1));
        assert_eq!(check(0, 8), 0);
    }
}
