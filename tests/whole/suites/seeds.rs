//! Runs the simulator of whole nodes on a few seeds. A failure is a bug, even if the last change
//! did not cause it, because each build takes another course.
#![cfg(target_arch = "x86_64")]

use std::process::Command;

const STANDBY: &str = "--nodes 3 --features standby";

/// Returns all that a run which passes has printed.
fn simulate(arguments: &str) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_sim_whole")).args(arguments.split(' ')).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{text}\nrepeat with: cargo xtask sim --whole {arguments}");
    text
}

#[test]
fn random_faults_and_commands_pass_all_checks() {
    // These have at most three nodes, and take two minutes together.
    for seed in [2, 5, 7, 12] {
        simulate(&format!("--seed {seed} --length 4"));
    }
}

#[test]
fn a_seed_repeats_its_run_exactly_with_many_features() {
    let mesh = "--nodes 2 --features two-sites,two-levels,standby,backup,migration,schedule,address,mesh-registry,\
                projects,receiver";
    let run = || simulate(&format!("--seed 3 {mesh} --log debug --steps power-cut-at-write@0+deploy@1:20ms:8s"));
    let first = run();
    assert!(first.contains("passed: history"), "{first}");
    let second = run();
    assert_eq!(first.lines().zip(second.lines()).find(|(first, second)| first != second), None);
}

#[test]
fn a_standby_takes_over_after_a_power_cut_and_from_a_failed_disk() {
    let steps = "power-cut@0:0ms:20s,hung-disk@0:0ms:20s,read-only-disk@0:0ms:20s";
    let shown = simulate(&format!("--seed 1 {STANDBY},receiver --steps {steps}"));
    assert_eq!(shown.matches("$ shoal mesh acknowledge").count(), 3, "{shown}");
}

/// The command cannot see the node's process here, as in another PID namespace.
#[test]
fn a_reboot_waits_for_the_replicas_on_other_hosts() {
    simulate("--seed 1 --nodes 3 --steps reboot@0:0ms:8s,reboot@1:0ms:8s");
}

#[test]
fn a_move_says_that_its_replica_stops() {
    let shown = simulate(&format!("--seed 1 {STANDBY} --steps move-volume@0:0ms:2s"));
    assert!(shown.contains("volume shop_data will be unavailable"), "{shown}");
}

#[test]
fn a_handover_outlasts_a_broken_link_without_a_loss() {
    let shown = simulate("--seed 1 --nodes 2 --features standby --steps stop@0+broken-link@0:200ms:8s");
    assert!(!shown.contains("data-lost"), "{shown}");
}

#[test]
fn a_standby_takes_over_from_a_home_that_fails_at_the_end_of_a_move() {
    let steps = "drain-move@0+power-cut@0:arrival:20s,move-volume@0+partition@0:arrival:20s";
    let shown = simulate(&format!("--seed 1 {STANDBY} --steps {steps}"));
    assert_eq!(["a volume has arrived", "$ shoal mesh acknowledge"].map(|it| shown.matches(it).count()), [2, 2]);
    assert!(!shown.contains("write-conflict"), "{shown}");
}

#[test]
fn a_move_goes_around_a_link_that_breaks_at_its_end() {
    // The link may break before or after the last message.
    let steps = ["move-volume@0+broken-link@0:arrival:20s"; 3].join(",");
    assert!(simulate(&format!("--seed 2 {STANDBY} --steps {steps}")).contains("a volume has arrived"));
}

#[test]
fn a_standby_is_renewed_after_a_move_that_was_given_up_at_its_end() {
    let shown = simulate("--seed 1 --nodes 2 --features standby,rare-copies --steps drain-move@0+pause@1:arrival:20s");
    assert!(shown.contains("a volume has arrived") && !shown.contains("data-lost"), "{shown}");
}

#[test]
fn a_standby_copy_that_its_node_has_lost_is_sent_again() {
    simulate("--seed 1 --nodes 2 --features standby,rare-copies --steps lost-copies@1:0ms:0s");
}

#[test]
fn a_standby_copy_from_an_old_disk_states_its_true_loss() {
    let steps = "missing-volumes@1+missing-volumes@2:0ms:70s,power-cut@0:0ms:20s";
    simulate(&format!("--seed 1 {STANDBY},rare-copies --steps {steps}"));
}

#[test]
fn a_promotion_that_waits_for_an_election_states_all_of_its_loss() {
    for seed in 1..4 {
        simulate(&format!("--seed {seed} {STANDBY},two-sites --steps power-cut@1+partition@0:3000ms:8s"));
    }
}

#[test]
fn the_partition_classes_and_the_jobs_keep_their_promises_on_both_sides() {
    let steps = "partition@0:0ms:20s,handover@0:0ms:2s,killed-node@0:0ms:2s";
    simulate(&format!("--seed 1 --nodes 3 --features classes,schedule --steps {steps}"));
}

#[test]
fn a_worker_runs_no_replica_beside_a_single_one_when_the_class_changes() {
    let steps = "to-available@0:0ms:2s,drain-leave@0:0ms:8s,to-single@0:0ms:2s";
    simulate(&format!("--seed 1 --nodes 3 --features classes,worker --steps {steps}"));
}

#[test]
fn an_unreadable_table_is_repaired_by_a_node_that_has_just_booted() {
    simulate("--seed 2 --nodes 2 --features single --steps damaged-table@0+power-cut-of-all@1:20ms:2s");
}

#[test]
fn a_failed_change_from_single_is_rolled_back() {
    let shown = simulate("--seed 1 --nodes 3 --features classes --steps full-disk@0+to-available@0:20ms:8s");
    assert!(shown.contains("$ shoal service rollback extra-lone"), "{shown}");
}

#[test]
fn a_worker_takes_a_relay_around_a_broken_link() {
    simulate("--seed 1 --nodes 4 --features worker --steps broken-link@2:0ms:20s");
}

#[test]
fn a_floating_address_follows_a_database_whose_home_is_cut_off() {
    simulate(&format!("--seed 1 {STANDBY},address --steps partition@0:0ms:20s"));
}

#[test]
fn an_only_voter_on_an_old_disk_repeats_no_fencing_token() {
    let steps = "handover@0:0ms:2s,old-image@0:0ms:2s,handover@0:0ms:2s,old-image@1:0ms:2s";
    let shown = simulate(&format!("--seed 1 --nodes 2 --features classes --steps {steps}"));
    assert!(shown.contains("$ shoal lock recover"), "{shown}");
}

#[test]
fn a_leave_deletes_no_file_of_a_node_that_starts() {
    for seed in 1..5 {
        let shown = simulate(&format!("--seed {seed} --nodes 2 --steps leave@0+reset@0:0ms:2s"));
        assert!(!shown.contains("only its local membership") || shown.contains("n1 has ended: Err"), "{shown}");
    }
}

/// Seed 141 found this.
#[test]
fn a_node_that_has_left_stops_although_it_cannot_delete_its_state() {
    let shown = simulate("--seed 1 --nodes 3 --steps leave@1+read-only-disk@1:0ms:8s");
    assert!(shown.contains("the node has left the mesh and stops, but failed to remove"), "{shown}");
    assert!(shown.contains("the node of n2 has ended: Ok"), "{shown}");
}

#[test]
fn an_update_goes_on_if_the_holder_of_the_lease_returns() {
    for host in 0..3 {
        let step = format!("killed-node@{host}+handover@{}:3000ms:5s", (host + 1) % 3);
        let shown = simulate(&format!("--seed 1 --nodes 3 --features classes --steps {step}"));
        assert!(!shown.contains("update-failed"), "{shown}");
    }
}

#[test]
fn a_node_releases_its_leases_before_it_leaves() {
    let shown = simulate("--seed 1 --nodes 3 --features classes --steps leave@0:0ms:8s,leave@1:0ms:8s");
    assert!(shown.contains("extra-lone will be unavailable") && !shown.contains("| lease-awaited"), "{shown}");
}

#[test]
fn a_floating_address_leaves_a_host_that_sends_but_receives_nothing() {
    simulate(&format!("--seed 1 {STANDBY},address --steps no-receiving@0:0ms:20s"));
}

#[test]
fn a_rotation_waits_for_the_repair_of_its_node_s_table() {
    let steps = "flipped-bit@1+rotate@1:20ms:8s,power-cut@0+flipped-bit@1+rotate@1:20ms:20s";
    let shown = simulate(&format!("--seed 1 --nodes 2 --steps {steps}"));
    assert!(shown.contains("release 2 of stack shop has succeeded"), "{shown}");
    assert!(shown.contains("no member has repaired it"), "{shown}");
}

#[test]
fn the_registry_takes_pushes_beside_a_hung_disk_and_is_restored_without_blocking_a_task() {
    let steps = "hung-disk@1+deploy-image@0:1000ms:0s,hung-disk@2+deploy-image@0:20ms:0s";
    let shown = simulate(&format!("--seed 1 --nodes 3 --features mesh-registry,new-hosts --steps {steps}"));
    assert!(!shown.contains("failed to push"), "{shown}");
}

#[test]
fn an_automatic_rollback_keeps_a_rotated_secret() {
    let shown =
        simulate("--seed 1 --nodes 1 --features migration --steps rotate@0:0ms:0s,deploy-bad-migration@0:0ms:0s");
    assert!(shown.contains("rolled back to release 2"), "{shown}");
}

#[test]
fn a_single_replica_outlasts_each_broken_link_and_the_stop_of_two_voters() {
    let links = "broken-link@0:0ms:20s,broken-link@2:0ms:20s";
    let stops = "stop@1+stop@2:0ms:20s,stop@1+stop@2:3000ms:20s";
    let shown = simulate(&format!("--seed 1 --nodes 3 --features single --steps {links},{stops}"));
    assert!(!shown.contains("will be unavailable"), "{shown}");
}

#[test]
fn a_replica_keeps_its_volume_through_an_update_a_crash_and_the_absence_of_its_host() {
    let steps = "update-db@1:0ms:0s,killed-replicas@0:0ms:0s,power-cut@0:0ms:20s";
    simulate(&format!("--seed 1 --nodes 3 --features database --steps {steps}"));
}

#[test]
fn a_clone_withdraws_and_two_groups_for_locks_become_one() {
    let shown = simulate("--seed 1 --nodes 3 --steps clone@0:0ms:0s,recover-twice@0:0ms:0s");
    assert!(shown.contains("| node-cloned") && shown.contains("| locks-split"), "{shown}");
}

#[test]
fn a_revision_whose_replica_was_killed_is_the_target_of_a_rollback() {
    let features = "single,backup,migration,schedule,classes,address,worker,receiver";
    let steps = "imageless-db-undone@0+killed-replicas@0:0ms:70s";
    simulate(&format!("--seed 34 --nodes 3 --features {features} --steps {steps}"));
}

/// Seed 46 failed here while the model carried a worker's heartbeats without acknowledgements.
#[test]
fn replicas_leave_a_worker_that_sends_but_receives_nothing() {
    simulate("--seed 46 --nodes 4 --features worker --steps exclude@0+exclude@1:0ms:8s,no-receiving@3:0ms:20s");
}

/// Seed 48 found this.
#[test]
fn a_volume_is_not_handed_over_to_a_host_whose_disk_for_volumes_is_not_mounted() {
    let shown = simulate("--seed 48 --nodes 2 --features standby --steps missing-volumes@1+stop@0:0ms:20s");
    assert!(shown.contains("is not mounted") && !shown.contains("data-lost"), "{shown}");
}

/// Seed 86 found this.
#[test]
fn a_restored_migration_does_not_run_after_the_nodes_that_saw_it_have_left() {
    let steps = "deploy@0:0ms:2s,restore@0:0ms:2s,leave@1:0ms:2s,leave@2:0ms:2s,leave@1:0ms:2s,deploy@0:0ms:2s";
    simulate(&format!("--seed 1 --nodes 3 --features migration,backup --steps {steps}"));
}

/// Seed 107 failed here while the check knew only the clocks of the present step.
#[test]
fn a_run_that_a_wrong_clock_has_planned_may_start_in_the_next_step() {
    let steps = "add-secret@0:0ms:8s,power-cut@1+clock-ahead@0:3000ms:20s,add-secret@0:0ms:8s";
    simulate(&format!("--seed 3 --nodes 3 --features worker,schedule --steps {steps}"));
}

/// Seed 119 found this: the report's only copy was at the worker.
#[test]
fn a_worker_forgets_a_failure_report_that_its_member_has_lost() {
    simulate("--seed 1 --nodes 3 --features worker --steps partition@0:0ms:8s,read-only-disk@1+no-receiving@0:20ms:8s");
}

#[test]
fn a_written_action_that_is_not_taken_fails_with_its_reason() {
    for (action, reason) in [("remove-secret", "there is none"), ("backup", "it needs the feature backup")] {
        let arguments = ["--seed", "1", "--nodes", "1", "--steps", &format!("{action}@0:0ms:0s")];
        let output = Command::new(env!("CARGO_BIN_EXE_sim_whole")).args(arguments).output().unwrap();
        let shown = String::from_utf8_lossy(&output.stdout);
        assert!(!output.status.success() && shown.contains(&format!("left out, because {reason}")), "{shown}");
    }
}
