//! Keeps this member's pull-through cache in line with the registry's settings. Each member has a
//! cache of its own.

use super::MeshRegistry;
use ::registry::cache::{Cache, Options};
use base::controller::{Controller, Next};
use cluster::hosted::CacheSettings;
use std::io;
use std::path::Path;
use std::time::Duration;

/// Delay before another attempt. The former cache stays locked until its last download ends.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// Replaces the cache of the request handler whenever its settings change.
pub(super) async fn run(mut controller: Controller, registry: MeshRegistry) {
    // The settings of the last pass, if it has succeeded.
    let mut applied: Option<Option<CacheSettings>> = None;
    controller.on(registry.settings.subscribe()).on(registry.served.subscribe());
    controller.batched(Duration::ZERO);
    loop {
        controller.next().await;
        let pass = async {
            let served = registry.served.borrow().upgrade();
            let wanted = registry.settings.borrow().as_ref().and_then(|settings| settings.cache.clone());
            let Some(served) = served.filter(|_| applied.as_ref() != Some(&wanted)) else { return Ok(Next::OnWake) };
            applied = None;
            served.set_cache(None);
            let folder = registry.folder.with_file_name("registry-cache");
            let own = wanted.clone();
            let opened = tokio::task::spawn_blocking(move || open(&folder, own)).await?;
            registry.report_error("open its pull-through cache", opened.as_ref().err());
            let Ok(cache) = opened else { return Ok(Next::After(RETRY_AFTER)) };
            served.set_cache(cache);
            applied = Some(wanted);
            Ok(Next::OnWake)
        };
        controller.done(pass.await);
    }
}

/// Opens the cache in `folder`, or removes it if none is wanted.
fn open(folder: &Path, wanted: Option<CacheSettings>) -> io::Result<Option<Cache>> {
    let Some(CacheSettings { origins, bytes }) = wanted else {
        return kernel::file::absent(std::fs::remove_dir_all(folder)).map(|_| None);
    };
    let settings = image::remote::Settings::of_host(image::remote::environment).map_err(io::Error::other)?;
    Cache::open(folder, &Options { origins, bytes_max: bytes, uses_logins: false }, settings).map(Some)
}
