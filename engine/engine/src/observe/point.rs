//! The values of one sample of a container or of the host.

use std::marker::PhantomData;

/// The stored value of a field that the kernel does not report.
pub(super) const MISSING: u64 = u64::MAX;
/// Maximum number of fields in a sample. It lets a [`Point`] live on the stack.
pub(super) const FIELDS_MAX: usize = 40;

/// A sample of a container.
pub type ContainerPoint = Point<ContainerField>;
/// A sample of the host.
pub type HostPoint = Point<HostField>;

/// A value in a sample. The order of fields is part of the ring's format: add new ones at the end.
pub trait Field: Copy + 'static {
    /// The byte that identifies this set of fields in a ring's header.
    const KIND: u8;
    /// All fields, in stored order.
    const ALL: &'static [Self];

    /// Returns the position in [`Self::ALL`].
    fn index(self) -> usize;
}

/// The values of all fields at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Point<F> {
    /// Milliseconds since the Unix epoch. This is a multiple of the sampling interval, except for
    /// the first and last sample of a run, and for a sample that was taken late.
    pub time_ms: u64,
    pub(super) values: [u64; FIELDS_MAX],
    fields: PhantomData<F>,
}

impl<F: Field> Point<F> {
    /// Returns a sample without values.
    pub fn new(time_ms: u64) -> Self {
        Self { time_ms, values: [MISSING; FIELDS_MAX], fields: PhantomData }
    }

    /// Returns a value, or `None` if the kernel does not report it.
    pub fn get(&self, field: F) -> Option<u64> {
        Some(self.values[field.index()]).filter(|value| *value != MISSING)
    }

    /// Sets or clears a value.
    pub fn set(&mut self, field: F, value: Option<u64>) {
        self.values[field.index()] = value.unwrap_or(MISSING);
    }

    /// Sets or clears several values.
    pub(crate) fn set_all<const N: usize>(&mut self, fields: [F; N], values: Option<[u64; N]>) {
        for (at, field) in fields.into_iter().enumerate() {
            self.set(field, values.map(|values| values[at]));
        }
    }
}

macro_rules! fields {
    ($(#[$doc:meta])* $name:ident = $kind:literal { $($(#[$field_doc:meta])* $field:ident,)* }) => {
        $(#[$doc])*
        ///
        /// The variants are in stored order.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum $name { $($(#[$field_doc])* $field,)* }

        impl Field for $name {
            const KIND: u8 = $kind;
            const ALL: &'static [Self] = &[$(Self::$field,)*];

            fn index(self) -> usize {
                self as usize
            }
        }

        const _: () = assert!($name::ALL.len() <= FIELDS_MAX);
    };
}

fields! {
    /// A value of a container. Memory is in bytes. Counters may fall to zero at a restart.
    /// Disk counters are sums over all devices, network counters over all interfaces but loopback.
    ContainerField = b'c' {
        CpuNs,
        CpuUserNs,
        CpuSystemNs,
        /// Scheduling periods under a CPU limit.
        CpuPeriods,
        CpuThrottledPeriods,
        CpuThrottledNs,
        /// Includes the file cache.
        MemoryUsage,
        MemoryRss,
        MemoryCache,
        /// The usage without inactive file cache.
        MemoryWorkingSet,
        /// Zero if there is no limit.
        MemoryLimit,
        /// The highest usage since the start.
        MemoryPeak,
        OomKills,
        /// Number of processes and threads.
        Pids,
        DiskReadBytes,
        DiskWrittenBytes,
        DiskReads,
        DiskWrites,
        ReceivedBytes,
        ReceivedPackets,
        ReceivedErrors,
        ReceivedDropped,
        SentBytes,
        SentPackets,
        SentErrors,
        SentDropped,
    }
}

fields! {
    /// A value of the host. Memory and space are in bytes. CPU times are sums over all processors.
    /// Disk and network counters are sums that leave out partitions, bridges and other devices
    /// whose traffic would count twice.
    HostField = b'h' {
        CpuUserNs,
        CpuNiceNs,
        CpuSystemNs,
        CpuIdleNs,
        CpuIowaitNs,
        CpuIrqNs,
        CpuSoftirqNs,
        CpuStealNs,
        /// Number of online processors.
        CpuCount,
        MemoryTotal,
        MemoryFree,
        MemoryAvailable,
        MemoryBuffers,
        MemoryCached,
        SwapTotal,
        SwapFree,
        /// The load average of one minute, in hundredths.
        Load1,
        /// The load average of five minutes, in hundredths.
        Load5,
        /// The load average of 15 minutes, in hundredths.
        Load15,
        /// The size of the file system that holds the data directory.
        FilesystemSize,
        FilesystemFree,
        /// Free space without the part that is reserved for root.
        FilesystemAvailable,
        DiskReadBytes,
        DiskWrittenBytes,
        DiskReads,
        DiskWrites,
        ReceivedBytes,
        ReceivedPackets,
        ReceivedErrors,
        ReceivedDropped,
        SentBytes,
        SentPackets,
        SentErrors,
        SentDropped,
        /// Microseconds in which some task waited for a processor.
        PressureCpuSomeUs,
        /// Microseconds in which some task waited for memory.
        PressureMemorySomeUs,
        /// Microseconds in which all tasks waited for memory.
        PressureMemoryFullUs,
        /// Microseconds in which some task waited for I/O.
        PressureIoSomeUs,
        /// Microseconds in which all tasks waited for I/O.
        PressureIoFullUs,
    }
}
