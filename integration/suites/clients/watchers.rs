//! Scenarios for programs that keep running and watch the server's containers.

use crate::clients::scenario::Scenario;

/// Returns a command line that starts a web server whose page `/metrics` holds one sample.
fn web_server(name: &str, options: &str) -> String {
    let script = "echo visits 7 > /tmp/metrics; echo serving; exec httpd -f -h /tmp";
    format!("docker run -d --name {name} --expose 80 --stop-signal KILL {options} busybox sh -c '{script}'")
}

#[test]
fn traefik_routes_to_a_container_that_starts_later() {
    if !integration::binaries::has_client("traefik") {
        return integration::skip("traefik");
    }
    let mut scenario = Scenario::start("traefik");
    let labelled = |name| web_server(name, &format!("-l 'traefik.http.routers.{name}.rule=Host(`{name}.test`)'"));
    let request = |name| format!("curl -fsS -H 'Host: {name}.test' http://127.0.0.1:8000/metrics");
    scenario.run(&labelled("early"));
    scenario.spawn(
        "traefik --entrypoints.web.address=127.0.0.1:8000 --global.checknewversion=false \
         --providers.docker.endpoint=$DOCKER_HOST --providers.providersthrottleduration=100ms",
    );
    scenario.retry(&request("early"));
    scenario.run(&labelled("late"));
    // Traefik subscribes to events only after it has listed the containers, so it can miss the
    // start of `late`. Any later start makes it list them again.
    scenario.retry(&format!("{} || ! docker run --rm busybox true", request("late")));
    scenario.run("docker rm -f late");
    scenario.retry(&format!("{} -m 2 2>&1 | grep -o 'error: 404'", request("late")));
    scenario.compare();
}

#[test]
fn prometheus_discovers_and_scrapes_a_container() {
    let mut scenario = Scenario::start("prometheus");
    scenario.add_file("prometheus.yml");
    scenario.run("docker network create -d bridge --label zone=inner back");
    scenario.run(&web_server("web", "--network back -l scrape=true"));
    scenario.run(&web_server("other", "--network back"));
    scenario.spawn("prometheus --config.file prometheus.yml --storage.tsdb.path data --web.listen-address :9090");
    let query = |path| format!("curl -fsS 'http://127.0.0.1:9090/api/v1/{path}' | jq -r");
    scenario.retry(&format!("{} '.data.result[].value[1]' | grep .", query("query?query=visits")));
    let labels = r#".data.activeTargets[].discoveredLabels | to_entries[] | "\(.key) \(.value)""#;
    scenario.show(&format!("{} '{labels}' | grep __meta | sed 's/_ip [0-9.]*$/_ip ADDRESS/'", query("targets")));
    scenario.compare();
}

#[test]
fn lazydocker_shows_the_logs_of_a_container_and_stops_it() {
    if !integration::binaries::has_client("lazydocker") {
        return integration::skip("lazydocker");
    }
    let mut scenario = Scenario::start("lazydocker");
    let screen_shows = |pattern| format!("tmux capture-pane -p > background.log; grep -q '{pattern}' background.log");
    scenario.run("docker volume create notes");
    scenario.run(&web_server("web", ""));
    scenario.run("tmux -f /dev/null new-session -d -x 200 -y 60 lazydocker");
    for pattern in ["running", "busybox", "notes", "serving"] {
        scenario.retry(&screen_shows(pattern));
    }
    scenario.run("tmux send-keys s");
    scenario.retry(&screen_shows("Are you sure you want to stop this container"));
    scenario.run("tmux send-keys y");
    scenario.retry(&screen_shows("exited (137)"));
    scenario.run("tmux kill-server");
    scenario.compare();
}
