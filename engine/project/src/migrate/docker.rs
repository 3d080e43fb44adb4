//! Reads a Docker installation through its API. This client can send only GET requests.
//!
//! Request paths have no version prefix, so each daemon answers in its newest API version. The
//! fields that are read here exist in all versions since 1.24.

use crate::error::Error;
use compose::labels;
use oci::{Digest, Reference};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::io::{BufReader, Read};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

/// Maximum size of a JSON response. A list of 10,000 containers has about 30 MiB.
const DOCUMENT_BYTES_MAX: u64 = 256 << 20;
/// Maximum time that Docker may stay silent while it answers with a JSON document.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum time that Docker may stay silent while it answers with an image archive. Docker writes
/// the whole archive to its disk before it sends the first byte.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// The label that Swarm puts on the containers of a service.
const SWARM_SERVICE: &str = "com.docker.swarm.service.name";

/// Labels or driver options.
pub(super) type Pairs = BTreeMap<String, String>;

/// A client of one Docker daemon.
#[derive(Debug)]
pub struct Docker {
    socket: PathBuf,
}

impl Docker {
    /// Creates a client for an address of the form `unix://PATH`.
    pub fn new(address: &str) -> Result<Self, Error> {
        let wrong = || {
            Error::new(format!("{address:?} is not unix:///PATH"))
                .hint("write a socket's path with its prefix, as in unix:///var/run/docker.sock")
                .hint("for a remote Docker, run the command on its host, because volumes are read from its disk")
        };
        Ok(Self { socket: address.strip_prefix("unix://").ok_or_else(wrong)?.into() })
    }

    /// Lists all containers, including stopped ones.
    pub(super) fn containers(&self) -> Result<Vec<Container>, Error> {
        self.get("/containers/json?all=1")
    }

    /// Returns a container's environment, as `NAME=VALUE` entries.
    pub(super) fn environment(&self, container: &Container) -> Result<Vec<String>, Error> {
        let mut document: serde_json::Value = self.get(&format!("/containers/{}/json", container.id))?;
        let entries = document.pointer_mut("/Config/Env").map(serde_json::Value::take).unwrap_or_default();
        Ok(oci::null_is_default(entries)?)
    }

    /// Returns one archive with these images. It contains each layer once, and no image names.
    pub(super) fn save(&self, ids: &[Digest]) -> Result<impl Read + Send + use<>, Error> {
        let names: Vec<String> = ids.iter().map(|id| format!("names={id}")).collect();
        self.request(&format!("/images/get?{}", names.join("&")), ARCHIVE_TIMEOUT)
    }

    fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        let body = self.request(path, DOCUMENT_TIMEOUT)?.take(DOCUMENT_BYTES_MAX);
        serde_json::from_reader(BufReader::new(body))
            .map_err(|error| Error::from(error).context(format!("failed to read Docker's response to GET {path}")))
    }

    fn request(&self, path: &str, timeout: Duration) -> Result<impl Read + Send + use<>, Error> {
        let socket = UnixStream::connect(&self.socket).map_err(|source| {
            Error::new(format!("failed to connect to Docker at {}: {source}", self.socket.display()))
                .hint("start Docker, or name its socket with --from")
        })?;
        let request = serve::Request::get(path).header("host", "docker").body(Vec::new()).map_err(Error::other)?;
        let response = serve::blocking::send(socket, request, Some(timeout)).map_err(|error| {
            Error::from(error).context(format!("failed to read Docker's response from {}", self.socket.display()))
        })?;
        let status = response.status().as_u16();
        let body = response.into_body();
        if status == 200 {
            return Ok(body);
        }
        let problem: serde_json::Value = serde_json::from_reader(body.take(DOCUMENT_BYTES_MAX)).unwrap_or_default();
        let message = problem["message"].as_str().unwrap_or("no reason given");
        Err(Error::new(format!("Docker answered with status {status}: {message}")))
    }
}

/// The objects of a Docker installation.
#[derive(Debug, Default)]
pub struct Inventory {
    pub(super) info: Info,
    pub(super) images: Vec<Image>,
    pub(super) volumes: Vec<Volume>,
    pub(super) containers: Vec<Container>,
    pub(super) networks: Vec<Network>,
    /// The Swarm services. The list is empty unless the daemon is a manager.
    pub(super) services: Vec<Service>,
}

impl Inventory {
    /// Lists the objects of a daemon. Fails if the daemon is shoal.
    pub fn read(docker: &Docker) -> Result<Self, Error> {
        let version: serde_json::Value = docker.get("/version")?;
        if version["Platform"]["Name"].as_str().is_some_and(|name| name.starts_with("shoal ")) {
            return Err(Error::new("the socket to migrate from is served by shoal, not by Docker")
                .hint("name dockerd's socket with --from unix://PATH"));
        }
        let info: Info = docker.get("/info")?;
        let mut images: Vec<Image> = docker.get("/images/json")?;
        images.sort_by_cached_key(Image::tags);
        let VolumeList { mut volumes } = docker.get("/volumes")?;
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        let mut containers = docker.containers()?;
        containers.sort_by(|a, b| a.name().cmp(b.name()));
        // A manager cannot list services while its Swarm has no quorum. That must not prevent the
        // migration, which only mentions the services.
        let services = if info.swarm.control_available { docker.get("/services").unwrap_or_default() } else { vec![] };
        Ok(Self { info, images, volumes, containers, networks: docker.get("/networks")?, services })
    }

    /// Returns the name of the compose project of which `container` is a replica.
    pub(super) fn project_of<'a>(&self, container: &'a Container) -> Option<&'a str> {
        // A container inherits the labels of its image. An image that compose has built has the
        // project label, and an image committed from a replica has all of the replica's labels.
        let hash = container.labels.get(labels::CONFIG_HASH)?;
        let image = self.images.iter().find(|image| image.id == container.image_id);
        let is_inherited = image.is_some_and(|image| image.labels.get(labels::CONFIG_HASH) == Some(hash));
        let is_replica = !is_inherited && container.label(labels::ONE_OFF) != "True";
        container.labels.get(labels::PROJECT).map(String::as_str).filter(|_| is_replica)
    }

    /// Finds an image by tag, by id, or by a prefix of at least 12 digits of its id.
    pub(super) fn image(&self, name: &str) -> Option<&Image> {
        let tag = name.parse::<Reference>().ok();
        let hex = name.trim_start_matches("sha256:");
        let by_tag = self.images.iter().find(|image| tag.as_ref().is_some_and(|tag| image.tags().contains(tag)));
        by_tag.or_else(|| self.images.iter().find(|image| hex.len() >= 12 && image.id.hex().starts_with(hex)))
    }
}

/// The response to `GET /info`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Info {
    /// The host name of the daemon's machine.
    pub(super) name: String,
    #[serde(deserialize_with = "oci::null_is_default")]
    security_options: Vec<String>,
    swarm: Swarm,
}

impl Info {
    /// Returns true if the daemon uses a security feature, such as `rootless` or `userns`.
    pub(super) fn uses(&self, feature: &str) -> bool {
        self.security_options.iter().any(|option| option.strip_prefix("name=") == Some(feature))
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Swarm {
    control_available: bool,
}

/// An entry of `GET /images/json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Image {
    /// The digest of the image's config or, with Docker's containerd store, of its manifest or
    /// index.
    pub(super) id: Digest,
    #[serde(default, deserialize_with = "oci::null_is_default")]
    repo_tags: Vec<String>,
    #[serde(default, deserialize_with = "oci::null_is_default")]
    labels: Pairs,
    #[serde(default)]
    pub(super) size: i64,
}

impl Image {
    /// Returns the image's tags, without Docker's placeholder `<none>:<none>`.
    pub(super) fn tags(&self) -> Vec<Reference> {
        let names = self.repo_tags.iter().filter_map(|tag| tag.parse::<Reference>().ok());
        names.filter(|name| name.digest().is_none()).collect()
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct VolumeList {
    #[serde(deserialize_with = "oci::null_is_default")]
    volumes: Vec<Volume>,
}

/// An entry of `GET /volumes`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Volume {
    pub(super) name: String,
    pub(super) driver: String,
    /// The directory on Docker's host that holds the content.
    pub(super) mountpoint: PathBuf,
    #[serde(deserialize_with = "oci::null_is_default")]
    pub(super) labels: Pairs,
    #[serde(deserialize_with = "oci::null_is_default")]
    pub(super) options: Pairs,
}

impl Volume {
    /// Returns true if Docker generated the volume's name. Before version 23, Docker set no label
    /// on such volumes, so a name of 64 hexadecimal digits counts too.
    pub(super) fn is_anonymous(&self) -> bool {
        self.labels.contains_key(engine::volume::ANONYMOUS)
            || self.name.len() == 64 && self.name.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

/// An entry of `GET /containers/json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Container {
    id: String,
    #[serde(default, deserialize_with = "oci::null_is_default")]
    names: Vec<String>,
    #[serde(rename = "ImageID")]
    pub(super) image_id: Digest,
    /// The time of creation, in seconds since 1970.
    pub(super) created: i64,
    state: String,
    #[serde(default, deserialize_with = "oci::null_is_default")]
    labels: Pairs,
    #[serde(default, deserialize_with = "oci::null_is_default")]
    pub(super) mounts: Vec<Mount>,
}

impl Container {
    pub(super) fn name(&self) -> &str {
        // A linked container has further names of the form `/OTHER/ALIAS`.
        let mut names = self.names.iter().map(|name| name.trim_start_matches('/'));
        names.find(|name| !name.contains('/')).unwrap_or(&self.id)
    }

    /// Returns the value of a label, or an empty string if it is not set.
    pub(super) fn label(&self, key: &str) -> &str {
        self.labels.get(key).map_or("", String::as_str)
    }

    /// Returns the name of the Swarm service that the container belongs to.
    pub(super) fn swarm_service(&self) -> Option<&str> {
        self.labels.get(SWARM_SERVICE).map(String::as_str)
    }

    /// Returns true if the container is running, paused or about to restart, and has write access
    /// to `volume`. A bind mount of the volume's directory gives such access too.
    pub(super) fn can_write(&self, volume: &Volume) -> bool {
        let reaches = |mount: &Mount| mount.name == volume.name || mount.source.starts_with(&volume.mountpoint);
        matches!(self.state.as_str(), "running" | "paused" | "restarting")
            && self.mounts.iter().any(|mount| mount.writable && reaches(mount))
    }
}

/// A mount of a container.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Mount {
    /// A word such as `volume` or `bind`.
    pub(super) r#type: String,
    /// The name of the volume. It is empty for other kinds of mounts.
    pub(super) name: String,
    pub(super) source: PathBuf,
    pub(super) destination: String,
    #[serde(rename = "RW")]
    writable: bool,
}

/// An entry of `GET /networks`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Network {
    pub(super) name: String,
    #[serde(deserialize_with = "oci::null_is_default")]
    pub(super) labels: Pairs,
}

/// An entry of `GET /services`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Service {
    pub(super) spec: ServiceSpec,
}

/// The settings of a Swarm service.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ServiceSpec {
    pub(super) name: String,
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Returns a running container of the image with the id `Digest::sha256(b"image")`.
    pub(in super::super) fn container(name: &str, labels: &Value, mounts: &Value) -> Container {
        let document = json!({
            "Id": "1", "Names": ["/other/alias", format!("/{name}")], "ImageID": Digest::sha256(b"image"),
            "Created": 0, "State": "running", "Labels": labels, "Mounts": mounts,
        });
        serde_json::from_value(document).unwrap()
    }

    #[test]
    fn only_an_active_container_with_a_writable_mount_can_write_to_a_volume() {
        let volume = Volume { name: "data".into(), mountpoint: "/volumes/data/_data".into(), ..Volume::default() };
        let with = |mount: Value| container("db", &Value::Null, &json!([mount]));
        let mut writer = with(json!({"Type": "volume", "Name": "data", "RW": true}));
        assert!(writer.can_write(&volume));
        assert!(with(json!({"Type": "bind", "Source": "/volumes/data/_data/sub", "RW": true})).can_write(&volume));
        assert!(!with(json!({"Type": "volume", "Name": "data", "RW": false})).can_write(&volume));
        assert!(!with(json!({"Type": "volume", "Name": "other", "RW": true})).can_write(&volume));
        writer.state = "exited".into();
        assert!(!writer.can_write(&volume));
    }

    #[test]
    fn labels_from_an_image_or_of_a_one_off_container_make_no_replica() {
        let image = json!({"Id": Digest::sha256(b"image"), "RepoTags": null, "Labels": {labels::CONFIG_HASH: "old"}});
        let inventory = Inventory { images: vec![serde_json::from_value(image).unwrap()], ..Inventory::default() };
        let is_replica = |labels: Value| inventory.project_of(&container("web", &labels, &Value::Null)).is_some();
        assert!(is_replica(json!({labels::PROJECT: "app", labels::CONFIG_HASH: "new"})));
        assert!(!is_replica(json!({labels::PROJECT: "app"})));
        assert!(!is_replica(json!({labels::PROJECT: "app", labels::CONFIG_HASH: "old"})));
        assert!(!is_replica(json!({labels::PROJECT: "app", labels::CONFIG_HASH: "new", labels::ONE_OFF: "True"})));
    }
}
