//! Fuzz targets for the requests and replicated table rows that a hostile peer can send.

use crate::class;
use client::view::{HostCapacity, Summary};
use cluster::requests::{Firewall, HeldPorts, Logs, Pushed};
use cluster::{capacity, tables};
use container::Amount;
use images::blobs::{FindImage, FindTag};
use p2p::id::NodeId;
use p2p::table::row::Version;
use p2p::table::{Body, Key, Row, Table};
use scheduler::core::{Action, Config, Core, Event};
use serde::{Deserialize, Serialize};
use service::{Answer, NodeFacts};

const MEMORY: u64 = 1 << 30;

/// Returns a scheduler that has finished its startup and accepts requests from peers to run an
/// instance.
fn core() -> Core {
    let me = service::NodeId::new(NodeId(1));
    let mut core = Core::new(Config { me: me.clone(), seed: 1 }, 1_000);
    let facts = NodeFacts {
        v: 1,
        name: "n1".to_owned(),
        capacity: Amount { cpu_nanos: 1_000_000_000, memory_bytes: MEMORY, pids: 100 },
        ..NodeFacts::default()
    };
    core.handle(1_000, Event::Facts(me, facts));
    core.handle(1_000, Event::ContainersListed);
    core.handle(1_000, Event::TablesRead);
    core
}

/// Runs the scheduler for a few ticks, asserts that it becomes idle, and returns its action count.
fn settle(core: &mut Core) -> usize {
    let mut actions = 0;
    for step in 0..8u64 {
        core.handle(2_000 + step * 5_000, Event::Tick);
        while let Some(action) = core.poll_action() {
            actions += 1;
            assert!(actions < 10_000, "the scheduler never becomes idle");
            if let Action::Reserve(_, reserve) = action {
                core.handle(2_000, Event::Reserved { id: reserve.id, answer: Answer::Refused("no".to_owned()) });
            }
        }
    }
    actions
}

/// The content of one call between schedulers.
#[derive(PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Ask {
    Reserve(Box<service::Reserve>),
    Release(service::Release),
    Logs(Logs),
    Pushed(Pushed),
    Held(HeldPorts),
    Firewall(Firewall),
}

/// One call about images.
#[derive(PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Want {
    Image(FindImage),
    Tagged(FindTag),
}

/// Fuzzes the parsing and handling of a scheduler request from a peer.
pub(crate) fn ask(bytes: &[u8]) -> String {
    let ask = match serde_json::from_slice::<Ask>(bytes) {
        Ok(ask) => ask,
        Err(error) => return class("refused", &error.to_string()),
    };
    let text = serde_json::to_vec(&ask).expect("a call that was read can be written");
    assert!(serde_json::from_slice::<Ask>(&text).is_ok_and(|again| again == ask), "reads differently the second time");
    let mut core = core();
    match ask {
        Ask::Reserve(reserve) => core.handle(1_000, Event::Reserve(7, reserve)),
        Ask::Release(release) => core.handle(1_000, Event::Release(7, release)),
        Ask::Held(HeldPorts { ports }) | Ask::Firewall(Firewall { ports, .. }) => {
            return format!("held {:b}", ports.len().next_power_of_two());
        }
        Ask::Pushed(Pushed { repository }) => return format!("pushed {:b}", repository.len().next_power_of_two()),
        Ask::Logs(Logs { tail, .. }) => return format!("logs {:b}", tail.checked_next_power_of_two().unwrap_or(0)),
    }
    let mut answers = Vec::new();
    while let Some(action) = core.poll_action() {
        if let Action::Answer(call, answer) = action {
            assert_eq!(call, 7);
            answers.push(answer);
        }
    }
    assert_eq!(answers.len(), 1, "one answer to one call");
    let set_aside: u64 = core.instances().map(|row| row.reserved.memory_bytes).fold(0, u64::saturating_add);
    assert!(set_aside <= MEMORY, "{set_aside} bytes set aside of {MEMORY}");
    settle(&mut core);
    match answers.remove(0) {
        Answer::Accepted => "accepted".to_owned(),
        Answer::Refused(why) => class("answered", &why),
    }
}

/// Fuzzes the parsing of a request for an image.
pub(crate) fn want(bytes: &[u8]) -> String {
    match serde_json::from_slice::<Want>(bytes) {
        Err(error) => class("refused", &error.to_string()),
        Ok(want) => {
            let text = serde_json::to_vec(&want).expect("a parsed request can be serialized");
            assert!(serde_json::from_slice::<Want>(&text).is_ok_and(|again| again == want));
            match want {
                Want::Image(FindImage { image, checked_for: _ }) | Want::Tagged(FindTag { image }) => {
                    format!("image of {:b}", image.len().next_power_of_two())
                }
            }
        }
    }
}

/// Parses the input as a row of each replicated table that the scheduler reads. The row must either
/// be rejected with an error, or be handled without the scheduler looping forever.
pub(crate) fn rows(bytes: &[u8]) -> String {
    let node = NodeId(1);
    let version =
        Version::Shared { generation: 1, time_ms: 1, writer: node, id: 1, ancestors: vec![], writers: vec![] };
    let mut outcome = String::new();
    if let Ok(means) = serde_json::from_slice::<HostCapacity>(bytes) {
        let site = Summary::of("s", [means.clone(), means.clone()].iter());
        assert!(!capacity::should_publish(&means, &means, std::time::Duration::MAX), "nothing moved");
        outcome += &format!("{:b} busy ", site.cpu_busy.min(1_000).next_power_of_two());
    }
    for (table, id) in [
        (Table::NODE_FACTS, node.to_string()),
        (Table::NODE_POLICY, node.to_string()),
        (Table::SERVICE, "web".to_owned()),
        (Table::ROLLOUT, "web".to_owned()),
        (Table::INSTANCE, format!("{node}/i1")),
    ] {
        let row =
            Row { key: Key::global(table, id), version: version.clone(), deleted: false, body: Body(bytes.to_vec()) };
        match tables::event(table, &row) {
            Ok(None) => panic!("{table} is a table of the scheduler"),
            Err(why) => outcome += &class("", &why.to_string()).chars().take(24).collect::<String>(),
            Ok(Some(event)) => {
                let mut core = core();
                core.handle(1_000, event);
                outcome += &format!("{table}: {:b} actions ", settle(&mut core).next_power_of_two());
            }
        }
    }
    outcome
}
