//! Tests the parser, the planner and the checks through whole Dockerfiles.

use super::*;
use crate::graph::{Access, Copy, CopySource, Mount, Op, Run};
use oci::Digest;
use serde_json::json;

/// Knows the images `base` and `onbuild`, both for amd64.
struct Known;

impl Images for Known {
    fn resolve(&self, name: &str, _: &Platform) -> Result<(BaseImage, ImageConfig), BuildError> {
        let triggers: &[&str] = match name {
            "base" => &[],
            "onbuild" => &["ENV T=1", "COPY --from=tools /t /t", "RUN <<EOF\nmake\nEOF"],
            _ => return Err(BuildError::invalid(format!("no image {name}"))),
        };
        let settings = json!({"Env": ["PATH=/bin"], "Cmd": ["sh"], "OnBuild": triggers});
        let config = json!({"os": "linux", "architecture": "amd64", "rootfs": {}, "config": settings});
        let image = BaseImage { name: name.into(), platform: amd64(), manifest: Digest::sha256(b""), layers: vec![] };
        Ok((image, serde_json::from_value(config).unwrap()))
    }
}

fn amd64() -> Platform {
    Platform::new("linux", "amd64", None)
}

fn with<T>(text: &str, request: &Request, call: impl FnOnce(Input<'_>) -> T) -> T {
    let build_platform = &amd64();
    let target_platform = request.platforms.first().unwrap_or(build_platform);
    call(Input { file: "Dockerfile", text, request, build_platform, target_platform })
}

fn planned(text: &str, request: &Request) -> Result<Graph, BuildError> {
    with(text, request, |input| plan(input, &Known))
}

fn graph(text: &str) -> Graph {
    planned(text, &Request::default()).unwrap()
}

fn args(pairs: &[(&str, &str)]) -> Request {
    Request { args: pairs.iter().map(|&(name, value)| (name.into(), value.into())).collect(), ..Request::default() }
}

fn last_run(graph: &Graph) -> &Run {
    let Op::Run(run) = &graph.nodes[graph.result.0].op else { panic!("{graph:?}") };
    run
}

fn last_copy(graph: &Graph) -> &Copy {
    let Op::Copy(copy) = &graph.nodes[graph.result.0].op else { panic!("{graph:?}") };
    copy
}

fn titles(graph: &Graph) -> Vec<&str> {
    graph.nodes.iter().map(|node| node.instruction.as_str()).collect()
}

fn error(text: &str) -> Diagnostic {
    match planned(text, &Request::default()) {
        Err(BuildError::Dockerfile { diagnostic, .. }) => *diagnostic,
        other => panic!("{text:.200}: {:?}", other.map(|graph| graph.nodes.len())),
    }
}

fn rules(text: &str) -> Vec<String> {
    let found = with(text, &Request::default(), |input| check(input, &Known, &|path| path == "ignored")).unwrap();
    found.into_iter().filter_map(|warning| warning.rule).collect()
}

#[test]
fn variables_are_expanded() {
    for (written, expected) in [
        (r#"$P"${P}"'$P'\$P"#, "a/b.c/d.ca/b.c/d.c$P$P"),
        ("${E:-d},${E-d},${U-d},${P:+y},${E:+y},${E+y},${U+y}", "d,,d,y,,y,"),
        ("${U:-${E:-$P}}", "a/b.c/d.c"),
        ("${P#*/},${P##*/},${P%.*},${P%%.*},${P#x}", "b.c/d.c,d.c,a/b.c/d,a/b,a/b.c/d.c"),
        (r"${P/.c/x},${P//.c/x},${P//\//_},${P/b*/}", "a/bx/d.c,a/bx/dx,a_b.c_d.c,a/"),
        (r#""a\b\"c"\ $"#, r#"a\b"c $"#),
    ] {
        let graph = graph(&format!("FROM base\nARG P=a/b.c/d.c E=\nLABEL x={written}"));
        assert_eq!(graph.config.config.labels["x"], expected, "{written}");
    }
}

#[test]
fn an_error_points_at_its_word_and_gives_a_hint() {
    for (text, line, word, hint) in [
        ("COPPY a b", 2, "COPPY", "did you mean COPY?"),
        ("COPY \\\n # --form\n  --form=a b c", 4, "--form", "did you mean --from?"),
        ("RUN --mount=type=cahce,target=/c true", 2, "cahce", "did you mean cache?"),
        ("RUN --mount=type=tmpfs,target=/c,uid=1 true", 2, "uid", "remove it"),
        ("RUN cat <<END\nx", 2, "END", "a line that has only"),
        ("ENV A=1 B", 2, "B", "quotes"),
        ("ENV A=${B:?}", 2, "B", "--build-arg B="),
        ("EXPOSE 80 http", 2, "http", "53/udp"),
        ("STOPSIGNAL NOPE", 2, "NOPE", "SIGTERM"),
        ("COPY --chmod=999 a b", 2, "999", "0644"),
        ("COPY https://host/a b", 2, "https://host/a", "use ADD"),
        ("COPY --from=later a b\nFROM base AS later\nFROM first", 2, "later", "move it above"),
        ("COPY --from=first a b", 2, "first", "a stage above"),
        ("FROM base\nCOPY --from=frist a b", 3, "frist", "did you mean the stage first?"),
        ("FROM base:$TAG", 2, "base:$TAG", "declare ARG TAG"),
        ("ONBUILD RUM x", 2, "RUM", "did you mean RUN?"),
    ] {
        let text = format!("FROM base AS first\n{text}");
        let found = error(&text);
        let start = found.location.column as usize;
        let length = found.location.length as usize;
        assert_eq!(found.location.line, line, "{found:?}");
        assert_eq!(&text.lines().nth(line as usize - 1).unwrap()[start - 1..][..length], word, "{found:?}");
        assert!(found.hint.as_ref().is_some_and(|given| given.contains(hint)), "{found:?}");
    }
}

#[test]
fn directives_choose_the_escape_character_and_refuse_other_front_ends() {
    let graph = graph("# syntax=docker/dockerfile:1.26\n# escape=`\nFROM base\nENV A=c:\\x `\n  B=`$A");
    assert_eq!(graph.config.config.env, ["PATH=/bin", "A=c:\\x", "B=$A"]);
    assert!(error("# syntax=other/language\n{}").message.contains("not supported"));
    assert!(planned("FROM base", &args(&[("BUILDKIT_SYNTAX", "other/language")])).is_err());
}

#[test]
fn only_the_stages_that_the_target_needs_are_planned() {
    let text = "FROM base AS a\nRUN a\nFROM missing AS b\nFROM a AS c\nCOPY --from=0 x y\nFROM $UNSET\n";
    let graph = planned(text, &Request { target: Some("C".into()), ..Request::default() }).unwrap();
    assert_eq!(titles(&graph), ["FROM base", "RUN a", "COPY --from=0 x y"]);
    assert_eq!(graph.skipped, ["b", "stage-3"]);
    assert_eq!(graph.nodes.iter().map(|node| node.position).collect::<Vec<_>>(), [(1, 2), (2, 2), (1, 1)]);
}

#[test]
fn arguments_reach_a_step_but_their_values_stay_out_of_the_history() {
    let text = "ARG G=global N\nFROM base AS a\nARG G A=default\nFROM a\nARG TARGETARCH U\nCOPY $A /\nRUN make";
    let graph = planned(text, &args(&[("A", "hidden"), ("N", "undeclared"), ("HTTP_PROXY", "proxy")])).unwrap();
    assert_eq!(last_run(&graph).env, ["PATH=/bin", "G=global", "A=hidden", "TARGETARCH=amd64"]);
    let history: Vec<_> = graph.config.history.iter().filter_map(|entry| entry.created_by.as_deref()).collect();
    assert_eq!(history, ["ARG G A", "ARG TARGETARCH U", "COPY $A /", "RUN |3 A G TARGETARCH /bin/sh -c make"]);
    assert_eq!(graph.config.config.env, ["PATH=/bin"]);
}

#[test]
fn entrypoint_drops_only_an_inherited_command() {
    assert_eq!(graph("FROM base\nENTRYPOINT [\"e\"]").config.config.cmd, None);
    assert_eq!(graph("FROM base\nCMD [\"c\"]\nENTRYPOINT [\"e\"]").config.config.cmd.unwrap(), ["c"]);
}

#[test]
fn only_a_comment_may_follow_a_json_list() {
    assert_eq!(last_run(&graph("FROM base\nRUN [\"a\"] # b")).argv, ["a"]);
    assert_eq!(last_run(&graph("FROM base\nRUN [ \"$A\" ] && b")).argv[2], "[ \"$A\" ] && b");
}

#[test]
fn heredocs_become_scripts_and_files() {
    let command = |text: &str| last_run(&graph(&format!("FROM base\n{text}"))).argv[2].clone();
    assert_eq!(command("RUN <<-EOF\n\techo $A\n\tEOF"), "echo $A\n");
    assert_eq!(command("RUN cat << A >x && cat <<'B'\n1\nA\n2\nB"), "cat << A >x && cat <<'B'\n1\nA\n2\nB");
    assert_eq!(command("RUN <<../x\n#!/bin/awk -f\n../x"), "/dev/pipes/_._x");
    let graph = graph("FROM base\nENV V=1\nCOPY <<a <<\"b\" /d/\n'$V' \\$V\na\n$V\nb");
    let file = |name: &str, content: &str| CopySource::Heredoc { name: name.into(), content: content.into() };
    assert_eq!(last_copy(&graph).sources, [file("a", "'1' $V\n"), file("b", "$V\n")]);
}

#[test]
fn destinations_and_mounts_are_relative_to_the_working_directory() {
    for (written, expected) in [(".", "/w/"), ("x", "/w/x"), ("x/.", "/w/x/"), ("../../", "/"), ("/y//", "/y/")] {
        assert_eq!(last_copy(&graph(&format!("FROM base\nWORKDIR /w\nCOPY a {written}"))).destination, expected);
    }
    let graph =
        graph("FROM base\nWORKDIR /w\nENV S=s\nRUN --mount=type=secret,id=$S --mount=type=tmpfs,dst=t,size=1k x");
    let access = Access { uid: 0, gid: 0, mode: 0o400 };
    let secret =
        Mount::Secret { target: Some("/run/secrets/s".into()), env: None, id: "s".into(), required: false, access };
    assert_eq!(last_run(&graph).mounts, [secret, Mount::Tmpfs { target: "/w/t".into(), size: Some(1024) }]);
}

#[test]
fn add_downloads_files_and_repositories() {
    let graph = graph("FROM scratch\nADD https://me:word@host/a%20b?c git@host:r.git#v1 github.com/x /d/");
    assert!(matches!(&graph.nodes[1].op, Op::Http(http) if http.file_name == "a b"));
    assert!(matches!([&graph.nodes[2].op, &graph.nodes[3].op], [Op::Git(_), Op::Context(None)]));
    assert!(!format!("{:?}{:?}", graph.config, titles(&graph)).contains("word"));
}

#[test]
fn triggers_run_once_and_can_need_other_stages() {
    let graph = graph("FROM base AS tools\nRUN t\nFROM onbuild AS a\nONBUILD RUN own\nFROM a AS b\nFROM b");
    let expected = ["FROM base", "RUN t", "FROM onbuild", "COPY --from=tools /t /t", "RUN <<EOF (make…)", "RUN own"];
    assert_eq!(titles(&graph), expected);
    assert!(graph.config.config.on_build.is_empty());
}

#[test]
fn named_contexts_replace_stages_and_images() {
    let contexts = [("a", Source::Directory("d".into())), ("alpine", Source::Image("scratch".into()))];
    let request = Request { named_contexts: contexts.map(|(name, to)| (name.into(), to)).into(), ..Request::default() };
    let text = "FROM missing AS a\nRUN never\nFROM docker.io/library/alpine:latest\nCOPY --from=a x y";
    assert_eq!(titles(&planned(text, &request).unwrap()), ["FROM scratch", "a", "COPY --from=a x y"]);
    let graph = planned("FROM a", &request).unwrap();
    assert_eq!(graph.nodes[last_copy(&graph).base.0].op, Op::Scratch);
}

#[test]
fn no_cache_applies_to_run_only() {
    let text = "FROM base AS a\nCOPY a b\nRUN a\nFROM a\nRUN b";
    let flags = |request| planned(text, &request).unwrap().nodes.iter().map(|node| node.no_cache).collect::<Vec<_>>();
    assert_eq!(flags(Request { no_cache: true, ..Request::default() }), [false, false, false, true, true]);
    assert_eq!(flags(Request { no_cache_stages: vec!["A".into()], ..Request::default() })[3..], [true, false]);
}

#[test]
fn a_stage_for_the_build_platform_serves_another_target() {
    let text = "FROM --platform=$BUILDPLATFORM base AS a\nARG TARGETARCH TARGETVARIANT\nRUN x\nFROM scratch\nCOPY --from=a x .";
    let request = Request { platforms: vec!["linux/arm/v6".parse().unwrap()], ..Request::default() };
    let graph = planned(text, &request).unwrap();
    let Op::Run(run) = &graph.nodes[1].op else { panic!() };
    assert_eq!((&run.platform, &run.env[1..]), (&amd64(), &["TARGETARCH=arm".into(), "TARGETVARIANT=v6".into()][..]));
    assert_eq!(graph.config.platform(), request.platforms[0]);
}

#[test]
fn each_check_reports_its_case_and_nothing_else() {
    for (rule, text) in [
        ("ConsistentInstructionCasing", "FROM base\nRUN a\nrun b"),
        ("CopyIgnoredFile", "FROM base\nCOPY ./ignored/ kept /"),
        ("DuplicateStageName", "FROM base AS a\nFROM base AS a"),
        ("ExposeInvalidFormat", "FROM base\nEXPOSE 127.0.0.1:80:80"),
        ("ExposeProtoCasing", "FROM base\nEXPOSE 80/TCP"),
        ("FromAsCasing", "FROM base as a"),
        ("FromPlatformFlagConstDisallowed", "FROM --platform=linux/amd64 base\nFROM --platform=amd64 base AS x-amd64"),
        ("InvalidBaseImagePlatform", "FROM --platform=arm64 base AS arm64"),
        ("InvalidDefinitionDescription", "# check=experimental=all\n# a is fine\nFROM base AS a\n# the version\nARG V"),
        ("JSONArgsRecommended", "FROM base\nCMD a\nSHELL [\"sh\"]\nENTRYPOINT b"),
        ("LegacyKeyValueFormat", "FROM base\nENV a b"),
        ("MaintainerDeprecated", "FROM base\nMAINTAINER me"),
        ("MultipleInstructionsDisallowed", "FROM base\nCMD []\nCMD []"),
        ("NoEmptyContinuation", "FROM base\nRUN a \\\n\n b"),
        ("RedundantTargetPlatform", "FROM --platform=$TARGETPLATFORM base"),
        ("ReservedStageName", "FROM base AS context"),
        ("SecretsUsedInArgOrEnv", "FROM base\nARG API_TOKEN PUBLIC_KEY MONKEY"),
        ("StageNameCasing", "FROM base AS A"),
        ("UndefinedArgInFrom", "FROM base$X"),
        ("UndefinedVar", "FROM base\nARG D\nENV A=$PAHT$D$PATH\nRUN $SHELL\nFROM base"),
        ("WorkdirRelativePath", "FROM base\nWORKDIR a\nWORKDIR b"),
    ] {
        assert_eq!(rules(text), [rule], "{text}");
    }
    let graph = planned("ARG I\nFROM $I", &args(&[("I", "base")])).unwrap();
    assert_eq!(graph.warnings[0].rule.as_deref(), Some("InvalidDefaultArgInFrom"));
}

#[test]
fn checks_can_be_skipped_or_fail_the_build() {
    assert_eq!(rules("# check=skip=FromAsCasing\nFROM base as A"), ["StageNameCasing"]);
    assert_eq!(rules("FROM base\n# check=skip=all\nENV a b\nENV c d").len(), 1);
    assert!(error("# check=error=true\nFROM base as a").message.contains("FromAsCasing"));
    assert!(planned("# check=error=true\nFROM base as a", &args(&[("BUILDKIT_DOCKERFILE_CHECK", "skip=all")])).is_ok());
}

#[test]
fn the_outline_has_only_the_inputs_of_the_target() {
    let text = "ARG V=1 UNUSED\n# I is the base\nARG I=missing:$V\nFROM base AS other\nARG O\n\
        # app is the program\nFROM $I AS app\nARG A=2 TARGETOS\nRUN --mount=type=secret,id=s,required --mount=type=ssh x";
    let found = with(text, &Request::default(), outline).unwrap();
    let args: Vec<_> = found.args.iter().map(|arg| format!("{}={} {}", arg.name, arg.value, arg.description)).collect();
    assert_eq!(args, ["V=1 ", "I=missing:1 is the base", "A=2 "]);
    assert_eq!(
        (&*found.description, found.secrets[0].required, &*found.ssh[0].name),
        ("is the program", true, "default")
    );
    assert_eq!(with("ARG I\nFROM $I", &Request::default(), outline).unwrap().args[0].name, "I");
    let listed = with(text, &Request::default(), targets).unwrap();
    assert_eq!(
        listed.iter().map(|stage| (&*stage.name, stage.default)).collect::<Vec<_>>(),
        [("other", false), ("app", true)]
    );
}

#[test]
fn stages_that_use_each_other_twice_are_planned_once() {
    let stage = |n: usize| format!("FROM s{n} AS s{}\nCOPY --from=s{n} a b\n", n + 1);
    let graph = graph(&("FROM base AS s0\n".to_owned() + &(0..250).map(stage).collect::<String>()));
    assert_eq!(graph.nodes.len(), 251);
    let chain: String = (0..5000).map(|n| format!("FROM s{n} AS s{}\n", n + 1)).collect();
    assert_eq!(planned(&format!("FROM base AS s0\n{chain}"), &Request::default()).unwrap().nodes.len(), 1);
}

#[test]
fn files_that_multiply_their_size_are_refused() {
    for (text, message) in [
        (format!("ENV A={}\n{}", "x".repeat(4096), "ENV A=\"$A$A\"\n".repeat(64)), "expands to more"),
        (format!("ENV A={}", "${A:-".repeat(100_000)), "nested"),
        (format!("ENV A={}\n{}", "x".repeat(100_000), "RUN x\n".repeat(1000)), "expands to more"),
        (format!("ENV A={}\nENV A=${{A//?/$A}}", "x".repeat(100_000)), "expands to more"),
        (format!("{}RUN x", "ONBUILD ".repeat(10_000)), "not allowed"),
        ("RUN x\n".repeat(20_001), "instructions"),
    ] {
        let found = error(&format!("FROM base\n{text}"));
        assert!(found.message.contains(message), "{found:?}");
    }
    graph(&format!("FROM base\nCMD {}", "[".repeat(100_000)));
}

#[test]
fn generated_files_are_planned_or_refused() {
    let files = (0..1500).map(crate::dockerfile::tests::file);
    assert!(files.filter(|text| planned(text, &Request::default()).is_ok()).count() > 50);
}
