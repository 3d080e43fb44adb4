//! Translates the resource limits of a service.

use crate::model::{self, BlkioConfig, Service};
use container::{Amount, DeviceRate, Limits, Resources};

/// Combines `deploy.resources` with the older keys such as `mem_limit`. Loading has checked that
/// the two agree where both are set.
pub(super) fn resources(service: &Service) -> Resources {
    let deploy = service.deploy.as_ref().map(|deploy| deploy.resources.clone()).unwrap_or_default();
    let limits = deploy.limits.unwrap_or_default();
    let reserved = deploy.reservations.unwrap_or_default();
    let BlkioConfig {
        weight,
        weight_device,
        device_read_bps,
        device_read_iops,
        device_write_bps,
        device_write_iops,
        extensions: _,
        origin: _,
    } = service.blkio_config.clone().unwrap_or_default();
    let given = |value: i64| Some(value).filter(|value| *value != 0);
    let positive = |value: i64| given(value).and_then(|value| u64::try_from(value).ok());
    let rates = |rates: Vec<model::DeviceRate>| {
        rates.into_iter().map(|limit| DeviceRate { path: limit.path, rate: limit.rate.or_zero() }).collect()
    };
    let weights = weight_device.into_iter().map(|device| DeviceRate { path: device.path, rate: device.weight.into() });
    Resources {
        reservations: Amount { cpu_nanos: reserved.cpus.0, memory_bytes: reserved.memory.or_zero(), pids: 0 },
        limits: Limits {
            cpu_nanos: limits.cpus.0.max(service.cpus.0),
            memory_bytes: limits.memory.or_zero().max(service.mem_limit.or_zero()),
            pids: limits.pids.max(service.pids_limit).max(0),
            memory_swap: given(service.memswap_limit.0),
            memory_reservation: given(service.mem_reservation.0),
            memory_swappiness: positive(service.mem_swappiness.0),
            oom_kill_disable: service.oom_kill_disable,
            cpu_shares: positive(service.cpu_shares),
            cpu_period: positive(service.cpu_period),
            cpu_quota: given(service.cpu_quota),
            cpuset_cpus: service.cpuset.clone(),
            cpuset_mems: String::new(),
            blkio_weight: Some(weight).filter(|weight| *weight != 0),
            weights: weights.collect(),
            read_bps: rates(device_read_bps),
            write_bps: rates(device_write_bps),
            read_iops: rates(device_read_iops),
            write_iops: rates(device_write_iops),
        },
    }
}
