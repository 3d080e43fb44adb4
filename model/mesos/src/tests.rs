//! Converts files in the shapes of both APIs, and loads each result as a stack.

use super::*;
use compose::stack::Stack;
use serde_json::{Value, json};
use service::{PortMode, ServiceSpec, UpdateOrder};

const GROUPS: &str = include_str!("../cases/groups.json");
const OLD_API: &str = include_str!("../cases/old_api.json");
const JOBS: &str = include_str!("../cases/jobs.json");

type Convert = fn(&str) -> Result<Conversion, ConvertError>;

/// Loads a conversion, which must cause neither errors nor warnings.
fn stack(conversion: &Conversion) -> Stack {
    let images = ["IMAGE_TOOLS_FILES_V2", "IMAGE_ONCE"].map(|name| (name.to_owned(), "python:3".to_owned()));
    let (stack, report) = file::load(&conversion.compose, images.into());
    assert_eq!(report, compose::Report::default(), "{}", conversion.compose);
    assert_eq!(conversion.errors, [""; 0]);
    stack.unwrap()
}

fn find<'a>(stack: &'a Stack, name: &str) -> &'a ServiceSpec {
    stack.services.iter().find(|spec| spec.name == format!("stack_{name}")).unwrap()
}

fn shown(Conversion { compose, notes, ignored, errors: _ }: &Conversion) -> String {
    let notes: String = notes.iter().map(|note| format!("{note}\n")).collect();
    format!("{compose}\n{notes}\nignored: {ignored:?}")
}

fn app(fields: Value) -> Conversion {
    let mut app = json!({"id": "a", "container": {"docker": {"image": "a"}, "portMappings": [{"containerPort": 80}]}});
    app.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    marathon(&json!({"app": app}).to_string()).unwrap()
}

#[test]
fn nested_groups_become_a_stack() {
    let conversion = marathon(GROUPS).unwrap();
    insta::assert_snapshot!(shown(&conversion));
    let stack = stack(&conversion);
    let web = find(&stack, "shop-front-web");
    let script = "export KEY=\"$(cat /run/secrets/web-key)\"; exec serve --port $PORT0 --price '$5'";
    assert_eq!(web.template.container.args, [script]);
    assert_eq!(web.template.container.env, ["EMPTY=", "PORT=8000", "PORT0=8000", "VERSION=1.10"]);
    assert_eq!(web.placement.constraints, ["node.labels.disk =~ ^(?:ssd|nvme)$"]);
    assert_eq!((web.update.order, web.update.parallelism, web.routes.len()), (UpdateOrder::StartFirst, 2, 1));
    let dependencies: Vec<&String> = stack.depends_on["stack_shop-front-worker"].keys().collect();
    assert_eq!(dependencies, ["stack_shop-data-postgres", "stack_shop-front-web"]);
    assert_eq!(find(&stack, "shop-data-postgres").ports, [], "a database was not exposed, and stays so");
}

#[test]
fn an_answer_of_an_old_api_becomes_a_stack() {
    let conversion = marathon(OLD_API).unwrap();
    insta::assert_snapshot!(shown(&conversion));
    let stack = stack(&conversion);
    let nginx = find(&stack, "nginx");
    assert_eq!(
        (nginx.update.order, nginx.update.parallelism, nginx.lost_after_ms),
        (UpdateOrder::StopFirst, 3, 300_000)
    );
    assert_eq!(nginx.ports.iter().filter(|port| port.mode == PortMode::Host).count(), 2);
    let (_, report) = file::load(&conversion.compose, compose::Environment::default());
    assert!(!report.errors.is_empty(), "an app without an image cannot be deployed unnoticed");
}

#[test]
fn jobs_become_a_stack() {
    let conversion = chronos(JOBS).unwrap();
    insta::assert_snapshot!(shown(&conversion));
    let stack = stack(&conversion);
    let names: Vec<&str> = stack.services.iter().map(|spec| spec.name.as_str()).collect();
    assert_eq!(names, ["stack_extract", "stack_load-orders", "stack_once", "stack_tick"]);
    let extract = find(&stack, "extract").schedule.as_ref().unwrap();
    let timetable = extract.timetable(0).unwrap();
    assert_eq!((timetable.show(timetable.next(0).unwrap()).as_str(), extract.retries), ("2020-03-09 03:00:00 CST", 3));
    assert_eq!(find(&stack, "load-orders").schedule.as_ref().unwrap().after, ["stack_extract"]);
}

#[test]
fn restricted_ports_are_not_opened() {
    let labels = |key: &str, value: &str| json!({"labels": {"HAPROXY_GROUP": "external", "HAPROXY_0_PORT": "81", "HAPROXY_0_VHOST": "a.test", key: value}});
    let limited = stack(&app(labels("HAPROXY_0_BACKEND_NETWORK_ALLOWED_ACL", "10.0.0.0/8 192.168.0.1")));
    assert_eq!((limited.services[0].ports.len(), limited.services[0].routes[0].middlewares.len()), (0, 1));
    let protected = stack(&app(labels("HAPROXY_0_AUTH", "realm:name:hash")));
    assert_eq!((protected.services[0].ports.len(), protected.services[0].routes.len()), (0, 0));
}

#[test]
fn similar_ids_get_different_names() {
    let apps = ["/a/b", "/a-b"].map(|id| json!({"id": id, "container": {"docker": {"image": "a"}}}));
    let stack = stack(&marathon(&json!(apps).to_string()).unwrap());
    assert_eq!(stack.services.iter().map(|spec| &spec.name).collect::<Vec<_>>(), ["stack_a-b", "stack_a-b-2"]);
}

#[test]
fn bad_input_is_refused_or_reported() {
    assert!(marathon("{\n,").unwrap_err().to_string().contains("line 2 column 1"));
    assert!(marathon(r#"{"id": "/p", "containers": [{}]}"#).unwrap_err().to_string().contains("$: a pod is not"));
    assert!(marathon(JOBS).is_err() && chronos(GROUPS).is_err() && chronos("[]").is_err());
    let notes = app(json!({"instances": "many", "env": [1]})).notes;
    assert_eq!(notes.iter().map(|note| &note.path).collect::<Vec<_>>(), ["$.app.instances", "$.app.env"]);
    let job = json!({"name": "a", "schedule": "R//P1D", "scheduleTimeZone": "Mars/Olympus"});
    assert!(chronos(&job.to_string()).unwrap().errors[0].contains("Mars/Olympus"));
}

/// Returns the JSON pointer of every value below `value`.
fn pointers(value: &Value, prefix: &str) -> Vec<String> {
    let keys: Vec<String> = match value {
        Value::Object(members) => members.keys().cloned().collect(),
        Value::Array(items) => (0..items.len()).map(|index| index.to_string()).collect(),
        _ => Vec::new(),
    };
    let below = |key: String| {
        let pointer = format!("{prefix}/{key}");
        [pointers(value.pointer(&format!("/{key}")).unwrap(), &pointer), vec![pointer]].concat()
    };
    keys.into_iter().flat_map(below).collect()
}

/// Replaces each value in turn by one of another type. No such change may panic or go unnoticed.
#[test]
fn nothing_is_dropped_silently() {
    for (text, convert) in [(GROUPS, marathon as Convert), (OLD_API, marathon), (JOBS, chronos)] {
        let original: Value = serde_json::from_str(text).unwrap();
        let before = convert(text).unwrap();
        for pointer in pointers(&original, "") {
            let mut changed = original.clone();
            *changed.pointer_mut(&pointer).unwrap() = json!({"surprise": [7]});
            let Ok(after) = convert(&changed.to_string()) else { continue };
            let path = pointer.split('/').skip(1).fold("$".to_owned(), |path, key| match key.parse::<usize>() {
                Ok(index) => format!("{path}[{index}]"),
                Err(_) => format!("{path}.{key}"),
            });
            let is_noted = after.notes.iter().any(|note| {
                note.path.starts_with(&path) || (path.starts_with(&note.path) && before.notes.contains(note))
            });
            let is_ignored = pointer.split('/').any(|key| after.ignored.contains(key));
            assert!(is_noted || is_ignored || after.notes != before.notes, "{pointer}");
        }
    }
}
