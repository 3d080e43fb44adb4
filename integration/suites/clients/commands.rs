//! Scenarios for command-line clients.

use crate::clients::scenario::Scenario;
use integration::binaries;

#[test]
fn the_docker_command_manages_containers_and_images() {
    let mut scenario = Scenario::start("docker");
    scenario.show("docker run --rm busybox sh -c 'echo out; echo err >&2; exit 3'");
    scenario.show("echo piped | docker run --rm -i busybox cat");
    scenario.show("docker run --rm -t busybox tty");
    scenario.show("docker network create back");
    scenario.show("docker volume create data");
    scenario.show(
        "docker run -d --name web --network back -v data:/data -p 127.0.0.1:8080:80 -l tier=front \
         --stop-signal KILL busybox sh -c 'echo serving; exec httpd -f -h /data'",
    );
    scenario.show("echo hello > index.html && docker cp index.html web:/data/");
    scenario.retry("curl -fsS http://127.0.0.1:8080");
    scenario.show("docker ps --filter label=tier=front --format '{{.Names}} {{.Image}} {{.State}} {{.Ports}}'");
    scenario.show("docker port web");
    scenario.show("docker exec -e NAME=value -w /data web sh -c 'echo $NAME > /note; ls; exit 4'");
    scenario.show("docker cp web:/note - | tar -xO");
    scenario.retry("docker logs web | grep serving");
    scenario.show("docker inspect -f '{{range .Mounts}}{{.Type}} {{.Name}} {{.Destination}}{{end}}' web");
    scenario.show("docker stats --no-stream --format '{{.Name}}' web");
    scenario.show("docker pause web && docker inspect -f '{{.State.Status}}' web && docker unpause web");
    scenario.show("docker rename web old && docker stop old && docker wait old");
    scenario.show("docker commit old saved:1 && docker run --rm saved:1 cat /note");
    scenario.show("docker images --format '{{.Repository}}:{{.Tag}}' | sort");
    scenario.show("docker volume rm data");
    scenario.show("docker rm old && docker volume rm data && docker network rm back");
    scenario.show("docker logs old 2>&1 | grep -o 'No such container.*'");
    scenario.compare();
}

#[test]
fn an_endpoint_names_its_interface_and_sets_addresses_and_sysctls() {
    let mut scenario = Scenario::start("endpoints");
    scenario.run("for n in 1 2 3; do docker network create --subnet 10.7.$n.0/24 \"net $n\"; done");
    let option = "com.docker.network.endpoint";
    scenario.run(&format!(
        "docker create --name web --network 'name=net 1,link-local-ip=169.254.1.1,driver-opt={option}.ifname=lan' \
         busybox sleep 600"
    ));
    scenario.run("docker network connect --gw-priority 1 'net 2' web && docker start web");
    scenario.run("! docker network connect --link-local-ip 10.0.0.1 'net 3' web");
    scenario.run(&format!(
        "docker network connect --driver-opt {option}.sysctls=net.ipv4.conf.IFNAME.arp_ignore=2 \
         --driver-opt {option}.ifname=late 'net 3' web"
    ));
    scenario.show("docker exec web ip route | cut -d ' ' -f 1-3 | sort");
    scenario.show("docker exec web sh -c 'cd /proc/sys/net/ipv4/conf; grep -l 2 */arp_ignore'");
    scenario.show("docker run --rm --network 'net 1' busybox ping -c1 web | grep -c 'bytes from'");
    scenario.compare();
}

/// The steps that both versions of compose share. `compose` is the program.
fn compose_scenario(name: &'static str, compose: &str) {
    let mut scenario = Scenario::start(name);
    scenario.add_file("compose.yaml");
    scenario.show(&format!("{compose} version --short"));
    scenario.run(&format!("{compose} up -d"));
    scenario.show("docker ps --format '{{.Names}} {{.State}}' | sort");
    scenario.show_stdout(&format!("{compose} exec -T worker wget -qO- http://web"));
    scenario.retry(&format!("{compose} logs --no-color web | grep serving"));
    // An unchanged file keeps the containers, and a changed one replaces them.
    scenario.run(&format!("docker ps -q | sort > ids && {compose} up -d && docker ps -q | sort | cmp - ids"));
    scenario.run(&format!("GREETING=changed {compose} up -d web"));
    scenario.retry("curl -fsS http://127.0.0.1:8080 | grep changed");
    scenario.show_stdout(&format!("{compose} run --rm -T --no-deps worker sh -c 'echo once; exit 3'; echo $?"));
    scenario.run(&format!("{compose} down --volumes"));
    scenario.show("docker ps -aq; docker volume ls -q; docker network ls -q --filter name=shop");
    scenario.compare();
}

#[test]
fn docker_compose_2_starts_updates_and_removes_a_project() {
    if !integration::binaries::has_client("docker-compose") {
        return integration::skip("docker-compose");
    }
    compose_scenario("compose-2", "docker-compose");
}

#[test]
fn docker_compose_1_starts_updates_and_removes_a_project() {
    // The full path selects Debian's package, because version 2 comes first in `PATH`.
    compose_scenario("compose-1", &binaries::tool("/usr/bin/docker-compose", "docker-compose").to_string_lossy());
}

#[test]
fn the_dev_containers_cli_starts_a_workspace_and_runs_commands_in_it() {
    let mut scenario = Scenario::start("devcontainer");
    scenario.add_file("devcontainer.json");
    scenario.run("mv devcontainer.json .devcontainer.json");
    scenario.add_file("docker-with-past-events");
    scenario.run("chmod +x docker-with-past-events");
    scenario.show_stdout("devcontainer up --workspace-folder . --docker-path $PWD/docker-with-past-events");
    scenario.show("cat created.txt");
    scenario.show_stdout("devcontainer exec --workspace-folder . sh -c 'echo $GREETING from $PWD; exit 3'; echo $?");
    scenario.compare();
}

/// The snapshot comes from dockerd 28.5.2. `docs/reference/container-environment.md` lists what
/// differs.
#[test]
fn containers_see_the_files_names_and_variables_that_dockerd_gives_them() {
    let mut scenario = Scenario::start("inside");
    scenario.add_file("inside.sh");
    for part in ["files", "modes", "answers", "links", "create"] {
        scenario.show(&format!("sh inside.sh {part}"));
    }
    scenario.compare();
}
