//! Tests the choice, removal and promotion of standby copies, and the return of a replaced home.

mod plans;

use super::disks::set_fitness;
use super::homes::{restart, with_volume};
use super::*;
use crate::condition::Kind;
use crate::core::volume_standby::{PromotionError, Refusals, promoted, supersedes};
use crate::presence::Presence;
use service::{
    Absence, AbsenceKind, NodeFitness, PartitionClass, PartitionPolicy, StandbyCopy, StandbyOrigin, StandbyOrigins,
    StandbyPolicy, StandbyRow,
};

fn with_standby() -> ServiceSpec {
    ServiceSpec { standby: Some(StandbyPolicy { every_ms: 5_000, max_loss_ms: None }), ..with_volume("a:1", 1) }
}

fn with_max_loss() -> ServiceSpec {
    let standby = Some(StandbyPolicy { every_ms: 5_000, max_loss_ms: Some(30_300) });
    ServiceSpec { standby, partition: PartitionPolicy::of(PartitionClass::Single), ..with_standby() }
}

/// A mesh whose service runs on `home`, with a copy on `holder`.
struct Case {
    sim: Sim,
    home: usize,
    holder: usize,
    row: StandbyRow,
}

impl Case {
    fn new() -> Self {
        Self::of(with_standby())
    }

    fn of(spec: ServiceSpec) -> Self {
        let mut sim = Sim::new(4, 1);
        let needs_lease = spec.is_single();
        sim.put_service(spec, 1, None);
        sim.run(10_000);
        if needs_lease {
            super::classes::grant(&mut sim, &crate::lease::Earlier::default());
            for each in sim.cores.iter().flatten().flat_map(Core::confirmations).collect::<Vec<_>>() {
                sim.broadcast(|_| Event::HomeConfirmed(each.instance.clone()));
            }
            sim.run(5_000);
        }
        let home = index(&sim.homes["data/0"].node);
        let row = sim.cores[home].as_ref().unwrap().renewals().remove(0).row;
        let mut case = Self { sim, home, holder: 0, row };
        case.holder = case.target().unwrap();
        case.row.target = Some(id(case.holder));
        case.publish(case.row.clone());
        case.copy_to(case.holder, 3);
        case
    }

    fn core(&self, n: usize) -> &Core {
        self.sim.cores[n].as_ref().unwrap()
    }

    fn send(&mut self, event: &Event) {
        self.sim.broadcast(|_| event.clone());
        self.sim.run(1);
    }

    fn publish(&mut self, row: StandbyRow) {
        self.send(&Event::VolumeStandby(row.node.clone(), row.key(), Some(Box::new(row))));
    }

    fn origins(&self, serial: u64) -> StandbyOrigins {
        [("data".to_owned(), StandbyOrigin { since_ms: self.sim.homes["data/0"].since_ms, serial })].into()
    }

    fn copy_to(&mut self, n: usize, serial: u64) {
        let copy = StandbyCopy {
            origins: self.origins(serial),
            as_of_ms: self.sim.now,
            uptime_ms: 1_000,
            boot: "b".into(),
            ..StandbyCopy::default()
        };
        self.publish(StandbyRow { node: id(n), target: None, copy: Some(copy), ..self.row.clone() });
    }

    fn target(&self) -> Result<usize, crate::core::volume_standby::TargetError> {
        self.core(self.home).standby_target(&self.row, &Refusals::new(), self.sim.now).map(|node| index(&node))
    }

    fn set_liveness(&mut self, n: usize, liveness: NodeLiveness) {
        for other in (0..self.sim.cores.len()).filter(|other| *other != n) {
            self.sim.at(self.sim.now, Due::Event(other, Box::new(Event::Member { node: id(n), liveness })));
        }
        self.sim.run(1);
    }

    fn third(&self) -> usize {
        (0..4).find(|n| ![self.home, self.holder].contains(n)).unwrap()
    }

    fn kinds(&self) -> Vec<Kind> {
        self.core(self.third()).service_conditions("web", self.sim.now).iter().map(|each| each.kind).collect()
    }

    /// Promotes the copy, and tells all nodes but the home. Returns the new record.
    fn promote(&mut self) -> VolumeHome {
        let plan = self.core(self.holder).promotion("data", None, self.sim.now).unwrap();
        let after = promoted(&plan.homes[0], &id(self.holder), 0);
        for n in (0..4).filter(|n| *n != self.home) {
            self.sim.at(self.sim.now, Due::Event(n, Box::new(Event::Home(Box::new(after.clone())))));
        }
        self.sim.run(1);
        after
    }
}

#[test]
fn the_holder_is_at_another_site_and_stays_until_it_is_drained_or_long_down() {
    let mut case = Case::new();
    let holder = case.holder;
    assert_ne!(case.home % 2, holder % 2);
    case.set_liveness(holder, NodeLiveness::Down);
    assert!(case.target().unwrap_err().to_string().contains("does not answer"));
    case.sim.run(121_000);
    assert_eq!(case.target(), Ok((holder + 2) % 4));
    case.set_liveness(holder, NodeLiveness::Alive);
    assert_eq!(case.target(), Ok(holder));
    let drain = NodePolicy { availability: Availability::Drain, ..NodePolicy::default() };
    for n in [holder, (holder + 2) % 4] {
        case.send(&Event::Policy(id(n), Some(drain.clone())));
    }
    assert_eq!(case.target(), Ok((case.home + 2) % 4), "the home's site is better than none");
    case.row.target = Some(id((case.home + 2) % 4));
    case.copy_to((case.home + 2) % 4, 4);
    case.send(&Event::Policy(id(holder), None));
    assert_eq!(case.target(), Ok(holder), "the copy returns to the other site");
}

#[test]
fn a_copy_leaves_a_holder_with_another_volume_of_its_name_before_the_next_interval() {
    let mut case = Case::new();
    assert!(!case.core(case.home).renewals()[0].is_urgent);
    let mut facts = case.core(case.home).nodes[&id(case.holder)].facts.clone();
    facts.volumes = Some([("data".to_owned(), service::VolumeFacts::default())].into());
    case.send(&Event::Facts(id(case.holder), facts));
    assert!(case.core(case.home).renewals()[0].is_urgent);
    assert_ne!(case.target().unwrap(), case.holder);
}

#[test]
fn a_copy_is_removed_only_while_the_home_has_the_data() {
    let mut case = Case::new();
    let obsolete = |case: &Case| case.core(case.holder).obsolete_standbys().len();
    assert_eq!(obsolete(&case), 0);
    case.sim.put_service(ServiceSpec { mode: Mode::Replicated { replicas: 0 }, ..with_standby() }, 2, None);
    case.sim.run(5_000);
    assert_eq!(obsolete(&case), 0, "a service that is scaled to zero keeps its copy");
    case.copy_to(case.third(), 4);
    assert_eq!((obsolete(&case), case.core(case.third()).obsolete_standbys().len()), (1, 0));
    case.send(&Event::ServiceGone("web".to_owned()));
    assert_eq!(case.core(case.third()).obsolete_standbys().len(), 1);
    case.set_liveness(case.home, NodeLiveness::Down);
    assert_eq!((obsolete(&case), case.core(case.third()).obsolete_standbys().len()), (0, 0));
}

#[test]
fn a_volume_that_joins_a_replica_does_not_make_it_older_than_its_standby() {
    let mut case = Case::new();
    let older = VolumeHome { volume: "log".to_owned(), since_ms: 1, ..case.sim.homes["data/0"].clone() };
    case.send(&Event::Home(Box::new(older)));
    let mut spec = with_standby();
    let mounts = &mut spec.template.container.mounts;
    mounts.push(container::Mount { source: "log".to_owned(), target: "/log".to_owned(), ..mounts[0].clone() });
    case.sim.put_service(spec, 2, None);
    case.sim.run(1_000);
    let renewal = case.core(case.home).renewals().remove(0);
    assert_eq!(renewal.first["log"], StandbyOrigin { since_ms: 1, serial: 0 });
    let check = |serial| {
        let mut origins = renewal.first.clone();
        origins.extend(case.origins(serial));
        case.core(case.holder).check_renewal(&renewal.row, &origins)
    };
    assert_eq!(check(3), Ok(()));
    assert!(check(2).unwrap_err().to_string().contains("volume data on"));
}

#[test]
fn older_data_and_a_replaced_home_do_not_overwrite_a_copy() {
    let mut case = Case::new();
    let check = |case: &Case, serial| case.core(case.holder).check_renewal(&case.row, &case.origins(serial));
    assert_eq!((check(&case, 3), check(&case, 9)), (Ok(()), Ok(())));
    assert!(check(&case, 2).unwrap_err().to_string().contains("older than its standby"));
    let newest = case.core(case.third()).newest_origin(&case.sim.homes["data/0"]);
    assert_eq!(newest, Some(case.origins(3)["data"]), "any member can tell the home that its data is older");
    case.set_liveness(case.home, NodeLiveness::Down);
    case.promote();
    assert!(check(&case, 9).unwrap_err().to_string().contains("is not the home"));
}

#[test]
fn a_promotion_is_neither_suggested_nor_refused_while_a_node_is_suspect() {
    let mut case = Case::new();
    let third = case.third();
    let plan = |case: &Case| case.core(third).promotion("data", None, case.sim.now);
    let is_suggested = |case: &Case| case.core(third).volume_waits("web").iter().any(|wait| wait.standby.is_some());
    case.set_liveness(case.home, NodeLiveness::Suspect);
    assert!(matches!(plan(&case), Err(PromotionError::Suspect { .. })) && !is_suggested(&case));
    case.set_liveness(case.home, NodeLiveness::Down);
    assert!(plan(&case).is_ok());
    case.set_liveness(case.holder, NodeLiveness::Suspect);
    assert!(matches!(plan(&case), Err(PromotionError::Suspect { .. })));
}

#[test]
fn a_home_gives_up_its_lease_only_if_its_volumes_have_failed_and_the_standby_can_take_over() {
    let mut case = Case::of(ServiceSpec { partition: PartitionPolicy::of(PartitionClass::Single), ..with_standby() });
    let plan = |case: &Case| case.core(case.third()).promotion("data", None, case.sim.now);
    case.sim.hung = Some(case.home);
    for fitness in [NodeFitness::Impaired, NodeFitness::Failed] {
        set_fitness(&mut case.sim, case.home, fitness);
        assert!(matches!(plan(&case), Err(PromotionError::HomeStalled { .. })));
    }
    set_fitness(&mut case.sim, case.holder, NodeFitness::Impaired);
    set_fitness(&mut case.sim, case.home, NodeFitness::VolumesFailed);
    assert!(matches!(plan(&case), Err(PromotionError::Unfit { .. })));
    assert!(case.sim.ended_leases.is_empty());
    set_fitness(&mut case.sim, case.holder, NodeFitness::Fit);
    assert_eq!(case.sim.ended_leases.len(), 1, "the stop never ends");
    assert!(plan(&case).is_ok());
}

#[test]
fn an_automatic_promotion_needs_a_proven_bound() {
    let mut case = Case::new();
    let held = case.core(case.holder).own_standby_rows().next().unwrap().clone();
    let due = |case: &Case| case.core(case.holder).automatic_promotion(&held, case.sim.now).map(Result::unwrap);
    let intact = case.core(case.holder).promotion("data", None, 0);
    assert!(matches!(intact, Err(PromotionError::HomeIntact { .. })) && due(&case).is_none());
    case.sim.kill(case.home);
    case.sim.run(1_000);
    assert!(due(&case).is_none(), "the service sets no bound");
    assert!(case.core(case.holder).volume_waits("web")[0].remedy().contains("shoal volume failover data"));
    case.sim.put_service(with_max_loss(), 2, None);
    case.sim.run(1_000);
    assert!(due(&case).unwrap().check_loss("b", 2_000).unwrap_err().to_string().contains("without a lease"));
    let old = case.core(case.holder).instances().next().unwrap().id.clone();
    case.send(&Event::InstanceGone { node: id(case.home), id: old });
    let plan = due(&case).unwrap();
    assert_eq!(plan.check_loss("b", 31_000), Ok(()));
    assert!(plan.check_loss("b", 31_001).unwrap_err().to_string().contains("could exceed"), "clocks may drift by 1 %");
    assert!(plan.check_loss("other", 2_000).unwrap_err().to_string().contains("rebooted"));
}

#[test]
fn a_replaced_home_gets_no_traffic_and_keeps_its_data_aside() {
    let mut case = Case::new();
    let home = case.home;
    let holder = case.holder;
    let before = case.sim.homes["data/0"].clone();
    let serves = |case: &Case| case.core(case.third()).instances().any(|row| row.node == id(home) && row.works());
    case.sim.reachable = Box::new(move |from, to| from != home && to != home);
    case.set_liveness(home, NodeLiveness::Down);
    let after = case.promote();
    assert!(supersedes(&after, &before) && after.is_promoted() && after.since_ms > before.since_ms);
    assert!(!serves(&case) && case.sim.on_node(home) == 1, "it still runs, because the home knows nothing");
    case.send(&Event::Home(Box::new(before.clone())));
    assert!(!serves(&case), "a later write of the former home does not undo the promotion");
    assert_eq!(case.core(holder).outdated_homes(), [(before.clone(), after.clone())]);
    let moved = VolumeHome { node: id(case.third()), since_ms: before.next_since(case.sim.now), ..before };
    case.sim.at(case.sim.now, Due::Event(holder, Box::new(Event::Home(Box::new(moved.clone())))));
    case.sim.run(1);
    assert_eq!(case.core(holder).outdated_homes(), [(moved, after.clone())], "nor does a move that it has ended");

    case.send(&Event::Home(Box::new(after.clone())));
    assert_eq!(case.core(holder).outdated_homes(), []);
    case.sim.homes.insert("data/0".to_owned(), after);
    case.sim.run(20_000);
    assert!(case.sim.running.is_empty() && case.core(holder).confirmations().is_empty(), "the copy is no volume yet");
    let unfinished = case.core(holder).unfinished_promotions().remove(0);
    case.send(&Event::VolumeStandby(id(holder), unfinished.row.key(), None));
    case.send(&Event::HomeConfirmed(case.core(holder).confirmations().remove(0).instance));
    case.sim.run(5_000);
    assert_eq!((case.sim.on_node(holder), case.sim.running.len()), (1, 1));
    assert!(matches!(case.core(holder).promotion("data", None, 0), Err(PromotionError::AlreadyPromoted { .. })));
    assert_eq!(case.core(home).superseded_volumes().len(), 1);
    case.set_liveness(holder, NodeLiveness::Down);
    assert!(case.core(home).superseded_volumes().is_empty(), "the old data may be needed again");
}

#[test]
fn every_node_keeps_a_promotion_against_a_move_by_the_replaced_home() {
    let mut case = Case::new();
    let target = id(case.third());
    let moved = crate::home::moved(&case.sim.homes["data/0"], &target, case.sim.now);
    case.set_liveness(case.home, NodeLiveness::Down);
    let after = case.promote();
    case.send(&Event::Home(Box::new(moved.clone())));
    assert_eq!(case.core(case.third()).outdated_homes(), [(moved.clone(), after.clone())]);
    assert!(!supersedes(&after, &crate::home::moved(&after, &target, 0)), "the new home may move its data");
    assert!(!supersedes(&after, &promoted(&moved, &id(case.home), 0)), "the later of two promotions wins");
}

#[test]
fn the_promotion_of_a_copy_from_an_earlier_home_is_completed_after_a_crash() {
    let mut case = Case::new();
    case.send(&Event::VolumeStandby(id(case.holder), case.row.key(), None));
    case.row.volumes.insert("log".to_owned(), 0);
    case.copy_to(case.holder, 3);
    let data = crate::home::moved(&case.sim.homes["data/0"], &id(case.third()), 0);
    let log = VolumeHome { volume: "log".to_owned(), ..data.clone() };
    for home in [log.clone(), promoted(&data, &id(case.holder), 0)] {
        case.send(&Event::Home(Box::new(home)));
    }
    assert_eq!(case.core(case.holder).unfinished_promotions().remove(0).unchanged, [log]);
}

#[test]
fn a_copy_from_an_old_disk_image_is_not_promoted_a_second_time() {
    let mut case = Case::new();
    case.sim.put_home(promoted(&case.sim.homes["data/0"], &id(case.holder), 0));
    case.sim.run(1_000);
    assert_eq!(case.core(case.holder).unfinished_promotions().len(), 1);
    case.row.home = id(case.holder);
    case.copy_to(case.third(), 1);
    assert_eq!(case.core(case.holder).unfinished_promotions(), []);
    assert!(!case.core(case.holder).is_being_promoted(&case.sim.homes["data/0"]));
}

#[test]
fn a_promoted_copy_that_cannot_be_installed_is_a_condition() {
    let mut case = Case::new();
    case.set_liveness(case.home, NodeLiveness::Down);
    case.promote();
    assert!(!case.kinds().contains(&Kind::StandbyNotPromoted));
    let row = case.core(case.holder).unfinished_promotions().remove(0).row;
    case.publish(StandbyRow { problem: Some("another volume data is in use there".to_owned()), ..row });
    assert!(case.kinds().contains(&Kind::StandbyNotPromoted), "{:?}", case.kinds());
}

#[test]
fn a_copy_goes_with_its_removed_volume_even_if_a_former_home_has_old_data() {
    let mut case = Case::new();
    let before = case.sim.homes["data/0"].clone();
    let change = service::ServiceChange { service_id: "other".to_owned(), generation: 1 };
    case.send(&Event::Home(Box::new(crate::home::give_up(&before, change))));
    assert!(case.core(case.holder).obsolete_standbys().is_empty(), "only a new volume replaces the copy");
    let home = id(case.third());
    let removed = crate::home::without(&promoted(&before, &home, 0), &home).unwrap();
    case.send(&Event::Home(Box::new(removed)));
    assert_eq!(case.core(case.holder).obsolete_standbys().len(), 1);
}

#[test]
fn a_home_that_fails_while_it_moves_to_the_holder_is_replaced() {
    let mut case = Case::new();
    let moving = VolumeHome { moving_to: Some(id(case.holder)), is_copying: true, ..case.sim.homes["data/0"].clone() };
    case.send(&Event::Home(Box::new(moving)));
    case.set_liveness(case.home, NodeLiveness::Down);
    assert_eq!(case.promote().moving_to, None);
}

#[test]
fn a_later_move_from_a_once_replaced_home_supersedes_nothing() {
    let mut case = Case::new();
    let replaced = promoted(&case.sim.homes["data/0"], &id(case.holder), 0);
    let back = crate::home::adopt(&replaced, &id(case.home), 0);
    assert!(back.since_ms > replaced.since_ms, "the clock is behind");
    case.send(&Event::Home(Box::new(VolumeHome { node: id(case.third()), since_ms: back.next_since(0), ..back })));
    assert_eq!(case.core(case.home).superseded_volumes(), []);
}

#[test]
fn a_restarted_home_asks_before_it_starts_the_replica() {
    let mut case = Case::new();
    case.sim.kill(case.home);
    case.sim.run(5_000);
    restart(&mut case.sim, case.home);
    case.publish(case.row.clone());
    case.sim.run(30_000);
    assert!(case.sim.running.is_empty());
    let conditions = case.core(case.home).service_conditions("web", case.sim.now);
    assert!(conditions.iter().any(|each| each.kind == Kind::HomeUnconfirmed), "{conditions:?}");
    let confirmation = case.core(case.home).confirmations().remove(0);
    let others: BTreeSet<NodeId> = confirmation.peers[1..].iter().cloned().collect();
    assert!(confirmation.is_enough(&[id(case.holder)].into()) && confirmation.is_enough(&others));
    assert!(!confirmation.is_enough(&[id(case.third())].into()), "half of the members are no majority");
    case.send(&Event::HomeConfirmed(confirmation.instance));
    case.sim.run(5_000);
    assert_eq!(case.sim.on_node(case.home), 1);
}

#[test]
fn a_late_failing_or_missing_copy_is_a_condition() {
    let mut case = Case::new();
    assert_eq!(case.kinds(), []);
    case.sim.run(71_000);
    assert_eq!(case.kinds(), [Kind::StandbyLate]);
    case.publish(StandbyRow { problem: Some("the disk is full".to_owned()), ..case.row.clone() });
    assert_eq!(case.kinds(), [Kind::StandbyFailing]);
    case.send(&Event::VolumeStandby(id(case.holder), case.row.key(), None));
    assert_eq!(case.kinds(), [Kind::StandbyMissing]);
}

#[test]
fn a_promotion_is_a_condition_until_it_is_acknowledged() {
    let mut case = Case::new();
    case.set_liveness(case.home, NodeLiveness::Down);
    case.promote();
    let loss = case.core(case.holder).unfinished_promotions().remove(0).loss;
    assert!(loss.is_kept_in(&id(case.home), "data") && loss.is_kept_in(&id(case.home), "data.superseded-2026-12-20"));
    assert!(!loss.is_kept_in(&id(case.holder), "data") && !loss.is_kept_in(&id(case.home), "data2"));
    let lost = |case: &Case| {
        let conditions = case.core(case.third()).recent_conditions(case.sim.now);
        conditions.roots().find(|each| each.kind == Kind::DataLost && each.is_problem()).cloned()
    };
    case.send(&Event::Loss(loss.name.clone(), Some(Box::new(loss.clone()))));
    case.send(&Event::ServiceGone("web".to_owned()));
    let condition = lost(&case).unwrap();
    assert!(
        condition.cause.contains("the writes from") && condition.cause.contains("data.superseded-"),
        "{condition:?}"
    );
    assert!(condition.remedy.ends_with(&format!("shoal mesh acknowledge {}", loss.name)));
    case.set_liveness(case.home, NodeLiveness::Left);
    let conditions = case.core(case.third()).conditions(case.sim.now);
    let cause = &conditions.roots().find(|each| each.kind == Kind::DataLost).unwrap().cause;
    assert!(cause.contains("has left the mesh") && !cause.contains("superseded"), "{cause}");
    case.send(&Event::Loss(loss.name, None));
    assert_eq!(lost(&case), None);
}

#[test]
fn a_home_that_has_announced_its_return_is_not_replaced_automatically() {
    for kind in [AbsenceKind::Process, AbsenceKind::Reboot] {
        let mut case = Case::new();
        let home = id(case.home);
        let facts = case.core(case.home).nodes().find(|node| node.id == home).unwrap().facts.clone();
        let absence = Some(Absence { kind, since_ms: 0 });
        case.send(&Event::Facts(home.clone(), NodeFacts { absence, ..facts.clone() }));
        case.sim.kill(case.home);
        case.sim.put_service(with_max_loss(), 2, None);
        case.sim.run(10_000);
        let old = case.core(case.holder).instances().next().unwrap().id.clone();
        case.send(&Event::InstanceGone { node: home.clone(), id: old });
        let loss = |case: &Case| {
            let core = case.core(case.holder);
            let due = core.automatic_promotion(core.own_standby_rows().next().unwrap(), case.sim.now);
            due.unwrap().unwrap().check_loss("b", 2_000)
        };
        assert!(loss(&case).unwrap_err().to_string().contains("announced its return"));
        case.send(&Event::Facts(home, facts));
        assert!(loss(&case).is_err(), "the home runs again, but does not count as alive yet");
        case.set_liveness(case.home, NodeLiveness::Alive);
        case.set_liveness(case.home, NodeLiveness::Down);
        assert_eq!(loss(&case), Ok(()), "the announcement does not cover a later crash");
    }
}

#[test]
fn an_update_stops_nothing_before_its_successor_is_confirmed() {
    let mut case = Case::new();
    let mut next = with_standby();
    next.template.container.image = "a:2".to_owned();
    case.sim.put_service(next, 2, Some(with_standby()));
    for old in [1, 0] {
        case.sim.run(10_000);
        assert_eq!((case.sim.count("a:1"), case.sim.count("a:2")), (old, 0));
        case.send(&Event::HomeConfirmed(case.core(case.home).confirmations().remove(0).instance));
    }
    case.sim.run(5_000);
    assert_eq!(case.sim.count("a:2"), 1);
}

#[test]
fn the_source_of_a_move_renames_its_copy_once_its_disk_takes_writes() {
    let mut case = Case::new();
    let old = |case: &Case| case.core(case.home).superseded_volumes();
    let first = crate::home::moved(&case.sim.homes["data/0"], &id(case.holder), case.sim.now);
    set_fitness(&mut case.sim, case.home, NodeFitness::Impaired);
    let second = crate::home::moved(&first, &id(case.third()), case.sim.now);
    case.sim.put_home(second.clone());
    case.sim.run(1);
    assert_eq!(old(&case), []);
    set_fitness(&mut case.sim, case.home, NodeFitness::Fit);
    assert!(old(&case)[0].has_moved && old(&case)[0].left_ms == first.since_ms, "{:?}", old(&case));

    case.send(&Event::Home(Box::new(promoted(&second, &id(case.holder), 0))));
    let mut facts = case.core(case.home).nodes[&id(case.home)].facts.clone();
    facts.volumes = Some([("data".to_owned(), service::VolumeFacts::default())].into());
    case.send(&Event::Facts(id(case.home), facts));
    assert_eq!(old(&case)[0].left_ms, 0, "after a promotion, only the mark of the volume tells");
}

/// Lets time pass until the replica serves on node `n`. At each moment, every node that sees no
/// serving instance must name a cause, also if that moment lasts for 10 s.
fn expect_causes_until_it_serves(case: &mut Case, n: usize) {
    for _ in 0..4_000 {
        case.sim.run(5);
        let mut is_served = true;
        for core in case.sim.cores.iter().flatten() {
            let is_ready = |row: &InstanceRow| Presence::of(&core.nodes[&row.node]) == Presence::Ready;
            let serving = core.instances().find(|row| row.works() && is_ready(row));
            is_served &=
                serving.is_some_and(|row| row.node == id(n) && case.sim.running.contains_key(&(n, row.id.clone())));
            is_served &= serving.is_some_and(|row| row.revision == core.services["web"].service.revision);
            for now in [case.sim.now, case.sim.now + 10_000].into_iter().filter(|_| serving.is_none()) {
                let found = core.service_conditions("web", now);
                let mut roots = found.iter().filter(|each| each.is_problem() && each.caused_by.is_none());
                assert!(roots.any(|each| each.kind != Kind::ReplicaMissing), "{}: {found:?}", core.me);
            }
        }
        if is_served {
            return;
        }
        for each in case.sim.cores.iter().flatten().flat_map(Core::confirmations).collect::<Vec<_>>() {
            case.sim.broadcast(|_| Event::HomeConfirmed(each.instance.clone()));
        }
    }
    panic!("the replica does not serve on node{n}");
}

#[test]
fn each_phase_of_a_move_an_update_a_reboot_and_a_promotion_has_a_cause() {
    let mut case = Case::new();
    let holder = case.holder;
    let third = case.third();
    let before = case.sim.homes["data/0"].clone();
    case.sim.put_home(VolumeHome { moving_to: Some(id(third)), ..before.clone() });
    case.sim.run(2_000);
    case.sim.put_home(crate::home::moved(&before, &id(third), case.sim.now));
    expect_causes_until_it_serves(&mut case, third);

    let mut next = with_standby();
    next.template.container.image = "a:2".to_owned();
    case.sim.put_service(next, 2, Some(with_standby()));
    expect_causes_until_it_serves(&mut case, third);

    case.sim.kill(third);
    case.sim.run(100);
    restart(&mut case.sim, third);
    expect_causes_until_it_serves(&mut case, third);

    case.home = third;
    case.sim.kill(third);
    case.sim.run(10_000);
    let after = case.promote();
    case.sim.homes.insert("data/0".to_owned(), after);
    let installed = Event::VolumeStandby(id(holder), case.row.key(), None);
    case.sim.at(case.sim.now + 500, Due::Event(holder, Box::new(installed)));
    expect_causes_until_it_serves(&mut case, holder);
}

#[test]
fn a_promotion_is_followed_by_another_only_with_a_copy_from_the_new_home() {
    let mut case = Case::of(with_max_loss());
    let due = |case: &mut Case, origins| {
        let copy = StandbyCopy {
            origins,
            as_of_ms: case.sim.now,
            uptime_ms: 1_000,
            boot: "b".into(),
            ..StandbyCopy::default()
        };
        let row = StandbyRow {
            node: id(case.home),
            home: id(case.holder),
            target: None,
            copy: Some(copy),
            ..case.row.clone()
        };
        case.publish(row.clone());
        case.core(case.home).automatic_promotion(&row, case.sim.now).map(|plan| plan.unwrap().check_loss("b", 2_000))
    };
    // The former home still has a copy from an earlier time in which its successor was the home.
    let earlier = case.origins(9);
    case.sim.put_home(promoted(&case.sim.homes["data/0"], &id(case.holder), 0));
    case.sim.run(10_000);
    assert_eq!(due(&mut case, earlier.clone()), None, "the new home is intact");
    case.set_liveness(case.holder, NodeLiveness::Down);
    assert!(due(&mut case, earlier).unwrap().unwrap_err().to_string().contains("earlier home"));
    let current = case.origins(1);
    assert_eq!(due(&mut case, current), Some(Ok(())));
}

/// Nodes write a record back only in place of one with an earlier last promotion. That order has no
/// cycle, so no two nodes can overwrite each other's records in turn.
#[test]
fn a_record_is_restored_only_over_one_with_an_earlier_promotion() {
    let mut records = vec![Case::new().sim.homes["data/0"].clone()];
    let mut newest = records.clone();
    for _ in 0..3 {
        let mut next = Vec::new();
        for (row, node) in newest.iter().flat_map(|row| (0..3).map(move |n| (row, id(n)))) {
            if node != row.node {
                next.extend([0, 100_000].map(|clock| promoted(row, &node, clock)));
                next.extend([crate::home::moved(row, &node, 0), crate::home::adopt(row, &node, 0)]);
            }
        }
        records.extend(next.iter().cloned());
        newest = next;
    }
    let last_ms = |row: &VolumeHome| row.promotions.as_ref().map(|all| all.last_ms);
    for (one, other) in records.iter().flat_map(|one| records.iter().map(move |other| (one, other))) {
        assert!(last_ms(one) > last_ms(other) || !supersedes(one, other), "{one:?} {other:?}");
    }
}

#[test]
fn two_interrupted_promotions_do_not_swap_their_volumes() {
    let mut case = Case::new();
    case.send(&Event::VolumeStandby(id(case.holder), case.row.key(), None));
    case.row.volumes.insert("log".to_owned(), 0);
    case.copy_to(case.holder, 3);
    let data = promoted(&case.sim.homes["data/0"], &id(case.holder), 0);
    let log = VolumeHome { volume: "log".to_owned(), ..promoted(&data, &id(case.home), 0) };
    for home in [data, log] {
        case.send(&Event::Home(Box::new(home)));
    }
    assert_eq!(case.core(case.holder).unfinished_promotions().remove(0).unchanged, []);
}

#[test]
fn a_takeover_is_predicted_only_with_max_loss_a_recent_copy_its_holder_and_the_locks() {
    use crate::failure::ImpactKind::{Down, Interrupted};
    let kind = |case: &Case, lost: &[usize], voters: &[usize]| super::failure::predict(&case.sim, lost, voters)[0].kind;
    let by_hand = Case::new();
    assert_eq!(kind(&by_hand, &[by_hand.home], &[]), Down);
    let mut case = Case::of(with_max_loss());
    let voters = [case.home, case.holder, case.third()];
    assert_eq!(kind(&case, &[case.home], &voters), Interrupted);
    assert_eq!(kind(&case, &[case.home, case.holder], &[case.third()]), Down);
    assert_eq!(kind(&case, &[case.third()], &[case.third()]), Down);
    case.sim.run(16_000);
    assert_eq!(kind(&case, &[case.home], &voters), Down);
}
