//! Random changes of a scheduler's state, for the tests of everything that follows that state.

use scheduler::core::{Config, Core, Event};
use serde_json::{from_value, json};
use service::random::Rng;
use service::{NodeFacts, NodeId, NodeLiveness, Path, Phase, Port, ServiceSpec, Slot};

/// The node on which the scheduler runs.
pub const ME: &str = "n0";

/// Calls `check` after each of many small batches of random events.
pub fn run(seed: u64, mut check: impl FnMut(&Core)) {
    let mut rng = Rng::new(seed);
    let mut core = Core::new(Config { me: ME.into(), seed }, 0);
    for number in 0..3 {
        core.handle(0, Event::Member { node: node(number), liveness: NodeLiveness::Alive });
        core.handle(0, facts(number, 1));
    }
    for now in 0..150 {
        for _ in 0..rng.next_u64() % 3 {
            core.handle(now, event(&mut rng));
        }
        check(&core);
    }
}

fn node(number: u8) -> NodeId {
    format!("n{number}").as_str().into()
}

fn facts(number: u8, variant: u8) -> Event {
    let overlay =
        json!({"subnet": format!("10.208.{}.0/24", number + variant / 3), "underlay": "192.168.0.1", "since_ms": 0});
    let name = format!("host{number}-{}", variant / 2);
    Event::Facts(
        node(number),
        NodeFacts { v: 1, name, overlay: Some(from_value(overlay).unwrap()), ..NodeFacts::default() },
    )
}

fn event(rng: &mut Rng) -> Event {
    let mut below = |limit: u8| rng.next_u64().to_le_bytes()[4] % limit;
    let name = format!("s{}", below(4));
    let service_id = format!("{name}-{}", below(8) / 7);
    let host = below(3);
    let slot = below(2);
    let id = format!("{service_id}-{host}-{slot}");
    match below(20) {
        0 => Event::ServiceGone(name),
        1 => Event::Member {
            node: node(host),
            liveness: [NodeLiveness::Alive, NodeLiveness::Suspect, NodeLiveness::Down][usize::from(below(3))],
        },
        2 => Event::Path(node(host), [Path::Good, Path::Silent][usize::from(below(2))]),
        3 => facts(host, below(4)),
        4 | 5 => Event::InstanceGone { node: node(host), id },
        6..=9 => {
            let mut spec = ServiceSpec::new(&name, if below(12) == 0 { "traefik" } else { "a" });
            spec.ports = vec![Port::new([80, 443, 8080][usize::from(below(3))], 80)];
            let rule = ("traefik.http.routers.r".to_owned() + &name + ".rule", format!("Host(`{name}.test`)"));
            spec.labels.extend((below(4) > 0).then_some(rule));
            let row = json!({"v": 1, "id": service_id, "generation": below(3), "spec": spec, "created_ms": below(3), "updated_ms": 0});
            Event::Service(from_value(row).unwrap())
        }
        _ => {
            let phase = if below(4) == 0 { Phase::Stopping } else { Phase::Running };
            let row = json!({
                "v": 1, "id": id, "node": node(host), "service": name, "service_id": service_id,
                "slot": Slot::Number(slot.into()), "revision": "r", "image": "a", "phase": phase,
                "reserved": container::Amount::default(), "addresses": [format!("10.208.{host}.{}", 2 + below(3))],
                "created_ms": 0, "changed_ms": 0,
            });
            Event::Instance(from_value(row).unwrap())
        }
    }
}
