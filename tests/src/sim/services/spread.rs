//! Checks that replicas spread again after an outage, over the real table and membership.

use p2p::node::Rng;
use service::{Mode, RebalanceConfig, ServiceSpec};

use super::{Fault, Profile, STEP_MS, Services};

/// The time that a returned node waits, and an allowance for each move.
const AFTER_MS: u64 = 10_000;
const MOVE_MS: u64 = 12_000;

/// Cuts the power of some machines and restores it. Then each machine must get its replica back
/// while all routes stay valid, and nothing may move afterwards.
///
/// # Errors
/// Returns the violated invariant.
pub fn spread_again(seed: u64, count: usize) -> Result<(), String> {
    let mut rng = Rng(seed ^ 0x5b4e);
    let mut services = Services::new(seed, count, Profile::LAN, None);
    let replicas = u32::try_from(count).unwrap_or(1);
    let mut spec = ServiceSpec::new("web", "image:1");
    spec.mode = Mode::Replicated { replicas };
    spec.rebalance = RebalanceConfig { auto: true, after_ms: AFTER_MS, max_moves_per_min: 60 };
    services.run(4_000);
    services.put_spec(rng.index(count), spec);
    services.run(10_000);
    let lost = 1 + rng.index(count - 1);
    (0..lost).for_each(|at| services.fault(&Fault::PowerOff(at)));
    services.run(20_000);
    (0..lost).for_each(|at| services.fault(&Fault::Start(at)));
    services.run(AFTER_MS - 2_000);
    for _ in 0..(lost as u64 + 1) * MOVE_MS / STEP_MS {
        services.run(STEP_MS);
        services.every_request_finds_a_container("web")?;
        services.every_slot_is_filled("web", replicas)?;
    }
    let spread = services.running("web");
    services.run(MOVE_MS);
    let mut machines: Vec<usize> = spread.values().flatten().copied().collect();
    machines.sort_unstable();
    if !machines.into_iter().eq(0..count) || services.running("web") != spread {
        return Err(format!("web has not settled on all machines after {lost} of {count} were off: {spread:?}"));
    }
    Ok(())
}
