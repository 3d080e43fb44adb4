//! The `volumes` of a service.

use super::{Bytes, FileMode};
use crate::path;
use crate::read::{Item, Reader, forms, keywords, merge_keys, sections};
use std::collections::BTreeMap;
use yaml::Node;

sections! {
    /// One mount of a service. After loading, `kind` is always set.
    pub struct ServiceVolume = mount {
        kind as "type": Option<MountType>,
        /// A path on the host, or a key of the project's `volumes`. Empty for an anonymous volume.
        source: String,
        target: String,
        read_only: bool,
        consistency: String,
        bind: Option<BindOptions>,
        volume: Option<VolumeOptions>,
        tmpfs: Option<TmpfsOptions>,
        image: Option<ImageOptions>,
    }

    /// The options of a bind mount.
    pub struct BindOptions {
        selinux: String,
        propagation: String,
        /// On one host, a missing source is created unless this is false.
        create_host_path: Option<bool>,
        recursive: Option<BindRecursion>,
    }

    /// The options of a volume mount.
    pub struct VolumeOptions {
        labels: BTreeMap<String, String> = forms::labels,
        nocopy: bool,
        subpath: String,
    }

    /// The options of a tmpfs mount.
    pub struct TmpfsOptions {
        size: Bytes,
        mode: u32 = |mode: &mut u32, node: &Node, reader: &mut Reader<'_>| *mode = reader.read::<FileMode>(node).0,
    }

    /// The options of an image mount.
    pub struct ImageOptions {
        subpath: String,
    }
}

keywords! {
    /// The kind of a mount's source.
    pub enum MountType {
        Volume = "volume",
        Bind = "bind",
        Tmpfs = "tmpfs",
        Image = "image",
        Cluster = "cluster",
        NamedPipe = "npipe",
    }

    /// The treatment of the mounts below a bind mount's source.
    pub enum BindRecursion {
        Enabled = "enabled",
        Disabled = "disabled",
        Writable = "writable",
        ReadOnly = "readonly",
    }
}

const PROPAGATIONS: [&str; 6] = ["private", "rprivate", "shared", "rshared", "slave", "rslave"];

impl Item for ServiceVolume {
    fn identity(&self) -> Option<String> {
        Some(self.target.clone())
    }
}

fn mount(mount: &mut ServiceVolume, node: &Node, reader: &mut Reader<'_>) {
    match node.text() {
        Some(text) => short_form(mount, text, node, reader),
        None => merge_keys(mount, node, reader),
    }
    match mount.kind {
        None => return reader.fail(&node.place, "type is required"),
        _ if mount.target.is_empty() => return reader.fail(&node.place, "target is required"),
        Some(MountType::Bind) if mount.source.is_empty() => reader.fail(&node.place, "a bind mount needs a source"),
        Some(MountType::Bind) => mount.source = reader.path(&mount.source),
        Some(_) => {}
    }
    mount.target = path::clean(mount.target.as_ref()).to_string_lossy().into_owned();
}

/// Reads `[SOURCE:]TARGET[:OPTIONS]`. In `d:/data`, the `d` is a volume name here, whereas docker
/// compose treats it as a Windows drive letter.
fn short_form(mount: &mut ServiceVolume, text: &str, node: &Node, reader: &mut Reader<'_>) {
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        ref parts if parts.contains(&"") => {
            return reader.fail(&node.place, format!("invalid value {text:?}: a part between colons is empty"));
        }
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => return reader.fail(&node.place, format!("invalid value {text:?}: expected [SOURCE:]TARGET[:OPTIONS]")),
    };
    (mount.source, mount.target) = (source.to_owned(), target.to_owned());
    if source.starts_with(['/', '.', '~']) {
        mount.kind = Some(MountType::Bind);
        mount.bind.get_or_insert_default().create_host_path = Some(true);
    } else {
        mount.kind = Some(MountType::Volume);
        // Match the output of `docker compose config`, which prints `volume: {}` for a volume in
        // short form unless the whole entry has at most two characters.
        mount.volume = (text.len() > 2).then(VolumeOptions::default);
    }
    for option in options.split(',') {
        match option {
            "ro" | "rw" => mount.read_only = option == "ro",
            "nocopy" => mount.volume.get_or_insert_default().nocopy = true,
            "z" | "Z" => option.clone_into(&mut mount.bind.get_or_insert_default().selinux),
            _ if PROPAGATIONS.contains(&option) => {
                option.clone_into(&mut mount.bind.get_or_insert_default().propagation)
            }
            // The last three options only matter to Docker Desktop.
            "" | "cached" | "delegated" | "consistent" => {}
            _ => reader.warn(&node.place, format!("the unknown option {option:?} has no effect")),
        }
    }
}
