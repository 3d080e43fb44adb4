//! Reads version 1 of a container's `record.json`. That version stores the configuration under the
//! JSON key `"wish"`, and some field names and units differ from the current format.
//!
//! shoal no longer writes this version.

use container::ContainerConfig;
use serde_json::{Map, Value, json};

/// Fields renamed since version 1, as (old, new).
const RENAMED: [(&str, &str); 4] =
    [("command", "args"), ("add_host", "hosts"), ("log", "logging"), ("restart", "restart_policy")];

/// Converts a container configuration from the JSON format of version 1 to a [`ContainerConfig`].
pub(super) fn config(legacy: Value) -> serde_json::Result<ContainerConfig> {
    let mut fields: Map<String, Value> = serde_json::from_value(legacy)?;
    for (old, new) in RENAMED {
        if let Some(value) = fields.remove(old) {
            fields.insert(new.to_owned(), value);
        }
    }
    let check = crate::container::health::stored::deserialize(fields.remove("health").unwrap_or_default())?;
    fields.insert("healthcheck".to_owned(), serde_json::to_value(check)?);
    // Convert the stop timeout from seconds to milliseconds. The multiplication saturates so that
    // `u64::MAX`, which means "wait forever", is preserved.
    let grace = fields.remove("stop_timeout").and_then(|seconds| seconds.as_u64());
    fields.insert("stop_grace_ms".to_owned(), json!(grace.map(|seconds| seconds.saturating_mul(1000))));
    if let Some(Value::Array(limits)) = fields.get_mut("ulimits") {
        for limit in limits {
            let name = limit["name"].as_str().unwrap_or_default();
            *limit = format!("{name}={}:{}", limit["soft"], limit["hard"]).into();
        }
    }
    if let Some(Value::Object(mut limits)) = fields.remove("resources") {
        for (old, new) in [("memory", "memory_bytes"), ("nano_cpus", "cpu_nanos"), ("pids", "pids")] {
            let value = limits.remove(old).and_then(|value| value.as_i64());
            // In version 1, a `pids` limit of 0 or less meant unlimited. In the current format 0
            // means "not set", so convert such values to -1, which means unlimited.
            let value = value.map(|value| if old == "pids" && value <= 0 { -1 } else { value });
            limits.insert(new.to_owned(), json!(value.unwrap_or(0)));
        }
        fields.insert("resources".to_owned(), json!({"limits": limits}));
    }
    fields.entry("image").or_insert_with(|| "".into());
    serde_json::from_value(fields.into())
}

#[cfg(test)]
mod tests {
    use crate::container::record::Record;
    use container::RestartPolicy;

    /// A record in format version 1, written by an old build.
    const RECORD: &str = include_str!("version-1.json");

    #[test]
    fn a_record_of_version_1_keeps_its_meaning() {
        let path = std::env::temp_dir().join(format!("shoal-record-{}.json", std::process::id()));
        std::fs::write(&path, RECORD).unwrap();
        let record = Record::load(&path).unwrap();
        let config = &record.config;
        assert_eq!((record.name.as_str(), config.name.as_str()), ("web", "web"));
        assert_eq!(config.args, ["nginx", "-g", "daemon off;"]);
        assert_eq!(config.restart_policy, RestartPolicy::OnFailure { max: 3 });
        assert_eq!(
            (&config.hosts[..], &config.ulimits[..]),
            (&["db:10.0.0.5".into()][..], &["nofile=1024:2048".into()][..])
        );
        assert_eq!((config.logging.options["max-size"].as_str(), config.stop_grace_ms), ("50m", Some(30_000)));
        let limits = &config.resources.limits;
        assert_eq!((limits.memory_bytes, limits.cpu_nanos, limits.pids), (256 << 20, 1_500_000_000, 0));
        assert_eq!((config.mounts.len(), config.mounts[0].read_only), (2, true));
        assert_eq!(config.mounts[1].options, ["size=1048576"]);
        let check = record.health().unwrap();
        assert_eq!((check.interval, check.timeout, check.retries), (5_000_000_000, 30_000_000_000, 2));
        // The upgraded record must survive a write and reload unchanged.
        std::fs::write(&path, record.sparse().to_string()).unwrap();
        assert_eq!(Record::load(&path).unwrap(), record);
        std::fs::remove_file(path).unwrap();
    }
}
