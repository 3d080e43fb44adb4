//! Parses the kernel's counter files without allocating.

/// Nanoseconds in one clock tick of `/proc` and `cpuacct.stat`. The kernel's ABI fixes the value.
pub(crate) const TICK_NS: u64 = 10_000_000;

/// Parses a file that holds one number.
pub(crate) fn number(text: &str) -> Option<u64> {
    text.trim_ascii().parse().ok()
}

/// Parses a memory limit. Returns `None` if there is no limit, which cgroup v1 reports as a number
/// close to `i64::MAX`.
pub(crate) fn memory_limit(text: &str) -> Option<u64> {
    number(text).filter(|limit| *limit < 1 << 60)
}

/// Returns the words of `text` that are numbers.
pub(crate) fn numbers(text: &str) -> impl Iterator<Item = u64> {
    text.split_ascii_whitespace().filter_map(|word| word.parse().ok())
}

/// Returns the values of `keys` in a file of `KEY NUMBER` lines.
pub(crate) fn keyed<const N: usize>(text: &str, keys: [&str; N]) -> [Option<u64>; N] {
    let mut values = [None; N];
    for (key, rest) in text.lines().filter_map(|line| line.split_once(' ')) {
        if let Some(at) = keys.iter().position(|wanted| *wanted == key) {
            values[at] = numbers(rest).next();
        }
    }
    values
}

/// Parses `/proc/stat` into the number of processors and their nanoseconds in the modes user, nice,
/// system, idle, iowait, irq, softirq and steal. Later columns are part of user and nice.
pub(crate) fn processors(text: &str) -> Option<(usize, [u64; 8])> {
    let mut lines = text.lines().take_while(|line| line.starts_with("cpu"));
    let ticks: [u64; 8] = first(numbers(lines.next()?))?;
    Some((lines.count(), ticks.map(|ticks| ticks.saturating_mul(TICK_NS))))
}

/// Parses `/proc/PID/net/dev`, leaving out loopback. Each interface has bytes, packets, errors and
/// dropped packets, first received and then sent.
pub(crate) fn interfaces(text: &str) -> impl Iterator<Item = (&str, [u64; 8])> {
    text.lines().skip(2).filter_map(|line| {
        let (name, rest) = line.trim_ascii_start().split_once(':').filter(|(name, _)| *name != "lo")?;
        let counts: [u64; 12] = first(numbers(rest))?;
        Some((name, [0, 1, 2, 3, 8, 9, 10, 11].map(|column| counts[column])))
    })
}

/// Returns true if an interface of the host only passes on traffic that another one counts too.
pub(crate) fn is_inner_interface(name: &str) -> bool {
    const PREFIXES: [&str; 11] = ["sh-", "veth", "docker", "podman", "br", "virbr", "bond", "wg", "tun", "tap", "vnet"];
    let is_container = name.strip_prefix("ve").is_some_and(|rest| rest.len() == 12);
    is_container || name.contains('.') || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Parses the block I/O files of a cgroup into (device, counter, value). The counters are 0 for
/// bytes read, 1 for bytes written, 2 for reads and 3 for writes.
///
/// A line is `8:0 Read 4096` on cgroup v1, where `is_bytes` tells the two files apart, and
/// `8:0 rbytes=4096 wbytes=0 …` on v2.
pub(crate) fn block_counters(text: &str, is_bytes: bool) -> impl Iterator<Item = (&str, usize, u64)> {
    text.lines().flat_map(move |line| {
        let mut words = line.split([' ', '=']);
        let device = words.next().unwrap_or_default();
        std::iter::from_fn(move || words.next().zip(words.next())).filter_map(move |(key, value)| {
            let counter = match (key, is_bytes) {
                ("Read", true) | ("rbytes", _) => 0,
                ("Write", true) | ("wbytes", _) => 1,
                ("Read" | "rios", _) => 2,
                ("Write" | "wios", _) => 3,
                _ => return None,
            };
            Some((device, counter, value.parse().ok()?))
        })
    })
}

/// Parses `/proc/diskstats`. Each device has bytes read, bytes written, reads and writes.
pub(crate) fn disks(text: &str) -> impl Iterator<Item = (&str, [u64; 4])> {
    const SECTOR_BYTES: u64 = 512;
    text.lines().filter_map(|line| {
        let [_, _, reads, _, read, _, writes, _, written] = first(numbers(line))?;
        let counts = [read.saturating_mul(SECTOR_BYTES), written.saturating_mul(SECTOR_BYTES), reads, writes];
        Some((line.split_ascii_whitespace().nth(2)?, counts))
    })
}

/// Parses the three averages of `/proc/loadavg`, in hundredths.
pub(crate) fn load(text: &str) -> Option<[u64; 3]> {
    first(text.split_ascii_whitespace().map_while(|word| {
        let (whole, hundredths) = word.split_once('.')?;
        number(whole)?.checked_mul(100)?.checked_add(number(hundredths)?)
    }))
}

/// Returns the total of the line `some` or `full` in a file of `/proc/pressure`.
pub(crate) fn pressure(text: &str, kind: &str) -> Option<u64> {
    number(text.lines().find(|line| line.starts_with(kind))?.split_once("total=")?.1)
}

fn first<const N: usize>(mut numbers: impl Iterator<Item = u64>) -> Option<[u64; N]> {
    let mut found = [0; N];
    for slot in &mut found {
        *slot = numbers.next()?;
    }
    Some(found)
}

/// Sums counters over devices. The sums never fall when a device disappears, because readers would
/// take that for a restart and count the remainder as new traffic.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sums<const N: usize> {
    /// The totals that were returned last.
    totals: [u64; N],
    /// The plain sums at that time.
    seen: Option<[u64; N]>,
}

impl<const N: usize> Sums<N> {
    /// Continues from earlier totals.
    pub(crate) fn after(totals: [u64; N]) -> Self {
        Self { totals, seen: None }
    }

    /// Returns the totals for the current counters of all devices.
    pub(crate) fn update(&mut self, devices: impl Iterator<Item = [u64; N]>) -> [u64; N] {
        let add = |sums: [u64; N], counts: [u64; N]| std::array::from_fn(|at| sums[at].saturating_add(counts[at]));
        let sums = devices.fold([0; N], add);
        let before = self.seen.replace(sums).unwrap_or(self.totals);
        self.totals = add(self.totals, std::array::from_fn(|at| sums[at].saturating_sub(before[at])));
        self.totals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_match_whole_words_at_the_start_of_a_line() {
        let text = "inactive_file 1\nfile_dirty 2\nfile 3\nMemFree:    4 kB\n";
        assert_eq!(keyed(text, ["file", "inactive_file", "MemFree:", "anon"]), [Some(3), Some(1), Some(4), None]);
    }

    #[test]
    fn host_files_are_parsed() {
        let modes = [1, 2, 3, 4, 5, 6, 7, 8].map(|ticks| ticks * TICK_NS);
        assert_eq!(processors("cpu  1 2 3 4 5 6 7 8 100 100\ncpu0 1\ncpu1 1\nintr 5\n"), Some((2, modes)));
        assert_eq!(load("0.05 12.30 1.00 2/300 77\n"), Some([5, 1230, 100]));
        assert_eq!(pressure("some avg10=0.00 total=7\nfull avg10=0.00 total=5\n", "full"), Some(5));
        let found: Vec<_> = disks(" 254 0 vda 10 1 2 9 20 1 4 9 0 5 6\n").collect();
        assert_eq!(found, [("vda", [1024, 2048, 10, 20])]);
        assert!(is_inner_interface("ve0123456789ab") && is_inner_interface("sh-vxlan") && !is_inner_interface("eth0"));
    }

    #[test]
    fn sums_do_not_fall_when_a_device_disappears() {
        let mut sums = Sums::after([0]);
        assert_eq!(sums.update([[100], [50]].into_iter()), [150]);
        assert_eq!(sums.update([[101]].into_iter()), [150]);
        assert_eq!(sums.update([[111]].into_iter()), [160]);
        assert_eq!(Sums::after([160]).update([[120]].into_iter()), [160]);
    }
}
