//! Keeps this member's pull-through cache in line with the registry's settings. Each member has a
//! cache of its own.

use super::MeshRegistry;
use crate::images::hosted::Settings;
use ::registry::Registry;
use ::registry::cache::{Cache, Options};
use std::io;
use std::time::Duration;

/// Delay before another attempt. The former cache stays locked until its last download ends.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// Replaces the cache of `served` whenever its settings change.
pub(crate) async fn follow(registry: &MeshRegistry, served: &Registry) {
    let mut changes = registry.settings.subscribe();
    let of = |settings: &Option<Settings>| settings.as_ref().and_then(|settings| settings.cache.clone());
    loop {
        let wanted = of(&changes.borrow_and_update());
        served.set_cache(None);
        let folder = registry.folder.with_file_name("registry-cache");
        let own = wanted.clone();
        let open = move || -> io::Result<Option<Cache>> {
            let Some(own) = own else {
                return kernel::file::absent(std::fs::remove_dir_all(folder)).map(|_| None);
            };
            let settings = image::remote::Settings::of_host(image::remote::environment).map_err(io::Error::other)?;
            let options = Options { origins: own.origins, bytes_max: own.bytes, uses_logins: false };
            Cache::open(&folder, &options, settings).map(Some)
        };
        let opened = tokio::task::spawn_blocking(open).await.map_err(io::Error::other).and_then(|opened| opened);
        registry.report_error("open its pull-through cache", opened.as_ref().err());
        let Ok(cache) = opened else {
            tokio::time::sleep(RETRY_AFTER).await;
            continue;
        };
        served.set_cache(cache);
        if changes.wait_for(|settings| of(settings) != wanted).await.is_err() {
            return;
        }
    }
}
