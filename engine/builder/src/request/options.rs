//! Parses the values of `docker buildx build`'s flags into a [`Request`].
//!
//! Bake files, compose files and the Docker API use the same forms. Most values are lists of
//! `KEY=VALUE` pairs with commas between them, quoted as in CSV.

use super::{CacheExport, CacheLocation, Detail, Entitlement, Output, Request, SecretSource, Source};
use crate::error::BuildError;
use crate::graph::Network;
use image::layer::compression::Compression;
use oci::Reference;
use std::path::PathBuf;
use text::boolean;
use text::quantity::{parse_bytes, parse_limit};

impl Source {
    /// Parses the location of a context. A path gives [`Source::Directory`].
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let is_http = text.starts_with("http://") || text.starts_with("https://");
        let address = text.split(['#', '?']).next().unwrap_or(text);
        if text == "-" {
            Self::Stdin
        } else if let Some(name) = text.strip_prefix("docker-image://") {
            Self::Image(name.to_owned())
        } else if let Some(path) = text.strip_prefix("oci-layout://") {
            Self::Layout(path.to_owned())
        } else if ["git://", "ssh://", "git@", "github.com/"].iter().any(|start| text.starts_with(start))
            || (is_http && address.ends_with(".git"))
        {
            Self::Git(text.to_owned())
        } else if is_http {
            Self::Url(text.to_owned())
        } else {
            Self::Directory(PathBuf::from(text))
        }
    }
}

impl Request {
    /// Adds a value of `--tag`.
    pub fn add_tag(&mut self, text: &str) -> Result<(), BuildError> {
        let tag = reference("--tag", text)?;
        if tag.digest().is_some() {
            return Err(invalid("--tag", text, "a tag must not contain a digest"));
        }
        if !self.tags.contains(&tag) {
            self.tags.push(tag);
        }
        Ok(())
    }

    /// Adds a value of `--platform`: one platform, or several with commas between them.
    pub fn add_platforms(&mut self, text: &str) -> Result<(), BuildError> {
        for name in text.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            let platform = match name {
                "local" => oci::Platform::base(),
                _ => name.parse().map_err(|error| invalid("--platform", text, error))?,
            };
            if !self.platforms.contains(&platform) {
                self.platforms.push(platform);
            }
        }
        Ok(())
    }

    /// Adds a value of `--build-context`: `NAME=LOCATION`.
    pub fn add_context(&mut self, text: &str) -> Result<(), BuildError> {
        let pair = text.split_once('=').filter(|(name, location)| !name.is_empty() && !location.is_empty());
        let (name, location) = pair.ok_or_else(|| invalid("--build-context", text, "expected NAME=LOCATION"))?;
        if location == "-" || location.starts_with("target:") {
            return Err(invalid(
                "--build-context",
                text,
                "expected a directory, a URL, docker-image:// or oci-layout://",
            ));
        }
        self.named_contexts.insert(name.to_owned(), Source::parse(location));
        Ok(())
    }

    /// Adds a value of `--secret`. `is_set` tells whether an environment variable exists: a secret
    /// with only an id is that variable, or else the file of that name.
    pub fn add_secret(&mut self, text: &str, is_set: impl Fn(&str) -> bool) -> Result<(), BuildError> {
        let mut fields = Fields::parse("--secret", text)?;
        let kind = fields.take("type");
        let variable = fields.take("env");
        let source = fields.take("src").or_else(|| fields.take("source"));
        let id = fields.require("id")?;
        let source = match (kind.as_deref(), source, variable) {
            (None | Some("env"), _, Some(name)) | (Some("env"), Some(name), None) => SecretSource::Env(name),
            (None | Some("file"), Some(path), _) => SecretSource::File(path.into()),
            (Some("env"), None, None) => SecretSource::Env(id.clone()),
            (None, None, None) if is_set(&id) => SecretSource::Env(id.clone()),
            (None | Some("file"), None, _) => SecretSource::File(id.clone().into()),
            (Some(_), _, _) => return Err(fields.invalid("type must be file or env")),
        };
        fields.finish()?;
        self.run.secrets.insert(id, source);
        Ok(())
    }

    /// Adds a value of `--ssh`: `ID[=PATH[,PATH…]]`.
    pub fn add_ssh(&mut self, text: &str) -> Result<(), BuildError> {
        let (id, paths) = text.split_once('=').unwrap_or((text, ""));
        if id.is_empty() {
            return Err(invalid("--ssh", text, "expected default or ID=PATH"));
        }
        self.run
            .ssh
            .insert(id.to_owned(), paths.split(',').filter(|path| !path.is_empty()).map(PathBuf::from).collect());
        Ok(())
    }

    /// Adds a value of `--allow`.
    pub fn allow(&mut self, text: &str) -> Result<(), BuildError> {
        let unknown =
            |_: strum::ParseError| invalid("--allow", text, "expected network.host, security.insecure or device");
        self.run.entitlements.push(text.parse().map_err(unknown)?);
        Ok(())
    }

    /// Applies a value of `--network`. As in docker, `host` implies its entitlement.
    pub fn set_network(&mut self, text: &str) -> Result<(), BuildError> {
        self.run.network_name = None;
        self.run.network = match text {
            "" | "default" | "bridge" => Network::Default,
            "none" => Network::None,
            "host" => {
                self.run.entitlements.push(Entitlement::NetworkHost);
                Network::Host
            }
            // Options of pasta and slirp4netns could open the host's network without permission.
            _ if text.contains(':') && !text.starts_with("container:") => {
                return Err(invalid("--network", text, "expected default, none, host, a network or container:NAME"));
            }
            name => {
                self.run.network_name = Some(name.to_owned());
                Network::Default
            }
        };
        Ok(())
    }

    /// Applies a value of `--resource`: `NAME=VALUE`. Zero keeps the default.
    pub fn set_resource(&mut self, text: &str) -> Result<(), BuildError> {
        fn given<T: Default + PartialEq>(value: T) -> Option<T> {
            (value != T::default()).then_some(value)
        }
        let refuse = |reason: &dyn std::fmt::Display| invalid("--resource", text, reason);
        let limits = &mut self.run.limits;
        match text.split_once('=').unwrap_or_default() {
            ("memory", size) => limits.memory_bytes = parse_bytes(size).map_err(|error| refuse(&error))?,
            ("memory-swap", size) => limits.memory_swap = given(parse_limit(size).map_err(|error| refuse(&error))?),
            ("pids", number) => limits.pids = number.parse::<i64>().map_err(|error| refuse(&error))?,
            ("cpu-shares", number) => limits.cpu_shares = given(number.parse().map_err(|error| refuse(&error))?),
            ("cpu-period", number) => limits.cpu_period = given(number.parse().map_err(|error| refuse(&error))?),
            ("cpu-quota", number) => limits.cpu_quota = given(number.parse().map_err(|error| refuse(&error))?),
            ("cpuset-cpus", list) => list.clone_into(&mut limits.cpuset_cpus),
            ("cpuset-mems", list) => list.clone_into(&mut limits.cpuset_mems),
            _ => {
                let names = "memory, memory-swap, pids, cpu-shares, cpu-period, cpu-quota, cpuset-cpus or cpuset-mems";
                return Err(refuse(&format!("expected NAME=VALUE with {names}")));
            }
        }
        Ok(())
    }

    /// Adds a value of `--add-host`: `NAME:ADDRESS` or `NAME=ADDRESS`.
    pub fn add_host(&mut self, text: &str) -> Result<(), BuildError> {
        let (name, address) = text.split_once('=').or_else(|| text.split_once(':')).unwrap_or_default();
        let address = address.trim_start_matches('[').trim_end_matches(']');
        let is_address = address == container::HOST_GATEWAY || address.parse::<std::net::IpAddr>().is_ok();
        if name.is_empty() || name.contains(char::is_whitespace) || !is_address {
            return Err(invalid("--add-host", text, "expected NAME:ADDRESS"));
        }
        self.run.extra_hosts.push(format!("{name}:{address}"));
        Ok(())
    }

    /// Adds a value of `--output`: a directory, `-` for a tar archive on standard output, or
    /// `type=TYPE,…`. The option `name` adds to [`Request::tags`].
    pub fn add_output(&mut self, text: &str) -> Result<(), BuildError> {
        if !text.contains('=') && !text.is_empty() {
            let destination = PathBuf::from(text);
            self.outputs.push(if text == "-" { Output::Tar { destination } } else { Output::Local { destination } });
            return Ok(());
        }
        let mut fields = Fields::parse("--output", text)?;
        let kind = fields.require("type")?;
        let destination = |fields: &mut Fields<'_>| PathBuf::from(fields.take("dest").unwrap_or_else(|| "-".into()));
        let output = match kind.as_str() {
            "local" => Output::Local { destination: fields.require("dest")?.into() },
            "tar" => Output::Tar { destination: destination(&mut fields) },
            "oci" => Output::Oci { tar: fields.switch("tar")?.unwrap_or(true), destination: destination(&mut fields) },
            "docker" => match fields.take("dest") {
                Some(path) => Output::Docker { destination: path.into() },
                None => Output::Image { push: false },
            },
            "image" | "moby" => Output::Image { push: fields.switch("push")?.unwrap_or(false) },
            "registry" => Output::Image { push: fields.switch("push")?.unwrap_or(true) },
            "cacheonly" => Output::CacheOnly,
            _ => return Err(fields.invalid("type must be local, tar, oci, docker, image, registry or cacheonly")),
        };
        if matches!(&output, Output::Local { destination } | Output::Oci { destination, tar: false } if destination.as_os_str() == "-")
        {
            return Err(fields.invalid("dest must be a directory"));
        }
        self.export.rewrite_timestamp = fields.switch("rewrite-timestamp")?.or(self.export.rewrite_timestamp);
        match output {
            Output::Local { .. } | Output::Tar { .. } => {
                self.export.platform_split = fields.switch("platform-split")?.or(self.export.platform_split);
            }
            Output::Image { .. } | Output::Oci { .. } | Output::Docker { .. } => {
                self.take_image_options(&mut fields)?
            }
            Output::CacheOnly => {}
        }
        fields.finish()?;
        if !self.outputs.contains(&output) {
            self.outputs.push(output);
        }
        Ok(())
    }

    /// Applies `--push`: images go to their registry as well as to the store.
    pub fn push(&mut self) {
        self.outputs.retain(|output| !matches!(output, Output::Image { .. }));
        self.outputs.push(Output::Image { push: true });
    }

    /// Applies `--load`: the image goes to the store, whatever other outputs there are.
    pub fn load(&mut self) {
        if !self.outputs.iter().any(|output| matches!(output, Output::Image { .. })) {
            self.outputs.push(Output::Image { push: false });
        }
    }

    /// Adds a value of `--cache-from`: an image's name, or `type=registry|local,…`.
    pub fn add_cache_from(&mut self, text: &str) -> Result<(), BuildError> {
        if !text.contains('=') {
            for name in text.split(',').filter(|name| !name.is_empty()) {
                self.cache_from.push(CacheLocation::Registry(reference("--cache-from", name)?));
            }
            return Ok(());
        }
        let mut fields = Fields::parse("--cache-from", text)?;
        let location = cache_location(&mut fields, "src")?;
        if location == CacheLocation::Inline {
            return Err(fields.invalid("an inline cache is read with type=registry,ref=IMAGE"));
        }
        // Scripts often pass one value to both flags. A reader takes whatever the cache has.
        fields.take("mode");
        self.take_insecure(&location, &mut fields)?;
        fields.finish()?;
        self.cache_from.push(location);
        Ok(())
    }

    /// Adds a value of `--cache-to`: an image's name, or `type=registry|local|inline,…`.
    pub fn add_cache_to(&mut self, text: &str) -> Result<(), BuildError> {
        if !text.contains('=') {
            let location = CacheLocation::Registry(reference("--cache-to", text)?);
            self.cache_to.push(CacheExport { location, mode: Detail::Min });
            return Ok(());
        }
        let mut fields = Fields::parse("--cache-to", text)?;
        let location = cache_location(&mut fields, "dest")?;
        let mode = fields.mode()?;
        self.take_insecure(&location, &mut fields)?;
        // A cache is always an OCI image manifest.
        fields.fixed("image-manifest", true)?;
        fields.fixed("oci-mediatypes", true)?;
        self.export.ignore_cache_errors |= fields.switch("ignore-error")?.unwrap_or(false);
        self.take_compression(&mut fields)?;
        fields.finish()?;
        self.cache_to.push(CacheExport { location, mode });
        Ok(())
    }

    /// Adds a value of `--attest`: `type=provenance[,mode=min|max]` or `type=sbom`, each with an
    /// optional `disabled=true`.
    pub fn add_attestation(&mut self, text: &str) -> Result<(), BuildError> {
        let mut fields = Fields::parse("--attest", text)?;
        let is_on = !fields.switch("disabled")?.unwrap_or(false);
        match fields.require("type")?.as_str() {
            "provenance" => self.provenance = Some(fields.mode()?).filter(|_| is_on),
            "sbom" => self.sbom = is_on,
            _ => return Err(fields.invalid("type must be provenance or sbom")),
        }
        fields.finish()
    }

    fn take_image_options(&mut self, fields: &mut Fields<'_>) -> Result<(), BuildError> {
        for name in fields.take("name").iter().flat_map(|names| names.split(',')).filter(|name| !name.is_empty()) {
            self.add_tag(name)?;
        }
        self.take_compression(fields)?;
        self.export.push_by_digest |= fields.switch("push-by-digest")?.unwrap_or(false);
        self.export.insecure |= fields.switch("registry.insecure")?.unwrap_or(false);
        self.export.oci_media_types = fields.switch("oci-mediatypes")?.or(self.export.oci_media_types);
        // The store keeps every image, ready to run and known by its digest.
        for key in ["store", "unpack", "name-canonical"] {
            fields.switch(key)?;
        }
        for (key, value) in fields.pairs.extract_if(.., |(key, _)| key.starts_with("annotation")) {
            let (level, name) = key.split_once('.').unwrap_or((&key, ""));
            self.annotations.push(match level.strip_prefix("annotation-") {
                Some(level) => format!("{level}:{name}={value}"),
                None => format!("{name}={value}"),
            });
        }
        Ok(())
    }

    fn take_insecure(&mut self, location: &CacheLocation, fields: &mut Fields<'_>) -> Result<(), BuildError> {
        if let CacheLocation::Registry(name) = location
            && fields.switch("registry.insecure")? == Some(true)
        {
            self.export.insecure_caches.push(name.clone());
        }
        Ok(())
    }

    fn take_compression(&mut self, fields: &mut Fields<'_>) -> Result<(), BuildError> {
        let compression = match fields.take("compression").as_deref() {
            None => self.export.compression,
            Some("gzip") => Some(Compression::Gzip),
            Some("zstd") => Some(Compression::Zstd),
            Some("uncompressed") => Some(Compression::None),
            Some(_) => return Err(fields.invalid("compression must be gzip, zstd or uncompressed")),
        };
        if self.export.compression.is_some_and(|earlier| Some(earlier) != compression) {
            return Err(fields.invalid("all outputs and caches of a build must use one compression"));
        }
        self.export.compression = compression;
        if let Some(level) = fields.take("compression-level") {
            let level = level.parse().ok().filter(|level| *level <= 22);
            self.export.compression_level =
                Some(level.ok_or_else(|| fields.invalid("compression-level must be 0 to 22"))?);
        }
        self.export.force_compression |= fields.switch("force-compression")?.unwrap_or(false);
        Ok(())
    }
}

/// Turns a value of `--provenance` or `--sbom`, which `kind` names, into one of `--attest`. The
/// value is a boolean or the options of `--attest`. An empty one gives `None`.
#[must_use]
pub fn attestation(kind: &str, text: &str) -> Option<String> {
    match boolean(text) {
        Some(is_on) => Some(format!("type={kind},disabled={}", !is_on)),
        None => (!text.is_empty()).then(|| format!("type={kind},{text}")),
    }
}

fn cache_location(fields: &mut Fields<'_>, directory_key: &str) -> Result<CacheLocation, BuildError> {
    match fields.require("type")?.as_str() {
        "registry" => Ok(CacheLocation::Registry(reference(fields.flag, &fields.require("ref")?)?)),
        "local" => Ok(CacheLocation::Local(fields.require(directory_key)?.into())),
        "inline" => Ok(CacheLocation::Inline),
        kind @ ("gha" | "s3" | "azblob") => {
            Err(BuildError::invalid(format!("{}: caches of type {kind} are not supported", fields.flag))
                .with_hint("use type=registry, or type=local with a directory that your CI system keeps"))
        }
        _ => Err(fields.invalid("type must be registry, local or inline")),
    }
}

fn reference(flag: &str, text: &str) -> Result<Reference, BuildError> {
    text.parse().map_err(|error| invalid(flag, text, error))
}

fn invalid(flag: &str, text: &str, reason: impl std::fmt::Display) -> BuildError {
    BuildError::invalid(format!("invalid {flag} {text:?}: {reason}"))
}

/// The pairs of one value that have not been read yet.
struct Fields<'a> {
    flag: &'static str,
    text: &'a str,
    pairs: Vec<(String, String)>,
}

impl<'a> Fields<'a> {
    fn parse(flag: &'static str, text: &'a str) -> Result<Self, BuildError> {
        let fields = container::csv_fields(text).ok_or_else(|| invalid(flag, text, "a quote is not closed"))?;
        let pair = |field: &String| match field.split_once('=').map(|(key, value)| (key.trim(), value.to_owned())) {
            Some((key, value)) if key.starts_with("annotation") => Ok((key.to_owned(), value)),
            Some((key, value)) => Ok((key.to_lowercase(), value)),
            None => Err(invalid(flag, text, format_args!("expected KEY=VALUE, found {field:?}"))),
        };
        Ok(Self { flag, text, pairs: fields.iter().map(pair).collect::<Result<_, _>>()? })
    }

    /// Removes a key, and returns its last value.
    fn take(&mut self, wanted: &str) -> Option<String> {
        self.pairs.extract_if(.., |(key, _)| key == wanted).last().map(|(_, value)| value)
    }

    fn require(&mut self, key: &str) -> Result<String, BuildError> {
        self.take(key).filter(|value| !value.is_empty()).ok_or_else(|| self.invalid(format_args!("{key}= is required")))
    }

    fn switch(&mut self, key: &str) -> Result<Option<bool>, BuildError> {
        let Some(text) = self.take(key) else { return Ok(None) };
        boolean(&text).map(Some).ok_or_else(|| self.invalid(format_args!("{key} must be true or false")))
    }

    /// Accepts a switch only with the value that shoal always uses.
    fn fixed(&mut self, key: &str, only: bool) -> Result<(), BuildError> {
        match self.switch(key)? {
            Some(value) if value != only => Err(self.invalid(format_args!("{key}={value} is not supported"))),
            _ => Ok(()),
        }
    }

    fn mode(&mut self) -> Result<Detail, BuildError> {
        match self.take("mode").as_deref() {
            None | Some("min") => Ok(Detail::Min),
            Some("max") => Ok(Detail::Max),
            Some(_) => Err(self.invalid("mode must be min or max")),
        }
    }

    fn finish(&self) -> Result<(), BuildError> {
        self.pairs
            .first()
            .map_or(Ok(()), |(key, _)| Err(self.invalid(format_args!("the option {key} is not supported"))))
    }

    fn invalid(&self, reason: impl std::fmt::Display) -> BuildError {
        invalid(self.flag, self.text, reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_are_recognised_by_their_form() {
        assert_eq!(Source::parse("-"), Source::Stdin);
        assert_eq!(Source::parse("a/b.git"), Source::Directory("a/b.git".into()));
        assert_eq!(Source::parse("docker-image://a:1"), Source::Image("a:1".into()));
        assert_eq!(Source::parse("https://h/a.tar"), Source::Url("https://h/a.tar".into()));
        for text in ["https://h/a.git#main:dir", "https://h/a.git?branch=b", "git@h:a", "ssh://h/a"] {
            assert_eq!(Source::parse(text), Source::Git(text.into()));
        }
    }

    #[test]
    fn outputs_take_names_annotations_and_settings() {
        let mut request = Request::default();
        let image = r#"type=registry,"name=a:1,b",compression=zstd,rewrite-timestamp=true,annotation-index.A.b=c"#;
        for text in ["out", "-", "type=oci,dest=d,tar=false", image] {
            request.add_output(text).unwrap();
        }
        request.load();
        let expected = [
            Output::Local { destination: "out".into() },
            Output::Tar { destination: "-".into() },
            Output::Oci { destination: "d".into(), tar: false },
            Output::Image { push: true },
        ];
        assert_eq!(request.outputs, expected);
        assert_eq!(request.tags.len(), 2);
        assert_eq!(request.annotations, ["index:A.b=c"]);
        assert_eq!(request.export.rewrite_timestamp, Some(true));
        for text in ["", "type=local", "type=x", "type=tar,push=true", "type=image,compression=gzip", "\"type=tar"] {
            assert!(request.add_output(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_secret_with_only_an_id_is_a_variable_or_a_file() {
        for (text, expected) in [
            ("id=SET", SecretSource::Env("SET".into())),
            ("id=a", SecretSource::File("a".into())),
            ("id=SET,src=/x", SecretSource::File("/x".into())),
            ("id=a,env=B", SecretSource::Env("B".into())),
            ("type=env,id=a,source=B", SecretSource::Env("B".into())),
        ] {
            let mut request = Request::default();
            request.add_secret(text, |name| name == "SET").unwrap();
            assert_eq!(request.run.secrets.into_values().next(), Some(expected), "{text}");
        }
    }

    #[test]
    fn caches_of_cloud_services_are_refused_with_a_hint() {
        let mut request = Request::default();
        assert!(request.add_cache_to("type=gha,mode=max").unwrap_err().hint().is_some());
        request.add_cache_to("type=local,dest=d,mode=max").unwrap();
        assert_eq!(request.cache_to, [CacheExport { location: CacheLocation::Local("d".into()), mode: Detail::Max }]);
        request.add_cache_from("a:1,b").unwrap();
        assert_eq!(request.cache_from.len(), 2);
    }

    #[test]
    fn an_insecure_cache_leaves_other_transfers_secure() {
        let mut request = Request::default();
        request.add_cache_from("type=registry,ref=h:1/a,registry.insecure=true").unwrap();
        request.add_cache_to("type=registry,ref=h:1/b,registry.insecure=false").unwrap();
        assert_eq!(request.export.insecure_caches, ["h:1/a".parse::<Reference>().unwrap()]);
        assert!(!request.export.insecure);
    }

    #[test]
    fn attestations_accept_booleans_and_options() {
        let mut request = Request::default();
        for (text, expected) in [("true", Some(Detail::Min)), ("mode=max", Some(Detail::Max)), ("false", None)] {
            request.add_attestation(&attestation("provenance", text).unwrap()).unwrap();
            assert_eq!(request.provenance, expected);
        }
        assert!(request.add_attestation(&attestation("sbom", "generator=x").unwrap()).is_err());
    }
}
