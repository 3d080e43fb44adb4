//! Computes node load for placement. Uses only integers, so that all nodes get identical results.

use container::Amount;

/// Returns what is left of a capacity, never below zero.
#[must_use]
pub fn free(capacity: &Amount, used: &Amount) -> Amount {
    Amount {
        cpu_nanos: capacity.cpu_nanos.saturating_sub(used.cpu_nanos),
        memory_bytes: capacity.memory_bytes.saturating_sub(used.memory_bytes),
        pids: 0,
    }
}

/// Returns a node's CPU or memory utilization, whichever is higher, after adding one instance. The
/// scale is 0 for idle to 65536 for fully reserved.
#[must_use]
pub fn load_after(capacity: &Amount, free: &Amount, requested: &Amount) -> u64 {
    let part = |whole: u64, free: u64, requested: u64| {
        let used = whole.saturating_sub(free).saturating_add(requested);
        u64::try_from((u128::from(used) << 16) / u128::from(whole.max(1))).unwrap_or(u64::MAX)
    };
    let cpu = part(capacity.cpu_nanos, free.cpu_nanos, requested.cpu_nanos);
    let memory = part(capacity.memory_bytes, free.memory_bytes, requested.memory_bytes);
    cpu.max(memory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_follows_the_scarcer_resource() {
        let capacity = Amount { cpu_nanos: 100, memory_bytes: 100, pids: 0 };
        let left = Amount { cpu_nanos: 50, memory_bytes: 90, pids: 0 };
        assert_eq!(load_after(&capacity, &left, &Amount::default()), 65536 / 2);
        assert_eq!(load_after(&Amount::default(), &Amount::default(), &Amount::default()), 0);
    }
}
