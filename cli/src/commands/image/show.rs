//! `shoal image inspect`, `shoal history`.

use super::list::since;
use crate::commands::Global;
use crate::error::Error;
use crate::output::{Column, Format};
use engine::host::images;
use image::{ImageRecord, Store};
use serde_json::{Value, json};
use std::process::ExitCode;
use text::quantity::show_size;
use text::words::shorten;

/// Show details of images
#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "TEMPLATE")]
    format: Option<String>,
    /// Image names or IDs
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

pub(crate) fn inspect(global: &Global, args: &InspectArgs) -> Result<ExitCode, Error> {
    let store = super::open_store(global)?;
    crate::output::inspect(&args.images, args.format.as_deref(), &|name| document(&store, &store.find(name)?))
}

/// Returns docker's inspect JSON for an image, with additional fields that describe its blobs.
pub(crate) fn document(store: &Store, image: &ImageRecord) -> Result<Value, Error> {
    let config = store.config(image)?;
    let mut document = docker::document::image::inspect(store, image, &config);
    document["PackedSize"] = json!(image.packed_size());
    document["Manifest"] = json!(image.manifest);
    document["Layers"] = json!(image.layers);
    document["History"] = json!(config.history);
    Ok(document)
}

/// Show the build history of an image
#[derive(Debug, clap::Args)]
pub(crate) struct HistoryArgs {
    /// Print only image IDs
    #[arg(short, long)]
    quiet: bool,
    /// Do not truncate commands and IDs
    #[arg(long)]
    no_trunc: bool,
    /// Print dates and sizes in human-readable form
    #[arg(short = 'H', long, default_value = "true", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    human: bool,
    /// Output format: table, json or a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Image name or ID
    #[arg(value_name = "IMAGE")]
    image: String,
}

const HISTORY: [Column; 5] = [
    ("ID", "IMAGE"),
    ("CreatedSince", "CREATED"),
    ("CreatedBy", "CREATED BY"),
    ("Size", "SIZE"),
    ("Comment", "COMMENT"),
];

pub(crate) fn history(global: &Global, args: &HistoryArgs) -> Result<(), Error> {
    let store = super::open_store(global)?;
    let image = store.find(&args.image)?;
    let format = Format::parse(args.format.as_deref())?;
    let mut rows = Vec::new();
    for (step, size) in images::history(&store, &image)? {
        let made = images::parse_created(step.created.as_deref());
        // The texts come from the image, and must not control the terminal.
        let [by, at, comment] = [&step.created_by, &step.created, &step.comment]
            .map(|text| text::words::printable(text.as_deref().unwrap_or_default()));
        rows.push(json!({
            "ID": "<missing>",
            "CreatedSince": if args.human { since(made) } else { at.clone() },
            "CreatedAt": at,
            "CreatedBy": if args.no_trunc { by } else { shorten(&by, 45) },
            "Size": if args.human { show_size(size) } else { size.to_string() },
            "Comment": comment,
        }));
    }
    let id = if args.no_trunc { image.id.to_string() } else { image.id.short() };
    if let Some(first) = rows.first_mut() {
        first["ID"] = id.into();
    }
    if args.quiet {
        for row in &rows {
            println!("{}", row["ID"].as_str().unwrap_or_default());
        }
        return Ok(());
    }
    let known = [("CreatedAt", "CREATED AT")];
    print!("{}", format.render(&rows, &HISTORY, &known)?);
    Ok(())
}
