//! `shoal pull`.

use super::registry_args::{ProgressArgs, RegistryArgs, block_on, policy};
use crate::commands::Global;
use crate::error::Error;
use crate::progress::Reporter;
use image::pull::PullOptions;
use oci::{Platform, Reference};
use std::path::PathBuf;

/// Download an image from a registry
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Image to download: NAME[:TAG][@DIGEST]
    #[arg(value_name = "IMAGE")]
    image: String,
    /// Platform to download from a multi-platform image [default: the host's platform]
    #[arg(long, value_name = "OS/ARCH[/VARIANT]", env = "DOCKER_DEFAULT_PLATFORM", hide_env_values = true)]
    platform: Option<Platform>,
    /// Download all platforms of a multi-platform image
    #[arg(long, conflicts_with = "platform")]
    all_platforms: bool,
    /// Download every tag of the repository
    #[arg(short, long)]
    all_tags: bool,
    /// Signature policy file [default: the user's policy.json, then /etc/containers/policy.json]
    #[arg(long, value_name = "FILE")]
    signature_policy: Option<PathBuf>,
    #[command(flatten)]
    registry: RegistryArgs,
    #[command(flatten)]
    progress: ProgressArgs,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let images = super::open(global)?;
    let options = PullOptions {
        platform: args.platform.clone(),
        all_platforms: args.all_platforms,
        ..PullOptions::new(args.registry.settings()?, policy(args.signature_policy.as_ref())?)
    };
    let names = options.config.qualify(&args.image)?;
    let reporter = Reporter::new(args.progress.progress, args.progress.quiet, "Pull complete");
    block_on(async {
        if args.all_tags {
            let reference = &names[0];
            for tag in options.repository(reference)?.tags().await? {
                let reference = reference.with_tag(&tag)?;
                one(&images.store, &reference, &options, &reporter, args.progress.quiet).await?;
                images.transferred("pull", &reference);
            }
            return Ok(());
        }
        let mut failure = None;
        for reference in &names {
            match one(&images.store, reference, &options, &reporter, args.progress.quiet).await {
                Ok(()) => {
                    images.transferred("pull", reference);
                    return Ok(());
                }
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or_else(|| Error::new(format!("{} names no image", args.image))))
    })?
}

async fn one(
    store: &image::Store,
    reference: &Reference,
    options: &PullOptions,
    reporter: &Reporter,
    quiet: bool,
) -> Result<(), Error> {
    use image::progress::{Event, Progress as _};
    let before = store.image(reference).ok().flatten().map(|image| image.target.digest);
    let tag = reference.identifier();
    reporter.event(Event::Message(&format!("{tag}: Pulling from {}", reference.repository())));
    let image = image::pull::pull_ready(store, reference, options, reporter)
        .await
        .map_err(|error| Error::of(&error).maybe_hint(error.hint()))?;
    if let (Some(wanted), Ok(Some(is))) = (&options.platform, store.platform(&image))
        && wanted.rank(&is).is_none()
    {
        eprintln!(
            "shoal: {} is an image for {is}, not for {wanted}: no other platform is available",
            reference.familiar()
        );
    }
    if !quiet {
        println!("Digest: {}", image.target.digest);
        let newer = before != Some(image.target.digest);
        let status = if newer { "Downloaded newer image" } else { "Image is up to date" };
        println!("Status: {status} for {}", reference.familiar());
    }
    println!("{reference}");
    Ok(())
}
