//! Stores the logs that no container writes, so that searches find them: the requests of this
//! node's proxy, and GELF messages from the network.

mod gelf;
mod requests;

use cluster::Startup;
use fleet::Fleet;
use kernel::sync::locked;
use scheduler::condition::one_line;
use scheduler::condition::report::Symptom;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use traffic::routes::edge::Edge;

/// Maximum length of an error, which keeps the published row small.
const ERROR_CHARS_MAX: usize = 400;

/// A part of the intake that can fail by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Udp,
    Tcp,
    Messages,
    Requests,
    /// Not a fault: the proxy serves more requests than are stored.
    Overload,
}

/// The current problems of the intake.
#[derive(Debug, Clone, Default)]
pub(crate) struct Problems(Arc<Mutex<BTreeMap<Part, String>>>);

impl Problems {
    fn set(&self, part: Part, error: Option<String>) {
        let mut problems = locked(&self.0);
        problems.remove(&part);
        problems.extend(error.map(|error| (part, one_line(&error, ERROR_CHARS_MAX))));
    }

    pub(crate) fn symptoms(&self) -> Vec<Symptom> {
        let symptom = |(part, error): (&Part, &String)| match part {
            Part::Udp | Part::Tcp | Part::Messages => Symptom::Gelf { error: error.clone() },
            Part::Requests | Part::Overload => {
                Symptom::AccessLog { error: error.clone(), is_overload: *part == Part::Overload }
            }
        };
        locked(&self.0).iter().map(symptom).collect()
    }
}

/// Starts the tasks, unless the node has no container engine and thus no logs.
pub fn start(node: &mut Startup, fleet: &Fleet, edge: Edge) {
    let problems = Problems::default();
    node.symptoms.add(&problems, Problems::symptoms);
    let Ok(host) = fleet.host() else { return };
    if let Some(folder) = edge.folder().map(std::path::Path::to_owned) {
        node.control("access log", |controller| {
            requests::run(controller, fleet.clone(), Arc::clone(host), folder, edge, problems.clone())
        });
    }
    if let Some(address) = node.options.gelf {
        node.defer("GELF", gelf::receive(Arc::clone(host), address, problems.clone()));
    }
}
