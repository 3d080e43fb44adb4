//! Swarm's endpoints, driven by the docker CLI on a mesh of one node.

use crate::api::rig::{Api, IMAGE, PATIENCE, is_dockerd};
use integration::eventually;
use integration::host::Lan;
use serde_json::{Value, json};

/// A server whose host also runs a mesh node.
struct Swarm {
    api: Api,
    _lan: Lan,
}

impl Swarm {
    fn start(api: Api) -> Self {
        let lan = Lan::new(78, 1);
        let listen = format!("{}:4700", lan.plug(&api.host));
        let _ = api.host.shoal(["mesh", "up", "--detach", "--name", "n1", "--listen", &listen]).deadline(PATIENCE).ok();
        Self { api, _lan: lan }
    }

    /// Runs the docker CLI with the words of `line` as its arguments.
    fn docker(&self, line: &str) -> String {
        self.api.docker(line.split(' ')).ok().trim().to_owned()
    }

    /// Runs shoal with the words of `line` as its arguments.
    fn shoal(&self, line: &str) -> String {
        self.api.host.shoal(line.split(' ')).deadline(PATIENCE).ok()
    }

    /// Creates a service that runs `script` and then waits. Returns the script's output.
    fn output_of(&self, name: &str, flags: &str, script: &str) -> String {
        let line =
            format!("service create -d --no-resolve-image --stop-signal KILL --name {name} {flags} {IMAGE} sh -c");
        let _ = self.api.docker(line.split(' ')).arg(format!("{script}; echo end; exec sleep 1000")).ok();
        eventually("the script has run", PATIENCE, || {
            self.shoal(&format!("service logs --raw {name}")).strip_suffix("end\n").map(str::to_owned)
        })
    }

    /// Waits until `service ps` reports an error that contains `text`.
    fn await_error(&self, name: &str, text: &str) {
        eventually(text, PATIENCE, || {
            self.docker(&format!("service ps --no-trunc {name}")).contains(text).then_some(())
        });
    }

    /// Returns the stored row of a service, as the node's own API shows it.
    fn stored(&self, name: &str) -> Value {
        let text = self.api.host.shoal(["service", "ls", "-o", "json"]).deadline(PATIENCE).ok();
        let views: Vec<Value> = serde_json::from_str(&text).expect("the output is JSON");
        views.into_iter().find(|view| view["service"]["spec"]["name"] == name).expect("the service exists")
    }
}

impl Drop for Swarm {
    fn drop(&mut self) {
        // Stop the node first, so that it does not restart the containers that the host removes.
        let _ = self.api.host.shoal(["mesh", "down"]).deadline(PATIENCE).attempt();
    }
}

#[test]
fn the_docker_cli_deploys_updates_and_removes_a_stack() {
    if is_dockerd() {
        return integration::skip("shoal-as-server");
    }
    let api = Api::start();
    assert!(api.get("/services").expect(503).body.contains("This node is not a swarm manager"));
    let swarm = Swarm::start(api);
    let api = &swarm.api;
    assert_eq!(swarm.docker("node ls --format {{.Hostname}}:{{.Self}}"), "n1:true");

    let file = api.host.root().join("stack.json");
    let secret = api.host.root().join("key");
    let web = json!({
        "image": IMAGE,
        "command": ["sh", "-c", "cat /run/secrets/key; echo warning >&2; exec sleep 1000"],
        "secrets": ["key"],
        "stop_signal": "SIGKILL",
        "deploy": {"update_config": {"monitor": "100ms"}},
    });
    let stack = json!({"version": "3.8", "services": {"web": web}, "secrets": {"key": {"file": secret}}});
    std::fs::write(&secret, "hunter2\n").and_then(|()| std::fs::write(&file, stack.to_string())).unwrap();
    let deploy = || api.docker(["stack", "deploy", "--resolve-image", "never", "shop", "-c"]).arg(&file).ok();
    deploy();
    deploy();
    assert_eq!(swarm.stored("shop_web")["service"]["generation"], 1, "the second deploy changes nothing");
    assert_eq!(swarm.shoal("stack history --format {{.Changes}} shop"), "create web\n");

    // Without `--detach`, the command returns once both tasks run.
    swarm.docker("service scale shop_web=2");
    let filters = r#"{"service":["shop_web"],"desired-state":["running"]}"#.replace('"', "%22");
    let tasks = api.get(&format!("/tasks?filters={filters}")).expect(200).json();
    let attachment = &tasks[1]["NetworksAttachments"][0];
    let network = api.get("/networks/shop_default").expect(200).json();
    assert_eq!((&network["Scope"], &network["Id"]), (&json!("swarm"), &attachment["Network"]["ID"]), "{tasks}");
    assert!(attachment["Addresses"][0].as_str().is_some_and(|address| address.starts_with("10.2")), "{tasks}");
    eventually("the log has both streams", PATIENCE, || {
        let output = api.docker(["service", "logs", "--raw", tasks[0]["ID"].as_str()?]).run();
        (output.stdout == "hunter2\n" && output.stderr == "warning\n").then_some(())
    });

    // An update through docker keeps a setting that docker lacks, and replaces no instance.
    let _ = api.host.shoal(["service", "update", "-d", "--shm-size", "1m", "shop_web"]).deadline(PATIENCE).ok();
    let before = swarm.stored("shop_web");
    swarm.docker("service update -d --label-add tier=front shop_web");
    let after = swarm.stored("shop_web");
    assert_eq!(after["service"]["spec"]["labels"]["tier"], "front");
    assert_eq!(after["service"]["spec"]["template"], before["service"]["spec"]["template"]);
    let spec = &api.get("/services/shop_web").json()["Spec"];
    assert!(api.post("/services/shop_web/update?version=1", spec).expect(500).body.contains("update out of sequence"));

    swarm.docker("stack rm shop");
    assert_eq!(swarm.docker("service ls -q") + &swarm.docker("secret ls -q"), "");
    api.get("/networks/shop_default").expect(404);
    assert!(api.host.shoal(["stack", "history", "shop"]).run().expect_failure().stderr.contains("has no releases"));
}

/// The expected output is that of dockerd 28.5.2.
#[test]
fn templated_configs_and_secrets_are_rendered() {
    if is_dockerd() {
        return integration::skip("shoal-as-server");
    }
    let swarm = Swarm::start(Api::start());
    let text = concat!(
        r#"{{.Service.Name}} {{.Task.Slot}} {{env "A"}}|{{env "NO"}}|{{env "T"}}|{{env "PATH"}}|{{secret "st"}} "#,
        r#"{{config "d"}} {{if eq .Task.Slot "1"}}one{{end}} {{range $k,$v := .Service.Labels}}{{$k}}={{$v}}{{end}} "#,
        r#"{{join "-" "a" "b"}}"#,
    );
    for (kind, name, text) in
        [("secret", "s", "pw"), ("secret", "u", text), ("config", "c", text), ("config", "d", "x{{.Task.Slot}}")]
    {
        let _ = swarm.api.docker([kind, "create", "--template-driver", "golang", name, "-"]).input(text).ok();
    }
    assert_eq!(swarm.api.get("/configs/d").json()["Spec"]["Templating"], json!({"Name": "golang"}));
    let flags = "-l k=v -e A=1 -e T={{.Task.Slot}} --secret source=s,target=st --secret u --config c --config d";
    let output = swarm.output_of("t", flags, "cat /c /run/secrets/u");
    assert_eq!(output, "t 1 1||1||pw x{{.Task.Slot}} one k=v a-b".repeat(2));
    swarm.docker("service update -d --secret-rm s --secret-rm u t");
    swarm.await_error("t", "secret target not found");

    let service = json!({"image": IMAGE, "command": "cat /c", "configs": ["c"], "deploy": {"mode": "global-job"}});
    let config = json!({"content": "{{.Service.Name}}\n", "template_driver": "golang"});
    let file = json!({"services": {"a": service}, "configs": {"c": config}}).to_string();
    for command in ["deploy", "plan"] {
        let _ = swarm.api.host.shoal(["stack", command, "-c", "-", "s"]).input(file.as_str()).deadline(PATIENCE).ok();
    }
    assert_eq!(swarm.shoal("service logs --raw s_a"), "s_a\n");
}

/// The variables and documents are those of dockerd 28.5.2 with `--node-generic-resource`.
#[test]
fn generic_resources_are_reserved_and_named_in_the_environment() {
    if is_dockerd() {
        return integration::skip("shoal-as-server");
    }
    let swarm = Swarm::start(Api::start());
    swarm.shoal("mesh down");
    swarm.shoal("mesh up -d --generic-resource gpu=a --generic-resource gpu=b --generic-resource ssd=3");
    let output = swarm.output_of("t", "--generic-resource gpu=2 --generic-resource ssd=2", "env | grep DOCKER | sort");
    assert_eq!(output, "DOCKER_RESOURCE_GPU=a,b\nDOCKER_RESOURCE_SSD=2\n");
    let gpu = |name| json!({"NamedResourceSpec": {"Kind": "gpu", "Value": name}});
    let with_ssds = |count| json!([gpu("a"), gpu("b"), {"DiscreteResourceSpec": {"Kind": "ssd", "Value": count}}]);
    assert_eq!(swarm.api.get("/nodes/n1").json()["Description"]["Resources"]["GenericResources"], with_ssds(3));
    assert_eq!(swarm.api.get("/tasks").json()[0]["GenericResources"], with_ssds(2));

    let reservations = json!({"generic_resources": [{"discrete_resource_spec": {"kind": "ssd", "value": 2}}]});
    let file = json!({"services": {"a": {"image": IMAGE, "deploy": {"resources": {"reservations": reservations}}}}});
    let _ = swarm.api.host.shoal(["stack", "deploy", "-d", "-c", "-", "s"]).input(file.to_string().as_str()).ok();
    swarm.await_error("s_a", "short of ssd (need 2, free 1)");
    swarm.shoal("service update -d --generic-resource-rm ssd --generic-resource-add gpu=1 s_a");
    swarm.await_error("s_a", "short of gpu (need 1, free 0)");
}

/// The expected values are those of dockerd 28.5.2.
#[test]
fn the_options_of_networks_are_shown_and_set_sysctls() {
    if is_dockerd() {
        return integration::skip("shoal-as-server");
    }
    let swarm = Swarm::start(Api::start());
    swarm.docker("network create -d overlay -o foo=bar back");
    assert_eq!(swarm.api.get("/networks/back").json()["Options"]["foo"], "bar");
    let flags =
        "--network name=back,driver-opt=com.docker.network.endpoint.sysctls=net.ipv4.conf.IFNAME.log_martians=1";
    assert_eq!(swarm.output_of("n", flags, "cat /proc/sys/net/ipv4/conf/eth0/log_martians"), "1\n");
    let is_shown = || swarm.api.get("/services/n").json()["Spec"].to_string().contains(".log_martians");
    assert!(is_shown());
    swarm.shoal("service update -d --sysctl-rm net.ipv4.conf.eth0.log_martians n");
    assert!(!is_shown());
}

/// `services.json` holds requests, and the `Spec` that dockerd 28.5.2 showed for each.
#[test]
fn inspect_shows_a_service_as_it_was_sent_until_it_changes() {
    if is_dockerd() {
        return integration::skip("shoal-as-server");
    }
    let swarm = Swarm::start(Api::start());
    let api = &swarm.api;
    let mut cases = include_str!("services.json").to_owned();
    for name in ["front", "back"] {
        cases = cases.replace(&format!("ID-of-{name}"), &swarm.docker(&format!("network create -d overlay {name}")));
    }
    let inspect = |name: &str| api.get(&format!("/services/{name}")).expect(200).json();
    for case in serde_json::from_str::<Vec<Value>>(&cases).unwrap() {
        let name = case["shown"]["Name"].as_str().unwrap();
        api.post("/services/create", &case["sent"]).expect(201);
        let mut shown = inspect(name)["Spec"].take();
        // Only shoal has this field.
        shown["TaskTemplate"]["ContainerSpec"].as_object_mut().unwrap().remove("SecurityOpt");
        assert_eq!(shown.to_string(), case["shown"].to_string());
        for unchanged in [&case["sent"], &case["shown"]] {
            api.post(&format!("/services/{name}/update?version=1"), unchanged).expect(200);
        }
        assert_eq!(inspect(name)["Version"]["Index"], 1, "{name}");
    }
    assert_eq!(inspect("min?insertDefaults=true")["Spec"]["UpdateConfig"]["Monitor"], 5_000_000_000_u64);

    let mut original = inspect("odd")["Spec"].take();
    let mut changed = original.clone();
    swarm.shoal("service update -d --env-add C=1 --restart-delay 3s --publish-rm 80 odd");
    changed["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["B=", "C=1"]);
    changed["TaskTemplate"]["RestartPolicy"]["Delay"] = json!(3_000_000_000_u64);
    changed["EndpointSpec"] = json!({"Mode": "vip"});
    assert_eq!((&inspect("odd")["Spec"], &inspect("odd")["PreviousSpec"]), (&changed, &original));

    changed["Mode"]["Replicated"]["Replicas"] = json!(1);
    api.post("/services/odd/update?version=2", &changed).expect(200);
    swarm.shoal("service scale -d odd=2");
    swarm.shoal("service rollback -d odd");
    original["Mode"]["Replicated"]["Replicas"] = json!(2);
    assert_eq!(inspect("odd")["Spec"], original);
}

#[test]
fn the_docker_cli_keeps_a_service_inside_its_project() {
    if is_dockerd() {
        return integration::skip("shoal-as-server");
    }
    let swarm = Swarm::start(Api::start());
    swarm.shoal("project create test");
    let flags = "--replicas 0 --network none --stop-grace-period 0s --container-label shoal.project=test";
    swarm.shoal(&format!("service create -d --name test_web {flags} {IMAGE} sleep 600"));
    swarm.docker("service scale -d test_web=1");
    let spec = || swarm.stored("test_web")["service"]["spec"].clone();
    let scaled = spec();
    assert!(scaled["docker_spelling"].is_null(), "{scaled}");

    let folder = swarm.api.host.root().join("marker");
    std::fs::create_dir(&folder).unwrap();
    let update = format!("service update -d --mount-add type=bind,src={},dst=/marker", folder.display());
    for rest in ["test_web", "--container-label-rm shoal.project test_web"] {
        let error = swarm.api.docker(format!("{update} {rest}").split(' ')).run().expect_failure().stderr;
        assert!(error.contains("not confined (mounts"), "{error}");
    }
    assert_eq!(spec(), scaled);
    swarm.docker(&format!("{update} --container-label-add shoal.project= test_web"));
    assert_eq!(spec()["template"]["mounts"][0]["target"], "/marker");
}
