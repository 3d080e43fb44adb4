//! `shoal images`, `shoal image ls`.

use crate::commands::Global;
use crate::error::Error;
use crate::output::{Column, Format};
use image::{ImageRecord, Store};
use oci::config::ImageConfig;
use oci::quantity::{show_ago, show_size};
use serde_json::{Value, json};
use std::process::ExitCode;
use std::time::Duration;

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

const COLUMNS: [Column; 5] = [
    Column { field: "Repository", heading: "REPOSITORY" },
    Column { field: "Tag", heading: "TAG" },
    Column { field: "ID", heading: "IMAGE ID" },
    Column { field: "CreatedSince", heading: "CREATED" },
    Column { field: "Size", heading: "SIZE" },
];
const DIGEST: Column = Column { field: "Digest", heading: "DIGEST" };
const KNOWN: [Column; 3] = [
    DIGEST,
    Column { field: "CreatedAt", heading: "CREATED AT" },
    Column { field: "SharedSize", heading: "SHARED SIZE" },
];

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let store = super::open_store(global)?;
    let mut filter = args.filter.clone();
    filter.extend(args.reference.as_ref().map(|reference| format!("reference={reference}")));
    let filters = Filters::parse(&store, &filter)?;
    let format = Format::parse(args.format.as_deref())?;
    let mut images = Vec::new();
    for image in store.images()? {
        if filters.keep(&store, &image)? {
            let created = created(&store.config(&image)?);
            images.push((created, image));
        }
    }
    // Sort newest first, as docker does.
    images.sort_by(|a, b| b.0.cmp(&a.0).then_with(|| a.1.id.cmp(&b.1.id)));
    if args.quiet {
        let mut seen = std::collections::HashSet::new();
        for (_, image) in images.iter().filter(|(_, image)| seen.insert(image.id)) {
            println!("{}", if args.no_trunc { image.id.to_string() } else { image.id.short() });
        }
        return Ok(ExitCode::SUCCESS);
    }
    let mut rows = Vec::new();
    for (created, image) in &images {
        rows.extend(self::rows(&store, image, *created, &filters, args)?);
    }
    let mut columns = COLUMNS.to_vec();
    if args.digests {
        columns.insert(2, DIGEST);
    }
    print!("{}", format.render(&rows, &columns, &KNOWN)?);
    Ok(ExitCode::SUCCESS)
}

/// Returns one table row per name of the image, or a single `<none>` row if it is untagged.
fn rows(
    store: &Store,
    image: &ImageRecord,
    created: i128,
    filters: &Filters,
    args: &Args,
) -> Result<Vec<Value>, Error> {
    let since = match created {
        0 => "N/A".to_owned(),
        created => show_ago(age(created)),
    };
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
    let mut rows: Vec<Value> = image
        .names
        .iter()
        .filter(|name| filters.matches_name(name))
        .map(|name| row(name.familiar_name(), name.tag().unwrap_or("<none>").to_owned(), target.clone()))
        .collect();
    if image.names.is_empty() {
        let repository = image.digests.first().map_or_else(|| "<none>".to_owned(), oci::Reference::familiar_name);
        let digest = if image.digests.is_empty() { "<none>".to_owned() } else { target };
        rows.push(row(repository, "<none>".to_owned(), digest));
    }
    Ok(rows)
}

/// Returns the image's uncompressed size in bytes if known, and its compressed size otherwise.
pub(crate) fn size(store: &Store, image: &ImageRecord) -> u64 {
    let plain: Option<Vec<u64>> = store.plain_sizes(image).ok().and_then(|sizes| sizes.into_iter().collect());
    plain.map_or_else(|| image.packed_size(), |sizes| sizes.iter().sum())
}

/// Returns the image's creation time in nanoseconds since the Unix epoch, or 0 if unknown.
pub(crate) fn created(config: &ImageConfig) -> i128 {
    config
        .created
        .as_deref()
        .and_then(|text| engine::time::parse(text, engine::host::clock::now()))
        .map_or(0, i128::from)
}

/// Returns the time elapsed since `created` (nanoseconds since the Unix epoch).
pub(crate) fn age(created: i128) -> Duration {
    Duration::from_nanos(u64::try_from(i128::from(engine::host::clock::now()) - created).unwrap_or(0))
}

/// Parsed `--filter` options.
#[derive(Debug, Default)]
pub(super) struct Filters {
    dangling: Option<bool>,
    references: Vec<String>,
    labels: Vec<(String, bool)>,
    before: Option<i128>,
    since: Option<i128>,
}

impl Filters {
    pub(super) fn parse(store: &Store, filters: &[String]) -> Result<Self, Error> {
        let mut parsed = Self::default();
        for filter in filters {
            let bad = || Error::new(format!("\"{filter}\" is not a filter: write KEY=VALUE")).code(2);
            let (key, value) = filter.split_once('=').ok_or_else(bad)?;
            match key {
                "dangling" => {
                    parsed.dangling = Some(match value {
                        "true" | "1" => true,
                        "false" | "0" => false,
                        _ => return Err(Error::new(format!("dangling must be true or false, not \"{value}\"")).code(2)),
                    });
                }
                "reference" => parsed.references.push(value.to_owned()),
                "label" => parsed.labels.push((value.to_owned(), true)),
                "label!" => parsed.labels.push((value.to_owned(), false)),
                "before" => parsed.before = Some(created(&store.config(&store.find(value)?)?)),
                "since" => parsed.since = Some(created(&store.config(&store.find(value)?)?)),
                "until" => {
                    let until = engine::time::parse(value, engine::host::clock::now())
                        .ok_or_else(|| Error::new(format!("until: \"{value}\" is not a valid time")).code(2))?;
                    parsed.before = Some(i128::from(until));
                }
                _ => {
                    return Err(Error::new(format!("filter \"{key}\" is not known for images"))
                        .hint("supported filters: dangling, reference, label, label!, before, since, until")
                        .code(2));
                }
            }
        }
        Ok(parsed)
    }

    pub(super) fn keep(&self, store: &Store, image: &ImageRecord) -> Result<bool, Error> {
        let unnamed = image.names.is_empty();
        if self.dangling.is_some_and(|dangling| dangling != unnamed) {
            return Ok(false);
        }
        if !self.references.is_empty() && !image.names.iter().any(|name| self.matches_name(name)) {
            return Ok(false);
        }
        if self.labels.is_empty() && self.before.is_none() && self.since.is_none() {
            return Ok(true);
        }
        let config = store.config(image)?;
        let labels = &config.config.labels;
        let has = |text: &str| match text.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|own| own == value),
            None => labels.contains_key(text),
        };
        let made = created(&config);
        Ok(self.labels.iter().all(|(text, wanted)| has(text) == *wanted)
            && self.before.is_none_or(|before| made < before)
            && self.since.is_none_or(|since| made > since))
    }

    fn matches_name(&self, name: &oci::Reference) -> bool {
        self.references.is_empty()
            || self.references.iter().any(|pattern| {
                let familiar = (name.familiar_name(), name.familiar());
                let full = (name.name(), name.to_string());
                [familiar, full].iter().any(|(bare, whole)| glob(pattern, bare) || glob(pattern, whole))
            })
    }
}

/// Returns `true` if `text` matches the glob `pattern`. `*` and `?` do not match `/`.
fn glob(pattern: &str, text: &str) -> bool {
    let (pattern, text): (Vec<char>, Vec<char>) = (pattern.chars().collect(), text.chars().collect());
    // Dynamic programming: `reachable[j]` is true if the pattern so far matches the first j
    // characters.
    let mut reachable = vec![false; text.len() + 1];
    reachable[0] = true;
    for part in pattern {
        let mut next = vec![false; text.len() + 1];
        for j in 0..=text.len() {
            next[j] = match part {
                '*' => reachable[j] || (j > 0 && next[j - 1] && text[j - 1] != '/'),
                '?' => j > 0 && reachable[j - 1] && text[j - 1] != '/',
                part => j > 0 && reachable[j - 1] && text[j - 1] == part,
            };
        }
        reachable = next;
    }
    reachable[text.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_names_by_component() {
        assert!(glob("alp*", "alpine"));
        assert!(glob("*:3.?", "alpine:3.2"));
        assert!(!glob("*", "user/app"));
        assert!(glob("user/*", "user/app"));
        assert!(!glob("alpine", "alpine:3"));
    }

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
        let rows = images.iter().flat_map(|image| rows(&store, image, 0, &Filters::default(), &args).unwrap());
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
