//! Samples the host.
//!
//! Every monitor, node and `shoal ui` tries to take `run/host.lock` at each interval. The holder
//! writes the host's ring and starts compactions. The kernel releases the lock when its holder
//! ends in any way, so another process continues at the next interval.
//!
//! A frozen holder keeps its lock. The holder therefore changes the file's time at each interval,
//! and the others replace a file whose time stands still. Its holder then gives up.

use super::source::Source;
use super::{HOST_RING, compaction, ring};
use crate::observe::parse::{self, Sums};
use crate::observe::{HostField as F, HostPoint, Setup};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Child;
use std::time::{Duration, SystemTime};

const LOCK: &str = "host.lock";
/// Number of intervals without a sample after which the holder counts as frozen.
const MISSED_MAX: u32 = 3;

const MODES: [F; 8] = [
    F::CpuUserNs,
    F::CpuNiceNs,
    F::CpuSystemNs,
    F::CpuIdleNs,
    F::CpuIowaitNs,
    F::CpuIrqNs,
    F::CpuSoftirqNs,
    F::CpuStealNs,
];
const MEMORY: [(F, &str); 7] = [
    (F::MemoryTotal, "MemTotal:"),
    (F::MemoryFree, "MemFree:"),
    (F::MemoryAvailable, "MemAvailable:"),
    (F::MemoryBuffers, "Buffers:"),
    (F::MemoryCached, "Cached:"),
    (F::SwapTotal, "SwapTotal:"),
    (F::SwapFree, "SwapFree:"),
];
const DISK: [F; 4] = [F::DiskReadBytes, F::DiskWrittenBytes, F::DiskReads, F::DiskWrites];
const NETWORK: [F; 8] = [
    F::ReceivedBytes,
    F::ReceivedPackets,
    F::ReceivedErrors,
    F::ReceivedDropped,
    F::SentBytes,
    F::SentPackets,
    F::SentErrors,
    F::SentDropped,
];

/// One process's part in sampling the host. Dropping it releases the lock.
#[derive(Debug, Default)]
pub(crate) struct HostSampler {
    /// Present while this process holds the lock.
    holder: Option<Box<(Meter, ring::Writer)>>,
    lock: Option<File>,
    /// The time of the lock file at the previous interval.
    seen: Option<SystemTime>,
    /// Number of intervals for which that time has not changed.
    missed: u32,
}

impl HostSampler {
    /// Samples the host if this process holds the lock or can take it. Returns the compaction
    /// process if one was started; the caller must reap it.
    pub(crate) fn tick(&mut self, setup: &Setup, time_ms: u64) -> Option<Child> {
        self.watch(&setup.run);
        if self.holder.is_none() {
            self.take_over(&setup.run);
        }
        match (self.holder.as_deref_mut(), &self.lock) {
            (Some((meter, writer)), Some(lock)) => {
                // Unlike a write, this needs no free space.
                lock.set_modified(SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms)).ok();
                writer.append(&meter.sample(&setup.data, time_ms));
            }
            // Another process holds the lock and is on time.
            (None, Some(_)) if self.missed == 0 => return None,
            _ => {}
        }
        compaction::start_if_due(setup, 0)
    }

    /// Deletes the lock file of a frozen holder, and lets go of a file that was deleted.
    fn watch(&mut self, run: &Path) {
        let Some(metadata) = self.lock.as_ref().and_then(|lock| lock.metadata().ok()) else { return };
        let seen = std::mem::replace(&mut self.seen, metadata.modified().ok());
        self.missed = if self.holder.is_none() && seen == self.seen { self.missed.saturating_add(1) } else { 0 };
        if metadata.nlink() == 0 || (self.missed >= MISSED_MAX && std::fs::remove_file(run.join(LOCK)).is_ok()) {
            *self = Self::default();
        }
    }

    fn take_over(&mut self, run: &Path) {
        if self.lock.is_none() {
            self.lock = kernel::file::open_lock(&run.join(LOCK)).ok();
        }
        if !self.lock.as_ref().is_some_and(|file| kernel::file::try_lock(file).unwrap_or(false)) {
            return;
        }
        match ring::Writer::open(&run.join(HOST_RING), None) {
            Ok((writer, last)) => self.holder = Some(Box::new((Meter::open(last.as_ref()), writer))),
            Err(_) => self.lock = None,
        }
    }
}

/// The open counter files of the host.
#[derive(Debug)]
struct Meter {
    stat: Source,
    memory: Source,
    load: Source,
    disks: Source,
    network: Source,
    /// The files for CPU, memory and I/O.
    pressure: [Source; 3],
    disk_sums: Sums<4>,
    traffic: Sums<8>,
    buffer: Vec<u8>,
}

impl Meter {
    /// Opens the files. Sums continue from `last`, the sample that the previous holder wrote.
    fn open(last: Option<&HostPoint>) -> Self {
        let earlier = |field| last.and_then(|last| last.get(field)).unwrap_or(0);
        let open = |name| Source::open(Path::new("/proc"), &[name]);
        Self {
            stat: open("stat"),
            memory: open("meminfo"),
            load: open("loadavg"),
            disks: open("diskstats"),
            network: open("self/net/dev"),
            pressure: ["pressure/cpu", "pressure/memory", "pressure/io"].map(open),
            disk_sums: Sums::after(DISK.map(earlier)),
            traffic: Sums::after(NETWORK.map(earlier)),
            buffer: Vec::new(),
        }
    }

    fn sample(&mut self, data: &Path, time_ms: u64) -> HostPoint {
        let mut point = HostPoint::new(time_ms);
        let buffer = &mut self.buffer;
        if let Some((count, modes)) = self.stat.read(buffer).and_then(parse::processors) {
            point.set(F::CpuCount, Some(count as u64));
            point.set_all(MODES, Some(modes));
        }
        let memory = parse::keyed(self.memory.read(buffer).unwrap_or_default(), MEMORY.map(|(_, key)| key));
        for ((field, _), kibibytes) in MEMORY.into_iter().zip(memory) {
            point.set(field, kibibytes.map(|kibibytes| kibibytes.saturating_mul(1024)));
        }
        point.set_all([F::Load1, F::Load5, F::Load15], self.load.read(buffer).and_then(parse::load));
        point.set_all([F::FilesystemSize, F::FilesystemFree, F::FilesystemAvailable], space(data));
        if let Some(text) = self.disks.read(buffer) {
            let disks = parse::disks(text).filter(|(name, counts)| *counts != [0; 4] && is_hardware(name));
            point.set_all(DISK, Some(self.disk_sums.update(disks.map(|(_, counts)| counts))));
        }
        if let Some(text) = self.network.read(buffer) {
            let outer = parse::interfaces(text).filter(|(name, _)| !parse::is_inner_interface(name));
            point.set_all(NETWORK, Some(self.traffic.update(outer.map(|(_, counts)| counts))));
        }
        let pressures: [&[(F, &str)]; 3] = [
            &[(F::PressureCpuSomeUs, "some")],
            &[(F::PressureMemorySomeUs, "some"), (F::PressureMemoryFullUs, "full")],
            &[(F::PressureIoSomeUs, "some"), (F::PressureIoFullUs, "full")],
        ];
        for (source, fields) in self.pressure.iter().zip(pressures) {
            let text = source.read(buffer).unwrap_or_default();
            fields.iter().for_each(|(field, kind)| point.set(*field, parse::pressure(text, kind)));
        }
        point
    }
}

/// Returns true for a whole disk, and false for partitions and for devices built on other devices.
fn is_hardware(disk: &str) -> bool {
    Path::new(&format!("/sys/block/{disk}/device")).exists()
}

/// Returns the size, the free bytes and the bytes available to users of the file system of `path`.
pub(super) fn space(path: &Path) -> Option<[u64; 3]> {
    let found = rustix::fs::statvfs(path).ok()?;
    Some([found.f_blocks, found.f_bfree, found.f_bavail].map(|blocks| blocks.saturating_mul(found.f_frsize)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_sampler_writes_and_another_continues_after_it() {
        let run = std::env::temp_dir().join(format!("shoal-host-sampler-{}", std::process::id()));
        std::fs::create_dir_all(&run).unwrap();
        let setup = Setup { data: run.clone(), run: run.clone(), ..Setup::default() };
        let mut first = HostSampler::default();
        let mut second = HostSampler::default();
        assert!(first.tick(&setup, 10).is_none() && second.tick(&setup, 11).is_none());
        drop(first);
        // A process that another test forks may share the lock until it executes its program.
        while second.holder.is_none() {
            assert!(second.tick(&setup, 20).is_none());
        }
        let points = ring::read::<F>(&run.join(HOST_RING)).unwrap();
        assert_eq!(points.iter().map(|point| point.time_ms).collect::<Vec<_>>(), [10, 20]);
        for field in [F::CpuCount, F::CpuIdleNs, F::MemoryTotal, F::Load15, F::FilesystemSize, F::SentBytes] {
            assert!(points[1].get(field).is_some(), "{field:?}");
        }
        std::fs::remove_dir_all(&run).unwrap();
    }

    #[test]
    fn a_frozen_holder_is_replaced_and_gives_up_when_it_continues() {
        let run = std::env::temp_dir().join(format!("shoal-frozen-sampler-{}", std::process::id()));
        std::fs::create_dir_all(&run).unwrap();
        let setup = Setup { data: run.clone(), run: run.clone(), ..Setup::default() };
        let mut samplers = [HostSampler::default(), HostSampler::default()];
        for time in 1..=12 {
            let frozen = usize::from((6..=9).contains(&time));
            for (sampler, number) in samplers.iter_mut().zip(0..).skip(frozen) {
                assert!(sampler.tick(&setup, time * 10 + number).is_none());
            }
        }
        // The last digit of a time tells which sampler wrote it.
        let points = ring::read::<F>(&run.join(HOST_RING)).unwrap();
        assert_eq!(
            points.iter().map(|point| point.time_ms).collect::<Vec<_>>(),
            [10, 20, 30, 40, 50, 81, 91, 101, 111, 121]
        );
        std::fs::remove_dir_all(&run).unwrap();
    }
}
