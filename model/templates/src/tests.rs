//! Renders templates against a small catalog, and compares them with consul-template's output.

use super::*;
use catalog::{Catalog, Check, Instance, Listing, Node, Status};
use locks::{Command, Content, KeyOperation, State, Verb};
use serde_json::{Value, from_value};
use service::{OnChange, Rendering};
use std::collections::{BTreeMap, BTreeSet};

/// A node, id, service, address, port, tags, metadata and the state of a check.
type Row = (String, String, String, String, u16, Vec<String>, BTreeMap<String, String>, String);

fn data(name: &str) -> Value {
    serde_json::from_str::<Value>(include_str!("tests/data.json")).unwrap()[name].take()
}

fn catalog() -> Catalog {
    let node = |name: &str, address: &str| Node {
        name: name.to_owned(),
        datacenter: "dc1".to_owned(),
        address: address.to_owned(),
        meta: (name != "n1").then(|| ("rack".to_owned(), format!("r{name}"))).into_iter().collect(),
        ..Node::default()
    };
    let instance = |(node, id, name, address, port, tags, meta, state): Row| {
        let prefix = if state == "maintenance" { "_service_maintenance:" } else { "c-" };
        let status = Status::from_word(&state).unwrap_or_default();
        let check = Check { id: format!("{prefix}{id}"), name: "check".to_owned(), status, ..Check::default() };
        let checks = if state.is_empty() { Vec::new() } else { vec![check] };
        Instance { node, id, name, address, port, tags, meta, checks, ..Instance::default() }
    };
    let mut instances: Vec<Instance> =
        from_value::<Vec<Row>>(data("instances")).unwrap().into_iter().map(instance).collect();
    instances.push(Instance { node: "n1".to_owned(), name: "consul".to_owned(), ..Instance::default() });
    let nodes = vec![node("a", "10.0.0.1"), node("b", "10.0.0.2"), node("n1", "127.0.0.1")];
    Listing { local: "n1".to_owned(), nodes, instances }.into()
}

fn snapshot(reads: &BTreeSet<Read>) -> Snapshot {
    let mut state = State::default();
    for (index, (key, value)) in (2..).zip(from_value::<BTreeMap<String, String>>(data("keys")).unwrap()) {
        state.apply(
            index,
            Command::Key(KeyOperation { key, verb: Verb::Set(Content { value: value.into(), flags: 0 }) }),
        );
    }
    let verb = Verb::Set(Content { value: vec![0xff], flags: 0 });
    state.apply(1_000, Command::Key(KeyOperation { key: "raw/deep/bytes".to_owned(), verb }));
    let mut snapshot = Snapshot::default();
    snapshot.add_mesh_key("raw/deep/bytes", Some(b"\xff")).unwrap();
    snapshot.add_catalog(reads, &catalog()).unwrap();
    snapshot.add_keys(reads, &state).unwrap();
    snapshot.add_mesh_key("colour", Some(b"red")).unwrap();
    snapshot.add_mesh_key("nope", None).unwrap();
    let sent: Snapshot = serde_json::from_str(&serde_json::to_string(&snapshot).unwrap()).unwrap();
    assert_eq!(sent.digest(), snapshot.digest());
    sent
}

fn outcome(text: &str, owner: Owner<'_>, current: Option<(&[u8], u64)>) -> Outcome {
    let template = match Template::parse(text) {
        Ok(template) => template,
        Err(error) => return Outcome::Failed(error),
    };
    let variables = [("GREETING", "hello"), ("BLANK", "")].map(|(name, value)| (name.into(), value.into())).into();
    let setting = Setting { owner, variables: &variables, now_ms: 1_798_547_307_390, current };
    let mut reads = BTreeSet::new();
    let mut passes =
        (0..PASSES_MAX).map(|_| template.render(&snapshot(&std::mem::take(&mut reads)), setting, &mut reads));
    passes.find(|outcome| *outcome != Outcome::Incomplete).unwrap()
}

fn shown(outcome: Outcome) -> String {
    match outcome {
        Outcome::Changed(text) => text,
        Outcome::Waiting(missing) => missing.to_string(),
        Outcome::Failed(error) => format!("line {error}"),
        other => format!("{other:?}"),
    }
}

fn render(text: &str) -> String {
    shown(outcome(text, Owner::Host(&|path| Ok(format!("<{path}>"))), None))
}

#[test]
fn the_output_equals_that_of_consul_template() {
    let mut differences = Vec::new();
    for case in include_str!("tests/consul-template.txt").split("\n\n").skip(1) {
        let (text, expected) = case.split_once('\n').unwrap();
        let expected: String = serde_json::from_str(expected).unwrap();
        // An empty map lets `.TaggedAddresses.wan` work, as Go's nil map does.
        let expected = expected.replace(r#"Addresses":null"#, r#"Addresses":{}"#);
        if render(text) != expected {
            differences.push(format!("{text}\n  theirs {expected:?}\n  ours   {:?}", render(text)));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn a_value_that_is_not_text_fails_the_templates_that_read_it() {
    for call in [r#"key "raw/deep/bytes""#, r#"meshKeyOrDefault "raw/deep/bytes" "d""#, r#"tree "raw""#] {
        let output = render(&format!("{{{{{call}}}}}"));
        assert!(output.contains(r#"key "raw/deep/bytes" is not UTF-8"#), "{output}");
    }
    assert_eq!(render(r#"{{keyExists "raw/deep/bytes"}} {{len (ls "raw")}}"#), "true 0");
}

#[test]
fn further_functions_work() {
    assert_eq!(
        render(r#"{{range service "web~b"}}{{.ID}}:{{.Tags.Contains "v1"}} {{end}}"#),
        "w1:false w10:true w9:true "
    );
    assert_eq!(
        render(r#"{{meshKey "colour"}} {{meshKeyOrDefault "nope" "d"}} {{file "/a"}} {{node.Node.Node}}"#),
        "red d </a> n1"
    );
    assert_eq!(render(r#"{{range services}}{{range service .Name}}{{.Port}} {{end}}{{end}}"#), "0 5432 80 81 80 ");
    assert_eq!(
        render(
            r#"{{timestamp}} {{timestamp "unix"}} {{timestamp "Mon Jan _2 2006-01-02 15:04:05.000 MST -0700 Z07:00 3PM"}}"#
        ),
        "2026-12-29T12:28:27Z 1798547307 Tue Dec 29 2026-12-29 12:28:27.390 UTC +0000 Z 12PM"
    );
}

#[test]
fn missing_data_is_awaited_and_named() {
    assert_eq!(
        render(r#"{{key "x"}}{{meshKey "nope"}}{{key "y" | parseJSON | len | divide 0}}"#),
        "waiting for key x, key y, mesh key nope"
    );
    assert_eq!(render(r#"{{safeLs "x/"}}{{service "web@far"}}"#), "waiting for a key below x/, data centre far");
}

#[test]
fn errors_give_the_line_and_the_reason() {
    for (text, reason) in [
        (r#"{{secret "a"}}"#, "shoal has no Vault"),
        (r#"{{if false}}{{nomadVar "a"}}{{end}}"#, "shoal is not Nomad"),
        (r#"{{range service "web"}}{{.Adress}}{{end}}"#, "can't evaluate field Adress"),
        (r#"{{service "web|good"}}"#, "unknown filter"),
        (r#"{{mustEnv "BLANK"}}"#, "BLANK is empty"),
        ("{{divide 0 1}}", "division by zero"),
        (
            r#"{{sprig_dict "a" (indent 9000 "a") | sprig_dict "ServiceMeta" | sprig_list | byMeta (indent 1000 "a" | replaceAll " " "a,")}}"#,
            "byMeta: the result is too large",
        ),
        ("{{loop 300000}}", "too large"),
        ("{{containsAny (loop 9000) (loop 9000)}}", "too much time"),
        (r#"{{regexReplaceAll "a" "" (indent 400000 "a" | replaceAll " " "a")}}"#, "too much time"),
        (r#"{{indent 300000 "a" | replaceAll " " "," | parseJSON}}"#, "too large"),
        (
            r#"{{$a := indent 99999 "a" | replaceAll " " "\n"}}{{range 99}}{{$a = sprig_list $a}}{{end}}{{toYAML $a}}"#,
            "too large",
        ),
        (r#"{{regexMatch (indent 9000 "a") ""}}"#, "longer than 8192 bytes"),
        (r#"{{regexMatch (indent 600 "a" | replaceAll " " "[^a]" | print "(?i)") ""}}"#, "too much time"),
        (r#"{{regexReplaceAll "a+b" "" (indent 30000 "a" | replaceAll " " "ab")}}"#, "too much time"),
        (r#"{{$a := sprig_dict "" 1}}{{range 17}}{{$a = sprig_list $a $a}}{{end}}"#, "time or memory"),
        (r#"{{indent 200000 "a" | replaceAll " " "[" | parseJSON}}"#, "too large"),
        (r#"{{indent 200000 "a" | replaceAll " " "- a\n" | parseYAML}}"#, "parseYAML: the result is too large"),
        (
            r#"{{$n := indent 320 "0"}}{{print "[&a [" (replaceAll " " "{a: 1}," $n) "]," (replaceAll " " "*a ," $n) "]" | parseYAML}}"#,
            "parseYAML: the result is too large",
        ),
        (r#"{{indent 300000 "a" | replaceAll " " "<<<<<<<<<<" | html}}"#, "html: the arguments are too large"),
        ("{{range 1000000}}{{end}}", "too much time"),
        (r#"{{range 8193}}{{keyExists (print .)}}{{end}}"#, "more than 8192 queries"),
        (r#"{{define "a"}}{{executeTemplate "a"}}{{end}}{{template "a"}}"#, "too deeply"),
        ("{{$a := 1}}{{range 130}}{{$a = sprig_list $a}}{{end}}", "nests too deep"),
    ] {
        let message = render(&format!("first\n{text}"));
        assert!(message.starts_with("line 2: ") && message.contains(reason), "{text}: {message}");
    }
}

#[test]
fn large_ordinary_templates_stay_within_the_limits() {
    for text in [
        r#"{{$a := sprig_dict "" 1}}{{range 10}}{{$a = sprig_list $a $a}}{{end}}{{range 300}}{{if $a}}{{end}}{{end}}"#,
        r#"{{indent 9000 "\t" | replaceAll " " " ; a comment\n" | regexReplaceAll `(?m)^\s*;.*$` "" | trimSpace}}"#,
        r#"{{range 600}}{{if regexMatch (print "(?i)^[a-z]" .) ""}}{{end}}{{end}}"#,
    ] {
        assert_eq!(render(&format!("{text}done")), "done", "{text}");
    }
}

#[test]
fn a_timestamp_moves_only_with_the_content() {
    let again = |text| shown(outcome(text, Owner::Host(&|_| unreachable!()), Some((b"a 5", 5_000))));
    assert_eq!(again(r#"a {{timestamp "unix"}}"#), "Unchanged");
    assert_eq!(again(r#"b {{timestamp "unix"}}"#), "b 1798547307");
}

#[test]
fn a_service_reads_only_its_keys_and_no_files() {
    let rendering = Rendering { on_change: OnChange::Restart, check: Vec::new(), keys: vec!["app/".to_owned()] };
    let render = |text| shown(outcome(text, Owner::Service("web", &rendering), None));
    assert_eq!(render(r#"{{key "/app/name"}}{{range ls "app"}} {{.Key}}{{end}}"#), "shop empty name");
    assert!(render(r#"{{key "app/name" | key}}"#).contains(r#"may not read "shop""#));
    let check = |text| check_for_service(text, "web", &rendering).is_ok();
    for bad in
        [r#"{{file "/a"}}"#, r#"{{services}}{{tree "/"}}"#, r#"{{meshKey "a"}}"#, r#"{{service "web"}}"#, "{{len 1}}"]
    {
        assert!(!check(bad), "{bad}");
    }
    assert!(check(r#"{{key (print (mustEnv "A") "/a")}}"#) && check(r#"{{key (print (key "app/a") "x")}}"#));
}

#[test]
fn a_service_that_restarts_does_not_see_itself_in_lists() {
    let text = r#"{{range services}}{{.Name}} {{end}}{{range (node "a").Services}}{{.Service}} {{end}}"#;
    let render =
        |on_change| shown(outcome(text, Owner::Service("web", &Rendering { on_change, ..Rendering::default() }), None));
    assert!(render(OnChange::None).matches("web ").count() > 1);
    assert_eq!(render(OnChange::Restart), render(OnChange::None).replace("web ", ""));
}

#[test]
fn only_the_keys_that_are_read_change_their_version() {
    let reads = [Read::Key { path: "a".to_owned() }, Read::Keys { prefix: "b/".to_owned() }].into();
    let mut state = State::default();
    for (index, (key, is_read)) in (2..).zip([("a", true), ("c", false), ("b/1", true), ("a", true)]) {
        let before = keys_version(&reads, &state);
        let verb = Verb::Set(Content { value: format!("{index}").into(), flags: 0 });
        state.apply(index, Command::Key(KeyOperation { key: key.to_owned(), verb }));
        assert_eq!(keys_version(&reads, &state) != before, is_read, "{key}");
    }
}

#[test]
fn the_messages_of_a_service_quote_no_variable() {
    let rendering = Rendering { keys: vec!["app/".to_owned()], ..Rendering::default() };
    let render = |text| shown(outcome(text, Owner::Service("web", &rendering), None));
    for text in [r#"{{env "GREETING" | toUpper | key}}"#, r#"{{env "GREETING" | print "app/" | key}}"#] {
        let message = render(text).to_lowercase();
        assert!(message.contains("may quote a variable") && !message.contains("hello"), "{message}");
    }
    assert_eq!(render(r#"{{env "GREETING"}}{{key "app/x"}}"#), "waiting for key app/x");
    assert!(render(r#"{{env "GREETING"}}{{mustEnv "BLANK"}}"#).contains("BLANK is empty"));
}
