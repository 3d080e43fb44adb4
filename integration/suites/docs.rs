//! Runs the `sh` code blocks of the README, the tutorials and the how-to guides.
//!
//! The `sh` blocks of a document run in order in one shell. Other blocks are skipped. There are
//! three hosts on one switch, 10.20.0.1 to 10.20.0.3. HTML comments control the run:
//!
//! - `<!-- on n2 -->` runs the following blocks on that host. The default is `n1`.
//! - `<!-- setup` … `-->` contains hidden setup commands, which may call the functions in
//!   `docs/prelude.sh`.

use integration::host::Lan;
use integration::{Cmd, Host, Scratch, binaries};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout for running all shell examples of one Markdown document, sized for a busy two-core
/// machine.
const PATIENCE: Duration = Duration::from_secs(150);

const PRELUDE: &str = include_str!("docs/prelude.sh");

fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("integration/ lies in the workspace").to_owned()
}

/// Extracts the `sh` code blocks and hidden setup blocks from the Markdown `text`, and joins them
/// into one shell script.
pub(crate) fn script(name: &str, text: &str) -> String {
    let mut out = String::new();
    let mut close: Option<&str> = None;
    for (at, line) in text.lines().enumerate() {
        match (close, line) {
            (Some(end), _) if line == end => close = None,
            (Some(_), _) => {
                let _ = writeln!(out, "{line}");
            }
            (None, "```sh" | "<!-- setup") => {
                close = Some(if line == "```sh" { "```" } else { "-->" });
                let _ = writeln!(out, "echo '# {name}:{}' >&2", at + 1);
            }
            (None, _) => {
                if let Some(host) = line.strip_prefix("<!-- on ").and_then(|rest| rest.strip_suffix(" -->")) {
                    let _ = writeln!(out, "on {host}");
                }
            }
        }
    }
    assert!(close.is_none(), "{name}: a block is not closed");
    out
}

/// The simulated test hosts. On drop, stops the mesh node on each host before the host's directory
/// is removed.
struct Hosts(Vec<Host>);

impl Drop for Hosts {
    fn drop(&mut self) {
        for host in &self.0 {
            if host.root().join("run/node.sock").exists() {
                let _ = host.shoal(["mesh", "down", "--yes"]).deadline(Duration::from_secs(40)).attempt();
            }
        }
    }
}

/// Runs the shell blocks of the document `name`.
fn read(name: &str) {
    for (tool, package) in [("busybox", "busybox-static"), ("curl", "curl"), ("jq", "jq"), ("skopeo", "skopeo")] {
        let _ = binaries::tool(tool, package);
    }
    let text = std::fs::read_to_string(top().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
    let scratch = Scratch::new("docs");
    let lan = Lan::new(20, 0);
    let hosts = Hosts((0..3).map(|_| Host::new("docs")).collect());
    let mut list = String::new();
    for (number, host) in hosts.0.iter().enumerate() {
        let _ = lan.plug(host);
        let _ = writeln!(list, "n{} {} {}", number + 1, host.netns, host.root().display());
    }
    let work = scratch.join("work");
    let own = scratch.join("own");
    for folder in [&work, &own] {
        std::fs::create_dir(folder).expect("writable");
    }
    let file = scratch.join("script");
    std::fs::write(&file, PRELUDE.to_owned() + &script(name, &text)).expect("writable");
    let outcome = Cmd::new("bash")
        .arg(&file)
        .folder(&work)
        .env("BIN", binaries::folder())
        .env("BIN_SCRATCH", &own)
        .env("TOP", top())
        .env("CLIENTS", binaries::clients_folder())
        .env("HOSTS", list.trim_end())
        .deadline(PATIENCE)
        .run();
    assert!(outcome.status.success(), "{name}:\n{}\n{}", outcome.stdout, outcome.stderr);
}

macro_rules! documents {
    ($($test:ident: $path:literal,)*) => {
        $(#[test] fn $test() { read($path); })*

        #[test]
        fn every_guide_is_tested() {
            let mut there = Vec::new();
            for folder in ["docs/tutorials", "docs/how-to"] {
                for entry in std::fs::read_dir(top().join(folder)).expect("the folder exists").flatten() {
                    there.push(format!("{folder}/{}", entry.file_name().display()));
                }
            }
            there.retain(|name| name.ends_with(".md") && name != crate::production::GUIDE);
            // Leave out the guides that have no `sh` code blocks, because they contain nothing to
            // test.
            there.retain(|name| std::fs::read_to_string(top().join(name)).expect("readable").contains("```sh\n"));
            there.sort();
            let mut read: Vec<&str> = [$($path),*].into_iter().filter(|path| path.starts_with("docs/")).collect();
            read.sort_unstable();
            assert_eq!(there, read);
        }
    };
}

documents! {
    the_readme: "README.md",
    a_first_container: "docs/tutorials/first-container.md",
    compose_on_one_host: "docs/how-to/compose-on-one-host.md",
    a_first_cluster: "docs/tutorials/first-cluster.md",
    a_node_drained: "docs/how-to/drain-a-node.md",
    two_sites_mirrored: "docs/how-to/mirror-two-sites.md",
    other_engines_runtime: "docs/how-to/runtime-of-other-engines.md",
    without_root: "docs/how-to/rootless.md",
    backup_and_restore: "docs/how-to/backup.md",
    secrets_and_configs: "docs/how-to/secrets.md",
    a_database_kept: "docs/how-to/data-of-services.md",
    patroni: "docs/how-to/patroni.md",
    a_deploy_followed: "docs/how-to/follow-a-deploy.md",
    dockers_tools: "docs/how-to/use-dockers-tools.md",
    the_api: "docs/how-to/use-the-api.md",
    a_remote_host: "docs/how-to/use-a-remote-host.md",
    from_other_tools: "docs/how-to/coming-from-other-tools.md",
    from_docker: "docs/how-to/migrate-from-docker.md",
    gpus: "docs/how-to/gpus-and-devices.md",
    prometheus: "docs/how-to/prometheus.md",
    graphs: "docs/how-to/draw-graphs.md",
    grafana: "docs/how-to/grafana.md",
    from_consul: "docs/how-to/migrate-from-consul.md",
    graylog: "docs/how-to/graylog.md",
}
