//! Scenarios for client libraries. Each runs a small program from `files/`.

use crate::clients::scenario::Scenario;

const PYTHON: &str = "PYTHONPATH=$CLIENTS/python python3";
const NODE: &str = "NODE_PATH=$CLIENTS/javascript/node_modules node";

fn run_program(name: &'static str, interpreter: &str, file: &str) {
    let mut scenario = Scenario::start(name);
    scenario.add_file(file);
    scenario.show_stdout(&format!("{interpreter} {file}"));
    scenario.show("docker ps -aq; docker network ls -q --filter type=custom");
    scenario.compare();
}

#[test]
fn testcontainers_for_python_starts_a_server_and_removes_it() {
    run_program("testcontainers-python", PYTHON, "with_testcontainers.py");
}

#[test]
fn testcontainers_for_node_starts_a_server_and_removes_it() {
    if !integration::binaries::has_client("node") {
        return integration::skip("node");
    }
    run_program("testcontainers-node", NODE, "with_testcontainers.js");
}

#[test]
fn dockerode_attaches_and_reads_logs_and_events() {
    if !integration::binaries::has_client("node") {
        return integration::skip("node");
    }
    run_program("dockerode", NODE, "with_dockerode.js");
}
