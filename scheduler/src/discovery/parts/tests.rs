//! Compares the planner's parts with one computation over the whole mesh.

use super::*;
use crate::core::{Config, Event};
use crate::discovery::topology::tests::on;
use container::overlay::{DEFAULT_RANGE, NETWORK, Subnet};
use service::random::Rng;
use service::{MemberRow, NodeFacts, NodeLiveness, OverlayFacts, Phase, Port};

const NODES: [&str; 3] = ["a", "b", "c"];
const SERVICES: [&str; 7] = ["web", "db", "shop_web", "shop_db", "blog_web", "blog_db", "my_app"];
const NETWORKS: [&[&str]; 6] = [&[], &[], &[], &["front"], &["back"], &["back", NETWORK]];

/// A mesh with so few names, ports and addresses that its services often claim the same.
struct World {
    rng: Rng,
    core: Core,
    overlays: Vec<Overlay>,
    members: BTreeMap<String, Arc<Member>>,
    routed: BTreeSet<upstream::Endpoint>,
    unreached: Option<&'static str>,
}

impl World {
    fn new(seed: u64) -> Self {
        let core = Core::new(Config { me: "observer".into(), seed }, 0);
        let mut world = Self {
            rng: Rng::new(seed),
            core,
            overlays: Vec::new(),
            members: BTreeMap::new(),
            routed: BTreeSet::new(),
            unreached: None,
        };
        for slot in 0..3 {
            world.describe(slot, "one");
            world.core.handle(0, Event::Member { node: NODES[slot as usize].into(), liveness: NodeLiveness::Alive });
        }
        world
    }

    fn describe(&mut self, slot: u8, site: &str) {
        let subnet = format!("10.208.{slot}.0/24").parse().unwrap();
        let overlay = Some(OverlayFacts { subnet, underlay: [192, 0, 2, slot].into(), since_ms: 0 });
        let facts = NodeFacts { v: 1, site: site.to_owned(), overlay, ..NodeFacts::default() };
        self.core.handle(0, Event::Facts(NODES[slot as usize].into(), facts));
    }

    fn below(&mut self, count: u8) -> u8 {
        u8::try_from(self.rng.next_u64() % u64::from(count)).unwrap()
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[usize::from(self.below(u8::try_from(all.len()).unwrap()))]
    }

    fn service(&mut self, name: &str) -> ServiceRow {
        let mut row = table::tests::service(name, &format!("{name}{}", self.pick(&[0, 0, 0, 1])), self.below(3).into());
        row.spec.ports = vec![Port::new(8000 + u16::from(self.below(12)), 80)];
        row.spec.template.overlays = on(self.pick(&NETWORKS));
        row.spec.aliases.extend(self.pick(&[None, None, Some("db"), Some("www")]).map(str::to_owned));
        if row.spec.template.overlays.contains_key("back") {
            row.spec.virtual_addresses = [IpAddr::from([172, 30, 0, 2 + self.below(6)])].into();
        }
        let stack = name.split_once('_').filter(|_| self.below(2) == 0);
        row.spec.labels.extend(stack.map(|(stack, _)| (STACK_LABEL.to_owned(), stack.to_owned())));
        row
    }

    fn change(&mut self) {
        let name = self.pick(&SERVICES);
        let slot = self.below(3);
        let node = NODES[usize::from(slot)];
        let id = format!("{name}-{node}");
        let address = IpAddr::from([10, 208, slot, 2 + self.below(20)]);
        let event = match self.below(17) {
            0..=3 => Event::Service(Box::new(self.service(name))),
            4 => Event::ServiceGone(name.to_owned()),
            5..=8 => Event::Instance(Box::new(InstanceRow {
                service: name.to_owned(),
                service_id: format!("{name}{}", self.pick(&[0, 0, 0, 1])),
                container: Some(format!("c-{id}")),
                addresses: vec![address],
                ..crate::health::tests::row(
                    &id,
                    node,
                    self.pick(&[Phase::Running, Phase::Running, Phase::Stopping, Phase::Failed]),
                )
            })),
            9 => Event::InstanceGone { node: node.into(), id },
            10 => Event::Member {
                node: node.into(),
                liveness: self.pick(&[NodeLiveness::Alive, NodeLiveness::Suspect, NodeLiveness::Down]),
            },
            11 => {
                let site = self.pick(&["one", "two"]);
                self.unreached = self.pick(&[None, None, Some("c")]);
                return self.describe(slot, site);
            }
            12 | 13 => {
                let mut networks = on(self.pick(&NETWORKS[2..]));
                networks
                    .get_mut("back")
                    .into_iter()
                    .for_each(|own| own.ip = Some([172, 30, 0, 2 + self.below(6)].into()));
                let instance = (self.below(2) == 0).then(|| id.clone());
                let since_ms = self.below(3).into();
                let name = self.pick(&["tool", "db", "www"]).to_owned();
                let row =
                    MemberRow { name, addresses: vec![address], networks, instance, since_ms, ..MemberRow::default() };
                let link = Some((id.clone(), [slot; 6]));
                self.members.insert(
                    id.clone(),
                    Arc::new(Member {
                        node: node.into(),
                        container: format!("c-{id}"),
                        row,
                        link,
                        project: None,
                        confirmed_ms: None,
                    }),
                );
                return;
            }
            14 => return drop(self.members.remove(&id)),
            15 => {
                let subnets = self.pick(&["", "172.30.0.0/24"]).parse().map(Subnet::new).into_iter().collect();
                let back =
                    Overlay { name: "back".to_owned(), subnets, internal: self.below(2) == 0, ..Overlay::default() };
                return self.overlays = vec![back];
            }
            _ => return self.routed = [upstream::Endpoint { service: name.to_owned(), port: 81 }].into(),
        };
        self.core.handle(0, event);
    }

    fn with_inputs<T>(&self, read: impl FnOnce(Inputs<'_>) -> T) -> T {
        let reached = self.core.nodes().filter(|node| self.unreached != Some(&node.id));
        read(Inputs {
            me: &"a".into(),
            cluster: "m",
            ranges: Ranges::new(DEFAULT_RANGE, "m"),
            nodes: &reached.map(|node| (node.id.clone(), node)).collect(),
            overlays: &self.overlays,
            members: &Vec::from_iter(self.members.values().cloned()),
            routed: &self.routed,
        })
    }
}

/// Lists the entries of a part, without their order and without the indexes of targets.
fn entries(part: &Part) -> BTreeSet<String> {
    fn each<T: std::fmt::Debug>(kind: &str, all: impl IntoIterator<Item = T>) -> Vec<String> {
        all.into_iter().map(|entry| format!("{kind} {entry:?}")).collect()
    }
    let Part { ports, ready, standing, published, virtual_addresses, isolation, directory, displaced } = part;
    let zones = || directory.zones.iter();
    let names = zones().flat_map(|(network, zone)| {
        let targets = |indexes: &[usize]| Vec::from_iter(indexes.iter().map(|index| &zone.targets[*index]));
        zone.names.iter().map(move |(text, name)| (network, text, &name.stack, targets(&name.targets)))
    });
    let members =
        isolation.networks.iter().flat_map(|(network, all)| all.iter().map(move |address| (network, address)));
    let all = [
        each("port", ports),
        each("ready", ready),
        each("standing", standing),
        each("published", published),
        each("virtual", virtual_addresses),
        each("member", members),
        each("owner", &isolation.owners),
        each("project", &isolation.remote_projects),
        each("isolated", &isolation.containers),
        each("name", names),
        each("target", zones().flat_map(|(network, zone)| zone.targets.iter().map(move |target| (network, target)))),
        each("client", &directory.clients),
        each("stackless", &directory.stackless),
        each("declared", &directory.declared),
        each("displaced", displaced),
    ];
    all.into_iter().flatten().collect()
}

#[test]
fn the_parts_together_equal_one_computation_over_the_whole_mesh() {
    for seed in 0..40 {
        let mut world = World::new(seed);
        let mut planner = Planner::default();
        for step in 0..80 {
            (0..=world.below(3)).for_each(|_| world.change());
            world.with_inputs(|inputs| {
                let parts = planner.update(&world.core, inputs).clone();
                let mut fresh = Planner::default();
                let owners = fresh.changed_owners(&world.core, inputs);
                let whole = entries(&fresh.compute(&world.core, inputs, &Vec::from_iter(&owners)));
                let mut together = BTreeSet::new();
                for entry in parts.iter().flat_map(|(_, part)| entries(part)) {
                    assert!(together.insert(entry.clone()) || entry.starts_with("stackless"), "twice: {entry}");
                }
                let wrong = Vec::from_iter(together.symmetric_difference(&whole));
                assert!(wrong.is_empty(), "seed {seed}, step {step}: {wrong:#?}");
                assert_eq!(planner.update(&world.core, inputs).without(&parts), Parts::default());
            });
        }
    }
}

#[test]
fn a_local_replica_changes_one_part_and_has_its_ports_open_until_it_ends() {
    let mut world = World::new(0);
    let mut planner = Planner::default();
    for (name, port) in [("web", 8080), ("db", 8081)] {
        let mut row = table::tests::service(name, name, 0);
        row.spec.ports = vec![Port::new(port, 80), Port { mode: PortMode::Host, ..Port::new(port + 2, 81) }];
        world.core.handle(0, Event::Service(Box::new(row)));
    }
    let address = IpAddr::from([10, 208, 0, 2]);
    let mut before = world.with_inputs(|inputs| planner.update(&world.core, inputs).clone());
    for (phase, is_open) in [(Phase::Running, true), (Phase::Stopping, true), (Phase::Failed, false)] {
        let row = crate::health::tests::row("i", "a", phase);
        let row =
            InstanceRow { service: "web".to_owned(), service_id: "web".to_owned(), addresses: vec![address], ..row };
        world.core.handle(0, Event::Instance(Box::new(row)));
        let after = world.with_inputs(|inputs| planner.update(&world.core, inputs).clone());
        let changed = Vec::from_iter(after.without(&before).iter().map(|(_, part)| part.published.clone()));
        assert_eq!(
            changed,
            [Vec::from_iter(is_open.then_some((address, Protocol::Tcp, 80, Audience::Anyone)))],
            "{phase:?}"
        );
        before = after;
    }
}
