//! Downloads the files of `ADD URL` and of contexts at an HTTP address.
//!
//! The build cache keeps the files. This module only keeps a record `data/build/downloads/HASH` for
//! each address with an ETag, so that the next build can ask the server whether the file changed.

use crate::address::redact;
use crate::error::BuildError;
use crate::graph::Http;
use crate::host::transfer::{self, Meter, Task};
use crate::request::RunSettings;
use image::Store;
use image::remote::Limits;
use image::store::TemporaryDir;
use kernel::file::Unsynced;
use oci::Digest;
use oci::digest::{Algorithm, Hasher};
use reqwest::header::{AUTHORIZATION, ETAG, HeaderValue, IF_NONE_MATCH, LAST_MODIFIED};
use reqwest::{Response, StatusCode};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

const RECORD_VERSION: u32 = 1;
/// Maximum number of records. Losing one costs one download.
const RECORDS_MAX: usize = 1000;
/// Maximum length of an ETag that is recorded.
const ETAG_BYTES_MAX: usize = 1024;
/// The slowest accepted average rate in bytes per second, after [`GRACE`]. A server that sends a
/// byte now and then would otherwise hold a build forever.
const RATE_MIN: u64 = 1024;
const GRACE: Duration = Duration::from_secs(60);
/// The name of a download in its temporary directory.
const FILE: &str = "download";

/// The last answer for an address.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    version: u32,
    etag: String,
    digest: Digest,
}

#[derive(Debug)]
pub(super) struct Downloader {
    pub(super) store: Store,
    /// The directory of the records.
    pub(super) records: PathBuf,
    pub(super) limits: Limits,
    pub(super) authorization: Option<HeaderValue>,
}

#[derive(Debug)]
struct Download {
    scratch: TemporaryDir,
    digest: Digest,
    etag: Option<String>,
}

/// A file whose digest is known.
#[derive(Debug)]
pub(crate) struct Pinned {
    downloader: Downloader,
    http: Http,
    digest: Digest,
    download: Option<Download>,
}

impl Pinned {
    pub(super) fn key(&self) -> Digest {
        Digest::sha256(format!("http 1\0{}\0{}", self.http.file_name, self.digest).as_bytes())
    }

    pub(super) fn write(self, directory: &Path, task: Task<'_>) -> Result<(), BuildError> {
        let Self { downloader, http, digest, download } = self;
        let download = match download {
            Some(download) => download,
            None => downloader.download(&http.url, digest.algorithm(), task)?,
        };
        if download.digest != digest {
            let url = redact(&http.url);
            let actual = download.digest;
            if http.checksum.is_some() {
                return Err(BuildError::invalid(format!("{url} has the checksum {actual}, not {digest}")));
            }
            let _ = fs::remove_file(downloader.record_path(&http.url));
            return Err(BuildError::invalid(format!("{url} has changed although its server reported no change"))
                .with_hint("build again to use the new file"));
        }
        fs::rename(download.scratch.path().join(FILE), directory.join(&http.file_name))
            .map_err(BuildError::failed(format!("store the download {}", http.file_name)))
    }
}

impl Downloader {
    /// Learns the digest of a file from its checksum, from an unchanged ETag or by downloading it.
    pub(super) fn pin(self, http: &Http, task: Task<'_>) -> Result<Pinned, BuildError> {
        if matches!(http.file_name.as_str(), "" | "." | "..") || http.file_name.contains(['/', '\0']) {
            return Err(BuildError::invalid(format!("{:?} is not a valid name for a download", http.file_name)));
        }
        let (digest, download) = match http.checksum {
            Some(checksum) => (checksum, None),
            None => self.revalidate(&http.url, task)?,
        };
        Ok(Pinned { downloader: self, http: http.clone(), digest, download })
    }

    /// Downloads a file and opens it. It exists until the directory is dropped.
    pub(super) fn open(&self, url: &str, task: Task<'_>) -> Result<(TemporaryDir, File), BuildError> {
        let Download { scratch, .. } = self.download(url, Algorithm::Sha256, task)?;
        let file = File::open(scratch.path().join(FILE)).map_err(failed(url))?;
        Ok((scratch, file))
    }

    fn revalidate(&self, url: &str, task: Task<'_>) -> Result<(Digest, Option<Download>), BuildError> {
        let path = self.record_path(url);
        let record = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<Record>(&bytes).ok());
        let record = record.filter(|record| record.version == RECORD_VERSION);
        task.block_on(async {
            let response = self.get(url, record.as_ref().map(|record| record.etag.as_str())).await?;
            if let Some(record) = record.filter(|_| response.status() == StatusCode::NOT_MODIFIED) {
                return Ok((record.digest, None));
            }
            let download = self.save(url, response, Algorithm::Sha256, task).await?;
            // A missing record only costs a download.
            let _ = self.remember(&path, &download);
            Ok((download.digest, Some(download)))
        })
    }

    fn download(&self, url: &str, algorithm: Algorithm, task: Task<'_>) -> Result<Download, BuildError> {
        task.block_on(async { self.save(url, self.get(url, None).await?, algorithm, task).await })
    }

    async fn get(&self, url: &str, etag: Option<&str>) -> Result<Response, BuildError> {
        let client = image::remote::web_client(self.limits).map_err(failed(url))?;
        let mut request = client.get(url);
        // The client drops this header when it is redirected to another server.
        if let Some(value) = &self.authorization {
            request = request.header(AUTHORIZATION, value);
        }
        if let Some(etag) = etag {
            request = request.header(IF_NONE_MATCH, etag);
        }
        request.send().await.map_err(reqwest::Error::without_url).map_err(failed(url))
    }

    async fn save(
        &self,
        url: &str,
        mut response: Response,
        algorithm: Algorithm,
        task: Task<'_>,
    ) -> Result<Download, BuildError> {
        if response.status() == StatusCode::UNAUTHORIZED {
            let host = host(url)?;
            return Err(BuildError::invalid(format!(
                "failed to download {}: the server answered {}",
                redact(url),
                response.status()
            ))
            .with_hint(format!("pass a valid token with --secret id=HTTP_AUTH_TOKEN_{host},env=NAME")));
        }
        if !response.status().is_success() || response.status() == StatusCode::PARTIAL_CONTENT {
            return Err(failed(url)(io::Error::other(format!("the server answered {}", response.status()))));
        }
        let scratch = transfer::scratch(&self.store)?;
        let digest = receive(&mut response, scratch.path(), algorithm, task).await.map_err(failed(url))?;
        let etag = response.headers().get(ETAG).and_then(|value| value.to_str().ok());
        Ok(Download { scratch, digest, etag: etag.filter(|etag| etag.len() <= ETAG_BYTES_MAX).map(Into::into) })
    }

    fn record_path(&self, url: &str) -> PathBuf {
        self.records.join(Digest::sha256(url.as_bytes()).hex())
    }

    /// Replaces the record at `path`, and removes the oldest records beyond [`RECORDS_MAX`].
    fn remember(&self, path: &Path, download: &Download) -> io::Result<()> {
        let Some(etag) = download.etag.clone() else { return fs::remove_file(path) };
        fs::create_dir_all(&self.records)?;
        let record = Record { version: RECORD_VERSION, etag, digest: download.digest };
        kernel::file::replace_unsynced(path, &serde_json::to_vec(&record)?, Unsynced::Dispensable)?;
        let mut records: Vec<_> = fs::read_dir(&self.records)?.flatten().collect();
        if records.len() > RECORDS_MAX {
            records.sort_by_cached_key(|entry| entry.metadata().and_then(|metadata| metadata.modified()).ok());
            records.truncate(records.len() - RECORDS_MAX);
            records.iter().try_for_each(|entry| fs::remove_file(entry.path()))?;
        }
        Ok(())
    }
}

/// Returns the header from the secret `HTTP_AUTH_HEADER_HOST` or `HTTP_AUTH_TOKEN_HOST`.
pub(super) fn authorization(url: &str, run: &RunSettings) -> Result<Option<HeaderValue>, BuildError> {
    let host = host(url)?;
    let header = transfer::secret(run, &format!("HTTP_AUTH_HEADER_{host}"))?;
    let token = transfer::secret(run, &format!("HTTP_AUTH_TOKEN_{host}"))?;
    let Some(text) = header.or_else(|| token.map(|token| format!("Bearer {token}"))) else { return Ok(None) };
    let mut value = HeaderValue::try_from(text).map_err(failed(url))?;
    value.set_sensitive(true);
    Ok(Some(value))
}

fn host(url: &str) -> Result<String, BuildError> {
    Ok(url::Url::parse(url).map_err(failed(url))?.host_str().unwrap_or_default().to_owned())
}

/// Writes the body into `directory`, with the mode and the time that ADD gives a download.
async fn receive(
    response: &mut Response,
    directory: &Path,
    algorithm: Algorithm,
    task: Task<'_>,
) -> io::Result<Digest> {
    let total = response.content_length();
    transfer::require_space(directory, total.unwrap_or(0))?;
    let mut file = File::create_new(directory.join(FILE))?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    let mut meter = Meter::new(task, "downloading", directory, total);
    let mut hasher = Hasher::new(algorithm);
    let began = Instant::now();
    while let Some(chunk) = response.chunk().await.map_err(|error| io::Error::other(error.without_url()))? {
        meter.add(chunk.len())?;
        if began.elapsed().saturating_sub(GRACE).as_secs() > meter.done() / RATE_MIN {
            return Err(io::Error::other(format!("the server sends less than {RATE_MIN} bytes per second")));
        }
        hasher.update(&chunk);
        file.write_all(&chunk)?;
    }
    meter.finish();
    let modified = response.headers().get(LAST_MODIFIED).and_then(|value| value.to_str().ok());
    let seconds = modified.and_then(image::fetch::http_date).unwrap_or(0);
    file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds))?;
    Ok(hasher.finish())
}

fn failed<E: std::error::Error + Send + Sync + 'static>(url: &str) -> impl FnOnce(E) -> BuildError + use<E> {
    let action = format!("download {}", redact(url));
    move |source| BuildError::Failed { action, source: Box::new(source) }
}
