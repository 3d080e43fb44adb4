//! The bounds for the parts of a spec whose cost exceeds their own size.

use crate::{Verdict, require};
use service::{Placeholder, ServiceSpec, walk_placeholders};

/// Maximum size of the labels that placeholders insert into the environment.
const ENV_BYTES_MAX: usize = 64 << 10;
/// The bound for the host name and for all mounts, which every member expands for each replica.
const NAMES_BYTES_MAX: usize = 4 << 10;
/// No valid name of a service is longer.
const NAME_BYTES_MAX: usize = 255;
/// Placement compares two nodes by each preference.
const PREFERENCES_MAX: usize = 16;
/// Each replica renders and follows its own templates.
const TEMPLATES_MAX: usize = 32;

/// Checks the sizes without expanding a text.
pub(crate) fn check(spec: &ServiceSpec) -> Verdict {
    // Placeholders insert the name too, and this check precedes the spec's validation.
    require(spec.name.len() <= NAME_BYTES_MAX, "name", "it is too long; choose a shorter one")?;
    let container = &spec.template.container;
    let mounts = container.mounts.iter();
    let paths = mounts
        .flat_map(|mount| [&mount.source, &mount.target, &mount.subpath].into_iter().chain(&mount.driver_options));
    let templates = spec.template.files.iter().filter(|file| file.rendering.is_some());
    let bytes = "bytes of inserted labels";
    for (field, amount, limit, unit) in [
        ("env", inserted(spec, &container.env), ENV_BYTES_MAX, bytes),
        ("hostname", inserted(spec, [&container.hostname]), NAMES_BYTES_MAX, bytes),
        ("mounts", inserted(spec, paths), NAMES_BYTES_MAX, bytes),
        ("placement.preferences", spec.placement.preferences.len(), PREFERENCES_MAX, "entries"),
        ("configs", templates.count(), TEMPLATES_MAX, "templates"),
    ] {
        require(amount <= limit, field, format_args!("it has {amount} {unit}; use at most {limit}"))?;
    }
    Ok(())
}

fn inserted<'a>(spec: &ServiceSpec, texts: impl IntoIterator<Item = &'a String>) -> usize {
    let mut bytes = 0_usize;
    for text in texts {
        // An expansion stops at an invalid placeholder too.
        let _ = walk_placeholders(text, |_, placeholder| {
            if let Some(Placeholder::ServiceLabel(key)) = placeholder {
                bytes = bytes.saturating_add(spec.labels.get(key).map_or(0, String::len));
            }
        });
    }
    bytes
}
