//! Runs PostgreSQL and a web service on three hosts, while faults and an operator's commands
//! happen two at a time. After each step, the operator repairs the mesh. There are three checks:
//!
//! 1. No acknowledged write is lost.
//! 2. No command ends the last serving replica of a service without saying so.
//! 3. If a client fails for over 10 s, `mesh doctor` on every live node names the cause. After the
//!    repair, all clients succeed and `mesh doctor` is clean.

mod clients;
mod diagnosis;
mod plan;
pub(crate) mod postgres;
mod site;
mod step;

use clients::Clients;
use plan::Plan;
use site::Site;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;
use step::Step;

fn setting(name: &str, default: u32) -> u32 {
    let name = format!("SHOAL_OPERATOR_{name}");
    std::env::var(&name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

#[test]
fn faults_and_commands_lose_no_write_and_hide_no_outage() {
    let seed = setting("SEED", 1);
    let first = setting("FROM", 1);
    let steps = setting("STEPS", 2);
    let began = Instant::now();
    let mut site = Site::new();
    let clients = Clients::start(&site.mesh);
    let mut diagnoses = 0;
    // Step 0 only waits until the new mesh is healthy.
    for number in std::iter::once(0).chain(first..first + steps) {
        let plan = if number == 0 { Plan::default() } else { Plan::generate(seed, number) };
        println!("seed {seed}, step {number}, after {} s: {plan:?}", began.elapsed().as_secs());
        match catch_unwind(AssertUnwindSafe(|| Step::new(&mut site, &clients).run(&plan))) {
            Ok(had_outage) => diagnoses += u32::from(had_outage),
            Err(_) => {
                println!("failing clients: {:?}\n{}", clients.outages(), site.evidence());
                let command = format!("cargo xtask soak operator --seed {seed}");
                panic!(
                    "seed {seed}, step {number} failed: {plan:?}\n\
                     repeat the step: {command} --from {number} --count 1\n\
                     repeat the run:  {command} --from {first} --count {steps}"
                );
            }
        }
    }
    println!(
        "seed {seed}: {steps} steps in {} s; all {} acknowledged writes kept; long outages diagnosed in {diagnoses} steps",
        began.elapsed().as_secs(),
        clients.acknowledged().len(),
    );
}
