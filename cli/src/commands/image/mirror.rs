//! `shoal image mirror`: keeps repositories, projects or registries in sync, either once or as a
//! continuous job that the cluster's nodes run.

pub(in crate::commands) mod continuous;

use super::copy::Registries;
use super::registry_args::{ProgressArgs, block_on, policy};
use crate::commands::Global;
use crate::error::Error;
use crate::progress::Reporter;
use image::copy::{CopyOptions, Place};
use image::mirror::{LedgerFiles, MirrorOptions, Outcome, Outcomes, Rules, Side, mirror, mirror_registry};
use image::pull::PullOptions;
use oci::{Platform, Scope};
use text::quantity::parse_bytes;

/// Synchronize a repository, project or registry once, or continuously with `mirror create`
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Source: HOST/NAME, HOST[/PROJECT]/*, oci:DIRECTORY, or dir:DIRECTORY (a folder per tag)
    #[arg(value_name = "SOURCE")]
    source: String,
    /// Destination: HOST/NAME, HOST[/PROJECT]/*, oci:DIRECTORY, or dir:DIRECTORY
    #[arg(value_name = "DESTINATION")]
    destination: String,
    /// Copy only this platform; a tag without it fails [default: all platforms]
    #[arg(long, conflicts_with_all = ["delete", "two_way"])]
    only_platform: Option<Platform>,
    #[command(flatten)]
    selection: Selection,
    /// Show what would be copied and estimate its bytes, without copying it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    registries: Registries,
    #[command(flatten)]
    progress: ProgressArgs,
}

/// The flags that a single run and a continuous mirror share.
#[derive(Debug, clap::Args)]
struct Selection {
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
    /// Delete a tag that this mirror has copied once the other side has deleted it
    #[arg(long)]
    delete: bool,
    /// Also copy the destination's changes to the source; if both changed a tag, the source wins
    #[arg(long)]
    two_way: bool,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let Selection { all, include, exclude, bandwidth, delete, two_way } = &args.selection;
    let is_wide = [&args.source, &args.destination].iter().any(|text| text.ends_with("/*"));
    let scopes = (is_wide || *delete || *two_way).then(|| scopes(&args.source, &args.destination)).transpose()?;
    let (from, to) = match &scopes {
        Some((from, to)) => (Place::Registry(from.join("any")?), Place::Registry(to.join("any")?)),
        None => (side(&args.source)?, side(&args.destination)?),
    };
    let store = super::open_store(global)?;
    let (mut source, mut destination) = args.registries.settings(&from, &to)?;
    source.limits.bandwidth = *bandwidth;
    destination.limits.bandwidth = *bandwidth;
    let options = MirrorOptions {
        copy: CopyOptions {
            from: PullOptions {
                platform: args.only_platform.clone(),
                all_platforms: args.only_platform.is_none(),
                ..PullOptions::new(source, policy(None)?)
            },
            to: destination,
            all: args.only_platform.is_none(),
            referrers: *all,
        },
        include: include.clone(),
        exclude: exclude.clone(),
        dry_run: args.dry_run,
        is_continuous: false,
        rules: Rules { two_way: *two_way, delete: *delete },
    };
    let reporter = Reporter::new(args.progress.progress, args.progress.quiet, "Copied");
    let outcomes = match &scopes {
        Some((from, to)) => {
            let ledger = LedgerFiles::new(&store, &from.to_string(), &to.to_string());
            block_on(mirror_registry(&store, (from, to), &options, &ledger, &reporter))?
        }
        None => block_on(mirror(&store, &from, &to, &options, &reporter))?,
    };
    print(&outcomes.map_err(|error| Error::of(&error).maybe_hint(error.hint()))?, args.dry_run)
}

fn print(outcomes: &Outcomes, dry_run: bool) -> Result<(), Error> {
    let mut failed = 0;
    let mut bytes = 0;
    let mut saved = 0;
    let back = |side: &Side| if *side == Side::Source { " at the source" } else { "" };
    let verb = if dry_run { "missing" } else { "copied" };
    for (tag, outcome) in outcomes {
        if let Outcome::Copied(_, _, copied) | Outcome::Conflict { copied, .. } = outcome {
            bytes += copied.bytes;
            saved += copied.saved;
        }
        match outcome {
            Outcome::Equal(digest) => println!("{tag} {digest} equal"),
            Outcome::Copied(side, digest, copied) => {
                println!("{tag} {digest} {verb} {}{}", copied.bytes, back(side));
            }
            Outcome::Conflict { digest, replaced, copied } => {
                println!("{tag} {digest} {verb} {} in conflict with {replaced}", copied.bytes);
            }
            Outcome::Deleted(side, digest) => {
                println!("{tag} {digest} {}{}", if dry_run { "obsolete" } else { "deleted" }, back(side));
            }
            Outcome::Failed(reason) => {
                failed += 1;
                println!("{tag} - failed {reason}");
            }
        }
    }
    let tags = if outcomes.len() == 1 { "tag" } else { "tags" };
    let saved = if saved > 0 { format!(", {saved} bytes saved by deltas") } else { String::new() };
    eprintln!("{} {tags}, {bytes} bytes{}{saved}", outcomes.len(), if dry_run { " to copy" } else { "" });
    if failed > 0 {
        let all = failed == outcomes.len();
        return Err(Error::new(format!("{failed} of {} {tags} failed", outcomes.len())).code(if all { 1 } else { 3 }));
    }
    Ok(())
}

/// Parses a source and a destination that must be in registries.
fn scopes(source: &str, destination: &str) -> Result<(Scope, Scope), Error> {
    let from = scope(source)?;
    let to = scope(destination)?;
    service::mirror::check_sides(&from, &to).map_err(|error| Error::of(&error).code(2))?;
    Ok((from, to))
}

fn scope(text: &str) -> Result<Scope, Error> {
    if text.ends_with("/*") {
        let parsed = text.strip_prefix("docker://").unwrap_or(text).parse::<Scope>();
        return parsed.map_err(|error| Error::of(&error).code(2));
    }
    match side(text)? {
        Place::Registry(reference) => Ok(Scope::from(&reference)),
        _ => Err(Error::new(format!("{text} is local to this host, but this mirror needs a registry on both sides"))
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
