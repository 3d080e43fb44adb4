//! Tests of queries, and the properties of indexes.

use crate::{Builder, Catalog, Check, Filter, Index, Instance, Listing, Node, Status, Topic};
use proptest::prelude::*;
use std::collections::BTreeMap;

fn node(name: &str, datacenter: &str, is_alive: bool) -> Node {
    Node {
        name: name.to_owned(),
        datacenter: datacenter.to_owned(),
        meta: BTreeMap::from([("rack".to_owned(), name.to_owned())]),
        checks: vec![Check::liveness(is_alive)],
        ..Node::default()
    }
}

fn instance(node: &str, name: &str, tag: &str, status: Status) -> Instance {
    Instance {
        node: node.to_owned(),
        id: name.to_owned(),
        name: name.to_owned(),
        tags: vec![tag.to_owned()],
        checks: vec![Check { status, ..Check::default() }],
        ..Instance::default()
    }
}

#[test]
fn queries_filter_and_order() {
    let nodes = [("a", "dc", false), ("b", "dc", true), ("c", "dc", true), ("d", "away", true)];
    let on = |node, status| instance(node, "Web", node, status);
    let catalog = Catalog::from(Listing {
        local: "c".to_owned(),
        nodes: nodes.map(|(name, datacenter, is_alive)| node(name, datacenter, is_alive)).into(),
        instances: ["a", "c", "d", "unknown"]
            .map(|node| on(node, Status::Passing))
            .into_iter()
            .chain([on("b", Status::Warning)])
            .collect(),
    });
    let found = |filter| catalog.service("wEB", &filter).iter().map(|own| own.node.name.as_str()).collect::<String>();
    assert_eq!(found(Filter::default()), "abc");
    assert_eq!(found(Filter { passing: true, ..Filter::default() }), "c");
    assert_eq!(found(Filter { tags: vec!["B".to_owned()], ..Filter::default() }), "b");
    assert_eq!(found(Filter { node_meta: vec![("rack".to_owned(), "a".to_owned())], ..Filter::default() }), "a");
    assert_eq!(found(Filter { near: Some("_agent".to_owned()), ..Filter::default() }), "cab");
    assert_eq!(found(Filter { datacenter: Some("AWAY".to_owned()), ..Filter::default() }), "d");
    assert_eq!(catalog.datacenters(), ["dc", "away"]);
    assert_eq!(catalog.services(&Filter::default())["Web"].len(), 3);
    assert_eq!(Catalog::from(catalog.listing()).listing(), catalog.listing());
}

#[derive(Debug, Clone)]
enum Step {
    Nodes(Vec<Node>),
    Source(u8, Vec<Instance>),
}

/// The choices are few, so that two histories often reach equal contents.
fn steps() -> impl Strategy<Value = Vec<Step>> {
    let nodes = prop::sample::subsequence(vec!["a", "b"], 1..=2);
    let nodes = (nodes, any::<bool>())
        .prop_map(|(names, is_alive)| names.into_iter().map(|name| node(name, "dc", is_alive)).collect());
    let pick = |words: [&'static str; 2]| prop::sample::select(words.to_vec());
    let status = prop::sample::select(vec![Status::Passing, Status::Critical]);
    let one = (pick(["a", "b"]), pick(["web", "db"]), pick(["x", "y"]), status)
        .prop_map(|(node, name, tag, status)| instance(node, name, tag, status));
    let source = (0..2u8, prop::collection::vec(one, 0..3)).prop_map(|(source, all)| Step::Source(source, all));
    prop::collection::vec(prop_oneof![1 => nodes.prop_map(Step::Nodes), 3 => source], 1..20)
}

fn topics() -> [Topic; 5] {
    [Topic::All, Topic::Nodes, Topic::Services, Topic::service("web"), Topic::service("db")]
}

/// Returns all that a client can learn from a topic.
fn contents(catalog: &Catalog, topic: &Topic) -> String {
    let on = |rack: &str| Filter { node_meta: vec![("rack".to_owned(), rack.to_owned())], ..Filter::default() };
    match topic {
        Topic::All => format!("{:?}", catalog.listing()),
        Topic::Nodes => format!("{:?}", catalog.listing().nodes),
        Topic::Services => format!("{:?}", ["a", "b"].map(|rack| catalog.services(&on(rack)))),
        Topic::Service(name) => format!("{:?}", catalog.service(name, &Filter::default())),
    }
}

/// Returns the catalog after each step, with the topics that the step has changed.
fn history(steps: Vec<Step>) -> Vec<(Catalog, Vec<Topic>)> {
    let mut builder = Builder::new("a".to_owned(), 0);
    let apply = |step| {
        match step {
            Step::Nodes(nodes) => builder.set_nodes([vec![node("a", "dc", true)], nodes].concat()),
            Step::Source(source, instances) => builder.set_source(&source.to_string(), instances),
        }
        let changed = builder.commit();
        (builder.catalog().clone(), changed)
    };
    [Step::Nodes(Vec::new())].into_iter().chain(steps).map(apply).collect()
}

proptest! {
    #[test]
    fn a_client_that_changes_nodes_waits_exactly_if_nothing_differs(one in steps(), other in steps()) {
        let all = [history(one), history(other)].concat();
        for topic in topics() {
            let seen: Vec<_> = all.iter().map(|(own, _)| (own.index(&topic), contents(own, &topic))).collect();
            for (first, had) in &seen {
                for (second, has) in &seen {
                    let known = first.number();
                    let answer = second.answer(known);
                    prop_assert_eq!(second.matches(known), had == has, "{:?}", topic);
                    prop_assert_eq!(answer.cmp(&known), (had != has).cmp(&false));
                    prop_assert!(second.matches(answer));
                }
            }
        }
    }

    #[test]
    fn a_change_raises_the_indexes_of_its_own_topics_and_wakes_no_others(steps in steps()) {
        for pair in history(steps).windows(2) {
            let [(before, _), (after, changed)] = pair else { unreachable!() };
            for topic in topics() {
                let differs = contents(before, &topic) != contents(after, &topic);
                prop_assert_eq!(changed.contains(&topic), differs, "{:?}", topic);
                prop_assert!(after.index(&topic).number() >= before.index(&topic).number() + u64::from(differs));
                prop_assert!(Catalog::from(after.listing()).index(&topic).matches(after.index(&topic).number()));
            }
        }
    }

    #[test]
    fn every_answer_is_positive_and_fits_in_53_bits(changes: u64, digest: u64, known: u64, shift in 0..64) {
        let index = Index::new(changes, digest);
        for known in [0, known >> shift, (1 << 53) - 1, u64::MAX] {
            let answer = index.answer(known);
            prop_assert!((1..1 << 53).contains(&answer) && index.matches(answer));
        }
        prop_assert!(!index.matches(0));
    }
}

#[test]
fn a_project_sees_no_definition_of_a_check_of_a_node() {
    let check = Check { definition: [("HTTP".to_owned(), "http://a/".into())].into(), ..Check::liveness(true) };
    let nodes = vec![Node { name: "far".to_owned(), checks: vec![check], ..Node::default() }];
    let catalog = Catalog::from(Listing { nodes, ..Listing::default() });
    assert_eq!(catalog.only(|_| true).node("far").unwrap().checks, [Check::liveness(true)]);
}
