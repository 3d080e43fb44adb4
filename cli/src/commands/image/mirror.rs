//! `shoal image mirror`: keeps two image repositories in sync, either once or as a continuous job
//! that the cluster's nodes run.

pub(in crate::commands) mod continuous;

use super::copy::Registries;
use super::registry_args::{ProgressArgs, block_on, policy};
use crate::commands::Global;
use crate::error::Error;
use crate::progress::Reporter;
use image::copy::{CopyOptions, Place};
use image::mirror::{MirrorOptions, Outcome, mirror};
use image::pull::PullOptions;
use oci::{Platform, Reference};
use text::quantity::parse_bytes;

/// Synchronize a repository to another location once, or continuously with `mirror add`
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Source repository, oci:DIRECTORY, or dir:DIRECTORY (one subdirectory per tag)
    #[arg(value_name = "SOURCE")]
    source: String,
    /// Destination repository, oci:DIRECTORY, or dir:DIRECTORY (one subdirectory per tag)
    #[arg(value_name = "DESTINATION")]
    destination: String,
    /// Copy only this platform of multi-platform images [default: all platforms]
    #[arg(long)]
    only_platform: Option<Platform>,
    /// Also copy signatures, SBOMs and other artifacts that refer to the images
    #[arg(short, long)]
    all: bool,
    /// Copy only tags that match this glob (can be repeated)
    #[arg(long, value_name = "GLOB", value_parser = glob)]
    include: Vec<String>,
    /// Skip tags that match this glob (can be repeated)
    #[arg(long, value_name = "GLOB", value_parser = glob)]
    exclude: Vec<String>,
    /// Bandwidth limit per direction in bytes per second, such as 10M
    #[arg(long, value_name = "BYTES", value_parser = bandwidth)]
    bandwidth: Option<u64>,
    /// Show what would be copied without copying it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    registries: Registries,
    #[command(flatten)]
    progress: ProgressArgs,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let from = side(&args.source)?;
    let to = side(&args.destination)?;
    let store = super::open_store(global)?;
    let (mut source, mut destination) = args.registries.settings(&from, &to)?;
    source.limits.bandwidth = args.bandwidth;
    destination.limits.bandwidth = args.bandwidth;
    let options = MirrorOptions {
        copy: CopyOptions {
            from: PullOptions {
                platform: args.only_platform.clone(),
                all_platforms: args.only_platform.is_none(),
                ..PullOptions::new(source, policy(None)?)
            },
            to: destination,
            all: args.only_platform.is_none(),
            referrers: args.all,
        },
        include: args.include.clone(),
        exclude: args.exclude.clone(),
        dry_run: args.dry_run,
    };
    let reporter = Reporter::new(args.progress.progress, args.progress.quiet, "Copied");
    let outcomes = block_on(mirror(&store, &from, &to, &options, &reporter))?
        .map_err(|error| Error::of(&error).maybe_hint(error.hint()))?;
    let mut failed = 0;
    let mut bytes = 0;
    for (tag, outcome) in &outcomes {
        match outcome {
            Outcome::Equal(digest) => println!("{tag} {digest} equal"),
            Outcome::Copied(digest, copied) => {
                bytes += copied.bytes;
                println!("{tag} {digest} {} {}", if args.dry_run { "missing" } else { "copied" }, copied.bytes);
            }
            Outcome::Failed(reason) => {
                failed += 1;
                println!("{tag} - failed {reason}");
            }
        }
    }
    let tags = if outcomes.len() == 1 { "tag" } else { "tags" };
    eprintln!("{} {tags}, {bytes} bytes{}", outcomes.len(), if args.dry_run { " to copy" } else { "" });
    if failed > 0 {
        let all = failed == outcomes.len();
        return Err(Error::new(format!("{failed} of {} {tags} failed", outcomes.len())).code(if all { 1 } else { 3 }));
    }
    Ok(())
}

/// Parses a source or destination that must be a repository in a registry.
fn repository(text: &str) -> Result<Reference, Error> {
    match side(text)? {
        Place::Registry(reference) => Ok(reference),
        _ => Err(Error::new(format!("{text} is local to this host, but a continuous mirror can run on any node"))
            .hint("name a repository, as HOST/NAME")
            .code(2)),
    }
}

/// Parses a source or destination: HOST/NAME, docker://HOST/NAME, or a local directory.
fn side(text: &str) -> Result<Place, Error> {
    let local = ["oci:", "dir:"].iter().any(|kind| text.starts_with(kind));
    let place = if local || text.contains("://") { text.to_owned() } else { format!("docker://{text}") };
    let refused = |hint: String| Err(Error::new(format!("{text} is not a repository")).hint(hint).code(2));
    match place.parse::<Place>() {
        // Accept only a repository name without a tag. Look for the tag in the original text,
        // because the parser fills in `latest` when none was given.
        Ok(Place::Registry(reference)) if reference.digest().is_none() && !is_tagged(text) => {
            Ok(Place::Registry(reference))
        }
        Ok(Place::Registry(reference)) => {
            let tag = reference.tag().unwrap_or("1");
            refused(format!("to mirror a single tag, omit it from the name and pass --include {tag}"))
        }
        Ok(place @ (Place::Layout(_, None) | Place::Dir(_))) => Ok(place),
        _ => refused(
            "name it as HOST/NAME, oci:DIRECTORY or dir:DIRECTORY; `shoal image copy` also takes files, as in oci-archive:FILE"
                .to_owned(),
        ),
    }
}

/// Returns `true` if the repository name includes a tag or digest.
fn is_tagged(text: &str) -> bool {
    text.rsplit('/').next().is_some_and(|last| last.contains([':', '@']))
}

/// Checks the syntax of a pattern for tags.
fn glob(text: &str) -> Result<String, text::wildcard::Malformed> {
    text::wildcard::Pattern::simple(text).map(|_| text.to_owned())
}

/// Parses a nonzero bandwidth in bytes per second.
fn bandwidth(text: &str) -> Result<u64, String> {
    match parse_bytes(text) {
        Ok(0) => Err("bandwidth must be greater than zero".to_owned()),
        Ok(bytes) => Ok(bytes),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::bandwidth;

    #[test]
    fn bandwidth_accepts_size_suffixes() {
        assert_eq!(bandwidth("10MB"), Ok(10 << 20));
        assert_eq!(bandwidth("512K"), Ok(512 << 10));
        assert!(bandwidth("0").is_err() && bandwidth("fast").is_err());
    }
}
