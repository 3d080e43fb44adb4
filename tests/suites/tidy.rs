//! Enforces the project's conventions: crate dependencies, locations of unsafe code, file headers,
//! formats and names. Labels such as I1 refer to the invariants in docs/internals/architecture.md.

#[path = "tidy/channels.rs"]
mod channels;
#[path = "tidy/cycles.rs"]
mod cycles;
#[path = "tidy/errors.rs"]
mod errors;
#[path = "tidy/layers.rs"]
mod layers;
#[path = "tidy/names.rs"]
mod names;
#[path = "tidy/ranking.rs"]
mod ranking;
#[path = "tidy/references.rs"]
mod references;
#[path = "tidy/tables.rs"]
mod tables;
#[path = "tidy/timers.rs"]
mod timers;

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::Path;

/// Directories that may contain `unsafe` code: the `kernel` crate, the runtime's code between fork
/// and exec, test programs and build tooling.
const UNSAFE_FOLDERS: &[&str] =
    &["base/kernel/src/", "runtime/src/host/sys/", "integration/", "tests/whole/src/os", "xtask/"];

fn top() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ lies in the workspace")
}

/// Returns the text of every Rust file, keyed by its path relative to the workspace root.
fn sources() -> BTreeMap<String, String> {
    files("rs")
}

/// Returns the text of every file with this extension in the folders of the code.
fn files(extension: &str) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    for folder in layers::FOLDERS {
        collect(&top().join(folder), extension, &mut files);
    }
    files
}

/// Returns the text of every Markdown file.
fn documents() -> BTreeMap<String, String> {
    let mut files = files("md");
    for folder in ["docs", "findings"] {
        collect(&top().join(folder), "md", &mut files);
    }
    for name in ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"] {
        files.insert(name.to_owned(), fs::read_to_string(top().join(name)).expect("the document exists"));
    }
    files
}

fn collect(folder: &Path, extension: &str, files: &mut BTreeMap<String, String>) {
    for entry in fs::read_dir(folder).expect("the folder exists").flatten() {
        let path = entry.path();
        if path.is_dir() && !path.ends_with("target") {
            collect(&path, extension, files);
        } else if path.extension().is_some_and(|found| found == extension) {
            let name = path.strip_prefix(top()).expect("below the top").to_string_lossy().into_owned();
            files.insert(name, fs::read_to_string(&path).expect("a source file is text"));
        }
    }
}

/// Returns the non-comment lines with their line numbers. String literals are not stripped.
fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines().enumerate().map(|(at, line)| (at + 1, line)).filter(|(_, line)| !line.trim_start().starts_with("//"))
}

/// Returns the part of a file before its unit tests.
fn shipped(text: &str) -> &str {
    text.split("#[cfg(test)]").next().unwrap_or(text)
}

fn is_test(name: &str) -> bool {
    name.starts_with("tests/")
        || name.starts_with("integration/")
        || name.ends_with("tests.rs")
        || name.contains("/tests/")
}

fn none(rule: &str, found: &[String]) {
    assert!(found.is_empty(), "{rule}\n  {}", found.join("\n  "));
}

/// Returns the folder of each crate.
fn members() -> Vec<String> {
    let is_member = |folder: &&str| !manifest(folder).contains("[workspace]");
    files("toml")
        .keys()
        .filter_map(|name| name.strip_suffix("/Cargo.toml"))
        .filter(is_member)
        .map(String::from)
        .collect()
}

/// Returns the keys in one section of a manifest.
fn declared<'a>(manifest: &'a str, section: &str) -> Vec<&'a str> {
    let lines = manifest.lines().skip_while(|line| line.trim() != section).skip(1);
    lines
        .take_while(|line| !line.starts_with('['))
        .filter(|line| line.starts_with(|first: char| first.is_ascii_alphanumeric()))
        .filter_map(|line| line.split(['.', '=', ' ']).next())
        .collect()
}

fn manifest(folder: &str) -> String {
    fs::read_to_string(top().join(folder).join("Cargo.toml")).expect("every member has a manifest")
}

/// Returns `true` if the file uses a path starting with `name::` and no local module shadows it.
fn names_crate(text: &str, name: &str) -> bool {
    let path = format!("{name}::");
    let shadowed = [format!("mod {name}"), format!("::{name};")].iter().any(|own| text.contains(own.as_str()));
    let begins = |line: &str| {
        line.match_indices(&path).any(|(at, _)| {
            let before = line[..at].strip_suffix("::").unwrap_or(&line[..at]);
            !before.ends_with(|last: char| last.is_alphanumeric() || last == '_' || last == ':')
        })
    };
    !shadowed && code(text).any(|(_, line)| begins(line))
}

#[test]
fn every_dependency_is_used() {
    let sources = sources();
    let members = members();
    let member_of = |file: &str| {
        members.iter().filter(|folder| Path::new(file).starts_with(folder)).max_by_key(|folder| folder.len())
    };
    let mut found = Vec::new();
    let mut inherited = Vec::new();
    for folder in &members {
        let manifest = manifest(folder);
        let files = || sources.iter().filter(|(file, _)| member_of(file) == Some(folder)).map(|(_, text)| text);
        // A `#[path]` may climb to the top folder and include a file of another crate.
        let paths = files().flat_map(|text| text.lines()).filter_map(|line| line.strip_prefix("#[path = \""));
        let included: Vec<&String> =
            paths.filter_map(|path| sources.get(path.trim_start_matches("../").strip_suffix("\"]")?)).collect();
        for section in ["[dependencies]", "[dev-dependencies]", "[build-dependencies]"] {
            for name in declared(&manifest, section) {
                inherited.push(name.to_owned());
                if !files().chain(included.iter().copied()).any(|text| names_crate(text, &name.replace('-', "_"))) {
                    found.push(format!("{folder}/Cargo.toml: {name} in {section}"));
                }
            }
        }
    }
    for name in declared(&manifest(""), "[workspace.dependencies]") {
        if !inherited.iter().any(|used| used == name) {
            found.push(format!("Cargo.toml: {name} in [workspace.dependencies]"));
        }
    }
    none("remove these unused dependencies", &found);
}

/// Public items that only tests use, and why they are not private.
const FOR_TESTS: &[(&str, &str)] = &[
    ("OCI_EMPTY", "a media type that registries must take"),
    ("READ", "one of three rights of a device"),
    ("WRITE", "one of three rights of a device"),
    ("fail_and_hang", "tests the controllers of a whole node"),
    ("open_backend", "opens the table on a disk that fails"),
    ("probe_under", "reads the cgroups of a fixture"),
    ("send_stdin", "fills a connection"),
    ("take_back_idle_pushes", "runs the upkeep of a registry at a chosen time"),
];

fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|letter: char| !letter.is_alphanumeric() && letter != '_').filter(|word| !word.is_empty())
}

/// Returns the name of the `pub` item declared on a line, ignoring fields and re-exports.
fn public_item(line: &str) -> Option<&str> {
    let mut words = words(line.trim_start().strip_prefix("pub ")?).peekable();
    loop {
        match words.next()? {
            "fn" | "struct" | "enum" | "union" | "trait" | "type" | "static" | "mod" => return words.next(),
            "const" if !["fn", "unsafe"].contains(words.peek()?) => return words.next(),
            "const" | "unsafe" | "async" | "extern" | "C" => (),
            _ => return None,
        }
    }
}

/// Checks that every public item is used somewhere. The compiler warns only about unused items that
/// are private to a crate.
#[test]
fn every_public_item_is_used() {
    let sources = sources();
    let used = |file: &str| !is_test(file) || file.starts_with("tests/") && !file.starts_with("tests/suites/tidy");
    let lines = || {
        let files = sources.iter().filter(|(file, _)| used(file));
        files.flat_map(|(file, text)| {
            let shipped = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
            code(shipped).map(move |(at, line)| (file, at, line))
        })
    };
    let mut seen: HashMap<&str, usize> = HashMap::new();
    for word in lines().flat_map(|(_, _, line)| words(line)) {
        *seen.entry(word).or_default() += 1;
    }
    let unused = |name: &str| seen.get(name) == Some(&1);
    // The users of `tests/node` are unit tests, which `seen` leaves out.
    let is_fixture = |file: &str, name: &str| {
        file.starts_with("tests/node/") && sources.iter().any(|(user, text)| user != file && text.contains(name))
    };
    let found: Vec<String> = lines()
        .filter_map(|(file, at, line)| Some((file, at, public_item(line)?)))
        .filter(|(_, _, name)| unused(name) && !FOR_TESTS.iter().any(|(known, _)| known == name))
        .filter(|(file, _, name)| !is_fixture(file, name))
        .map(|(file, at, name)| format!("{file}:{at}: {name}"))
        .collect();
    none("these public items are unused: remove them, or list them in FOR_TESTS with the reason", &found);
    let stale = FOR_TESTS.iter().filter(|(name, _)| !unused(name)).map(|(name, _)| (*name).to_owned());
    none("remove these names from FOR_TESTS: they are gone, or used by shipped code", &stale.collect::<Vec<_>>());
}

/// Directories whose code must not use files, sockets, processes, clocks, threads or the
/// environment.
const PURE: &[&str] = &[
    "base/oci/src/",
    "base/yaml/src/",
    "base/text/src/",
    "model/",
    "scheduler/src/",
    "engine/engine/src/",
    "network/network/src/",
];
/// The module that may call the operating system in an otherwise pure crate.
const HOST_MODULE: &str = "/src/host";
/// Imports of plain data types, which pure code may hold.
const DATA_IMPORTS: &[&str] = &["use kernel::process::ProcessId;", "use kernel::file::FileError;"];

/// Code fragments that indicate a call to the operating system.
const SYSTEM: &[&str] = &[
    "std::fs",
    "fs::",
    "File::",
    "TcpStream::",
    "TcpListener::",
    "UdpSocket::",
    "ToSocketAddrs",
    "UnixStream::",
    "UnixListener::",
    "UnixDatagram::",
    "std::process",
    "Command::new",
    "SystemTime::now",
    "Instant::now",
    "env::args",
    "env::current_",
    "env::set_",
    "env::temp_dir",
    "env::var",
    "io::stdin",
    "io::stdout",
    "io::stderr",
    "std::thread",
    "thread::",
    "kernel::",
    "libc::",
    "nix::",
    "rustix::",
    "tokio::",
    // These APIs of our own crates access the file system internally, so they count as calls to the
    // operating system too.
    "Store::",
    "Contexts::host",
];
/// `Path` methods that access the file system.
const PATH_METHODS: &[&str] =
    &[".exists()", ".is_dir()", ".is_file()", ".is_symlink()", ".metadata()", ".canonicalize()", ".read_dir()"];

#[test]
fn pure_sources_do_not_call_the_operating_system() {
    let mut found = Vec::new();
    for (name, text) in sources() {
        let is_pure = PURE.iter().any(|folder| name.starts_with(folder)) && !name.contains(HOST_MODULE);
        if !is_pure || is_test(&name) {
            continue;
        }
        for (at, line) in code(shipped(&text)).filter(|(_, line)| !DATA_IMPORTS.contains(&line.trim())) {
            let calls = |word: &&str| {
                line.match_indices(*word).any(|(start, _)| {
                    !line[..start].ends_with(|before: char| before.is_alphanumeric() || before == '_' || before == ':')
                })
            };
            if SYSTEM.iter().any(calls) || PATH_METHODS.iter().any(|method| line.contains(method)) {
                found.push(format!("{name}:{at}: {}", line.trim()));
            }
        }
    }
    none("I1: pure sources do no I/O", &found);
}

#[test]
fn the_simulator_runs_the_production_code() {
    let sources = sources();
    let simulated = |path: &str| {
        ["p2p/src/", "scheduler/src/", "node/", "engine/engine/src/monitor/core"]
            .iter()
            .any(|dir| path.starts_with(dir))
    };
    let special =
        |line: &str| line.contains("cfg") && ["sim", "turmoil", "loom"].iter().any(|word| line.contains(word));
    let found: Vec<String> = sources
        .iter()
        .filter(|(path, _)| simulated(path))
        .flat_map(|(path, text)| {
            code(text).filter(|(_, line)| special(line)).map(move |(at, _)| format!("{path}:{at}"))
        })
        .collect();
    none("production code must not be compiled differently for the simulator", &found);
    let simulator: String =
        sources.iter().filter(|(path, _)| path.starts_with("tests/src/sim")).map(|(_, text)| text.as_str()).collect();
    for core in ["p2p::node", "scheduler::core", "engine::monitor::core"] {
        assert!(simulator.contains(core), "the simulator drives {core} itself");
    }
}

#[test]
fn unsafe_stays_in_its_folders() {
    let mut found = Vec::new();
    for (name, text) in &sources() {
        if UNSAFE_FOLDERS.iter().any(|folder| name.starts_with(folder)) {
            continue;
        }
        for (at, line) in code(text) {
            if ["unsafe {", "unsafe fn", "unsafe impl", "unsafe extern"].iter().any(|word| line.contains(word))
                && !line.contains('"')
            {
                found.push(format!("{name}:{at}: {}", line.trim()));
            }
        }
    }
    none("I2: in production, unsafe code is allowed only in the kernel crate and in runtime/src/host/sys/", &found);
}

#[test]
fn the_runtime_is_synchronous_and_single_threaded() {
    let mut found = Vec::new();
    for (name, text) in
        sources().iter().filter(|(name, _)| name.starts_with("runtime/src") || name.starts_with("cli/runtime"))
    {
        for (at, line) in code(shipped(text)).filter(|_| !is_test(name)) {
            if ["thread::spawn", "tokio", "async fn", "rayon"].iter().any(|word| line.contains(word)) {
                found.push(format!("{name}:{at}: {}", line.trim()));
            }
        }
    }
    none("I3: runtime is synchronous and single-threaded", &found);
}

#[test]
fn every_format_has_an_owner_file_that_exists() {
    let text = fs::read_to_string(top().join("docs/internals/formats.md")).expect("docs/internals/formats.md");
    let mut found = Vec::new();
    let mut rows = 0;
    for row in text.lines().filter(|line| line.starts_with('|')).skip(2) {
        rows += 1;
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        let owner = cells.get(3).map_or("", |cell| cell.trim_matches('`'));
        let first = owner.split([',', ' ']).next().unwrap_or_default().trim_matches('`');
        if cells.len() != 5 || !top().join(first).exists() {
            found.push(row.to_owned());
        }
    }
    assert!(rows > 3, "docs/internals/formats.md lists {rows} formats");
    none("I6: each row needs these columns: format, where, version, owner file, old reader / new data", &found);
}

#[test]
fn channels_are_bounded() {
    let mut found = Vec::new();
    for (name, text) in sources().iter().filter(|(name, _)| !is_test(name) && !name.starts_with("xtask/")) {
        for (at, line) in code(shipped(text)) {
            if line.contains("unbounded_channel(") || line.contains("mpsc::unbounded(") {
                found.push(format!("{name}:{at}: {}", line.trim()));
            }
        }
    }
    none("I7: every channel is bounded by a named constant", &found);
}

/// Returns the text of a macro's call from its opening bracket to the closing one.
fn call(text: &str) -> &str {
    let mut depth = 0;
    let end = text.char_indices().find(|(_, letter)| {
        depth += i32::from(*letter == '(') - i32::from(*letter == ')');
        depth == 0
    });
    end.map_or(text, |(at, _)| &text[..=at])
}

/// Returns `true` if a macro call formats with `Debug`: `?field`, `name = ?value`, `{x:?}`,
/// `{x:#?}`.
fn prints_debug(call: &str) -> bool {
    call.match_indices('?').any(|(at, _)| call[..at].trim_end().ends_with(['(', ',', '=', ':', '#']))
}

#[test]
fn values_printed_by_debug_are_found() {
    for call in ["(?spec)", "(a, ?spec)", "(a = ?spec)", "(\n    ?spec,\n    \"x\"\n)", "(\"{x:?}\")", "(\"{x:#?}\")"] {
        assert!(prints_debug(call), "{call}");
    }
    for call in ["(%error, \"ended: {message}\")", "(a = read()?, \"why?\")"] {
        assert!(!prints_debug(call), "{call}");
    }
}

#[test]
fn logs_do_not_use_debug_formatting() {
    let macros = ["trace!(", "debug!(", "info!(", "warn!(", "error!(", "event!(", "span!("];
    let mut found = Vec::new();
    for (name, text) in sources().iter().filter(|(name, _)| !is_test(name) && !name.starts_with("xtask/")) {
        let text = shipped(text);
        for (at, _) in macros.iter().flat_map(|name| text.match_indices(name)) {
            let call = call(&text[at + text[at..].find('(').expect("each has a bracket")..]);
            if prints_debug(call) {
                found.push(format!("{name}: {call}"));
            }
        }
        if text.contains(concat!("#[instr", "ument")) || text.contains(concat!("tracing::instr", "ument]")) {
            found.push(format!("{name}: records all arguments"));
        }
    }
    none("Debug output can leak environment variables and tokens: log fields with Display", &found);
}

#[test]
fn every_file_has_a_module_doc_comment() {
    let found: Vec<String> =
        sources().iter().filter(|(_, text)| !text.starts_with("//!")).map(|(name, _)| name.clone()).collect();
    none("every file must start with a module doc comment", &found);
}

#[test]
fn comment_lines_have_at_most_100_characters() {
    let mut found = Vec::new();
    for (name, text) in &sources() {
        for (at, line) in text.lines().enumerate() {
            if line.trim_start().starts_with("//") && line.chars().count() > 100 {
                found.push(format!("{name}:{}", at + 1));
            }
        }
    }
    none("wrap these comments at 100 characters", &found);
}

/// Requires a doc comment on every `pub` item. This test is used instead of the `missing_docs`
/// lint, because that lint would also require one on every field and variant.
#[test]
fn every_public_item_has_a_doc_comment() {
    let is_shipped = |name: &str| name.contains("/src/") && !is_test(name) && !name.starts_with("xtask/");
    let mut found = Vec::new();
    for (name, text) in sources().iter().filter(|(name, _)| is_shipped(name)) {
        let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
        let mut documented = false;
        let mut in_attribute = false;
        for (at, line) in text.lines().map(str::trim).enumerate() {
            // Exempt `pub mod` lines, because a module is documented in its own file. Also exempt
            // structs in macro definitions, because they are documented at the macro's call site.
            let exempt = line.starts_with("pub mod ") || line.starts_with("pub struct $");
            if public_item(line).is_some() && !documented && !exempt {
                found.push(format!("{name}:{}: {line}", at + 1));
            }
            if in_attribute || line.starts_with("#[") {
                in_attribute = !line.ends_with(']');
            } else {
                documented = line.starts_with("///") || documented && line.starts_with("//");
            }
        }
    }
    none("add a doc comment to these public items", &found);
}

/// Words that sources and documents must not use, in the singular or the plural.
const METAPHORS: &[&str] = &["house", "room", "wall", "door", "dice", "farewell", "shelf"];

#[test]
fn sources_and_documents_use_no_metaphors() {
    let mut files = sources();
    files.extend(documents());
    let banned = |word: &str| METAPHORS.contains(&word.strip_suffix('s').unwrap_or(word));
    let exempt = |line: &str| line.starts_with("const METAPHORS") || line.contains("systemd-ask-password-wall");
    let mut found = Vec::new();
    for (name, text) in &files {
        for (at, line) in text.lines().enumerate() {
            if line.to_lowercase().split(|letter: char| !letter.is_ascii_lowercase()).any(banned) && !exempt(line) {
                found.push(format!("{name}:{}: {}", at + 1, line.trim()));
            }
        }
    }
    none("replace the words listed in METAPHORS with standard technical terms", &found);
}

#[test]
fn sources_have_no_unfinished_markers_or_allowed_lints() {
    let banned = [
        concat!("to", "do!("),
        concat!("unimpl", "emented!("),
        concat!("FIX", "ME"),
        concat!("XX", "X "),
        concat!("#[al", "low("),
        concat!("(being ", "written)"),
    ];
    let mut found = Vec::new();
    for (name, text) in &sources() {
        for (at, line) in text.lines().enumerate() {
            if banned.iter().any(|word| line.contains(word)) {
                found.push(format!("{name}:{}: {}", at + 1, line.trim()));
            }
        }
    }
    none("finish this code, and silence lints only with `expect` and a reason", &found);
}

#[test]
fn names_are_nouns() {
    let banned = ["utils.rs", "util.rs", "helpers.rs", "helper.rs", "misc.rs", "common.rs", "mod.rs"];
    let found: Vec<String> = sources()
        .keys()
        .filter(|name| banned.iter().any(|word| Path::new(name).file_name().is_some_and(|file| file == *word)))
        .cloned()
        .collect();
    none("name each file after its subject, and use foo.rs with foo/ instead of mod.rs", &found);
}

#[test]
fn tests_wait_with_deadlines_and_not_with_sleeps() {
    let mut found = Vec::new();
    for (name, text) in sources().iter().filter(|(name, _)| name.contains("/suites/")) {
        for (at, line) in code(text) {
            if line.contains(concat!("thread::", "sleep(")) {
                found.push(format!("{name}:{at}: {}", line.trim()));
            }
        }
    }
    none("poll with integration::eventually", &found);
}

#[test]
fn tests_do_not_return_silently() {
    let mut found = Vec::new();
    for (name, text) in &sources() {
        for test in text.split("#[test]\n").skip(1) {
            let indent = &test[..test.len() - test.trim_start().len()];
            let body = test.split(&format!("\n{indent}}}\n")).next().unwrap_or(test);
            // Deeper lines may belong to a closure.
            let mut lines = body.lines().filter_map(|line| line.strip_prefix(indent));
            if lines
                .any(|line| line == "        return;" || line.starts_with("    let ") && line.ends_with("{ return };"))
            {
                found.push(format!("{name}: {}", body.lines().next().unwrap_or_default().trim()));
            }
        }
    }
    none("a test that cannot run calls testkit::skip", &found);
}
