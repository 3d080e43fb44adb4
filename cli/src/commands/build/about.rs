//! `shoal builder ls`, `inspect` and `version`, in the forms that scripts for buildx read.

use super::session::{BUILDER_NAMES, BuilderFlag, builder_name};
use crate::commands::Global;
use crate::error::Error;
use crate::output::{Column, Format};
use oci::Platform;
use serde_json::json;

/// The release of buildx whose flags shoal has. Clients such as docker compose require a minimum.
pub(super) const BUILDX_RELEASE: &str = "v0.25.0";
/// Clients take a builder with this driver for one that shares its images with the engine.
const DRIVER: &str = "docker";

const COLUMNS: [Column; 4] = [("Name", "NAME"), ("Driver", "DRIVER"), ("Status", "STATUS"), ("Platforms", "PLATFORMS")];

/// The names of qemu's entries in `binfmt_misc`, and their platforms.
const EMULATORS: [(&str, &str); 7] = [
    ("x86_64", "amd64"),
    ("aarch64", "arm64"),
    ("arm", "arm/v7"),
    ("riscv64", "riscv64"),
    ("ppc64le", "ppc64le"),
    ("s390x", "s390x"),
    ("loongarch64", "loong64"),
];

/// List the builders; shoal has one
#[derive(Debug, clap::Args)]
pub(crate) struct LsArgs {
    /// Output format: table, json or a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// The output is never truncated.
    #[arg(long = "no-trunc", hide = true)]
    _no_trunc: bool,
}

/// Show the builder and the platforms for which it can run steps
#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    #[arg(value_name = "NAME", hide = true, value_parser = builder_name)]
    _name: Option<String>,
    /// The builder is always ready.
    #[arg(long = "bootstrap", hide = true)]
    _bootstrap: bool,
    #[command(flatten)]
    _builder: BuilderFlag,
}

/// Show the release of buildx that shoal is compatible with
#[derive(Debug, clap::Args)]
pub(crate) struct VersionArgs {}

/// Commands of buildx that shoal does not have
#[derive(Debug, clap::Args)]
pub(crate) struct UnsupportedArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    _rest: Vec<String>,
}

pub(crate) fn ls(_global: &Global, args: &LsArgs) -> Result<(), Error> {
    let row = json!({"Name": BUILDER_NAMES[0], "Driver": DRIVER, "Status": "running", "Platforms": platforms()});
    print!("{}", Format::parse(args.format.as_deref())?.render(&[row], &COLUMNS, &[])?);
    Ok(())
}

pub(crate) fn inspect(_global: &Global, _args: &InspectArgs) -> Result<(), Error> {
    let name = BUILDER_NAMES[0];
    println!("Name:   {name}\nDriver: {DRIVER}\n\nNodes:");
    println!("Name:      {name}\nEndpoint:  {name}\nStatus:    running\nPlatforms: {}", platforms());
    Ok(())
}

pub(crate) fn version(_global: &Global, _args: &VersionArgs) -> Result<(), Error> {
    // Clients take the first number for the release of buildx.
    println!("shoal-buildx {BUILDX_RELEASE} shoal-{}", env!("CARGO_PKG_VERSION"));
    Ok(())
}

pub(crate) fn unsupported(_global: &Global, _args: &UnsupportedArgs) -> Result<(), Error> {
    Err(Error::new("shoal does not have this command of buildx")
        .hint("create, use, stop and rm are not needed: the one builder has all outputs, caches and platforms")
        .hint("instead of imagetools, use `shoal image copy`; instead of debug, `shoal build --shell-on-failure`")
        .code(2))
}

/// Returns the platforms of this processor and of the registered emulators.
fn platforms() -> String {
    let own = std::iter::successors(Some(Platform::base()), Platform::narrower).map(|platform| platform.to_string());
    let mut all = Vec::new();
    let is_enabled = |name: &str| {
        let entry = std::fs::read_to_string(format!("/proc/sys/fs/binfmt_misc/qemu-{name}"));
        entry.is_ok_and(|text| text.starts_with("enabled"))
    };
    let emulated = EMULATORS.iter().filter(|(name, _)| is_enabled(name)).map(|(_, name)| format!("linux/{name}"));
    for platform in own.chain(emulated) {
        if !all.contains(&platform) {
            all.push(platform);
        }
    }
    all.join(", ")
}
