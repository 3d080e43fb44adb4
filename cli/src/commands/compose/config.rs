//! `shoal compose config`: prints a project in canonical form, or lists its parts.

use super::console;
use crate::commands::image::open_store;
use crate::commands::image::registry_args::{self, block_on};
use crate::commands::{Global, compose_files};
use crate::error::Error;
use crate::output::file::{FOR_ALL, write_file};
use crate::output::table::aligned;
use clap::ValueEnum;
use compose::{Options, Project, Report, Service};
use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;

/// Check the compose files and print the merged project
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Output format
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Write the project to this file instead of stdout
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Only check the files, and print nothing
    #[arg(short, long)]
    quiet: bool,
    /// List the names of the services
    #[arg(long)]
    services: bool,
    /// List the names of the volumes
    #[arg(long)]
    volumes: bool,
    /// List the names of the networks
    #[arg(long)]
    networks: bool,
    /// List the names of the models
    #[arg(long)]
    models: bool,
    /// List the names of the profiles
    #[arg(long)]
    profiles: bool,
    /// List the images of the services
    #[arg(long)]
    images: bool,
    /// List the variables that the files use, with their default values
    #[arg(long)]
    variables: bool,
    /// Print the environment from which variables take their values
    #[arg(long)]
    environment: bool,
    /// Print the configuration hash of these services, separated by commas, or of `*` for all
    #[arg(long, value_name = "SERVICES")]
    hash: Option<String>,
    /// Ask the registries for the digest of each image, and add it to the image's name
    #[arg(long)]
    resolve_image_digests: bool,
    /// Print an override file that only pins each image to its digest
    #[arg(long)]
    lock_image_digests: bool,
    /// Print the files as they are written, without expanding variables or merging
    #[arg(long)]
    no_interpolate: bool,
    /// Do not add the default network and the dependencies that other keys imply
    #[arg(long)]
    no_normalize: bool,
    /// Do not check references between services, networks and volumes
    #[arg(long)]
    no_consistency: bool,
    /// Print `env_file` instead of moving its variables into `environment`
    #[arg(long)]
    no_env_resolution: bool,
    /// Print only these services and the services that they depend on
    #[arg(value_name = "SERVICE")]
    names: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Yaml,
    Json,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let options = Options {
        skip_env_files: args.no_env_resolution || list(args, &Project::default()).is_some(),
        skip_consistency: args.no_consistency,
        skip_normalization: args.no_normalize,
        ..global.compose.project.options(&args.names)?
    };
    let text = match &args.hash {
        Some(services) => hashes(global, services)?,
        None if args.no_interpolate || args.variables => as_written(args, &options)?,
        None => merged(global, args, &options)?,
    };
    match &args.output {
        _ if args.quiet => {}
        Some(path) => write_file(path, FOR_ALL, |file| Ok(file.write_all(text.as_bytes())?))?,
        None => print!("{text}"),
    }
    Ok(())
}

fn merged(global: &Global, args: &Args, options: &Options) -> Result<String, Error> {
    let mut project = compose_files::load_with(options, |project, _| project)?;
    project.select(&args.names, true)?;
    if !global.compose.project.all_resources {
        project.remove_unused_resources();
    }
    if args.resolve_image_digests || args.lock_image_digests {
        pin_images(global, &mut project)?;
    }
    if args.lock_image_digests {
        let image_only =
            |(name, service): (String, Service)| (name, Service { image: service.image, ..Service::default() });
        let services = project.services.into_iter().map(image_only).collect();
        project = Project { name: project.name, services, ..Project::default() };
    }
    Ok(match (list(args, &project), args.format) {
        (Some(lines), _) => lines.iter().flat_map(|line| [line, "\n"]).collect(),
        (None, Some(Format::Json)) => project.to_json()?,
        (None, Some(Format::Yaml) | None) => project.to_yaml()?,
    })
}

/// Returns a line with the name and the configuration hash of each service in the list `services`.
fn hashes(global: &Global, services: &str) -> Result<String, Error> {
    let mut names: Vec<String> = services.split(',').filter(|name| *name != "*").map(str::to_owned).collect();
    let source = console::source(global, &names)?;
    if names.is_empty() {
        names = source.project.services.keys().cloned().collect();
    }
    names.iter().map(|name| Ok(format!("{name} {}\n", project::config_hash(&source, name)?))).collect()
}

/// Returns the lines of the list that the flags ask for, if any.
fn list(args: &Args, project: &Project) -> Option<Vec<String>> {
    let all_services = project.services.values().chain(project.disabled.values());
    let profiles: BTreeSet<&String> = all_services.flat_map(|service| &service.profiles).collect();
    Some(match () {
        () if args.services => project.services.keys().cloned().collect(),
        () if args.volumes => project.volumes.keys().cloned().collect(),
        () if args.networks => project.networks.keys().cloned().collect(),
        () if args.models => project.models.keys().cloned().collect(),
        () if args.profiles => profiles.into_iter().cloned().collect(),
        () if args.images => project.services.iter().map(|(name, service)| project.image(name, service)).collect(),
        () if args.environment => project.environment.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        () => return None,
    })
}

/// Prints the files, or the variables in them, without expanding any variable.
fn as_written(args: &Args, options: &Options) -> Result<String, Error> {
    let mut report = Report::default();
    let documents = compose::documents(options, &compose_files::reader(), &mut report);
    let documents = compose_files::finish(&report, documents)?;
    if args.variables {
        return variables(args.format, documents);
    }
    if list(args, &Project::default()).is_some() || !args.names.is_empty() || args.resolve_image_digests {
        return Err(Error::new("--no-interpolate only prints whole files").hint("leave out --no-interpolate").code(2));
    }
    Ok(match (args.format, documents.as_slice()) {
        (Some(Format::Json), [document]) => serde_json::to_string_pretty(document)? + "\n",
        (Some(Format::Json), _) => serde_json::to_string_pretty(&documents)? + "\n",
        // Print the files as one multi-document YAML stream. Compose merges such documents just as
        // it merges separate files, so the output is equivalent to the input.
        (Some(Format::Yaml) | None, _) => documents.iter().map(yaml::write).collect::<Vec<_>>().join("---\n"),
    })
}

fn variables(format: Option<Format>, documents: Vec<yaml::Node>) -> Result<String, Error> {
    let variables = compose::variables(documents);
    let header = ["NAME", "REQUIRED", "DEFAULT VALUE", "ALTERNATE VALUE"].map(str::to_owned).to_vec();
    let row =
        |used: compose::Variable| vec![used.name, used.required.to_string(), used.default_value, used.presence_value];
    Ok(match format {
        Some(Format::Json) => serde_json::to_string_pretty(&variables)? + "\n",
        Some(Format::Yaml) => yaml::to_string(&variables)?,
        None => aligned(&[header].into_iter().chain(variables.into_values().map(row)).collect::<Vec<_>>()),
    })
}

/// Appends the digest that its registry reports to each image that has none.
fn pin_images(global: &Global, project: &mut Project) -> Result<(), Error> {
    let store = open_store(global)?;
    let options = registry_args::default_pull_options()?;
    for image in project.services.values_mut().map(|service| &mut service.image).filter(|image| !image.is_empty()) {
        let failed = |error: Error| error.context(format!("failed to resolve the digest of {image}"));
        let reference: oci::Reference = image.parse().map_err(Error::from).map_err(failed)?;
        if reference.digest().is_none() {
            let mut pinned = Err(Error::new("it names no image"));
            for candidate in options.config.qualify(image)? {
                let digest = block_on(image::pull::resolve(&store, &candidate, &options))?;
                pinned = digest.map(|digest| candidate.with_digest(digest)).map_err(Error::from);
                if pinned.is_ok() {
                    break;
                }
            }
            *image = pinned.map_err(failed)?.to_string();
        }
    }
    Ok(())
}
