//! Tests the decisions with a simulated clock.

use super::*;
use crate::routes::certificates::x509::Info;
use cluster::acme::ChallengeKind;

const START: Ms = 20_000 * DAY_MS;
const NAME: &str = "shop.org";

/// Returns the facts of the node with this rank in a mesh of three.
fn facts(rank: usize, wanted: &[&str]) -> Facts {
    let members: BTreeSet<NodeId> = ["a", "b", "c"].map(NodeId::from).into();
    let me = members.iter().nth(rank);
    let acme = Acme {
        directory: "https://acme.org".to_owned(),
        email: "ops@shop.org".to_owned(),
        ca_file: None,
        challenge: ChallengeKind::Http,
        dns_hook: None,
        eab_file: None,
    };
    let me = me.unwrap().clone();
    let wanted = wanted.iter().map(|name| (*name).to_owned()).collect();
    Facts { me, rank: Some(Rank(rank)), members, wanted, acme: Some(acme), ..Facts::default() }
}

fn held(origin: Origin, name: &str, days: u64) -> Held {
    let names = vec![name.to_owned()];
    let info = Info {
        names,
        issuer: String::new(),
        not_before_ms: START,
        not_after_ms: START + days * DAY_MS,
        is_exposed: false,
    };
    Held { origin, name: name.to_owned(), info }
}

/// Returns the order that a node starts at `now`.
fn order(planner: &mut Planner, now: Ms, facts: &Facts) -> Option<Order> {
    planner.plan(now, facts).into_iter().find_map(|action| match action {
        Action::Order { order, .. } => Some(order),
        _ => None,
    })
}

/// Returns the order that a node starts right after its own start.
fn first_order(now: Ms, facts: &Facts) -> Option<Order> {
    order(&mut Planner::default(), now, facts)
}

#[test]
fn the_second_node_orders_only_if_the_first_does_not() {
    let mut second = facts(1, &[NAME, "www.shop.org"]);
    let mut planner = Planner::default();
    assert_eq!(order(&mut planner, START, &second), None);
    assert!(order(&mut planner, START + ORDER_PATIENCE_MS, &second).is_some());
    second.orders = vec![first_order(START, &facts(0, &[NAME])).unwrap()];
    assert_eq!(order(&mut planner, START + 10 * ORDER_PATIENCE_MS, &second), None);
}

#[test]
fn the_next_node_continues_the_order_of_a_dead_node_a_bounded_number_of_times() {
    let running = |takeovers| OrderState::Running { url: Some("url".to_owned()), takeovers, challenge: None };
    let first = facts(0, &[NAME]);
    let mut second = facts(1, &[NAME]);
    second.orders = vec![Order { state: running(0), ..first_order(START, &first).unwrap() }];
    second.members.remove(&first.me);
    second.rank = Some(Rank::FIRST);
    for takeovers in 1..=TAKEOVERS_MAX {
        second.orders = vec![first_order(START, &second).unwrap()];
        assert_eq!(second.orders[0].state, running(takeovers));
    }
    assert_eq!(first_order(START + HOUR_MS, &second), None);
    assert_eq!(first_order(START + 2 * HOUR_MS, &second).unwrap().failures, 1);
}

#[test]
fn a_restarted_node_closes_its_order_if_the_certificate_is_stored() {
    let mut facts = facts(0, &[NAME]);
    let order = first_order(START, &facts).unwrap();
    (facts.orders, facts.held) = (vec![order.clone()], vec![held(Origin::Acme, NAME, 90)]);
    assert_eq!(Planner::default().plan(START, &facts), [Action::CloseOrder(order)]);
}

#[test]
fn failed_orders_are_repeated_after_doubling_hours_across_restarts_and_takeovers() {
    let mut now = START;
    let mut last = first_order(START, &facts(0, &[NAME])).unwrap();
    for (turn, hours) in [1, 2, 4, 8, 16, 32, 32].into_iter().enumerate() {
        let mut facts = facts(turn % 3, &[NAME]);
        facts.members.retain(|member| *member == facts.me);
        facts.rank = Some(Rank::FIRST);
        facts.orders = vec![Order { state: OrderState::Failed { error: String::new() }, ..last }];
        now += hours * HOUR_MS;
        assert_eq!(first_order(now - 1, &facts), None);
        last = first_order(now, &facts).unwrap();
    }
}

#[test]
fn a_certificate_is_renewed_after_two_thirds_of_its_life_but_not_twice_in_an_hour() {
    let mut facts = Facts { held: vec![held(Origin::Acme, NAME, 90)], ..facts(0, &[NAME]) };
    let due = START + 60 * DAY_MS;
    assert_eq!(first_order(due - 1, &facts), None);
    facts.orders = vec![Order { state: OrderState::Done, ..first_order(due, &facts).unwrap() }];
    assert_eq!(first_order(due + HOUR_MS - 1, &facts), None);
}

#[test]
fn names_that_cannot_get_a_public_certificate_are_not_ordered() {
    let mut facts = facts(0, &["*.shop.org", "a.mesh", "db", "nas.local", "shop.example.com", "a_b.shop.org"]);
    assert_eq!(first_order(START, &facts), None);
    facts.wanted = ["a.mesh".to_owned(), "nas.local".to_owned()].into();
    facts.acme.as_mut().unwrap().ca_file = Some("private.pem".into());
    assert_eq!(first_order(START, &facts).unwrap().name, "nas.local");
}

#[test]
fn an_own_certificate_or_a_wildcard_makes_an_order_unnecessary() {
    let mut facts = facts(0, &["*.shop.org", "www.shop.org"]);
    facts.acme.as_mut().unwrap().dns_hook = Some("hook".into());
    let wildcard = first_order(START, &facts).unwrap();
    assert_eq!(wildcard.name, "*.shop.org");
    facts.orders = vec![Order { state: OrderState::Done, ..wildcard.clone() }];
    assert_eq!(first_order(START, &facts), None);
    facts.orders = vec![Order { state: OrderState::Failed { error: String::new() }, ..wildcard }];
    assert_eq!(first_order(START, &facts).unwrap().name, "www.shop.org");
    facts.held = vec![held(Origin::Own, "*.shop.org", 90)];
    assert_eq!(first_order(START + 89 * DAY_MS, &facts), None);
}

#[test]
fn warnings_start_14_days_before_the_end_and_repeat_daily() {
    for origin in [Origin::Acme, Origin::Own] {
        let facts = Facts { held: vec![held(origin, NAME, 90)], acme: None, ..facts(1, &[NAME]) };
        let mut planner = Planner::default();
        let first = START + 76 * DAY_MS;
        let warning = [Action::Warn { name: NAME.to_owned(), not_after_ms: START + 90 * DAY_MS }];
        assert_eq!(planner.plan(first - 1, &facts), []);
        assert_eq!(planner.plan(first, &facts), warning);
        assert_eq!(planner.plan(first + DAY_MS - 1, &facts), []);
        assert_eq!(planner.plan(first + DAY_MS, &facts), warning);
    }
}

#[test]
fn an_expired_certificate_stays_while_a_route_needs_it() {
    let mut facts = Facts { held: vec![held(Origin::Acme, NAME, 90)], acme: None, ..facts(0, &[NAME]) };
    let forget = Action::ForgetCertificate(NAME.to_owned());
    let later = START + 200 * DAY_MS;
    assert!(!Planner::default().plan(later, &facts).contains(&forget));
    facts.wanted.clear();
    assert_eq!(Planner::default().plan(later, &facts), [forget]);
}

#[test]
fn the_authority_is_created_once_and_the_older_of_two_signs() {
    let mut facts = facts(0, &["shop.localhost"]);
    assert_eq!(Planner::default().plan(START, &facts), [Action::CreateAuthority]);
    facts.held = vec![held(Origin::Authority, "young", 3_650), held(Origin::Authority, "old", 3_650)];
    facts.held[1].info.not_before_ms -= 1;
    assert_eq!(Planner::default().plan(START, &facts), []);
    assert_eq!(model::signing_root(facts.held.iter(), START).unwrap().name, "old");
}

#[test]
fn a_valid_wildcard_is_served_before_an_expired_exact_name() {
    let held = [held(Origin::Own, "www.shop.org", 10), held(Origin::Acme, "*.shop.org", 90)];
    let best = |days, name| Index::new(held.iter(), START + days * DAY_MS).best(name).map(|held| held.origin);
    assert_eq!([best(9, "www.shop.org"), best(10, "www.shop.org")], [Some(Origin::Own), Some(Origin::Acme)]);
    assert_eq!([best(9, "shop.org"), best(9, "a.www.shop.org")], [None, None]);
}
