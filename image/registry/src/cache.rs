//! A pull-through cache for other registries, which serves images under their own names.
//!
//! It keeps its content apart from the repositories. Each answer is recorded for one origin, one
//! repository and one audience. A client without credentials therefore gets only what the origin
//! has shown to a request without credentials, even if it knows a digest.

mod download;
mod files;

pub use download::Blob;

use crate::party::{self, RESERVED_ONE_IN};
use download::Download;
use files::{Files, Key};
use image::remote::client::Repository;
use image::remote::transport::{Identity, Transport};
use image::remote::{self, Limits, Settings};
use kernel::sync::locked;
use oci::manifest::{ImageIndex, Manifest};
use oci::{Descriptor, Digest};
use serve::limiter::Limiter;
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::MutexGuard;
use tracing::warn;

/// The size of a cache whose operator has not chosen one.
pub const BYTES_DEFAULT: u64 = 20 << 30;
/// The origin of requests without the parameter `ns`.
const DEFAULT_ORIGIN: &str = "docker.io";
/// Time for which a tag or a listing is served without asking the origin.
const FRESH_FOR: Duration = Duration::from_secs(2);
/// Time after which a client gets the cached answer if the origin has not confirmed it.
const CHECK_WITHIN: Duration = Duration::from_secs(4);
/// After an outage, cached answers are served for this time without asking the origin.
const AWAY_FOR: Duration = Duration::from_secs(15);
/// Maximum number of downloads at a time. Further clients wait.
const DOWNLOADS_MAX: usize = 32;
/// A blob up to this size is verified before its answer begins, so that a failure has a status.
const SMALL_BYTES: u64 = 1 << 20;
/// Number of locks over which the entries are spread.
const LOCKS: usize = 1024;

/// The settings of a cache.
#[derive(Debug, Clone)]
pub struct Options {
    /// The registries whose images may be fetched, as `HOST[:PORT]`.
    pub origins: Vec<String>,
    pub bytes_max: u64,
    /// Uses the host's logins for the requests of clients that have signed in.
    pub uses_logins: bool,
}

/// The reason why the cache has no answer.
#[derive(Debug, thiserror::Error)]
pub enum CacheError {
    #[error(transparent)]
    Origin(#[from] remote::Error),
    #[error("the origin has no such blob")]
    NoBlob,
    #[error(transparent)]
    Storage(#[from] io::Error),
}

impl CacheError {
    /// Returns `true` if the origin says that the content does not exist or may not be read.
    pub fn is_refusal(&self) -> bool {
        match self {
            Self::Origin(remote::Error::Status { status, .. }) => matches!(status.as_u16(), 401 | 403 | 404),
            Self::Origin(remote::Error::Unauthorized { .. }) | Self::NoBlob => true,
            Self::Origin(_) | Self::Storage(_) => false,
        }
    }
}

/// A pull-through cache.
#[derive(Debug)]
pub struct Cache {
    files: Arc<Files>,
    /// The time of each origin's last outage.
    origins: BTreeMap<String, Mutex<Option<Instant>>>,
    anonymous: Arc<Transport>,
    with_logins: Option<Arc<Transport>>,
    /// Clients that want the same entry wait here for the first one's request to the origin.
    locks: Vec<tokio::sync::Mutex<()>>,
    hasher: RandomState,
    downloads: Arc<Mutex<HashMap<Key, Blob>>>,
    permits: Limiter,
}

impl Cache {
    /// Opens the cache in `folder`. `settings` are the host's settings for registries.
    pub fn open(folder: &Path, options: &Options, mut settings: Settings) -> io::Result<Self> {
        if let Some(origin) = options.origins.iter().find(|origin| !oci::reference::is_registry(origin)) {
            return Err(io::Error::other(format!("{origin} is not the name of a registry, such as docker.io")));
        }
        // The host may name this cache as its mirror.
        settings.config.is_direct = true;
        settings.limits = Limits { attempts: 2, ..settings.limits };
        Ok(Self {
            files: Files::open(folder, options.bytes_max)?,
            origins: options.origins.iter().map(|name| (remote::auth::registry_host(name), Mutex::default())).collect(),
            with_logins: options.uses_logins.then(|| settings.transport(None)),
            anonymous: Settings { identity: Identity::default(), ..settings }.transport(None),
            locks: (0..LOCKS).map(|_| tokio::sync::Mutex::new(())).collect(),
            hasher: RandomState::new(),
            downloads: Arc::default(),
            permits: Limiter::new(DOWNLOADS_MAX, DOWNLOADS_MAX / RESERVED_ONE_IN),
        })
    }

    /// Returns the repository `name` of the origin `ns`, or `None` if that origin is not allowed.
    pub fn repository(&self, ns: Option<&str>, name: &str, is_signed_in: bool) -> Option<Cached<'_>> {
        let (origin, away) = self.origins.get_key_value(&remote::auth::registry_host(ns.unwrap_or(DEFAULT_ORIGIN)))?;
        let library = if origin == DEFAULT_ORIGIN && !name.contains('/') { "library/" } else { "" };
        let (audience, transport) = match self.with_logins.as_ref().filter(|_| is_signed_in) {
            Some(transport) => ("signed-in", transport),
            None => ("anonymous", &self.anonymous),
        };
        let remote = Repository::open(Arc::clone(transport), origin, &format!("{library}{name}"), false).ok()?;
        Some(Cached { cache: self, remote, audience, away })
    }

    /// Returns `true` if signing in gives a client access to more images.
    pub fn uses_logins(&self) -> bool {
        self.with_logins.is_some()
    }

    async fn lock(&self, key: &Key) -> MutexGuard<'_, ()> {
        self.locks[usize::try_from(self.hasher.hash_one(key) % LOCKS as u64).unwrap_or_default()].lock().await
    }
}

/// A repository of an origin, as one audience sees it.
#[derive(Debug)]
pub struct Cached<'a> {
    cache: &'a Cache,
    remote: Repository,
    audience: &'static str,
    away: &'a Mutex<Option<Instant>>,
}

impl Cached<'_> {
    fn key(&self, kind: &str, name: &str) -> Key {
        Key::of(&[kind, self.audience, &self.remote.registry, &self.remote.name, name])
    }

    /// Returns an entry that never changes, after fetching it if it is missing.
    async fn fixed(
        &self,
        key: &Key,
        fetch: impl Future<Output = Result<Vec<u8>, CacheError>>,
    ) -> Result<Vec<u8>, CacheError> {
        if let Some(known) = self.cache.files.read(key)? {
            return Ok(known);
        }
        let _turn = self.cache.lock(key).await;
        if let Some(known) = self.cache.files.read(key)? {
            return Ok(known);
        }
        let bytes = fetch.await?;
        self.cache.files.put(key, &bytes)?;
        Ok(bytes)
    }

    /// Returns an entry that may change: the origin's answer or, while it is away, the last one.
    async fn current(
        &self,
        key: &Key,
        fetch: impl Future<Output = remote::Result<Vec<u8>>>,
    ) -> Result<Vec<u8>, CacheError> {
        let files = &self.cache.files;
        let _turn = self.cache.lock(key).await;
        let known = files.read(key)?;
        let is_away = locked(self.away).is_some_and(|since| since.elapsed() < AWAY_FOR);
        let answer = match &known {
            Some(known) if is_away || files.checked(key).is_some_and(|at| at.elapsed() < FRESH_FOR) => {
                return Ok(known.clone());
            }
            Some(_) => tokio::time::timeout(CHECK_WITHIN, fetch)
                .await
                .unwrap_or_else(|_| Err(remote::Error::Silent { host: self.remote.registry.clone() })),
            None => fetch.await,
        };
        match (answer.map_err(CacheError::from), known) {
            (Ok(bytes), known) => {
                if known.as_ref() != Some(&bytes) {
                    files.put(key, &bytes)?;
                }
                files.confirm(key);
                Ok(bytes)
            }
            (Err(error), Some(known)) if !error.is_refusal() => {
                warn!(origin = self.remote.registry, "serving from the cache alone: {error}");
                *locked(self.away) = Some(Instant::now());
                Ok(known)
            }
            (Err(error), _) => {
                files.remove(key);
                Err(error)
            }
        }
    }

    /// Returns the digest that `tag` has at the origin.
    pub async fn resolve(&self, tag: &str) -> Result<Digest, CacheError> {
        let fetch = async { Ok(self.remote.resolve(tag).await?.to_string().into_bytes()) };
        let text = self.current(&self.key("tag", tag), fetch).await?;
        Ok(String::from_utf8_lossy(&text).parse().map_err(io::Error::other)?)
    }

    /// Returns a verified manifest.
    pub async fn manifest(&self, digest: &Digest) -> Result<Manifest, CacheError> {
        let name = digest.to_string();
        let fetch = async {
            let manifest = self.remote.manifest(&name).await?;
            Ok([manifest.media_type().as_bytes(), b"\n", manifest.raw()].concat())
        };
        let key = self.key("manifest", &name);
        let entry = self.fixed(&key, fetch).await?;
        let mut parts = entry.splitn(2, |byte| *byte == b'\n');
        let kind = String::from_utf8_lossy(parts.next().unwrap_or_default());
        let parsed = Manifest::parse_with(parts.next().unwrap_or_default().to_vec(), Some(&kind), digest.algorithm());
        parsed.ok().filter(|manifest| manifest.digest() == digest).ok_or_else(|| {
            self.cache.files.remove(&key);
            io::Error::other("the cached manifest was damaged").into()
        })
    }

    /// Returns the origin's tags.
    pub async fn tags(&self) -> Result<Vec<String>, CacheError> {
        let fetch = async { Ok(self.remote.tags().await?.join("\n").into_bytes()) };
        let lines = self.current(&self.key("tags", ""), fetch).await?;
        Ok(String::from_utf8_lossy(&lines).lines().map(str::to_owned).collect())
    }

    /// Returns the manifests that refer to `subject`, ordered by digest.
    pub async fn referrers(&self, subject: &Digest) -> Result<Vec<Descriptor>, CacheError> {
        let fetch = async {
            let index = ImageIndex::new(self.remote.referrers(subject).await?);
            Ok(serde_json::to_vec(&index).expect("an index always serializes"))
        };
        let text = self.current(&self.key("referrers", &subject.to_string()), fetch).await?;
        let mut found = serde_json::from_slice::<ImageIndex>(&text).map_err(io::Error::other)?.manifests;
        found.sort_by_cached_key(|own| own.digest.to_string());
        Ok(found)
    }

    /// Returns the size of a blob. The origin has then confirmed that this audience may read it.
    pub async fn blob_size(&self, digest: &Digest) -> Result<u64, CacheError> {
        let fetch =
            async { Ok(self.remote.blob_size(digest).await?.ok_or(CacheError::NoBlob)?.to_string().into_bytes()) };
        let text = self.fixed(&self.key("size", &digest.to_string()), fetch).await?;
        Ok(String::from_utf8_lossy(&text).parse().map_err(io::Error::other)?)
    }

    /// Returns a blob, and starts its download if needed. The download outlasts its first client.
    pub async fn blob(&self, digest: &Digest) -> Result<Blob, CacheError> {
        let size = self.blob_size(digest).await?;
        // The repositories of one origin share the content.
        let key = Key::of(&["blob", &self.remote.registry, &digest.to_string()]);
        let mut blob = match self.find(&key)? {
            Some(blob) => blob,
            None => self.download(key, Descriptor::new("", *digest, size)).await?,
        };
        blob.wait(if blob.size <= SMALL_BYTES { blob.size } else { 1 }).await?;
        Ok(blob)
    }

    fn find(&self, key: &Key) -> io::Result<Option<Blob>> {
        // A download leaves the map only after it has placed its file.
        let running = locked(&self.cache.downloads).get(key).cloned();
        if running.is_some() { Ok(running) } else { self.cache.files.get(key)?.map(Blob::complete).transpose() }
    }

    async fn download(&self, key: Key, descriptor: Descriptor) -> io::Result<Blob> {
        let permit = self.cache.permits.acquire(&party::current()).await;
        let _turn = self.cache.lock(&key).await;
        if let Some(blob) = self.find(&key)? {
            return Ok(blob);
        }
        let (download, blob) = Download::new(self.cache.files.draft(descriptor.size)?, descriptor.size);
        let downloads = Arc::clone(&self.cache.downloads);
        locked(&downloads).insert(key.clone(), blob.clone());
        let remote = self.remote.clone();
        tokio::spawn(async move {
            if let Err(error) = download.run(&remote, &descriptor, &key).await {
                warn!(origin = remote.registry, digest = %descriptor.digest, "failed to cache a blob: {error}");
            }
            locked(&downloads).remove(&key);
            drop(permit);
        });
        Ok(blob)
    }
}
