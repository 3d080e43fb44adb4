//! `shoal builder bake`: builds the targets of bake files and compose files.

mod definition;
mod files;
mod grants;
mod section;
mod target;

pub(crate) use section::job as section_job;

use super::call::{self, Call};
use super::flags::CommonFlags;
use super::progress::{self, Mode};
use super::session::{self, Job};
use super::{environment, explain::explain};
use crate::commands::Global;
use crate::error::Error;
use crate::output::table::aligned;
use builder::host::Built;
use builder::request::Output;
use definition::Override;
use grants::Grants;
use serde_json::{Map, Value, json};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use target::Target;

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
    environment::require_local()?;
    let definition = files::load(&args.file)?;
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
    let (mut jobs, mut calls) = (Vec::new(), Vec::new());
    for (name, attributes) in targets {
        let prepared = prepare(&name, attributes, wanted.contains(&name), &grants);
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
        texts.map(|text| Override::parse(&text)).collect()
    }

    fn grants(&self, overrides: &[Override]) -> Result<Grants, Error> {
        // A definition on stdin comes from a program that the user started, such as docker compose.
        let mut grants = Grants::new(&self.allow, self.file == [Path::new("-")])?;
        // The user typed these values, so they need no further permission.
        for one in overrides {
            grants.cover(&Target::parse(one.attributes())?.job("").map_err(|error| explain(&error, ""))?.request);
        }
        Ok(grants)
    }

    fn execute(&self, global: &Global, jobs: &[Job], calls: &[(Job, Call)]) -> Result<ExitCode, Error> {
        let mode = if jobs.is_empty() { call::progress(self.session.progress) } else { self.session.progress };
        let session = self.session.start(global, mode)?;
        let (mut metadata, mut code) = (Map::new(), ExitCode::SUCCESS);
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
            metadata.extend(results.map(|(job, built)| (job.name.clone(), describe(job, built))));
        }
        if let Some(path) = &self.metadata_file {
            environment::write_text(path, &serde_json::to_string_pretty(&metadata)?)?;
        }
        Ok(code)
    }
}

/// Returns a target's entry in the metadata file.
fn describe(job: &Job, mut built: Built) -> Value {
    // Docker compose compares this digest with the image's ID, and recreates containers if they
    // differ. Docker reports the ID too for an image that exists only in its store.
    let is_only_stored = job.request.outputs.iter().all(|output| *output == Output::Image { push: false });
    if let Some(id) = built.image_id.filter(|_| is_only_stored) {
        built.metadata.insert("containerimage.digest".to_owned(), json!(id));
        built.metadata.remove("containerimage.descriptor");
    }
    built.metadata.into()
}

/// Returns the build of a target, and the call that replaces the build, if there is one.
fn prepare(name: &str, attributes: Value, is_wanted: bool, grants: &Grants) -> Result<(Job, Option<Call>), Error> {
    let target = Target::parse(attributes)?;
    let mut job = target.job(name).map_err(|error| explain(&error, ""))?;
    if !is_wanted {
        job.request.outputs = vec![Output::CacheOnly];
    }
    grants.apply(&mut job.request)?;
    environment::complete(&mut job.request)?;
    Ok((job, Call::parse(&target.call)?.filter(|_| is_wanted)))
}
