//! Converts a container's resource limits to their OCI runtime spec form.

use crate::error::EngineError;
use container::{DeviceRate, Limits};
use oci::spec::{
    LinuxBlockIo, LinuxCpu, LinuxDeviceCgroup, LinuxMemory, LinuxPids, LinuxResources, LinuxThrottleDevice,
    LinuxWeightDevice,
};

/// Finds the major and minor number of a block device by its path.
pub(crate) type Numbers<'a> = &'a dyn Fn(&str) -> Result<(i64, i64), EngineError>;

/// Parses a `--device-cgroup-rule` value such as `c 1:3 rwm`.
pub(crate) fn device_rule(text: &str) -> Result<LinuxDeviceCgroup, EngineError> {
    let refuse = || {
        EngineError::Invalid(format!(
            "--device-cgroup-rule {text:?}: expected TYPE MAJOR:MINOR ACCESS, as in 'c 1:* rwm'"
        ))
    };
    let words: Vec<&str> = text.split_whitespace().collect();
    let [kind @ ("a" | "b" | "c"), numbers, access] = words[..] else { return Err(refuse()) };
    let (major, minor) = numbers.split_once(':').ok_or_else(refuse)?;
    let number = |text: &str| if text == "*" { Ok(None) } else { text.parse().map(Some).map_err(|_| refuse()) };
    if access.is_empty() || !access.bytes().all(|byte| b"rwm".contains(&byte)) {
        return Err(refuse());
    }
    Ok(LinuxDeviceCgroup {
        allow: true,
        kind: Some(kind.to_owned()),
        major: number(major)?,
        minor: number(minor)?,
        access: Some(access.to_owned()),
    })
}

/// Builds `linux.resources` of the runtime spec. The `numbers` callback returns the major and minor
/// number of the block device at a path.
pub(crate) fn resources(limits: &Limits, numbers: Numbers<'_>) -> Result<LinuxResources, EngineError> {
    // List every field, so that adding a field to `Limits` is a compile error until it is handled
    // here.
    let Limits {
        memory_bytes,
        memory_swap,
        memory_reservation,
        memory_swappiness,
        oom_kill_disable,
        pids,
        blkio_weight,
        weights,
        read_bps,
        write_bps,
        read_iops,
        write_iops,
        cpu_nanos: _,
        cpu_shares: _,
        cpu_period: _,
        cpu_quota: _,
        cpuset_cpus: _,
        cpuset_mems: _,
    } = limits;
    let memory_limit = (*memory_bytes > 0).then(|| i64::try_from(*memory_bytes).unwrap_or(i64::MAX));
    let memory = LinuxMemory {
        limit: memory_limit,
        reservation: *memory_reservation,
        // If no swap limit was given, allow as much swap as memory, as docker does. The `swap`
        // field counts memory plus swap, so it is twice the memory limit. Zero is left out, because
        // crun takes it for a limit.
        swap: memory_swap.or_else(|| memory_limit.map(|memory| memory.saturating_mul(2))).filter(|bytes| *bytes != 0),
        swappiness: *memory_swappiness,
        disable_oom_killer: oom_kill_disable.then_some(true),
        ..LinuxMemory::default()
    };
    let cpu = container::conversion::cpu(limits)?;
    let rates = |rates: &[DeviceRate]| rates.iter().map(|one| rate(one, numbers)).collect::<Result<Vec<_>, _>>();
    let block_io = LinuxBlockIo {
        weight: *blkio_weight,
        weight_device: weights.iter().map(|one| weight(one, numbers)).collect::<Result<_, _>>()?,
        throttle_read_bps_device: rates(read_bps)?,
        throttle_write_bps_device: rates(write_bps)?,
        throttle_read_iops_device: rates(read_iops)?,
        throttle_write_iops_device: rates(write_iops)?,
        ..LinuxBlockIo::default()
    };
    Ok(LinuxResources {
        memory: (memory != LinuxMemory::default()).then_some(memory),
        cpu: (cpu != LinuxCpu::default()).then_some(cpu),
        pids: (*pids != 0).then(|| LinuxPids { limit: Some((*pids).max(-1)) }),
        block_io: (block_io != LinuxBlockIo::default()).then_some(block_io),
        ..LinuxResources::default()
    })
}

fn rate(rate: &DeviceRate, numbers: Numbers<'_>) -> Result<LinuxThrottleDevice, EngineError> {
    let (major, minor) = numbers(&rate.path)?;
    Ok(LinuxThrottleDevice { major, minor, rate: rate.rate })
}

fn weight(rate: &DeviceRate, numbers: Numbers<'_>) -> Result<LinuxWeightDevice, EngineError> {
    let (major, minor) = numbers(&rate.path)?;
    let weight = u16::try_from(rate.rate).ok().filter(|weight| (10..=1000).contains(weight));
    if weight.is_none() {
        return Err(EngineError::Invalid(format!("--blkio-weight-device {}: must be from 10 to 1000", rate.path)));
    }
    Ok(LinuxWeightDevice { major, minor, weight, leaf_weight: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_swap_limit_of_zero_does_not_reach_the_runtime() {
        let swap = |memory_swap| {
            let limits = Limits { memory_bytes: 8, memory_swap, ..Limits::default() };
            resources(&limits, &|_| Ok((0, 0))).unwrap().memory.unwrap().swap
        };
        assert_eq!([None, Some(0), Some(-1)].map(swap), [Some(16), None, Some(-1)]);
    }
}
