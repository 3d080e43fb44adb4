//! The flags of `shoal image serve` for the pull-through cache.

use crate::error::Error;
use image::remote::{Settings, environment};
use registry::cache::{BYTES_DEFAULT, Cache, Options};
use std::path::Path;
use text::quantity::parse_bytes;

#[derive(Debug, clap::Args)]
pub(super) struct CacheArgs {
    /// Also serve the images of this registry, such as docker.io, and keep a copy (can be repeated)
    #[arg(long, value_name = "REGISTRY")]
    cache: Vec<String>,
    /// Size of the cache [default: 20G]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, requires = "cache")]
    cache_size: Option<u64>,
    /// Fetch with this host's registry logins for clients that have an account here
    #[arg(long, requires = "cache")]
    cache_logins: bool,
}

impl CacheArgs {
    /// Opens the cache in `folder`, if there is an origin.
    pub(super) fn open(&self, folder: &Path) -> Result<Option<Cache>, Error> {
        if self.cache.is_empty() {
            return Ok(None);
        }
        let bytes_max = self.cache_size.unwrap_or(BYTES_DEFAULT);
        let options = Options { origins: self.cache.clone(), bytes_max, uses_logins: self.cache_logins };
        let cache = Cache::open(folder, &options, Settings::of_host(environment)?);
        cache
            .map(Some)
            .map_err(|error| Error::new(format!("failed to open the cache at {}: {error}", folder.display())))
    }
}
