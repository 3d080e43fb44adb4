//! Translates the settings that both `create` and `update` take: limits and the restart policy.

use crate::document::container::types::{self, Resources};
use crate::error::ApiError;
use container::{DeviceRate, Limits, RestartPolicy};

/// Rejects limits that shoal cannot apply. Returns a warning for each limit that docker also
/// discards on a current Linux host.
pub(super) fn check(wanted: &Resources) -> Result<Vec<String>, ApiError> {
    let unsupported = [
        ("CpuRealtimePeriod", wanted.cpu_realtime_period != 0),
        ("CpuRealtimeRuntime", wanted.cpu_realtime_runtime != 0),
        ("IOMaximumIOps", wanted.io_maximum_iops != 0),
        ("IOMaximumBandwidth", wanted.io_maximum_bandwidth != 0),
    ];
    refuse(&unsupported)?;
    if wanted.memory_swappiness.is_some_and(|share| !(-1..=100).contains(&share)) {
        return Err(ApiError::bad_request("MemorySwappiness must be from 0 to 100"));
    }
    if wanted.memory_reservation < 0 {
        return Err(ApiError::bad_request("MemoryReservation cannot be negative"));
    }
    let discarded = [
        ("KernelMemory", wanted.kernel_memory, "is obsolete"),
        ("KernelMemoryTCP", wanted.kernel_memory_tcp, "is obsolete"),
        ("CpuCount", wanted.cpu_count, "applies only to Windows"),
        ("CpuPercent", wanted.cpu_percent, "applies only to Windows"),
    ];
    let discarded = discarded.iter().filter(|(_, value, _)| *value != 0);
    Ok(discarded.map(|(field, _, reason)| format!("{field} {reason}. Limitation discarded.")).collect())
}

/// Fails if one of the named fields is set.
pub(super) fn refuse(fields: &[(&str, bool)]) -> Result<(), ApiError> {
    match fields.iter().find(|(_, is_set)| *is_set) {
        Some((field, _)) => Err(ApiError::bad_request(format!("{field} is not supported"))),
        None => Ok(()),
    }
}

/// Copies the limits that are set in `wanted` to `limits`, and leaves the others unchanged.
pub(super) fn apply(wanted: &Resources, limits: &mut Limits) {
    let Resources {
        cpu_shares,
        memory,
        nano_cpus,
        blkio_weight,
        blkio_weight_device,
        blkio_device_read_bps,
        blkio_device_write_bps,
        blkio_device_read_iops,
        blkio_device_write_iops,
        cpu_period,
        cpu_quota,
        cpuset_cpus,
        cpuset_mems,
        memory_reservation,
        memory_swap,
        memory_swappiness,
        oom_kill_disable,
        pids_limit,
        // `check` refuses these fields or warns about them.
        cpu_realtime_period: _,
        cpu_realtime_runtime: _,
        kernel_memory: _,
        kernel_memory_tcp: _,
        cpu_count: _,
        cpu_percent: _,
        io_maximum_iops: _,
        io_maximum_bandwidth: _,
    } = wanted;
    let rate = |path: &String, rate: u64| DeviceRate { path: path.clone(), rate };
    let rates = |rates: &[types::DeviceRate]| given(rates.iter().map(|one| rate(&one.path, one.rate)).collect());
    let weights = given(blkio_weight_device.iter().map(|one| rate(&one.path, one.weight)).collect());
    let old = std::mem::take(limits);
    *limits = Limits {
        cpu_nanos: given(*nano_cpus).unwrap_or(old.cpu_nanos),
        memory_bytes: given(*memory).unwrap_or(old.memory_bytes),
        pids: match *pids_limit {
            None => old.pids,
            Some(0) if old.pids == 0 => 0,
            // Zero and negative numbers remove an existing limit.
            Some(..=0) => -1,
            Some(limit) => limit,
        },
        memory_swap: given(*memory_swap).map(|bytes| bytes.max(-1)).or(old.memory_swap),
        memory_reservation: given(*memory_reservation).or(old.memory_reservation),
        memory_swappiness: memory_swappiness.and_then(|share| share.try_into().ok()).or(old.memory_swappiness),
        oom_kill_disable: oom_kill_disable.unwrap_or(old.oom_kill_disable),
        cpu_shares: given(*cpu_shares).or(old.cpu_shares),
        cpu_period: given(*cpu_period).or(old.cpu_period),
        cpu_quota: given(*cpu_quota).or(old.cpu_quota),
        cpuset_cpus: given(cpuset_cpus.clone()).unwrap_or(old.cpuset_cpus),
        cpuset_mems: given(cpuset_mems.clone()).unwrap_or(old.cpuset_mems),
        blkio_weight: given(*blkio_weight).or(old.blkio_weight),
        weights: weights.unwrap_or(old.weights),
        read_bps: rates(blkio_device_read_bps).unwrap_or(old.read_bps),
        write_bps: rates(blkio_device_write_bps).unwrap_or(old.write_bps),
        read_iops: rates(blkio_device_read_iops).unwrap_or(old.read_iops),
        write_iops: rates(blkio_device_write_iops).unwrap_or(old.write_iops),
    };
}

/// Returns `None` for zero or an empty value, which mean "not set" in docker's JSON.
pub(super) fn given<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

pub(super) fn restart_policy(policy: &types::RestartPolicy) -> Result<RestartPolicy, ApiError> {
    let types::RestartPolicy { name, maximum_retry_count } = policy;
    let parsed = name.parse().ok().filter(|_| !name.contains(':'));
    match (parsed, *maximum_retry_count) {
        (None, _) => Err(ApiError::bad_request(format!("invalid restart policy '{name}'"))),
        (Some(RestartPolicy::OnFailure { .. }), max) => Ok(RestartPolicy::OnFailure { max }),
        (Some(policy), 0) => Ok(policy),
        (Some(_), _) => {
            Err(ApiError::bad_request(format!("maximum retry count cannot be used with restart policy '{name}'")))
        }
    }
}
