//! A repository in a bucket of S3.

use backup::store::{FILE_BYTES_MAX, FILES_MAX, Id, Kind, Name, Pulse, Range, Store, foreign};
use backup::{Error, ErrorKind};
use bytes::{Buf, Bytes};
use reqwest::blocking::{Body, Client, ClientBuilder, RequestBuilder};
use reqwest::{StatusCode, header};
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use std::io::{self, Read};
use std::time::Duration;

/// The pauses before the repetitions of a request that failed for a passing reason.
const PAUSES_MS: [u64; 5] = [100, 400, 1_000, 2_500, 6_000];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The validity of a signature.
const SIGNED_FOR: Duration = Duration::from_secs(3600);
/// Maximum number of pages of a listing. A page usually has 1,000 keys.
const PAGES_MAX: usize = 10_000;
const DEFAULT_REGION: &str = "us-east-1";

pub(crate) struct S3 {
    client: Client,
    bucket: Bucket,
    credentials: Option<Credentials>,
    /// Empty, or ends with a slash.
    prefix: String,
    pulse: Pulse,
}

/// A reader that reports every read as a sign of life.
struct Pulsing<R>(R, Pulse);

impl<R: Read> Read for Pulsing<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.read(out).inspect(|_| (self.1)())
    }
}

/// Returns the region in a host name such as `s3.eu-west-1.amazonaws.com`.
fn region_of(host: &str) -> Option<&str> {
    let region = host.strip_suffix(".amazonaws.com")?.rsplit('.').next()?;
    Some(region.trim_start_matches("s3-")).filter(|region| *region != "s3")
}

/// Returns the text of an element in an error document.
fn element(body: &[u8], name: &str) -> Option<String> {
    let text = String::from_utf8_lossy(body);
    let value = text.split_once(&format!("<{name}>"))?.1.split('<').next()?;
    Some(value.chars().filter(|letter| !letter.is_control()).take(200).collect())
}

/// Rewrites a listing for `rusty_s3`, which accepts only Amazon's namespace, and only owners that
/// have an id. The parser skips an element with an unknown name.
fn as_from_amazon(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let root = text.split_once("<ListBucketResult").and_then(|(_, rest)| rest.split_once('>'));
    let Some((attributes, content)) = root else { return text.to_string() };
    let end = if attributes.ends_with('/') { "/>" } else { ">" };
    let content = content.replace("<Owner", "<Unused").replace("</Owner", "</Unused");
    format!("<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"{end}{content}")
}

fn refusal(status: StatusCode, body: &[u8]) -> Error {
    let code = element(body, "Code").unwrap_or_default();
    let (kind, hint) = match status.as_u16() {
        _ if code.contains("Quota") || code.contains("StorageFull") => (ErrorKind::Full, ""),
        507 => (ErrorKind::Full, ""),
        404 if code.starts_with("NoSuch") => (ErrorKind::NotFound, ""),
        // A proxy says this while its server is away. It must not pass for an empty listing.
        404 if code != "InvalidAccessKeyId" => (ErrorKind::Unreachable, "; check the endpoint"),
        412 => (ErrorKind::Exists, ""),
        409 if code.starts_with("BucketAlready") => (ErrorKind::Exists, ""),
        401 | 403 | 404 => (ErrorKind::Denied, "; check the credentials and the clock"),
        416 => (ErrorKind::Damaged, ""),
        501 => (ErrorKind::Invalid, ""),
        _ if status.is_redirection() || code.starts_with("Authorization") => {
            (ErrorKind::Invalid, "; check the endpoint and AWS_DEFAULT_REGION")
        }
        408 | 409 | 429 | 500.. => (ErrorKind::Unreachable, ""),
        _ if code == "RequestTimeout" => (ErrorKind::Unreachable, ""),
        _ => (ErrorKind::Other, ""),
    };
    let message = element(body, "Message").unwrap_or_default();
    Error::new(kind, format!("S3 answered {status} ({code}: {message}){hint}"))
}

impl S3 {
    pub(crate) fn new(
        place: &backup::Bucket,
        credentials: Option<&backup::Credentials>,
        pulse: Pulse,
    ) -> Result<Self, Error> {
        let invalid =
            |error: &dyn std::error::Error| Error::new(ErrorKind::Invalid, format!("invalid bucket: {error}"));
        let endpoint = url::Url::parse(&place.endpoint).map_err(|error| invalid(&error))?;
        let region = credentials.and_then(|given| given.region.as_deref());
        let region = region.or_else(|| region_of(endpoint.host_str()?)).unwrap_or(DEFAULT_REGION).to_owned();
        let bucket =
            Bucket::new(endpoint, UrlStyle::Path, place.name.clone(), region).map_err(|error| invalid(&error))?;
        let client = ClientBuilder::from(egress::Policy::OneServer.builder_for(&place.endpoint, None))
            .connect_timeout(CONNECT_TIMEOUT)
            // The caller watches the pulse, so a slow transfer may take any time.
            .timeout(None);
        let credentials = credentials.map(|given| match &given.session_token {
            Some(token) => Credentials::new_with_token(&given.access_key, &given.secret_key, token),
            None => Credentials::new(&given.access_key, &given.secret_key),
        });
        let client = client.build().map_err(|error| Error::failed("set up a client for S3", &error))?;
        let prefix = if place.prefix.is_empty() { String::new() } else { format!("{}/", place.prefix) };
        Ok(Self { client, bucket, credentials, prefix, pulse })
    }

    fn key(&self, name: Name) -> String {
        format!("{}{name}", self.prefix)
    }

    fn send(&self, step: &str, request: impl Fn() -> RequestBuilder) -> Result<(StatusCode, Vec<u8>), Error> {
        let mut pauses = PAUSES_MS.into_iter();
        loop {
            match (self.send_once(request()), pauses.next()) {
                (Err(error), Some(pause)) if error.kind == ErrorKind::Unreachable => {
                    std::thread::sleep(Duration::from_millis(pause));
                }
                (Err(error), _) => return Err(Error::new(error.kind, format!("failed to {step}: {error}"))),
                (answer, _) => return answer,
            }
        }
    }

    fn send_once(&self, request: RequestBuilder) -> Result<(StatusCode, Vec<u8>), Error> {
        let lost = |error: &dyn std::error::Error| Error::new(ErrorKind::Unreachable, text::error::chain(error));
        // The URL holds the signature.
        let response = request.send().map_err(|error| lost(&error.without_url()))?;
        let status = response.status();
        let mut body = Vec::new();
        Pulsing(response, self.pulse.clone())
            .take(FILE_BYTES_MAX + 1)
            .read_to_end(&mut body)
            .map_err(|error| lost(&error))?;
        if body.len() as u64 > FILE_BYTES_MAX {
            return Err(Error::new(ErrorKind::Damaged, format!("it is larger than {FILE_BYTES_MAX} bytes")));
        }
        if status.is_success() { Ok((status, body)) } else { Err(refusal(status, &body)) }
    }

    /// Calls `found` with the path and the size of each object whose path begins with `start`.
    fn each(&self, start: &str, mut found: impl FnMut(&str, u64) -> Result<(), Error>) -> Result<(), Error> {
        let mut action = self.bucket.list_objects_v2(self.credentials.as_ref());
        action.with_prefix(format!("{}{start}", self.prefix));
        for _ in 0..PAGES_MAX {
            let (_, body) = self.send("list the bucket", || self.client.get(action.sign(SIGNED_FOR)))?;
            let page = ListObjectsV2::parse_response(&as_from_amazon(&body))
                .map_err(|error| Error::failed("read the listing of the bucket", &error))?;
            for object in &page.contents {
                found(object.key.strip_prefix(&self.prefix).unwrap_or(&object.key), object.size.unwrap_or(0))?;
            }
            let Some(token) = page.next_continuation_token else { return Ok(()) };
            action.with_continuation_token(token);
        }
        Err(Error::new(ErrorKind::Other, "the listing of the bucket does not end"))
    }

    fn put(&self, name: Name, bytes: &Bytes, is_conditional: bool) -> Result<(), Error> {
        let key = self.key(name);
        let mut action = self.bucket.put_object(self.credentials.as_ref(), &key);
        if is_conditional {
            action.headers_mut().insert("if-none-match", "*");
        }
        let request = || {
            let body = Body::sized(Pulsing(bytes.clone().reader(), self.pulse.clone()), bytes.len() as u64);
            let request = self.client.put(action.sign(SIGNED_FOR)).body(body);
            if is_conditional { request.header(header::IF_NONE_MATCH, "*") } else { request }
        };
        self.send(&format!("write {name}"), request).map(drop)
    }

    fn create_bucket(&self) -> Result<(), Error> {
        let anonymous =
            || Error::new(ErrorKind::Denied, "the bucket does not exist, and creating it needs credentials");
        let action = self.bucket.create_bucket(self.credentials.as_ref().ok_or_else(anonymous)?);
        match self.send("create the bucket", || self.client.put(action.sign(SIGNED_FOR)).body(action.body())) {
            Err(error) if error.kind == ErrorKind::Exists => Ok(()),
            created => created.map(drop),
        }
    }
}

impl Store for S3 {
    fn create(&self) -> Result<(), Error> {
        let is_ours = |path: &str| Kind::ALL.iter().any(|kind| path.split('/').next() == Some(kind.entry()));
        match self.each("", |path, _| if path.is_empty() || is_ours(path) { Ok(()) } else { Err(foreign(path)) }) {
            Err(error) if error.kind == ErrorKind::NotFound => self.create_bucket(),
            listed => listed,
        }
    }

    fn list(&self, kind: Kind) -> Result<Vec<(Id, u32)>, Error> {
        let start = if kind == Kind::Config { kind.entry().to_owned() } else { format!("{}/", kind.entry()) };
        let mut files = Vec::new();
        let listed = self.each(&start, |path, size| {
            let id = path.rsplit('/').next().and_then(Id::parse).unwrap_or_default();
            if Name(kind, id).to_string() == path {
                files.push((id, size.try_into().unwrap_or(u32::MAX)));
            }
            if files.len() > FILES_MAX {
                Err(Error::new(ErrorKind::Other, "the bucket has too many files"))
            } else {
                Ok(())
            }
        });
        match listed {
            Err(error) if error.kind == ErrorKind::NotFound && files.is_empty() => Ok(files),
            listed => listed.map(|()| files),
        }
    }

    fn read(&self, name: Name, range: Option<Range>) -> Result<Vec<u8>, Error> {
        let key = self.key(name);
        let (status, body) = self.send(&format!("read {name}"), || {
            let request = self.client.get(self.bucket.get_object(self.credentials.as_ref(), &key).sign(SIGNED_FOR));
            let Some(Range { offset, length }) = range else { return request };
            request
                .header(header::RANGE, format!("bytes={offset}-{}", u64::from(offset) + u64::from(length.max(1)) - 1))
        })?;
        // A server may ignore the range.
        Ok(match range.filter(|_| status != StatusCode::PARTIAL_CONTENT) {
            Some(range) => body.into_iter().skip(range.offset as usize).take(range.length as usize).collect(),
            None => body,
        })
    }

    fn write(&self, name: Name, bytes: &[u8]) -> Result<(), Error> {
        let bytes = Bytes::copy_from_slice(bytes);
        let is_config = name.0 == Kind::Config;
        match self.put(name, &bytes, is_config) {
            // The server lacks conditional writes. Nodes with one key write equivalent files.
            Err(error) if is_config && error.kind == ErrorKind::Invalid => self.put(name, &bytes, false),
            written => written,
        }
    }

    fn remove(&self, name: Name) -> Result<(), Error> {
        let key = self.key(name);
        let action = self.bucket.delete_object(self.credentials.as_ref(), &key);
        match self.send(&format!("remove {name}"), || self.client.delete(action.sign(SIGNED_FOR))) {
            Err(error) if error.kind == ErrorKind::NotFound => Ok(()),
            removed => removed.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Write};

    #[test]
    fn amazon_names_its_region() {
        let hosts = ["s3.eu-west-1.amazonaws.com", "s3-us-west-2.amazonaws.com", "s3.amazonaws.com", "localhost"];
        assert_eq!(hosts.map(region_of), [Some("eu-west-1"), Some("us-west-2"), None, None]);
    }

    #[test]
    fn a_listing_may_have_any_namespace_and_any_owner() {
        let parse = |text: &str| ListObjectsV2::parse_response(&as_from_amazon(text.as_bytes()));
        for namespace in ["", " xmlns=\"http://doc.s3.amazonaws.com/2006-03-01\""] {
            let object = "<Contents><Key>a</Key><Owner><DisplayName>b</DisplayName></Owner><Size>7</Size></Contents>";
            let page =
                parse(&format!("<?xml version=\"1.0\"?><ListBucketResult{namespace}>{object}</ListBucketResult>"));
            let found: Vec<_> = page.unwrap().contents.into_iter().map(|it| (it.key, it.size)).collect();
            assert_eq!(found, [("a".to_owned(), Some(7))]);
        }
        assert!(parse("<html></html>").is_err(), "another document is no empty listing");
    }

    #[test]
    fn a_listing_is_retried_and_follows_its_pages() {
        let page = |id: Id, rest: &str| {
            let content = format!("<Contents><Key>p/index/{id}</Key><Size>7</Size></Contents>{rest}");
            format!("<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{content}</ListBucketResult>")
        };
        let more = "<IsTruncated>true</IsTruncated><NextContinuationToken>next</NextContinuationToken>";
        let answers = [
            ("X-Amz-Security-Token=token", 503, String::new()),
            ("list-type=2", 404, "404 page not found".to_owned()),
            ("prefix=p%2Findex%2F", 200, page(Id([1; 32]), more)),
            ("continuation-token=next", 200, page(Id([2; 32]), "")),
            ("moon%2Fs3", 403, "<Error><Code>AccessDenied</Code></Error>".to_owned()),
        ];
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let server = std::thread::spawn(move || {
            for (expected, status, body) in answers {
                let mut stream = listener.accept().unwrap().0;
                let head: String =
                    BufReader::new(&stream).lines().map(Result::unwrap).take_while(|it| !it.is_empty()).collect();
                assert!(head.contains(expected), "{head}");
                write!(stream, "HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{body}").unwrap();
            }
        });
        let lines = "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\nAWS_SESSION_TOKEN=token\nAWS_REGION=moon";
        let place = backup::Bucket { endpoint, name: "b".into(), prefix: "p".into() };
        let store =
            S3::new(&place, Some(&backup::Credentials::parse(lines).unwrap()), std::sync::Arc::new(|| ())).unwrap();
        assert_eq!(store.list(Kind::Index).unwrap(), [(Id([1; 32]), 7), (Id([2; 32]), 7)]);
        assert_eq!(store.list(Kind::Index).unwrap_err().kind, ErrorKind::Denied);
        server.join().unwrap();
    }
}
