//! Computes a container's capabilities from docker's default set, `--cap-add`, `--cap-drop` and
//! `--privileged`.

use super::ConversionError;
use caps::Capability;

/// Default capabilities of a container. Matches docker.
pub const DEFAULT: [&str; 14] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETPCAP",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_RAW",
    "CAP_SYS_CHROOT",
    "CAP_MKNOD",
    "CAP_AUDIT_WRITE",
    "CAP_SETFCAP",
];

/// Returns the capabilities after applying `add` and `drop`, in the kernel's order.
///
/// An explicitly named capability overrides `ALL`. For example, `--cap-drop ALL --cap-add CHOWN`
/// leaves only `CAP_CHOWN`.
pub fn effective(privileged: bool, add: &[String], drop: &[String]) -> Result<Vec<String>, ConversionError> {
    let add = add.iter().map(|name| parse(name)).collect::<Result<Vec<_>, _>>()?;
    let drop = drop.iter().map(|name| parse(name)).collect::<Result<Vec<_>, _>>()?;
    let adds_all = privileged || add.contains(&None);
    let keeps_default = !drop.contains(&None);
    let mut kept: Vec<Capability> = caps::all().into_iter().collect();
    kept.retain(|capability| {
        let is_default = keeps_default && DEFAULT.contains(&capability.to_string().as_str());
        (adds_all || is_default || add.contains(&Some(*capability))) && !drop.contains(&Some(*capability))
    });
    kept.sort_by_key(Capability::index);
    Ok(kept.iter().map(ToString::to_string).collect())
}

/// Returns the kernel's number of a capability such as `CAP_KILL`.
pub fn number(name: &str) -> Option<u8> {
    name.parse::<Capability>().ok().map(|capability| capability.index())
}

/// Parses a name in any case, with or without `CAP_`. Returns `None` for `ALL`.
fn parse(name: &str) -> Result<Option<Capability>, ConversionError> {
    let upper = name.to_ascii_uppercase();
    match upper.strip_prefix("CAP_").unwrap_or(&upper) {
        "ALL" => Ok(None),
        bare => {
            format!("CAP_{bare}").parse().map(Some).map_err(|_| ConversionError::Capability { name: name.to_owned() })
        }
    }
}
