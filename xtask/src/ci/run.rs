//! Decides which tests a run has, and which of them run at the same time.
//!
//! Each test has its own process, and workers take the tests of all suites from one queue. No
//! worker therefore waits for the slowest test of a suite. A failure stops nothing.

use super::changed::{self, Affected};
use super::compiled::{self, Suite};
use super::results::{Results, Test};
use super::{phases, reaper};
use crate::shell::{self, Result};
use crate::view::View;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;

/// The default number of integration tests at once. They spend most of their time waiting.
const WORKERS: usize = 6;

/// The most virtual machines at once, because each keeps a core busy.
const MACHINES_MAX: usize = 2;

/// The folder of the test data for PromQL in Debian's source package of Prometheus.
const PROMQL_TESTS: &str = "usr/share/gocode/src/github.com/prometheus/prometheus/promql/promqltest/testdata";

/// The name of the task that looks for leaks of the runtime. It runs alone.
const LEAKS: &str = "soak";

/// The part of a name that marks the users of `Mesh::shared`. They run in one process.
const SHARED: &str = "::shared::";

/// Tests that assert a short time limit. No other integration test runs beside one of them.
const TIMED: &[&str] = &[
    "engine::flags::a_container_has_its_own_stop_timeout",
    "membership::two_of_three_are_killed_and_the_last_takes_writes_at_once",
    "mesh::lifecycle::three_node_mesh_serves_and_survives_losing_two_nodes",
    "mesh::services::crashes_back_off_and_failed_updates_pause_or_roll_back",
    "network::many_ports_are_published_in_one_go",
];

/// Long hermetic suites that read no clock, and so cannot fail for lack of CPU time. They use the
/// time that the integration tests leave idle.
const BACKGROUND: &[&str] = &["scheduler:scheduler", "tests:sim", "tests:tidy", "tests/whole:seeds"];

/// Tests that take too long for each run. `cargo xtask soak slow` runs them.
const SLOW: &[&str] = &[
    "vm::scopes_and_checkpoints_work_under_a_running_systemd",
    "vm::containers_are_confined_by_apparmor",
    "vm::containers_are_kept_apart_by_selinux",
    "vm::oom_protection_and_health_check_cleanup_work_on_pure_cgroup_v2",
    "vm::services_use_volumes_on_an_nfs_server",
    "vm::a_project_has_its_parent_cgroup_on_pure_cgroup_v2",
    "dist::the_tarball_and_the_debian_package_install_and_uninstall",
    "docs::patroni",
    "production::guide::the_guide_works_with_systemd_in_a_virtual_machine",
    "mesh::status::generated_meshes_lose_each_host_as_predicted",
    // Tests of scale, and long mixes of faults.
    "layers::hostile::many_opaque_markers_over_many_files_end_in_time",
    "locks::histories::histories_under_faults_are_linearizable",
    "operator::faults_and_commands_lose_no_write_and_hide_no_outage",
    "teams::mesh_registry::a_member_whose_disk_hangs_during_a_push_loses_the_lock_of_the_repository",
    // The simulator or a unit test checks these decisions, and other tests run their features.
    "mesh::faults::nodes_are_not_overcommitted_and_crash_loops_back_off",
    "mesh::spread::replicas_spread_again_after_all_hosts_were_off",
    "mesh::stack_plans::a_deploy_ends_at_a_crash_loop_with_its_count_and_its_error",
    "mesh::faults::service_updated_on_both_sides_of_a_partition_converges",
    "mesh::old_state::an_old_disk_image_brings_nothing_back",
    "mesh::old_state::a_node_that_boots_alone_waits_with_services_and_runs_no_job",
    "mesh::old_state::a_node_that_restarts_alone_keeps_the_replicas_of_stopped_nodes",
    "mesh::stack_releases::partitions::a_node_that_is_cut_off_does_not_undo_a_release",
    "mesh::stack_releases::partitions::a_deploy_on_the_smaller_side_outlasts_an_automatic_rollback_on_the_larger",
    "mesh::stack_releases::partitions::of_two_deploys_that_meet_before_their_ends_one_succeeds",
    "mesh::stack_releases::partitions::of_two_deploys_without_stages_only_the_one_in_effect_exits_with_zero",
    "mesh::stack_releases::partitions::a_failed_deploy_on_a_lone_node_ends_no_running_one",
    "mesh::stack_releases::partitions::services_end_with_the_current_value_after_a_rotation_on_both_sides",
    "mesh::stack_releases::rotations::of_two_simultaneous_deploys_a_refused_one_changes_nothing",
    "teams::mirrors::mirrors_use_the_registry_of_the_mesh_without_a_login_and_report_a_pattern_without_a_match",
    "backups::standby::renewals_go_on_after_a_power_cut_and_with_a_further_volume",
    "backups::standby::a_home_on_an_old_disk_image_waits_for_the_choice_between_its_data_and_the_standby",
    "backups::standby::an_emptied_volume_does_not_empty_its_standby",
    "backups::schedule::the_last_backup_is_known_to_the_new_home_after_a_move",
    "mesh::recovery::volumes_that_a_container_has_created_again_are_not_taken_for_the_lost_ones",
    "mesh::recovery::a_replica_that_has_started_on_both_sides_of_a_partition_leaves_a_loss",
    "mesh::recovery::a_node_does_not_start_below_the_mount_point_of_its_data",
    "observe::notifications::a_promotion_is_mailed_and_outlasts_the_node_that_made_it",
    "backups::whole_mesh::a_restore_records_its_losses_and_knows_the_last_backup",
    "backups::whole_mesh::a_member_backs_up_the_blobs_and_platforms_that_only_others_have",
    "backups::standby::a_standby_takes_over_from_a_home_whose_disk_hangs",
    "mesh::disks::replicas_and_an_update_leave_a_disk_that_hangs_just_before_they_are_placed",
    "mesh::disks::a_drain_moves_a_volume_off_a_read_only_disk",
    "mesh::networks::floating::an_address_leaves_a_host_whose_disk_is_read_only",
    "mesh::networks::relays::the_third_member_relays_for_each_broken_link_until_its_repair",
    "locks::classes::a_name_that_an_unreachable_node_knows_cannot_be_created_as_single",
    "backups::standby::planned::a_stop_and_a_removal_hand_the_replica_over_too",
    "backups::standby::planned::the_shutdown_of_a_host_hands_the_replica_over",
    "backups::standby::planned::a_standby_waits_for_a_home_whose_process_was_stopped",
    "backups::standby::planned::an_update_keeps_the_replica_while_the_only_other_node_is_off",
    "backups::standby::planned::a_mesh_of_two_says_that_it_needs_its_only_voter",
    "locks::group::the_removal_of_two_running_voters_keeps_the_majority",
    "locks::group::the_only_voter_passes_its_vote_on_before_it_stops",
    "backups::standby::planned::a_home_and_its_standby_that_stop_at_once_stop_nothing_unasked",
    "backups::stores::a_store_that_leaves_hands_its_snapshots_over",
    "backups::stores::restores_on_a_home_that_is_cut_off_do_not_undo_an_adoption",
    "backups::standby::older_data_does_not_replace_the_standby_of_a_lost_home_unasked",
    "backups::stores::a_drained_store_copies_its_snapshots",
    "backups::stores::the_snapshots_of_a_removed_service_can_be_deleted",
    "backups::stores::a_signal_or_the_removal_of_the_policy_cancels_a_backup",
    "teams::mesh_registry::a_member_that_leaves_hands_its_blobs_over",
    "mesh::transfers::the_next_leader_goes_on_where_a_killed_one_has_stopped_and_a_worker_waits_for_it",
    "mesh::transfers::the_registry_of_the_mesh_copies_an_update_to_another_site_as_a_delta",
    // These scenarios also run on XFS and with IPv4.
    "backups::postgres::snapshots_under_pgbench_recover_on_ext4",
    "mesh::networks::floating::an_ipv6_address_survives_a_stop_a_drain_a_freeze_a_cut_and_a_power_failure",
];

/// The tests of one run.
#[derive(Debug)]
pub(super) enum Selection {
    /// All tests and the demo, apart from [`SLOW`].
    All,
    /// The tests that need no root. Those that need it for a part may skip that part.
    Hermetic,
    /// The part of [`Self::All`] that a change can affect.
    Changed(Affected),
    /// The tests in [`SLOW`].
    Slow,
}

impl Selection {
    /// Returns true if the run needs root and the clients.
    pub(super) fn has_integration_tests(&self) -> bool {
        match self {
            Self::All | Self::Slow => true,
            Self::Hermetic => false,
            Self::Changed(affected) => !affected.prefixes.is_empty(),
        }
    }

    /// Returns the requirements that a test may lack without failing the run.
    pub(super) fn expected_skips(&self) -> Vec<&'static str> {
        if matches!(self, Self::Hermetic) {
            return vec!["root"];
        }
        // Few hosts still have both cgroup versions, and no trusted registry has lazydocker.
        let mut expected = vec!["hybrid-cgroups", "lazydocker"];
        if shell::find("micromamba").is_none() {
            expected.extend(["docker-compose", "node", "traefik", "weed", "cosign", "tofu"]);
        }
        expected
    }

    fn has_hermetic(&self, suite: &Suite) -> bool {
        match self {
            Self::All | Self::Hermetic => true,
            // The checks of conventions read all sources and documents.
            Self::Changed(affected) => suite.name == "tidy" || affected.crates.contains(&suite.package()),
            Self::Slow => false,
        }
    }

    fn has_doctests(&self) -> bool {
        match self {
            Self::All | Self::Hermetic => true,
            Self::Changed(affected) => !affected.crates.is_empty(),
            Self::Slow => false,
        }
    }

    fn has_integration(&self, name: &str) -> bool {
        match self {
            Self::All => true,
            Self::Hermetic => false,
            Self::Changed(affected) => affected.prefixes.iter().any(|prefix| name.starts_with(prefix)),
            Self::Slow => SLOW.contains(&name),
        }
    }
}

/// Runs the selected tests of `suites`.
pub(super) fn selected(suites: &[Suite], selection: &Selection) -> Result<Results> {
    let mut hermetic = hermetic_tests(suites, selection)?;
    let is_background = |test: &mut Test| selection.has_integration_tests() && BACKGROUND.contains(&&*test.suite);
    let background = queue(hermetic.extract_if(.., is_background).collect());
    let hermetic = queue(hermetic);
    let mut tests = if selection.has_integration_tests() { integration_tests(suites, selection)? } else { Vec::new() };
    let timed = queue(tests.extract_if(.., |test| TIMED.contains(&test.name.as_str())).collect());
    let leaks = queue(tests.extract_if(.., |test| test.name == LEAKS).collect());
    let mut machines: Vec<Test> = tests.extract_if(.., |test| test.name.starts_with("vm::")).collect();
    // The machine with systemd is emulated and takes longest, so it starts first.
    machines.sort_by_key(|test| !test.name.ends_with("systemd"));
    let machines = queue(machines);
    let tests = queue(tests);

    let results = Results::create()?;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    phases::run("hermetic and timed tests", || {
        run_workers(cores + 1, 1, &timed, &hermetic, &results);
        drain(&leaks, &results);
    });
    let workers = std::env::var("RUST_TEST_THREADS").ok().and_then(|count| count.parse().ok());
    let workers = workers.unwrap_or(WORKERS).max(1);
    if selection.has_integration_tests() {
        phases::run("integration and background tests", || {
            std::thread::scope(|scope| {
                scope.spawn(|| drain(&background, &results));
                run_workers(workers, MACHINES_MAX, &machines, &tests, &results);
                drain(&background, &results);
            });
        });
    }
    Ok(results)
}

/// Returns the selected unit tests and doctests. They have the lowest priority, so they use only
/// the CPU time that the tests beside them leave.
fn hermetic_tests(suites: &[Suite], selection: &Selection) -> Result<Vec<Test>> {
    let mut tests = Vec::from_iter(selection.has_doctests().then(compiled::doctests));
    for suite in suites.iter().filter(|suite| !suite.is_integration() && selection.has_hermetic(suite)) {
        tests.extend(suite.tests(None)?);
    }
    for test in &mut tests {
        test.command = shell::wrapped(Path::new("nice"), "-n19", &test.command);
    }
    Ok(tests)
}

/// Returns the selected tests that need root, in the order in which they start.
fn integration_tests(suites: &[Suite], selection: &Selection) -> Result<Vec<Test>> {
    let runtime = compiled::find(suites, "runtime")?;
    let mut tests = vec![task("demo", Path::new("./demo"), &[]), promql_conformance(suites)?];
    // This task counts the mounts, cgroups and processes of the whole machine.
    tests.push(task(LEAKS, &shell::own_program()?, &["soak", "runtime", "--ci"]));
    for suite in suites.iter().filter(|suite| suite.is_integration() && suite.name != runtime.name) {
        tests.extend(suite.tests(None)?);
    }
    // The runtime's tests are short, so all workers end at about the same time.
    tests.extend(runtime.tests(None)?);
    if Path::new("/sys/fs/cgroup/unified/cgroup.controllers").exists() && View::V1.lacking().is_none() {
        tests.extend(runtime.tests(Some(View::V1))?);
    } else {
        let marker = format!("{}hybrid-cgroups", testkit::SKIP_MARKER);
        tests.push(task("the runtime suite without cgroup v2", Path::new("echo"), &[&marker]));
    }
    check_lists(&tests)?;
    tests.retain(|test| selection.has_integration(&test.name));
    let is_left_out = |test: &&mut Test| SLOW.contains(&&*test.name) && !matches!(selection, Selection::Slow);
    tests.iter_mut().filter(is_left_out).for_each(|test| test.is_ignored = true);
    let is_shared =
        |test: &mut Test| test.suite == "integration:suites" && test.name.contains(SHARED) && !test.is_ignored;
    let shared: Vec<String> = tests.extract_if(.., is_shared).map(|test| test.name).collect();
    if !shared.is_empty() {
        tests.insert(0, compiled::find(suites, "suites")?.group(SHARED, &shared));
    }

    let cache = shell::target().join("test-cache");
    // The folder is absent in the first run. Any other error makes the next step fail.
    let _ = std::fs::remove_dir_all(&cache);
    std::fs::create_dir(&cache).map_err(|error| format!("create {}: {error}", cache.display()))?;
    // A test that runs `cargo xtask` replaces the file in the target folder, so use a link.
    let xtask = cache.join("xtask");
    std::fs::hard_link(shell::own_program()?, &xtask).map_err(|error| format!("link {}: {error}", xtask.display()))?;
    for test in &mut tests {
        test.command = shell::wrapped(&xtask, reaper::REAPER, &test.command);
        test.command.env("SHOAL_RUNTIME_SUITE", &runtime.executable).env("SHOAL_TEST_CACHE", &cache);
    }
    Ok(tests)
}

/// Fails if a list names a test that has been renamed or removed.
fn check_lists(tests: &[Test]) -> Result<()> {
    let features = changed::FEATURES.iter().flat_map(|(_, prefixes)| *prefixes).chain(changed::SMOKE);
    let is_unknown = |name: &&&str| {
        !tests.iter().any(|test| test.name == **name || name.ends_with("::") && test.name.starts_with(**name))
    };
    match TIMED.iter().chain(SLOW).chain(features).find(is_unknown) {
        Some(name) => Err(format!("a list in xtask/src/ci names the unknown test {name}; correct or remove the name")),
        None => Ok(()),
    }
}

/// Returns the unit test that runs Prometheus's test data. The hermetic tests leave it out, because
/// the data comes with the clients.
fn promql_conformance(suites: &[Suite]) -> Result<Test> {
    let suite = suites.iter().find(|suite| suite.name == "promql").ok_or("cargo names no tests of promql")?;
    let test = suite.tests(None)?.into_iter().find(|test| test.name.starts_with("tests::conformance::"));
    let mut test = test.ok_or("the crate promql has no test in tests::conformance")?;
    test.command.arg("--ignored").env("SHOAL_PROMQL_TESTS", crate::clients::monitoring()?.join(PROMQL_TESTS));
    Ok(Test { is_ignored: false, ..test })
}

/// Returns a test that runs a program of the repository with the binaries that CI built.
fn task(name: &str, program: &Path, args: &[&str]) -> Test {
    let mut command = Command::new(program);
    command.args(args).current_dir(shell::top()).env("SHOAL_BIN_DIR", shell::bin_dir());
    Test { suite: "xtask".to_owned(), name: name.to_owned(), command, is_ignored: false }
}

type Queue = Mutex<std::vec::IntoIter<Test>>;

fn queue(tests: Vec<Test>) -> Queue {
    Mutex::new(tests.into_iter())
}

/// Runs the tests of `rest` on `workers` threads. At most `limit` of them run those of `limited`
/// first.
fn run_workers(workers: usize, limit: usize, limited: &Queue, rest: &Queue, results: &Results) {
    std::thread::scope(|scope| {
        for worker in 0..workers {
            scope.spawn(move || {
                if worker < limit {
                    drain(limited, results);
                }
                drain(rest, results);
            });
        }
    });
}

fn drain(queue: &Queue, results: &Results) {
    std::iter::from_fn(|| queue.lock().expect("no holder of the lock panics").next())
        .for_each(|test| results.run(test));
}
