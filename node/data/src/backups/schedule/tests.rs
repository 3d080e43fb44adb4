//! Tests the plans and the health conditions of scheduled backups in a simulated mesh.

use super::plan::{Plan, Task};
use super::replicas::{Activity, Facts, Replica};
use super::status::{Attempt, FailureKind, Place, Status, Statuses, Success};
use backup::Chore;
use scheduler::condition::Kind;
use scheduler::condition::report::Symptom;
use service::{BackupPolicy, Ms, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;

const MINUTE: Ms = 60_000;
const HOUR: Ms = 60 * MINUTE;

/// A mesh of the nodes n1 to n3, with an hourly backup of one replica on n1.
struct World {
    replicas: Vec<Replica>,
    members: BTreeMap<NodeId, bool>,
    rows: BTreeMap<(NodeId, String), Status>,
}

impl World {
    fn new() -> Self {
        let policy = BackupPolicy { schedule: "1h".to_owned(), ..BackupPolicy::default() };
        let replica = Replica {
            service: "db".to_owned(),
            policy: Arc::new(policy),
            slot: Some(0),
            home: "n1".into(),
            home_name: "n1".to_owned(),
            volumes: ["data".to_owned()].into(),
            ..Replica::default()
        };
        let members = ["n1", "n2", "n3"].map(|node| (node.into(), true)).into();
        Self { replicas: vec![replica], members, rows: BTreeMap::new() }
    }

    fn plan(&self, node: &str, now: Ms) -> Plan {
        let replicas = self.replicas.clone();
        let members = self.members.clone();
        let facts = Facts { replicas, members, knows_liveness: true, is_current: true, ..Facts::default() };
        let rows = self.rows.iter().map(|((node, key), status)| (node.clone(), key.clone(), status.clone()));
        Plan::new(facts, Statuses::new(rows.collect(), &node.into(), now), now)
    }

    /// Writes the rows of one round, and returns the tasks that are due after it.
    fn due(&mut self, node: &str, now: Ms) -> Vec<Task> {
        let steps = self.plan(node, now).steps(&node.into());
        self.rows.retain(|(writer, key), _| writer.as_str() != node || !steps.obsolete.contains(key));
        self.rows.extend(steps.new.into_iter().map(|(key, status)| ((node.into(), key), status)));
        self.plan(node, now).steps(&node.into()).due
    }

    fn chores(&mut self, node: &str, now: Ms) -> Vec<Chore> {
        let chore = |task| if let Task::Chore(chore, _) = task { Some(chore) } else { None };
        self.due(node, now).into_iter().filter_map(chore).collect()
    }

    fn record(&mut self, node: &str, key: String, attempt: Attempt, now: Ms) {
        let status =
            self.plan(node, now).statuses.get(&key).cloned().unwrap_or_default().after(attempt, &node.into(), now);
        self.rows.insert((node.into(), key), status);
    }

    fn backed_up(&mut self, attempt: Attempt, now: Ms) {
        let backup = self.plan("n1", now).backups.remove(0);
        self.record(backup.replica.home.as_str(), backup.key, attempt, now);
    }

    fn kinds(&self, now: Ms) -> Vec<Kind> {
        let kind = |symptom| if let Symptom::Backup { kind, .. } = symptom { Some(kind) } else { None };
        self.plan("n3", now).symptoms().into_iter().filter_map(kind).collect()
    }
}

/// Returns a success with copies on `stores`. The name `s3` stands for a bucket.
fn success(at_ms: Ms, stores: &[&str]) -> Attempt {
    let place =
        |name: &&str| Place { name: (*name).to_owned(), node: (*name != "s3").then(|| (*name).into()), used_ms: at_ms };
    let success = Success { at_ms, places: stores.iter().map(place).collect(), ..Success::default() };
    Attempt { success: Some(success), failure: None }
}

fn failure(kind: FailureKind) -> Attempt {
    Attempt { success: None, failure: Some((kind, "no space".to_owned())) }
}

#[test]
fn the_home_backs_up_on_time_and_once_after_a_downtime() {
    let mut world = World::new();
    assert!(world.due("n1", MINUTE).is_empty());
    world.replicas[0].changed_ms = HOUR - 1;
    assert!(world.due("n2", HOUR).is_empty());
    assert_eq!(world.due("n1", HOUR).len(), 1, "an update of the service postpones nothing");
    world.backed_up(success(HOUR, &[]), HOUR);
    assert_eq!([2 * HOUR - 1, 9 * HOUR].map(|now| world.due("n1", now).len()), [0, 1]);
    world.backed_up(success(9 * HOUR, &[]), 9 * HOUR);
    assert!(world.due("n1", 9 * HOUR + MINUTE).is_empty());
}

#[test]
fn a_failure_is_a_condition_on_every_node_until_a_retry_succeeds() {
    let mut world = World::new();
    for now in [HOUR, HOUR + MINUTE] {
        world.backed_up(failure(FailureKind::Other), now);
    }
    assert_eq!([2, 3].map(|minutes| world.due("n1", HOUR + minutes * MINUTE).len()), [0, 1]);
    assert_eq!(world.kinds(5 * HOUR), [Kind::BackupFailed]);
    world.backed_up(success(5 * HOUR, &[]), 5 * HOUR);
    assert_eq!(world.kinds(5 * HOUR), []);
}

#[test]
fn a_new_home_is_not_blamed_for_the_failure_of_the_former_one() {
    let mut world = World::new();
    world.backed_up(failure(FailureKind::Other), HOUR);
    world.replicas[0].home = "n2".into();
    let now = HOUR + 30 * MINUTE;
    assert_eq!(world.due("n2", now).len(), 1);
    assert_eq!(world.kinds(now), []);
    assert_eq!(world.plan("n3", now).views()[0].error, None);
    assert_eq!(world.kinds(3 * HOUR), [Kind::BackupOverdue]);
    world.backed_up(failure(FailureKind::Other), now);
    assert_eq!(world.kinds(now), [Kind::BackupFailed]);
}

#[test]
fn a_dead_home_makes_its_backup_overdue_unless_the_replica_was_scaled_away() {
    let mut world = World::new();
    world.members.insert("n1".into(), false);
    assert_eq!((world.kinds(2 * HOUR), world.kinds(2 * HOUR + 1)), (vec![], vec![Kind::BackupOverdue]));
    world.backed_up(failure(FailureKind::Other), HOUR);
    assert_eq!(world.kinds(3 * HOUR), [Kind::BackupOverdue]);
    world.replicas[0].is_spare = true;
    assert_eq!(world.kinds(3 * HOUR), []);
}

#[test]
fn the_history_follows_a_volume_and_obsolete_rows_go() {
    let mut world = World::new();
    world.backed_up(success(HOUR, &[]), HOUR);
    world.replicas[0].activity = Activity::Moving;
    assert!(world.due("n1", 2 * HOUR).is_empty());
    world.replicas[0] = Replica { home: "n2".into(), activity: Activity::Stopped, ..world.replicas[0].clone() };
    assert!(world.due("n1", 2 * HOUR).is_empty());
    assert_eq!([2 * HOUR - 1, 2 * HOUR].map(|now| world.due("n2", now).len()), [0, 1]);
    world.backed_up(success(2 * HOUR, &[]), 2 * HOUR);
    let writers = |world: &mut World| {
        for node in ["n2", "n1"] {
            world.due(node, 2 * HOUR);
        }
        world.rows.keys().map(|(node, _)| node.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(writers(&mut world), ["n2"]);
    world.replicas.clear();
    assert!(writers(&mut world).is_empty());
}

#[test]
fn the_history_outlasts_a_move_of_two_volumes_and_the_former_home() {
    let mut world = World::new();
    world.replicas[0].volumes.insert("log".to_owned());
    world.backed_up(success(HOUR, &[]), HOUR);
    let now = HOUR + 30 * MINUTE;
    let before = world.replicas[0].clone();
    let after = Replica { home: "n2".into(), changed_ms: now, ..before.clone() };
    let part = |replica: &Replica, name: &str| Replica { volumes: [name.to_owned()].into(), ..replica.clone() };
    for replicas in [vec![part(&after, "data"), part(&before, "log")], vec![after]] {
        world.replicas = replicas;
        for node in ["n1", "n2"] {
            world.due(node, now);
        }
    }
    world.rows.retain(|(node, _), _| node.as_str() != "n1");
    assert_eq!(world.plan("n3", now).views()[0].last_ms, Some(HOUR));
    world.due("n2", now + 10 * MINUTE);
    assert_eq!(world.rows.len(), 1);
}

#[test]
fn a_store_without_new_copies_is_still_verified() {
    let mut world = World::new();
    world.backed_up(success(HOUR, &["n2"]), HOUR);
    let now = 1_000 * HOUR;
    world.backed_up(success(now, &["n3"]), now);
    assert!(world.chores("n2", now).contains(&Chore::Verify));
}

#[test]
fn a_drained_store_gets_no_state() {
    let mut world = World::new();
    world.backed_up(success(HOUR, &["n2"]), HOUR);
    world.due("n2", HOUR);
    let mut plan = world.plan("n2", HOUR);
    plan.facts.retired.insert("n2".into());
    let steps = plan.steps(&"n2".into());
    assert!(matches!(steps.due[..], [Task::Chore(Chore::Verify, _)]), "{steps:?}");
    assert_eq!(steps.obsolete, [Chore::State.key("n2")]);
}

#[test]
fn a_backup_is_due_once_all_its_stores_are_drained_and_another_can_take_it() {
    let is_due = |stores: &[&str], retired: &[&str]| {
        let mut world = World::new();
        world.backed_up(success(HOUR, stores), HOUR);
        let mut plan = world.plan("n1", HOUR + MINUTE);
        plan.facts.retired.extend(retired.iter().copied().map(NodeId::from));
        !plan.steps(&"n1".into()).due.is_empty()
    };
    assert!(is_due(&["n2"], &["n2"]));
    assert!(!is_due(&["n2", "n3"], &["n2"]) && !is_due(&["n2"], &["n2", "n3"]));
}

#[test]
fn a_backup_is_due_once_its_volume_has_moved_to_its_only_store() {
    let is_due = |stores: &[&str], replaced_ms: Ms| {
        let mut world = World::new();
        world.backed_up(success(HOUR, stores), HOUR);
        world.replicas[0].home = "n2".into();
        world.replicas[0].replaced_ms = replaced_ms;
        world.due("n2", HOUR + MINUTE).iter().any(|task| matches!(task, Task::Backup(_)))
    };
    assert!(is_due(&["n2"], 0));
    assert!(!is_due(&["n2", "n3"], 0));
    assert!(!is_due(&["n2"], HOUR + 1), "the volume has other data now");
}

#[test]
fn a_slow_backup_with_too_few_copies_does_not_undo_a_later_whole_one() {
    let mut world = World::new();
    let short = |began_ms, duration_ms| Attempt {
        success: success(began_ms, &["n2"]).success.map(|success| Success { duration_ms, ..success }),
        ..failure(FailureKind::CopiesMissing)
    };
    world.backed_up(success(HOUR + MINUTE, &["n2", "n3"]), HOUR + 2 * MINUTE);
    world.backed_up(short(HOUR, 3 * MINUTE), HOUR + 3 * MINUTE);
    assert_eq!(world.kinds(HOUR + 3 * MINUTE), []);
    world.backed_up(short(HOUR, 2 * MINUTE), HOUR + 5 * MINUTE);
    assert_eq!(world.kinds(HOUR + 5 * MINUTE), [], "the retention took three minutes");
    world.backed_up(short(2 * HOUR, MINUTE), 2 * HOUR + MINUTE);
    assert_eq!(world.kinds(2 * HOUR + MINUTE), [Kind::BackupCopiesMissing]);
}

#[test]
fn a_time_from_a_wrong_clock_postpones_nothing() {
    let mut world = World::new();
    world.backed_up(success(1_000 * HOUR, &[]), 1_000 * HOUR);
    assert_eq!([MINUTE, HOUR].map(|now| world.due("n1", now).len()), [0, 1]);
}

#[test]
fn hooks_wait_a_while_for_their_replica() {
    let mut world = World::new();
    Arc::make_mut(&mut world.replicas[0].policy).before = BackupPolicy::shell("dump");
    world.replicas[0].activity = Activity::Starting(None);
    assert_eq!([0, HOUR, HOUR + 5 * MINUTE].map(|now| world.due("n1", now).len()), [0, 0, 1]);
}

#[test]
fn missing_and_lost_copies_are_reported_and_made_again() {
    let mut world = World::new();
    world.backed_up(Attempt { failure: failure(FailureKind::CopiesMissing).failure, ..success(HOUR, &["n2"]) }, HOUR);
    assert_eq!((world.kinds(HOUR), world.due("n1", HOUR + MINUTE).len()), (vec![Kind::BackupCopiesMissing], 1));
    let now = HOUR + MINUTE;
    world.backed_up(success(now, &["n2", "n3"]), now);
    assert_eq!((world.kinds(now), world.due("n1", now).len()), (vec![], 0));
    world.members.remove("n2");
    assert_eq!((world.kinds(now), world.due("n1", now).len()), (vec![Kind::BackupCopiesMissing], 1));
    assert_eq!(world.plan("n1", now).views()[0].copies, ["n3"]);
}

#[test]
fn a_store_does_its_own_chores_and_seldom() {
    let mut world = World::new();
    world.backed_up(success(HOUR, &["n2"]), HOUR);
    assert_eq!((world.chores("n1", HOUR), world.chores("n3", HOUR)), (vec![], vec![]));
    assert_eq!(world.chores("n2", HOUR), [Chore::State, Chore::Verify]);
    for chore in [Chore::State, Chore::Verify] {
        world.record("n2", chore.key("n2"), success(HOUR, &[]), HOUR);
    }
    assert_eq!(world.chores("n2", 2 * HOUR - 1), []);
    world.backed_up(success(HOUR + MINUTE, &["n2"]), HOUR + MINUTE);
    assert_eq!([4, 5].map(|minutes| world.chores("n2", HOUR + minutes * MINUTE).len()), [0, 1]);
    assert_eq!(world.chores("n2", 25 * HOUR), [Chore::State, Chore::Prune]);
    world.record("n2", Chore::Prune.key("n2"), success(25 * HOUR, &[]), 25 * HOUR);
    assert_eq!(world.chores("n2", 169 * HOUR), [Chore::State, Chore::Verify]);
}

#[test]
fn one_live_writer_keeps_a_bucket() {
    let mut world = World::new();
    world.replicas.push(Replica { slot: Some(1), home: "n2".into(), ..world.replicas[0].clone() });
    for backup in world.plan("n1", HOUR).backups {
        world.record(backup.replica.home.as_str(), backup.key, success(HOUR, &["s3"]), HOUR);
    }
    let keepers = |world: &mut World| -> Vec<&str> {
        ["n1", "n2", "n3"].into_iter().filter(|node| !world.chores(node, HOUR).is_empty()).collect()
    };
    let [first] = keepers(&mut world)[..] else { panic!("one keeper") };
    world.members.insert(first.into(), false);
    assert!(matches!(keepers(&mut world)[..], [next] if next != first && next != "n3"));
}

#[test]
fn damage_is_reported_until_a_verification_passes() {
    let mut world = World::new();
    world.backed_up(success(HOUR, &["n2"]), HOUR);
    let key = || Chore::Verify.key("n2");
    for (step, kind) in [(1, FailureKind::Damaged), (2, FailureKind::Other)] {
        world.record("n2", key(), failure(kind), HOUR + step);
        world.backed_up(success(HOUR + step, &["n3"]), HOUR + step);
        assert_eq!(world.kinds(HOUR + step), [Kind::BackupDamaged]);
    }
    world.record("n1", key(), success(HOUR + 3, &[]), HOUR + 3);
    for (step, expected) in [(4, 0), (5, 0), (6, 1)] {
        world.record("n2", Chore::Prune.key("n2"), failure(FailureKind::Other), HOUR + step);
        assert_eq!(world.kinds(HOUR + step), vec![Kind::BackupUpkeepFailed; expected]);
    }
}

#[test]
fn a_state_that_does_not_restore_is_repeated_and_reported() {
    let mut world = World::new();
    world.backed_up(success(HOUR, &["n2"]), HOUR);
    let key = || Chore::State.key("n2");
    for (now, kinds) in [(HOUR, vec![]), (HOUR + MINUTE, vec![Kind::BackupIncomplete])] {
        assert!(world.chores("n2", now).contains(&Chore::State));
        world.record(
            "n2",
            key(),
            Attempt { failure: failure(FailureKind::Incomplete).failure, ..success(now, &[]) },
            now,
        );
        assert_eq!(world.kinds(now), kinds);
    }
    let now = HOUR + 2 * MINUTE;
    world.record("n1", key(), success(now, &[]), now);
    assert_eq!(world.kinds(now), []);
}

#[test]
fn two_backups_run_at_once_but_not_of_one_replica() {
    let mut world = World::new();
    let first = world.replicas[0].clone();
    world.replicas.extend(["a", "b"].map(|name| Replica {
        service: name.to_owned(),
        volumes: [name.to_owned()].into(),
        ..first.clone()
    }));
    world.due("n1", 0);
    let tasks = world.due("n1", HOUR);
    assert!(!tasks[0].fits(tasks[..1].iter()) && tasks[1].fits(tasks[..1].iter()) && !tasks[2].fits(tasks[..2].iter()));
}

#[test]
fn one_project_leaves_a_slot_for_the_backups_of_others() {
    let backup = World::new().plan("n1", 0).backups.remove(0);
    let task = |name: &str, project_id: Option<&str>| {
        let replica =
            Replica { service: name.to_owned(), project_id: project_id.map(str::to_owned), ..Replica::default() };
        Task::Backup(super::plan::Backup { replica, ..backup.clone() })
    };
    let running = [task("slow", Some("a"))];
    let fits = [Some("a"), Some("b"), None].map(|project_id| task("next", project_id).fits(running.iter()));
    assert_eq!(fits, [false, true, true]);
    let slow = [task("slow", Some("a")), task("slower", Some("b"))];
    let after = |seconds: u64| {
        let running = slow.each_ref().map(|task| (task, std::time::Duration::from_secs(seconds)));
        [Some("a"), Some("c"), None].map(|project_id| task("next", project_id).may_start(&running))
    };
    assert_eq!([after(1), after(120)], [[false; 3], [false, true, true]]);
}

#[test]
fn only_a_whole_snapshot_of_the_replica_in_its_own_target_counts_after_a_restore() {
    let folder = service::BackupTarget::Directory("/mnt".to_owned());
    let backup = super::plan::Backup { target: folder.clone(), ..World::new().plan("n1", 0).backups.remove(0) };
    let snapshot = |slot, volume: &str| backup::SnapshotInfo {
        owner: Some(backup::Owner { service: "db".to_owned(), slot: Some(slot), is_manual: true, project_id: None }),
        volumes: [(volume.to_owned(), Default::default())].into(),
        ..backup::SnapshotInfo::default()
    };
    let home = NodeId::from("n1");
    assert!(backup.has_made(&snapshot(0, "data"), &folder, &home));
    assert!(!backup.has_made(&snapshot(1, "data"), &folder, &home));
    assert!(!backup.has_made(&snapshot(0, "log"), &folder, &home));
    assert!(!backup.has_made(&snapshot(0, "data"), &service::BackupTarget::Mesh, &home));
    assert!(!backup.has_made(&snapshot(0, "data"), &folder, &"n2".into()));
}

#[test]
fn a_backup_of_abandoned_data_or_without_a_copy_is_not_shown() {
    let mut world = World::new();
    world.backed_up(success(HOUR, &["n2"]), HOUR);
    let shown = |world: &World| world.plan("n1", 2 * HOUR).shown_views()[0].last_ms;
    assert_eq!(shown(&world), Some(HOUR));
    world.replicas[0].replaced_ms = HOUR + 1;
    assert_eq!(shown(&world), None);
    assert_eq!(world.plan("n1", 2 * HOUR).views()[0].last_ms, Some(HOUR), "a restore still knows it");
    world.backed_up(success(HOUR + 2, &["n2"]), HOUR + 2);
    assert_eq!(shown(&world), Some(HOUR + 2));
    world.members.remove("n2");
    assert_eq!(shown(&world), None);
}

#[test]
fn a_restore_hides_later_backups_until_other_data_replaces_the_volume() {
    let mut world = World::new();
    world.backed_up(success(HOUR, &["n2"]), HOUR);
    let shown = |world: &World| world.plan("n3", 9 * HOUR).shown_views()[0].last_ms;
    // n2 directs each restore, as it does for `backup mesh restore`.
    let restore = |world: &mut World, node: &str, snapshot_ms, now| {
        let rows = world.plan("n2", now).restored(&node.into(), "data", snapshot_ms);
        world.rows.extend(rows.into_iter().map(|(key, status)| (("n2".into(), key), status)));
        shown(world)
    };
    assert_eq!(restore(&mut world, "n3", Some(MINUTE), 2 * HOUR), Some(HOUR), "n3 is not the home");
    assert_eq!(restore(&mut world, "n1", Some(MINUTE), 2 * HOUR), None);
    world.backed_up(failure(FailureKind::Other), 2 * HOUR + 1);
    world.due("n2", 2 * HOUR + 2);
    assert_eq!(shown(&world), None, "a failed backup changes nothing");
    assert_eq!(restore(&mut world, "n1", Some(HOUR), 4 * HOUR), Some(HOUR));
    world.replicas[0].replaced_ms = 3 * HOUR;
    assert_eq!(shown(&world), None, "the other side of a partition has adopted a copy");
    assert_eq!(restore(&mut world, "n1", Some(HOUR), 5 * HOUR), Some(HOUR));
    assert_eq!(restore(&mut world, "n1", None, 6 * HOUR), None, "the snapshot of another volume");
    world.backed_up(success(7 * HOUR, &["n2"]), 7 * HOUR);
    assert_eq!(shown(&world), Some(7 * HOUR));
}

#[test]
fn no_hint_names_a_home_that_has_left() {
    let mut world = World::new();
    world.backed_up(success(HOUR, &["n1"]), HOUR);
    world.members.remove("n1");
    for now in [HOUR, 9 * HOUR] {
        let symptoms = world.plan("n3", now).symptoms();
        let [Symptom::Backup { remedy, .. }] = &symptoms[..] else { panic!("one symptom") };
        assert!(remedy.ends_with("shoal service explain db") && !remedy.contains("n1"), "{remedy}");
    }
}
