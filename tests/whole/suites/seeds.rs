//! Runs the simulator of whole nodes on a few seeds. A failure is a bug, even if the last change
//! did not cause it, because each build takes another course.
#![cfg(target_arch = "x86_64")]

use std::process::Command;

/// Returns all that a run which passes has printed.
fn simulate(arguments: &str) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_sim_whole")).args(arguments.split(' ')).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{text}\nrepeat with: cargo xtask sim --whole {arguments}");
    text
}

#[test]
fn random_faults_and_commands_pass_all_checks() {
    for seed in 2..8 {
        simulate(&format!("--seed {seed} --length 4"));
    }
}

#[test]
fn a_standby_takes_over_after_a_power_cut_and_from_a_read_only_disk() {
    let shown = simulate("--seed 3 --steps power-cut@0:0ms:70s,read-only-disk@0:0ms:70s");
    assert!(shown.contains("nodes: 3, sites: 1, database: Standby") && shown.contains("data-lost"), "{shown}");
}

#[test]
fn a_seed_repeats_its_run_exactly() {
    let run = || simulate("--seed 3 --log debug --steps power-cut-at-write@0+deploy@1:20ms:8s");
    let first = run();
    assert!(first.contains("passed: history"), "{first}");
    let second = run();
    assert_eq!(first.lines().zip(second.lines()).find(|(first, second)| first != second), None);
}

/// The command cannot see the node's process here, as in another PID namespace.
#[test]
fn a_reboot_waits_for_the_replicas_on_other_hosts() {
    simulate("--seed 302 --steps reboot@0:0ms:8s,reboot@1:0ms:8s");
}
