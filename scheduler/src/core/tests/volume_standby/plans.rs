//! Tests the plans of disruptive commands.

use super::*;
use crate::disruption::{Departure, Effect, EffectKind};

fn harms(effects: Vec<Effect>) -> Vec<String> {
    effects.into_iter().filter(Effect::is_harm).map(|effect| effect.text).collect()
}

#[test]
fn a_removal_hands_volumes_to_a_live_standby_and_otherwise_names_the_loss() {
    let mut case = Case::new();
    let home = id(case.home);
    let plan = |case: &Case| {
        let core = case.core(case.third());
        let targets = core.volume_handovers(&home, Departure::Removal);
        let effects = core.departure_effects(&home, Departure::Removal, &targets, &BTreeSet::new());
        (harms([effects, core.volume_losses(&home, BTreeSet::new(), &targets, &BTreeSet::new())].concat()), targets)
    };
    assert_eq!(plan(&case), (Vec::new(), BTreeMap::from([("data".to_owned(), id(case.holder))])));
    case.set_liveness(case.holder, NodeLiveness::Down);
    let (harms, targets) = plan(&case);
    assert!(targets.is_empty() && harms[0].contains("service web will be unavailable"), "{harms:?}");
    assert!(harms[1].contains("loses the data since its standby copy"), "{harms:?}");
}

#[test]
fn a_removal_hands_over_the_volume_of_a_service_without_replicas() {
    let mut case = Case::new();
    case.sim.put_service(ServiceSpec { mode: Mode::Replicated { replicas: 0 }, ..with_standby() }, 2, None);
    case.sim.run(5_000);
    let targets = |case: &Case, departure| case.core(case.third()).volume_handovers(&id(case.home), departure);
    assert_eq!(targets(&case, Departure::Removal), BTreeMap::from([("data".to_owned(), id(case.holder))]));
    assert!(targets(&case, Departure::Reboot).is_empty());
    case.set_liveness(case.holder, NodeLiveness::Down);
    assert!(targets(&case, Departure::Removal).is_empty());
}

#[test]
fn a_node_that_returns_hands_over_only_what_asks_for_a_failover() {
    let mut case = Case::new();
    let home = id(case.home);
    let none = BTreeMap::new();
    let core = case.core(case.home);
    assert_eq!(core.volume_handovers(&home, Departure::Reboot), none);
    assert_eq!(core.departure_effects(&home, Departure::Stop, &none, &BTreeSet::new()), []);
    assert_eq!(harms(core.departure_effects(&home, Departure::Reboot, &none, &BTreeSet::new())).len(), 1);
    case.sim.put_service(with_max_loss(), 2, None);
    case.sim.run(1);
    assert_eq!(case.core(case.home).volume_handovers(&home, Departure::Stop).len(), 1);
    assert_eq!(harms(case.core(case.home).departure_effects(&home, Departure::Stop, &none, &BTreeSet::new())).len(), 1);
}

#[test]
fn a_handover_fails_if_its_node_goes_down_or_its_standby_is_promoted() {
    let mut case = Case::new();
    let targets = BTreeMap::from([("data".to_owned(), id(case.holder))]);
    let cause = |case: &Case| case.core(case.third()).broken_handover(&id(case.home), &targets);
    assert_eq!(cause(&case), None);
    case.set_liveness(case.home, NodeLiveness::Down);
    assert!(cause(&case).unwrap().contains("is down"));
    let home = promoted(&case.sim.homes["data/0"], &id(case.holder), case.sim.now);
    case.sim.put_home(home);
    case.sim.run(100);
    assert!(cause(&case).unwrap().contains("was promoted"));
}

#[test]
fn the_removal_of_a_holder_is_a_loss_once_the_home_is_lost() {
    let mut case = Case::new();
    let kinds = |case: &Case| -> Vec<EffectKind> {
        let effects = case.core(case.third()).departure_effects(
            &id(case.holder),
            Departure::Removal,
            &BTreeMap::new(),
            &BTreeSet::new(),
        );
        effects.iter().map(|effect| effect.kind).collect()
    };
    assert_eq!(kinds(&case), [EffectKind::Warning]);
    case.set_liveness(case.home, NodeLiveness::Down);
    assert_eq!(kinds(&case), [EffectKind::Loss]);
}

#[test]
fn only_a_mesh_of_two_warns_of_its_single_voter() {
    for (members, count) in [(1, 0), (2, 1), (3, 0)] {
        let mut sim = Sim::new(members, 1);
        sim.run(1_000);
        let effects = sim.cores[0].as_ref().unwrap().change_effects(&with_max_loss().accept().unwrap(), None);
        assert_eq!(effects.len(), count, "{effects:?}");
    }
}

#[test]
fn a_removal_notices_a_volume_that_arrives_after_its_plan() {
    let mut case = Case::new();
    let holder = id(case.holder);
    let losses = |case: &Case| {
        case.core(case.third()).volume_losses(&holder, BTreeSet::new(), &BTreeMap::new(), &BTreeSet::new())
    };
    let found = |case: &Case, effects: &[Effect]| case.core(case.third()).unannounced_volume(&holder, effects);
    let planned = losses(&case);
    assert_eq!(found(&case, &planned), None);
    let before = case.sim.homes["data/0"].clone();
    let moving = VolumeHome { moving_to: Some(holder.clone()), is_copying: true, ..before.clone() };
    case.send(&Event::Home(Box::new(moving)));
    case.sim.run(100);
    assert_eq!(found(&case, &planned).as_deref(), Some("data"));
    case.sim.put_home(promoted(&before, &holder, case.sim.now));
    case.sim.run(100);
    assert_eq!(found(&case, &planned).as_deref(), Some("data"));
    assert_eq!(found(&case, &losses(&case)), None);
}

#[test]
fn a_removal_advises_a_drain_only_for_a_volume_that_a_drain_moves() {
    let mut case = Case::new();
    let home = id(case.home);
    let text = |case: &Case| {
        harms(case.core(case.third()).volume_losses(&home, BTreeSet::new(), &BTreeMap::new(), &BTreeSet::new()))
            .concat()
    };
    assert!(text(&case).contains("shoal node drain --move-volumes"), "{}", text(&case));
    case.sim.put_service(ServiceSpec { mode: Mode::Replicated { replicas: 0 }, ..with_standby() }, 2, None);
    case.sim.run(5_000);
    assert!(text(&case).contains("shoal volume export") && !text(&case).contains("drain"), "{}", text(&case));
}

#[test]
fn a_confirmed_removal_advises_only_an_export_without_the_node() {
    let case = Case::new();
    let core = case.core(case.third());
    let effects = core.volume_losses(&id(case.home), BTreeSet::new(), &BTreeMap::new(), &BTreeSet::new());
    let text = effects[0].without_prior_advice().text;
    assert!(text.ends_with("run there: shoal volume export -o FILE data"), "{text}");
}

#[test]
fn no_hint_advises_to_move_or_await_a_volume_that_was_emptied() {
    let mut case = Case::new();
    let home = id(case.home);
    case.row.problem = Some("the replica still runs".to_owned());
    case.copy_to(case.holder, 3);
    let data = service::MissingData { since_ms: 7, reason: "its folder was emptied".to_owned(), has_folder: true };
    let mut facts = case.core(case.third()).nodes[&home].facts.clone();
    facts.missing_volumes.insert("data".to_owned(), data);
    case.send(&Event::Facts(home.clone(), facts));
    case.sim.run(100);
    let core = case.core(case.third());
    let text = harms(core.volume_losses(&home, BTreeSet::new(), &BTreeMap::new(), &BTreeSet::new())).concat();
    assert!(text.contains("already missing"), "{text}");
    let conditions = core.service_conditions("web", case.sim.now);
    let is_right = |it: &crate::condition::Condition| it.remedy.starts_with("bring the data back");
    assert!(conditions.iter().any(is_right), "{conditions:?}");
}

#[test]
fn a_move_is_advised_only_if_another_node_can_run_the_replica() {
    let mut case = Case::new();
    let home = id(case.home);
    let advises_move = |case: &Case| {
        let losses = case.core(case.home).volume_losses(&home, BTreeSet::new(), &BTreeMap::new(), &BTreeSet::new());
        harms(losses).concat().contains("--move-volumes")
    };
    assert!(advises_move(&case));
    let mut pinned = with_standby();
    pinned.placement.constraints = vec![format!("node.id=={home}")];
    case.sim.put_service(pinned, 2, None);
    case.sim.run(1_000);
    assert!(!advises_move(&case));
}

#[test]
fn the_eviction_of_compromised_nodes_counts_on_none_of_them() {
    let case = Case::new();
    let core = case.core(case.third());
    let compromised = BTreeSet::from([id(case.home), id(case.holder)]);
    let none = BTreeMap::new();
    let text = harms(core.volume_losses(&id(case.home), BTreeSet::new(), &none, &compromised)).concat();
    assert!(text.contains("and its standby copy with") && !text.contains("drain"), "{text}");
    assert_eq!(core.departure_effects(&id(case.holder), Departure::Removal, &none, &compromised), []);

    let mut sim = Sim::new(3, 1);
    sim.put_service(spec("a:1", 1), 1, None);
    sim.run(10_000);
    let core = sim.cores[0].as_ref().unwrap();
    let node = &core.instances().find(|row| row.works()).unwrap().node;
    let count = |excluded| harms(core.departure_effects(node, Departure::Removal, &none, &excluded)).len();
    assert_eq!((count(BTreeSet::new()), count((0..3).map(id).collect())), (0, 1));
}

#[test]
fn a_removal_records_its_losses_without_the_advice() {
    let case = Case::new();
    let core = case.core(case.third());
    let home = id(case.home);
    let effects = core.volume_losses(&home, ["spool".to_owned()].into(), &BTreeMap::new(), &BTreeSet::new());
    let losses = core.removal_losses(&home, &effects, 7);
    assert!(losses.len() == 2 && losses[0].concerns("data") && losses[1].concerns("spool"), "{losses:?}");
    assert!(losses.iter().all(|loss| !loss.cause.contains("shoal ")), "{losses:?}");
}

#[test]
fn the_removal_of_a_node_that_is_down_names_the_volume_of_a_global_service() {
    let mut case = Case::new();
    let other = id(case.third());
    let mut agent = ServiceSpec { name: "agent".to_owned(), mode: Mode::Global, ..with_volume("a:1", 1) };
    "spool".clone_into(&mut agent.template.container.mounts[0].source);
    case.sim.put_service_as("agent-id", agent, 1, None);
    case.sim.run(100);
    let mut facts = case.core(case.home).nodes[&other].facts.clone();
    facts.volumes = Some([("spool".to_owned(), service::VolumeFacts::default())].into());
    case.send(&Event::Facts(other.clone(), facts));
    case.set_liveness(case.third(), NodeLiveness::Down);
    let texts = harms(case.core(case.home).volume_losses(&other, BTreeSet::new(), &BTreeMap::new(), &BTreeSet::new()));
    assert!(texts.concat().contains("volume spool has its only data"), "{texts:?}");
}

#[test]
fn an_update_does_harm_only_if_it_drops_a_volume_that_stays_protected() {
    let case = Case::new();
    let kinds = |spec: ServiceSpec| -> Vec<EffectKind> {
        let effects = case.core(case.home).change_effects(&spec.accept().unwrap(), None);
        effects.iter().map(|effect| effect.kind).collect()
    };
    assert_eq!(kinds(with_standby()), []);
    let mut renamed = with_standby();
    "dta".clone_into(&mut renamed.template.container.mounts[0].source);
    assert_eq!(kinds(renamed.clone()), [EffectKind::Outage]);
    assert_eq!(kinds(ServiceSpec { standby: None, ..renamed }), [EffectKind::Warning]);
}

#[test]
fn a_removal_without_a_plan_records_each_loss_once() {
    let mut case = Case::new();
    case.set_liveness(case.home, NodeLiveness::Left);
    let losses = |case: &Case| case.core(case.third()).unrecorded_losses(&id(case.home), 7);
    let found = losses(&case);
    assert!(found.len() == 1 && found[0].concerns("data"), "{found:?}");
    case.send(&Event::Loss(found[0].name.clone(), Some(Box::new(found[0].clone()))));
    assert_eq!(losses(&case), []);
}
