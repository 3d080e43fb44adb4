//! `shoal builder bake`: builds the targets of bake files and compose files.

use super::call::{self, Call};
use super::flags::CommonFlags;
use super::progress::{self, Mode};
use super::session;
use crate::commands::Global;
use crate::commands::compose_files::{ProjectFlags, finish, reader};
use crate::error::Error;
use crate::output::table::aligned;
use builder::bake::{self, Grants, Override};
use builder::host::batch::Job;
use compose::{Project, Report};
use serde_json::{Map, json};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Build the targets of bake files in JSON, or the services of compose files
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub(crate) struct Args {
    /// Targets or groups to build [default: default]
    #[arg(value_name = "TARGET")]
    targets: Vec<String>,
    /// Bake file or compose file, or - for stdin [default: compose.yaml and docker-bake.json]
    #[arg(short, long, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// Override an attribute of the targets that match a pattern; += adds to a list
    #[arg(long, value_name = "PATTERN.KEY=VALUE")]
    set: Vec<String>,
    /// Print the selected targets as JSON instead of building them
    #[arg(long)]
    print: bool,
    /// List the targets or the variables instead of building
    #[arg(long, value_name = "KIND", value_parser = ["targets", "variables"], conflicts_with = "print")]
    list: Option<String>,
    #[command(flatten)]
    common: CommonFlags,
    /// Grant the files a privilege: network.host, security.insecure, device, ssh, or fs=PATH,
    /// fs.read=PATH and fs.write=PATH for paths outside of the current directory
    #[arg(long, value_name = "PRIVILEGE")]
    allow: Vec<String>,
    /// Write the names and digests of each target's image to this file, as JSON
    #[arg(long, value_name = "FILE")]
    metadata_file: Option<PathBuf>,
    #[command(flatten)]
    call: call::Flags,
    #[command(flatten)]
    session: session::Flags,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let result = bake(global, args);
    if args.session.progress != Mode::Rawjson {
        return result;
    }
    let code = result.unwrap_or_else(|error| error.report());
    progress::wait_for_reader();
    Ok(code)
}

fn bake(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    session::require_local()?;
    let definition = bake::load(&args.file, load_project)?;
    if let Some(kind) = &args.list {
        print!("{}", aligned(&if kind == "targets" { definition.list_targets() } else { definition.list_variables() }));
        return Ok(ExitCode::SUCCESS);
    }
    let overrides = args.overrides()?;
    let wanted = definition.select(&args.targets)?;
    let targets = definition.resolve(&wanted, &overrides)?;
    if args.print {
        let file = json!({"group": {"default": {"targets": wanted}}, "target": targets});
        // The output is a bake file again, so its strings are templates.
        println!("{}", format!("{file:#}").replace("${", "$${").replace("%{", "%%{"));
        return Ok(ExitCode::SUCCESS);
    }
    let grants = args.grants(&overrides)?;
    let mut jobs = Vec::new();
    let mut calls = Vec::new();
    for (name, attributes) in targets {
        let is_wanted = wanted.contains(&name);
        let prepared = bake::prepare(&name, attributes, is_wanted, &grants)
            .map_err(Error::from)
            .and_then(|(job, call)| Ok((job, Call::parse(&call)?.filter(|_| is_wanted))));
        match prepared.map_err(|error| error.context(format!("failed to use the target {name}")))? {
            (job, Some(call)) => calls.push((job, call)),
            (job, None) => jobs.push(job),
        }
    }
    if calls.len() == wanted.len() {
        // The remaining targets are only contexts, and nothing is built that could use them.
        jobs.clear();
    }
    if jobs.iter().flat_map(|job| &job.request.outputs).filter(|output| output.is_stdout()).count() > 1 {
        return Err(Error::new("only one output can go to stdout").hint("add dest=FILE to the others"));
    }
    args.execute(global, &jobs, &calls)
}

impl Args {
    /// Returns the values of `--set`, and the flags that are short forms of it.
    fn overrides(&self) -> Result<Vec<Override>, Error> {
        let CommonFlags { no_cache, pull, load, push, .. } = self.common;
        let switches = [("no-cache", no_cache), ("pull", pull), ("load", load), ("push", push)];
        let switches = switches.iter().filter(|(_, is_on)| *is_on).map(|(key, _)| format!("*.{key}=true"));
        let attestations = self.common.attestations().map(|text| format!("*.attest+={text}"));
        let call = self.call.text().map(|text| format!("*.call={text}"));
        let texts = self.set.iter().cloned().chain(switches).chain(attestations).chain(call);
        texts.map(|text| Override::parse(&text).map_err(|error| Error::from(error).code(2))).collect()
    }

    fn grants(&self, overrides: &[Override]) -> Result<Grants, Error> {
        // A definition on stdin comes from a program that the user started, such as docker compose.
        let mut grants =
            Grants::new(&self.allow, self.file == [Path::new("-")]).map_err(|error| Error::from(error).code(2))?;
        overrides.iter().try_for_each(|one| grants.cover(one))?;
        Ok(grants)
    }

    fn execute(&self, global: &Global, jobs: &[Job], calls: &[(Job, Call)]) -> Result<ExitCode, Error> {
        let mode = if jobs.is_empty() { call::progress(self.session.progress) } else { self.session.progress };
        let session = self.session.start(global, mode)?;
        let mut metadata = Map::new();
        let mut code = ExitCode::SUCCESS;
        for (job, call) in calls {
            if calls.len() > 1 && !call.is_json() {
                println!("\n{}\n", job.name);
            }
            if call.run(&session, job)? != ExitCode::SUCCESS {
                code = ExitCode::FAILURE;
            }
            metadata.insert(job.name.clone(), json!({}));
        }
        if !jobs.is_empty() {
            let results = jobs.iter().zip(session.build(jobs)?);
            metadata.extend(results.map(|(job, built)| (job.name.clone(), bake::metadata(job, built))));
        }
        if let Some(path) = &self.metadata_file {
            session::write_text(path, &serde_json::to_string_pretty(&metadata)?)?;
        }
        Ok(code)
    }
}

/// Loads compose files, whose texts have been read already, with all profiles.
fn load_project(files: &[(PathBuf, String)]) -> Result<Project, Error> {
    let file = files.iter().map(|(path, _)| path.clone()).collect();
    let mut options = ProjectFlags { file, profile: vec!["*".to_owned()], ..ProjectFlags::default() }.options(&[])?;
    (options.any_name, options.skip_env_files, options.skip_consistency) = (true, true, true);
    let read = reader();
    let mut report = Report::default();
    // Standard input cannot be read a second time.
    let read =
        |path: &Path| files.iter().find(|file| file.0 == path).map_or_else(|| read(path), |file| Ok(file.1.clone()));
    let project = compose::load(&options, &read, &mut report);
    finish(&report, project)
}
