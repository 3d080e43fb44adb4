//! Runs a shop with every feature that protects it on three hosts, while faults and an operator's
//! commands happen two at a time. After each step, the operator repairs the mesh. The checks are:
//!
//! 1. No acknowledged commit is lost, except in a period that a loss states.
//! 2. No command ends the last serving replica of a service without saying so.
//! 3. If a client fails for over 10 s, `mesh doctor` on every live node names the cause. After the
//!    repair, all clients succeed and `mesh doctor` is clean.
//! 4. A planned action loses no commit.
//! 5. A reported success is never reversed.
//! 6. Every loss reaches the receiver.
//! 7. A hint, when obeyed literally, ends the outage and loses nothing more than it says.
//! 8. The newest backup restores on empty hosts.
//!
//! `SHOAL_OPERATOR_SEED`, `_FROM` and `_STEPS` select generated steps, and `SHOAL_OPERATOR_PLAN`
//! lists steps instead (see [`plan`]). With `SHOAL_OPERATOR_VERBOSE=1`, each event is printed.

mod clients;
mod diagnosis;
mod losses;
mod new_hosts;
mod plan;
pub(crate) mod postgres;
mod registries;
mod site;
mod stack;
mod step;
mod successes;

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
    let plans: Vec<Plan> = match std::env::var("SHOAL_OPERATOR_PLAN") {
        Ok(list) => Plan::parse_list(&list),
        Err(_) => (first..first + setting("STEPS", 2)).map(|number| Plan::generate(seed, number)).collect(),
    };
    let began = Instant::now();
    let mut site = Site::new(setting("VERBOSE", 0) > 0);
    let mut history = Vec::new();
    let mut started = 0;
    let result = catch_unwind(AssertUnwindSafe(|| {
        site.set_up();
        let clients = Clients::start(&site.mesh);
        Step::new(&mut site, &clients).run(&Plan::default());
        site.back_up();
        site.save_disks(&[0, 1, 2]);
        println!("seed {seed}, set-up: {:.0?}", began.elapsed());
        for (number, plan) in (first..).zip(&plans) {
            started += 1;
            let step_began = Instant::now();
            site.begin_step(&format!("step {number}: {plan}"));
            let remarks = Step::new(&mut site, &clients).run(plan);
            let line = format!("seed {seed}, step {number}: {:.0?} {plan} {remarks}", step_began.elapsed());
            println!("{line}");
            history.push(line);
        }
        clients.acknowledged().len()
    }));
    let Ok(commits) = result else {
        println!("{}--- earlier steps\n{}", site.evidence(), history.join("\n"));
        drop(site);
        let steps: Vec<String> = plans[..started].iter().map(Plan::to_string).collect();
        let Some(step) = steps.last() else { panic!("the set-up of seed {seed} failed") };
        panic!(
            "seed {seed} failed after {} good steps\n\
             repeat the step: cargo xtask soak operator --steps '{step}'\n\
             repeat the run:  cargo xtask soak operator --steps '{}'",
            history.len(),
            steps.join(","),
        );
    };
    println!("seed {seed}: {started} steps in {:.0?}; {commits} commits are kept", began.elapsed());
}
