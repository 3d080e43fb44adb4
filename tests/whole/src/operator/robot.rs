//! A robot of another project, which tries to read about the shop.

use super::{APP, Failure, Operator, SECRET, VOLUME};
use crate::mesh::Host;
use crate::os;
use client::request;

pub(super) const OTHER_PROJECT: &str = "other";
/// A value in the application's variables. The names of the shop's objects begin with it too.
pub(super) const MARKER: &str = "shop";
/// The number of requests in each step.
const REQUESTS: usize = 8;

pub(super) struct Robot {
    token: String,
    /// The paths of all endpoints that only read.
    paths: Vec<String>,
    /// Counts the requests, and selects the next path.
    position: usize,
}

impl Robot {
    pub(super) fn create(operator: &Operator) -> Result<Self, Failure> {
        let token = operator.must_tell(&format!("robot create {OTHER_PROJECT}/ci --role developer"))?;
        let api = operator.mesh.hosts[0].call(&request::Status)?.api.ok_or("command failed: the node has no API")?;
        let answer = operator.mesh.outside.get(0, &api.pin, &token, "/v1/services");
        if !answer.starts_with("HTTP/1.1 200") {
            return Err(format!("command failed: the robot cannot list its services: {answer:?}"));
        }
        let document = serde_json::to_value(operator.mesh.hosts[0].call(&request::OpenApi)?).unwrap_or_default();
        let all = document["paths"].as_object().into_iter().flatten();
        // The document itself has a shop in its examples.
        let readable = all.filter(|(path, methods)| methods.get("get").is_some() && !path.contains("openapi"));
        let paths = Vec::from_iter(readable.map(|(path, _)| fill(path)));
        let position = usize::try_from(os::history() % paths.len() as u64).expect("it is below a length");
        Ok(Self { token, paths, position })
    }
}

/// Puts the names of the shop's objects into a path's parameters.
fn fill(path: &str) -> String {
    let name = match path.split('/').nth(2) {
        Some("volumes") => VOLUME,
        Some("secrets") => SECRET,
        Some("configs") => "shop_settings",
        Some("networks") => "shop_default",
        Some("jobs") => "shop_report",
        Some("stacks" | "projects") => MARKER,
        _ => APP,
    };
    let fill = |part| match part {
        "{node}" => "n1",
        part if part.starts_with('{') => name,
        part => part,
    };
    Vec::from_iter(path.split('/').map(fill)).join("/")
}

impl Operator {
    /// Checks the robot's next requests to one of the nodes that have no fault.
    pub(super) fn check_isolation(&mut self) -> Result<(), Failure> {
        let with_api = |host: &Host| Some((host.index, host.call(&request::Status).ok()?.api?));
        let found = self.robot.as_ref().and_then(|_| self.sound_hosts().find_map(with_api));
        let Some((robot, (host, api))) = self.robot.as_mut().zip(found) else { return Ok(()) };
        let host = &self.mesh.hosts[host];
        let may_be_silent = self.actions.iter().any(|(action, _)| action.may_harm() || action.stops_node());
        let mut has_answer = false;
        for _ in 0..REQUESTS {
            robot.position += 1;
            let path = &robot.paths[robot.position % robot.paths.len()];
            let answer = self.mesh.outside.get(host.index, &api.pin, &robot.token, path);
            has_answer |= !answer.is_empty();
            let is_success = answer.starts_with("HTTP/1.1 2");
            if answer.starts_with("HTTP/1.1 401") && !self.actions.iter().any(|(action, _)| action.is_fault()) {
                return Err(format!("success reversed: {} does not know the robot: {answer:?}", host.name));
            }
            // A refusal may repeat the name that was asked for.
            let names_shop = path.contains(MARKER);
            let is_content = names_shop && is_success && path.starts_with("/v1/configs/");
            if is_content || answer.contains(MARKER) && (is_success || !names_shop) {
                return Err(format!("marker seen: {path} on {} answers {answer:?}", host.name));
            }
        }
        if has_answer || may_be_silent { Ok(()) } else { Err(format!("no progress: {} ignores the robot", host.name)) }
    }
}
