//! The second pass of the parser: checks the flags and arguments of each instruction but FROM.

use super::fault::{Fault, quoted};
use super::flags::{self, Flags};
use super::heredoc::{Heredoc, with_heredocs};
use super::statement::Statement;
use crate::error::Diagnostic;
use crate::graph::Network;
use image::change::{self, CommandLine, HEALTH_OPTIONS};
use oci::config::Healthcheck;

const KEYWORDS: [&str; 18] = [
    "ADD",
    "ARG",
    "CMD",
    "COPY",
    "ENTRYPOINT",
    "ENV",
    "EXPOSE",
    "FROM",
    "HEALTHCHECK",
    "LABEL",
    "MAINTAINER",
    "ONBUILD",
    "RUN",
    "SHELL",
    "STOPSIGNAL",
    "USER",
    "VOLUME",
    "WORKDIR",
];

const MOUNT_OPTIONS: [&str; 19] = [
    "type",
    "from",
    "source",
    "src",
    "target",
    "dst",
    "destination",
    "readonly",
    "ro",
    "readwrite",
    "rw",
    "required",
    "size",
    "id",
    "sharing",
    "mode",
    "uid",
    "gid",
    "env",
];

/// An instruction with its source.
#[derive(Debug, Clone)]
pub(crate) struct Instruction {
    pub(crate) kind: Kind,
    pub(crate) statement: Statement,
}

/// The arguments of an instruction, with quotes and variables as written.
#[derive(Debug, Clone)]
pub(crate) enum Kind {
    Arg(Vec<(String, Option<String>)>),
    Run(Run),
    /// COPY or ADD.
    Copy(Copy),
    Workdir(String),
    Setting(Setting),
}

/// An instruction that changes only the image's configuration.
#[derive(Debug, Clone)]
pub(crate) enum Setting {
    Cmd(CommandLine),
    Entrypoint(CommandLine),
    Env(Vec<(String, String)>),
    Expose(Vec<String>),
    Healthcheck(Healthcheck),
    Label(Vec<(String, String)>),
    Maintainer(String),
    OnBuild(String),
    Shell(Vec<String>),
    StopSignal(String),
    User(String),
    Volume(Vec<String>),
}

#[derive(Debug, Clone)]
pub(crate) struct Run {
    pub(crate) command: CommandLine,
    pub(crate) mounts: Vec<MountFlag>,
    pub(crate) network: Network,
    pub(crate) insecure: bool,
    pub(crate) devices: Vec<(String, bool)>,
}

/// The value of one `--mount`. Its options may have variables, so the planner interprets them.
#[derive(Debug, Clone)]
pub(crate) struct MountFlag {
    pub(crate) from: Option<String>,
    /// The other options. Names are in lower case.
    pub(crate) options: Vec<(String, Option<String>)>,
}

#[derive(Debug, Clone)]
pub(crate) struct Copy {
    pub(crate) is_add: bool,
    pub(crate) paths: Vec<String>,
    pub(crate) heredocs: Vec<Heredoc>,
    pub(crate) destination: String,
    pub(crate) from: Option<String>,
    pub(crate) chown: Option<String>,
    pub(crate) chmod: Option<String>,
    pub(crate) checksum: Option<String>,
    pub(crate) exclude: Vec<String>,
    pub(crate) link: bool,
    pub(crate) parents: bool,
    pub(crate) keep_git_dir: bool,
    pub(crate) unpack: Option<bool>,
}

impl Instruction {
    pub(crate) fn parse(statement: Statement) -> Result<Self, Diagnostic> {
        let kind = kind(&statement).map_err(|fault| fault.at(&statement.span))?;
        Ok(Self { kind, statement })
    }

    /// Returns the stages, images and contexts that `--from` and `from=` name.
    pub(crate) fn sources(&self) -> Vec<&str> {
        match &self.kind {
            Kind::Copy(copy) => copy.from.as_deref().into_iter().collect(),
            Kind::Run(run) => run.mounts.iter().filter_map(|mount| mount.from.as_deref()).collect(),
            Kind::Arg(_) | Kind::Workdir(_) | Kind::Setting(_) => Vec::new(),
        }
    }
}

fn kind(statement: &Statement) -> Result<Kind, Fault> {
    let name = statement.name();
    let known: &[&str] = match name.as_str() {
        "RUN" => &["mount", "network", "security", "device"],
        "COPY" => &["from", "chown", "chmod", "link", "parents", "exclude"],
        "ADD" => &["chown", "chmod", "link", "exclude", "checksum", "keep-git-dir", "unpack"],
        "HEALTHCHECK" => &HEALTH_OPTIONS,
        name if KEYWORDS.contains(&name) => &[],
        _ => return Err(unknown_keyword(&statement.keyword)),
    };
    let flags = Flags::parse(&name, &statement.flags, known)?;
    let arguments = statement.arguments.as_slice();
    let may_be_empty = matches!(name.as_str(), "CMD" | "ENTRYPOINT") || name == "RUN" && !statement.is_json;
    if arguments.is_empty() && statement.trigger.is_none() && !may_be_empty {
        return Err(Fault::new(format!("{name} has no arguments")).word(&statement.keyword));
    }
    let first = || arguments.first().cloned().unwrap_or_default();
    Ok(Kind::Setting(match name.as_str() {
        "RUN" => return run(statement, &flags).map(Kind::Run),
        "COPY" | "ADD" => return copy(statement, &flags).map(Kind::Copy),
        "ARG" => return arguments.iter().map(|word| argument(word)).collect::<Result<_, _>>().map(Kind::Arg),
        "WORKDIR" => return Ok(Kind::Workdir(first())),
        "CMD" => Setting::Cmd(command(arguments, statement.is_json)),
        "ENTRYPOINT" => Setting::Entrypoint(command(arguments, statement.is_json)),
        "ENV" => Setting::Env(pairs(arguments)?),
        "LABEL" => Setting::Label(pairs(arguments)?),
        "EXPOSE" => Setting::Expose(arguments.to_vec()),
        "HEALTHCHECK" => Setting::Healthcheck(healthcheck(statement, &flags)?),
        "MAINTAINER" => Setting::Maintainer(first()),
        "ONBUILD" => Setting::OnBuild(trigger(statement)?),
        "SHELL" if statement.is_json => Setting::Shell(arguments.to_vec()),
        "SHELL" => {
            return Err(Fault::new("SHELL needs a JSON list").word(&first()).hint("write SHELL [\"bash\", \"-c\"]"));
        }
        "STOPSIGNAL" => Setting::StopSignal(first()),
        "USER" => Setting::User(first()),
        "VOLUME" => Setting::Volume(arguments.iter().map(|path| path.trim().to_owned()).collect()),
        _ => return Err(Fault::new(format!("{name} is not allowed here")).word(&statement.keyword)),
    }))
}

fn unknown_keyword(keyword: &str) -> Fault {
    let fault = Fault::unknown("instruction", keyword, &KEYWORDS);
    if keyword.chars().all(|c| c.is_ascii_uppercase()) || fault.hint.as_ref().is_some_and(|hint| hint.ends_with('?')) {
        return fault;
    }
    fault.hint("if this line continues the instruction above, end that line with a backslash")
}

fn command(arguments: &[String], is_json: bool) -> CommandLine {
    if is_json { CommandLine::Exec(arguments.to_vec()) } else { CommandLine::Shell(arguments.join(" ")) }
}

fn argument(word: &str) -> Result<(String, Option<String>), Fault> {
    match word.split_once('=') {
        Some(("", _)) => Err(blank_name()),
        Some((name, value)) => Ok((name.to_owned(), Some(value.to_owned()))),
        None => Ok((word.to_owned(), None)),
    }
}

fn pairs(arguments: &[String]) -> Result<Vec<(String, String)>, Fault> {
    let pair = |pair: &[String]| match pair {
        [name, value] if !name.is_empty() => Ok((name.clone(), value.clone())),
        _ => Err(blank_name()),
    };
    arguments.chunks(2).map(pair).collect()
}

fn blank_name() -> Fault {
    Fault::new("a name is missing before =").word(" =").hint("write NAME=VALUE without spaces around =")
}

fn healthcheck(statement: &Statement, flags: &Flags<'_>) -> Result<Healthcheck, Fault> {
    let mut check = Healthcheck::default();
    let usage = "write HEALTHCHECK [FLAGS] CMD COMMAND, or HEALTHCHECK NONE";
    match statement.arguments.as_slice() {
        [kind] if kind.eq_ignore_ascii_case("none") => {
            return Ok(Healthcheck { test: vec!["NONE".to_owned()], ..check });
        }
        [kind, words @ ..] if kind.eq_ignore_ascii_case("cmd") && !words.is_empty() => {
            check.test = command(words, statement.is_json).health_test();
        }
        words => {
            return Err(Fault::new("invalid HEALTHCHECK").word(words.first().map_or("", String::as_str)).hint(usage));
        }
    }
    for name in HEALTH_OPTIONS {
        let Some(value) = flags.text(name)? else { continue };
        change::set_health_option(&mut check, name, &value).map_err(|hint| {
            Fault::new(format!("invalid value {} for --{name}", quoted(&value))).word(&value).hint(hint)
        })?;
    }
    Ok(check)
}

/// Returns the text that ONBUILD stores. It is parsed again when an image is built on this one.
fn trigger(statement: &Statement) -> Result<String, Fault> {
    if let Some(trigger) = &statement.trigger {
        let name = trigger.name();
        if matches!(name.as_str(), "ONBUILD" | "FROM" | "MAINTAINER") {
            return Err(Fault::new(format!("{name} is not allowed after ONBUILD")).word(&trigger.keyword));
        }
        if !KEYWORDS.contains(&name.as_str()) {
            return Err(Fault::unknown("instruction", &trigger.keyword, &KEYWORDS));
        }
    }
    Ok(with_heredocs(statement.operands(), &statement.heredocs))
}

fn run(statement: &Statement, flags: &Flags<'_>) -> Result<Run, Fault> {
    let network = match flags.text("network")?.as_deref() {
        None | Some("default") => Network::Default,
        Some("none") => Network::None,
        Some("host") => Network::Host,
        Some(other) => return Err(Fault::unknown("network", other, &["default", "none", "host"])),
    };
    let insecure = match flags.text("security")?.as_deref() {
        None | Some("sandbox") => false,
        Some("insecure") => true,
        Some(other) => return Err(Fault::unknown("security mode", other, &["sandbox", "insecure"])),
    };
    Ok(Run {
        command: command(&statement.arguments, statement.is_json),
        mounts: flags.list("mount")?.iter().map(|text| mount(text)).collect::<Result<_, _>>()?,
        network,
        insecure,
        devices: flags.list("device")?.iter().map(|text| device(text)).collect::<Result<_, _>>()?,
    })
}

fn mount(text: &str) -> Result<MountFlag, Fault> {
    let mut mount = MountFlag { from: None, options: Vec::new() };
    for (written, value) in flags::options(text)? {
        let name = written.to_ascii_lowercase();
        match (name.as_str(), value) {
            (name, _) if !MOUNT_OPTIONS.contains(&name) => {
                return Err(Fault::unknown("mount option", &written, &MOUNT_OPTIONS));
            }
            ("from", Some(value)) => mount.from = constant_source(Some(value))?,
            ("readonly" | "ro" | "readwrite" | "rw" | "required", value) | (_, value @ Some(_)) => {
                mount.options.push((name, value))
            }
            (_, None) => {
                let fault = Fault::new(format!("the mount option {name} has no value"));
                return Err(fault.word(&written).hint(format!("write {name}=VALUE")));
            }
        }
    }
    Ok(mount)
}

/// Parses `NAME[,required]` or `name=NAME[,required=BOOL]`. A CDI name may contain `=`.
fn device(text: &str) -> Result<(String, bool), Fault> {
    let mut device = None;
    let mut required = false;
    for (name, value) in flags::options(text)? {
        match (name.as_str(), value) {
            ("required", value) => required = value.map_or(Ok(true), |value| flags::boolean("required", &value))?,
            (_, _) if device.is_some() => return Err(Fault::unknown("device option", &name, &["required"])),
            ("name", Some(value)) => device = Some(value),
            (_, Some(value)) => device = Some(format!("{name}={value}")),
            (_, None) => device = Some(name),
        }
    }
    let unnamed = || Fault::new("--device has no name").word("--device").hint("write --device=VENDOR/CLASS=NAME");
    Ok((device.filter(|name| !name.is_empty()).ok_or_else(unnamed)?, required))
}

/// Refuses variables in the name of a source, because stages are ordered before they are expanded.
fn constant_source(from: Option<String>) -> Result<Option<String>, Fault> {
    match from {
        Some(name) if name.contains('$') => Err(Fault::new("variables are not expanded in the name of a source")
            .word(&name)
            .hint(format!("add the stage FROM {name} AS NAME above, and use NAME here"))),
        from => Ok(from.filter(|name| !name.is_empty())),
    }
}

fn copy(statement: &Statement, flags: &Flags<'_>) -> Result<Copy, Fault> {
    let name = statement.name();
    let Some((destination, sources)) = statement.arguments.split_last().filter(|(_, sources)| !sources.is_empty())
    else {
        let fault = Fault::new(format!("{name} has no destination")).word(&statement.keyword);
        return Err(fault.hint(format!("write {name} SOURCE... DESTINATION")));
    };
    let heredoc = |word: &str| -> Result<Option<&Heredoc>, Fault> {
        let opened = Heredoc::parse(word)?;
        Ok(opened.and_then(|opened| statement.heredocs.iter().rfind(|heredoc| heredoc.name == opened.name)))
    };
    if heredoc(destination)?.is_some() {
        return Err(Fault::new("a heredoc cannot be a destination").word(destination).hint("put the path last"));
    }
    let mut paths = Vec::new();
    let mut heredocs = Vec::<Heredoc>::new();
    for source in sources {
        match heredoc(source)? {
            Some(found) if heredocs.iter().any(|earlier| earlier.name == found.name) => (),
            Some(found) => heredocs.push(found.clone()),
            None => paths.push(source.clone()),
        }
    }
    Ok(Copy {
        is_add: name == "ADD",
        paths,
        heredocs,
        destination: destination.clone(),
        from: constant_source(flags.text("from")?)?,
        chown: flags.text("chown")?,
        chmod: flags.text("chmod")?,
        checksum: flags.text("checksum")?,
        exclude: flags.list("exclude")?,
        link: flags.switch("link")?.unwrap_or(false),
        parents: flags.switch("parents")?.unwrap_or(false),
        keep_git_dir: flags.switch("keep-git-dir")?.unwrap_or(false),
        unpack: flags.switch("unpack")?,
    })
}
