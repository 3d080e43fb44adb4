//! Tests the instructions of the Dockerfile language. The planner's unit tests have the details.

use crate::build::project::Project;
use serde_json::{Value, json};

#[test]
fn instructions_set_the_configuration_of_the_image() {
    let project = Project::new(
        "language-config",
        r#"ARG IMAGE=base
FROM ${IMAGE}:latest
ARG PORT=80 FILE=app.tar.gz
ENV A="two words" \
# a comment in a continued line
    B=${FILE%%.*}
LABEL "a b"=$A
EXPOSE $PORT 53-54/udp
VOLUME /data
USER 7:8
STOPSIGNAL SIGINT
SHELL ["/bin/sh", "-ec"]
HEALTHCHECK --interval=1m --retries=2 CMD true
ENTRYPOINT exec $B
"#,
    );
    let _ = project.build("--build-arg PORT=81").expect_success();
    let image: Value = serde_json::from_str(&project.shoal("image inspect app").ok()).unwrap();
    let config = &image[0]["Config"];
    assert!(config["Env"].as_array().unwrap().ends_with(&[json!("A=two words"), json!("B=app")]), "{config}");
    assert_eq!(config["Labels"]["a b"], "two words");
    assert_eq!(config["ExposedPorts"], json!({"81/tcp": {}, "53/udp": {}, "54/udp": {}}));
    assert_eq!(config["Volumes"], json!({"/data": {}}));
    assert_eq!([&config["User"], &config["StopSignal"]], ["7:8", "SIGINT"]);
    assert_eq!(config["Healthcheck"]["Test"], json!(["CMD-SHELL", "true"]));
    assert_eq!(config["Entrypoint"], json!(["/bin/sh", "-ec", "exec $B"]));
    assert_eq!(config["Cmd"], Value::Null);
}

#[test]
fn heredocs_run_and_the_history_hides_the_values_of_arguments() {
    let project = Project::new(
        "language-heredocs",
        "FROM base\nARG WORD\nWORKDIR /w\nCOPY <<a <<'b' ./\n$WORD\na\n$WORD\nb\n\
         RUN <<EOF\n#!/bin/sh\necho \"$WORD $HTTP_PROXY\" >c\nEOF\nRUN cat <<-EOF >d\n\ttab\n\tEOF\n",
    );
    let _ =
        project.build("--network none --build-arg WORD=hidden --build-arg HTTP_PROXY=http://proxy").expect_success();
    assert_eq!(project.sh("cat a b c d").trim(), "hidden\n$WORD\nhidden http://proxy\ntab");
    let history = project.shoal("history --no-trunc app").ok();
    assert!(history.contains("RUN |1 WORD /bin/sh"), "{history}");
    assert!(!history.contains("hidden") && !history.contains("proxy"), "{history}");
}

#[test]
fn triggers_run_in_the_next_build() {
    let project = Project::new("language-onbuild", "FROM base\nONBUILD COPY --from=files /f /f\nONBUILD ENV A=1\n");
    let _ = project.build("-t parent").expect_success();
    project
        .write("Dockerfile", "FROM scratch AS files\nCOPY <<EOF /f\nfile\nEOF\nFROM missing AS unused\nFROM parent\n");
    let _ = project.build("").expect_success();
    assert_eq!(project.sh("cat /f; echo $A").trim(), "file\n1");
}

#[test]
fn errors_and_checks_name_the_file_and_the_line() {
    let project = Project::new("language-errors", "FROM base\nCOPY \\\n  --form=a b c\n");
    let message = project.build("").expect_failure().stderr;
    for part in ["Dockerfile:3", "--form=a b c", "did you mean --from?"] {
        assert!(message.contains(part), "{message}");
    }
    project.write("Dockerfile", "FROM base\nCOPY notes /\n");
    let _ = project.build("--check").expect_success();
    project.write(".dockerignore", "notes\n");
    let checked = project.build("--check").expect_failure();
    let output = checked.stdout + &checked.stderr;
    assert!(output.contains("CopyIgnoredFile") && output.contains("Dockerfile:2"), "{output}");
}

/// The BuildKit of dockerd 28.5.2 mounts on the working directory, unless that is the root.
#[test]
fn a_mount_without_a_target_covers_the_working_directory() {
    let steps =
        "RUN --mount=type=bind,source=. cat f > /out\nRUN --mount=type=tmpfs grep -o 'src tmpfs' /proc/mounts >> /out";
    let project = Project::new("mount-target", &format!("FROM base\nWORKDIR /src\n{steps}"));
    project.write("f", "bound\n");
    let _ = project.build("--network none").expect_success();
    assert_eq!(project.sh("cat /out"), "bound\nsrc tmpfs\n");
    project.write("Dockerfile", format!("FROM base\n{steps}"));
    assert!(project.build("").expect_failure().stderr.contains("cannot cover the root"));
}

/// The BuildKit of dockerd 28.5.2 reports an undefined variable in USER, but not in EXPOSE.
#[test]
fn expose_may_use_an_undefined_variable() {
    let project = Project::new("expose", "FROM base\nEXPOSE $PORT 80$SUFFIX\n");
    let _ = project.build("--check").expect_success();
    project.write("Dockerfile", "FROM base\nUSER $NAME\n");
    let _ = project.build("--check").expect_code(1);
}
