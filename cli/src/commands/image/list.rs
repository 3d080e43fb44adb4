//! `shoal images`, `shoal image ls`.

use crate::commands::Global;
use crate::error::Error;
use crate::output::{Column, Format};
use engine::host::images::{ImageFilter, created, size};
use image::{ImageRecord, Store};
use serde_json::{Value, json};
use text::quantity::show_size;
use text::time::Nanos;

/// List images
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Accepted for docker compatibility; has no effect, because shoal has no intermediate images
    #[arg(short, long)]
    all: bool,
    /// Print only IDs
    #[arg(short, long)]
    quiet: bool,
    /// Do not truncate IDs
    #[arg(long)]
    no_trunc: bool,
    /// Show digests
    #[arg(long)]
    digests: bool,
    /// Filter images: dangling=true|false, reference=GLOB, label=KEY[=VALUE], before=IMAGE,
    /// since=IMAGE or until=TIME
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    /// Output format: table, json or a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// List only images with this repository name and optional tag
    #[arg(value_name = "REPOSITORY[:TAG]")]
    reference: Option<String>,
}

const COLUMNS: [Column; 5] =
    [("Repository", "REPOSITORY"), ("Tag", "TAG"), ("ID", "IMAGE ID"), ("CreatedSince", "CREATED"), ("Size", "SIZE")];
const DIGEST: Column = ("Digest", "DIGEST");
const KNOWN: [Column; 3] = [DIGEST, ("CreatedAt", "CREATED AT"), ("SharedSize", "SHARED SIZE")];

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let images = super::open(global)?;
    let mut filter = args.filter.clone();
    filter.extend(args.reference.as_ref().map(|reference| format!("reference={reference}")));
    let filters = ImageFilter::parse(&images.store, &filter).map_err(super::explain)?;
    let format = Format::parse(args.format.as_deref())?;
    let found = images.list(&filters)?;
    if args.quiet {
        let mut seen = std::collections::HashSet::new();
        for (image, _) in found.iter().filter(|(image, _)| seen.insert(image.id)) {
            println!("{}", if args.no_trunc { image.id.to_string() } else { image.id.short() });
        }
        return Ok(());
    }
    let mut rows = Vec::new();
    for (image, config) in &found {
        rows.extend(self::rows(&images.store, image, created(config), &filters, args)?);
    }
    let mut columns = COLUMNS.to_vec();
    if args.digests {
        columns.insert(2, DIGEST);
    }
    print!("{}", format.render(&rows, &columns, &KNOWN)?);
    Ok(())
}

/// Returns one table row per name of the image, or a single `<none>` row if it is untagged.
fn rows(
    store: &Store,
    image: &ImageRecord,
    created: Nanos,
    filters: &ImageFilter,
    args: &Args,
) -> Result<Vec<Value>, Error> {
    let since = since(created);
    let at = store.config(image)?.created.unwrap_or_default();
    let row = |repository: String, tag: String, digest: String| {
        json!({
            "Repository": repository,
            "Tag": tag,
            "Digest": digest,
            "ID": if args.no_trunc { image.id.to_string() } else { image.id.short() },
            "CreatedSince": since,
            "CreatedAt": at,
            "Size": show_size(size(store, image)),
            "SharedSize": "N/A",
            "UniqueSize": "N/A",
            "VirtualSize": show_size(size(store, image)),
            "Containers": "N/A",
        })
    };
    let target = image.target.digest.to_string();
    // A push that compressed the layers has given the image another digest in that repository.
    let digest_in = |name: &oci::Reference| {
        let pinned = image.digests.iter().filter(|pinned| pinned.name() == name.name());
        let pushed = pinned.filter_map(oci::Reference::digest).find(|digest| **digest != image.target.digest);
        pushed.map_or_else(|| target.clone(), ToString::to_string)
    };
    let mut rows: Vec<Value> = image
        .names
        .iter()
        .filter(|name| filters.matches_name(name))
        .map(|name| row(name.familiar_name(), name.tag().unwrap_or("<none>").to_owned(), digest_in(name)))
        .collect();
    if image.names.is_empty() {
        let repository = image.digests.first().map_or_else(|| "<none>".to_owned(), oci::Reference::familiar_name);
        let digest = if image.digests.is_empty() { "<none>".to_owned() } else { target };
        rows.push(row(repository, "<none>".to_owned(), digest));
    }
    Ok(rows)
}

/// Describes how long ago an image was created. Zero stands for an unknown time.
pub(crate) fn since(created: Nanos) -> String {
    if created == 0 { "N/A".to_owned() } else { crate::output::ago(created / 1_000_000) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_of_images() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        let put = |kind: &str, bytes: &[u8]| store.put(kind, bytes).unwrap();
        for (name, size) in [("docker.io/library/nginx:1.27", 2_500_000), ("ghcr.io/team/tool:v3", 700)] {
            let layer = put("application/vnd.oci.image.layer.v1.tar", &vec![0; size]);
            let config = json!({
                "architecture": oci::Platform::host().architecture, "os": "linux",
                "rootfs": {"type": "layers", "diff_ids": [layer.digest]},
            });
            let config = put("application/vnd.oci.image.config.v1+json", config.to_string().as_bytes());
            let kind = "application/vnd.oci.image.manifest.v1+json";
            let manifest = json!({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": [layer]});
            store.tag(&name.parse().unwrap(), &put(kind, manifest.to_string().as_bytes())).unwrap();
        }
        let args = Args {
            all: false,
            quiet: false,
            no_trunc: false,
            digests: false,
            filter: Vec::new(),
            format: None,
            reference: None,
        };
        let images = store.images().unwrap();
        let rows = images.iter().flat_map(|image| rows(&store, image, 0, &ImageFilter::default(), &args).unwrap());
        let rows: Vec<Value> = rows.collect();
        // Use a fixed ID, because the real one depends on the host's architecture.
        let rows: Vec<Value> = rows
            .into_iter()
            .map(|mut row| {
                row["ID"] = "0123456789ab".into();
                row
            })
            .collect();
        insta::assert_snapshot!(Format::parse(None).unwrap().render(&rows, &COLUMNS, &[]).unwrap());
    }
}
