//! The settings of a `create` request in the client's own spelling.
//!
//! The engine stores a normal form, in which `v:/x:rw` and `v:/x` are one mount. Declarative
//! clients such as Ansible compare `inspect` with their request, and replace the container if the
//! two differ. So the spelling is kept beside the record. It never affects the container, and it
//! has no setting that `update`, `rename` or `connect` changes in docker.

use super::types::{Config, HostConfig};
use container::NetworkRef;
use engine::container::record::Record;
use engine::{Container, Engine, EngineError};
use kernel::file::{self, Unsynced};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

const FILE: &str = "docker-request.json";
const VERSION: u32 = 1;

/// The fields of `Config` that the normal form cannot restore.
const CONFIG: &[&str] =
    &["AttachStdin", "AttachStdout", "AttachStderr", "StdinOnce", "NetworkDisabled", "Env", "ExposedPorts", "Volumes"];
/// The fields of `HostConfig` that the normal form cannot restore.
const HOST_CONFIG: &[&str] = &[
    "Binds",
    "Mounts",
    "Tmpfs",
    "VolumeDriver",
    "PortBindings",
    "NetworkMode",
    "LogConfig",
    "SecurityOpt",
    "MaskedPaths",
    "ReadonlyPaths",
    "Devices",
    "DeviceRequests",
    "Ulimits",
    "Init",
    "Runtime",
    "Isolation",
    "ContainerIDFile",
    "ConsoleSize",
];

/// The fields of `inspect` that repeat the request which created a container.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Sent {
    version: u32,
    config: Map<String, Value>,
    host_config: Map<String, Value>,
}

impl Sent {
    pub(crate) fn new(config: &Config, host: &HostConfig) -> Self {
        let select = |mut all: Value, fields: &[&str]| -> Map<String, Value> {
            fields.iter().map(|field| ((*field).to_owned(), all[field].take())).collect()
        };
        let mut host_config = select(json!(host), HOST_CONFIG);
        host_config["Mounts"].as_array_mut().into_iter().flatten().for_each(omit_zeros);
        if matches!(host.network_mode.as_str(), "" | "default") {
            host_config["NetworkMode"] = network::DEFAULT.into();
        }
        // These values ask for a default or name a container. `inspect` shows what they became.
        host_config.retain(|field, value| match field.as_str() {
            "NetworkMode" => !matches!(NetworkRef::from(&host.network_mode), NetworkRef::Container(_)),
            "Runtime" => !host.runtime.is_empty(),
            "ConsoleSize" => host.console_size.len() == 2,
            "MaskedPaths" | "ReadonlyPaths" => !value.is_null(),
            _ => true,
        });
        Self { version: VERSION, config: select(json!(config), CONFIG), host_config }
    }

    /// Stores the settings with the container `id`.
    pub(crate) fn save(&self, engine: &Engine, id: &str, is_one_off: bool) -> Result<(), EngineError> {
        let path = engine.roots().container_data(id).join(FILE);
        match is_one_off {
            true => Ok(file::save_unsynced(&path, self, Unsynced::ShortLived)?),
            false => Ok(file::save(&path, self)?),
        }
    }

    /// Returns `None` for a container that was not created through the Docker API.
    pub(super) fn load(container: &Container) -> Option<Self> {
        file::load::<Self>(&container.data.join(FILE)).ok().filter(|sent| sent.version == VERSION)
    }

    /// Replaces the normal form in the inspect document of `record`.
    pub(super) fn restore(&self, record: &Record, document: &mut Value) {
        for (part, fields) in [("Config", &self.config), ("HostConfig", &self.host_config)] {
            fields.iter().for_each(|(field, value)| document[part][field] = value.clone());
        }
        if let Some(driver) = document.pointer_mut("/HostConfig/LogConfig/Type") {
            *driver = record.config.logging.driver().into();
        }
        // docker repeats the MAC address that was chosen for the main network.
        let main = document["HostConfig"]["NetworkMode"].as_str().and_then(|name| record.config.endpoints.get(name));
        if let Some(mac) = main.and_then(|endpoint| endpoint.mac.as_ref()) {
            document["Config"]["MacAddress"] = mac.as_str().into();
        }
        add_image_defaults(record, &mut document["Config"]);
        if let Some(points) = document["Mounts"].as_array_mut() {
            points.retain_mut(|point| self.restore_mount_point(point));
        }
    }

    /// Sets the `Mode` of an entry of `Binds`. Returns false for one of `Tmpfs`, to omit it.
    fn restore_mount_point(&self, point: &mut Value) -> bool {
        let target = point["Destination"].as_str().unwrap_or_default().to_owned();
        let is_target = |path: &str| std::path::Path::new(path) == std::path::Path::new(&target);
        let binds = self.host_config.get("Binds").and_then(Value::as_array).into_iter().flatten();
        let mut modes = binds.filter_map(|bind| bind.as_str()?.split_once(':')?.1.split_once(':'));
        if let Some((_, mode)) = modes.find(|(path, _)| is_target(path)) {
            point["Mode"] = mode.into();
        }
        let tmpfs = self.host_config.get("Tmpfs").and_then(Value::as_object);
        !tmpfs.is_some_and(|tmpfs| tmpfs.keys().any(|path| is_target(path)))
    }
}

/// Adds the image's variables, ports and volumes behind the client's.
fn add_image_defaults(record: &Record, config: &mut Value) {
    let image = &record.defaults;
    if let Some(env) = config["Env"].as_array_mut() {
        for entry in &image.env {
            if !env.iter().filter_map(Value::as_str).any(|own| own.split('=').next() == entry.split('=').next()) {
                env.push(entry.as_str().into());
            }
        }
    }
    let exposed: Vec<String> = image.exposed.iter().map(ToString::to_string).collect();
    for (field, keys) in [("ExposedPorts", &exposed), ("Volumes", &image.volumes)] {
        let own = config[field].as_object().into_iter().flat_map(Map::keys);
        let all: Map<_, _> = own.chain(keys).map(|key| (key.clone(), json!({}))).collect();
        if !all.is_empty() {
            config[field] = all.into();
        }
    }
}

/// Removes the fields of a mount or a health check that docker omits when they are not set.
pub(crate) fn omit_zeros(object: &mut Value) {
    let Some(fields) = object.as_object_mut() else { return };
    fields.retain(|field, value| {
        let is_optional_struct = matches!(field.as_str(), "BindOptions" | "VolumeOptions" | "TmpfsOptions");
        if is_optional_struct || field == "DriverConfig" {
            omit_zeros(value);
        }
        is_optional_struct || ![json!(""), json!(0), json!(false), json!([]), json!({})].contains(value)
    });
}
