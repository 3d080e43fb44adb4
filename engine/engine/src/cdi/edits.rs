//! The `containerEdits` of a CDI file, and their effect on a runtime spec.
//!
//! A file with an unknown kind of edit is rejected, because its devices might not work if that edit
//! were skipped.

use super::CdiError;
use oci::null_is_default;
use oci::spec::{Hook, Hooks, LinuxDevice, LinuxDeviceCgroup, Mount, Spec, User};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::io;

/// The changes that a container needs to use a device.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Edits {
    #[serde(deserialize_with = "null_is_default")]
    env: Vec<String>,
    #[serde(deserialize_with = "null_is_default")]
    device_nodes: Vec<NodeEdit>,
    #[serde(deserialize_with = "null_is_default")]
    mounts: Vec<MountEdit>,
    #[serde(deserialize_with = "null_is_default")]
    hooks: Vec<HookEdit>,
    #[serde(deserialize_with = "null_is_default")]
    additional_gids: Vec<u32>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NodeEdit {
    path: String,
    host_path: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    major: Option<i64>,
    minor: Option<i64>,
    file_mode: Option<u32>,
    permissions: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct MountEdit {
    host_path: String,
    container_path: String,
    #[serde(rename = "type")]
    kind: Option<String>,
    #[serde(default, deserialize_with = "null_is_default")]
    options: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct HookEdit {
    hook_name: String,
    path: String,
    #[serde(default, deserialize_with = "null_is_default")]
    args: Vec<String>,
    #[serde(default, deserialize_with = "null_is_default")]
    env: Vec<String>,
    timeout: Option<i64>,
}

/// A device node of the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostNode {
    /// `c`, `b` or `p`.
    pub kind: &'static str,
    pub major: i64,
    pub minor: i64,
    /// The permission bits.
    pub mode: u32,
}

/// A function that looks up a device node of the host by its path.
type Lookup<'a> = &'a dyn Fn(&str) -> io::Result<HostNode>;

impl Edits {
    /// Applies the edits to `spec`. An edit replaces a variable, device node or mount with the same
    /// name or path.
    pub fn apply(&self, spec: &mut Spec, lookup: Lookup<'_>) -> Result<(), CdiError> {
        let Self { env, device_nodes, mounts, hooks, additional_gids } = self;
        let process = spec.process.get_or_insert_default();
        let linux = spec.linux.get_or_insert_default();
        for entry in env {
            process.env.retain(|old| old.split('=').next() != entry.split('=').next());
            process.env.push(entry.clone());
        }
        // Add the device's supplementary groups to the process. Skip gid 0 (root), as the CDI
        // specification requires.
        for gid in additional_gids.iter().filter(|gid| **gid != 0) {
            if !process.user.additional_gids.contains(gid) {
                process.user.additional_gids.push(*gid);
            }
        }
        for node in device_nodes {
            let device = node.device(&process.user, lookup)?;
            linux.resources.get_or_insert_default().devices.extend(node.rule(&device));
            linux.devices.retain(|old| old.path != device.path);
            linux.devices.push(device);
        }
        mounts.iter().for_each(|mount| mount.add_to(&mut spec.mounts));
        for HookEdit { hook_name, path, args, env, timeout } in hooks {
            let hook = Hook { path: path.clone(), args: args.clone(), env: env.clone(), timeout: *timeout };
            if let Some(list) = hooks_named(spec.hooks.get_or_insert_default(), hook_name) {
                list.push(hook);
            }
        }
        Ok(())
    }

    /// Returns the paths of the device nodes on the host.
    pub(super) fn host_paths(&self) -> BTreeSet<&str> {
        self.device_nodes.iter().map(NodeEdit::host_path).collect()
    }

    /// Checks the rules of the CDI specification that the types do not express.
    pub(super) fn check(&self) -> Result<(), String> {
        let Self { env, device_nodes, mounts, hooks, additional_gids: _ } = self;
        let mut variables = env.iter().chain(hooks.iter().flat_map(|hook| &hook.env));
        if let Some(entry) = variables.find(|entry| entry.find('=').is_none_or(|at| at == 0)) {
            return Err(format!("{entry:?} is not NAME=VALUE"));
        }
        let mut paths = (device_nodes.iter().flat_map(|node| [node.path.as_str(), node.host_path()]))
            .chain(mounts.iter().map(|mount| mount.container_path.as_str()))
            .chain(hooks.iter().map(|hook| hook.path.as_str()));
        if let Some(path) = paths.find(|path| !path.starts_with('/')) {
            return Err(format!("{path:?} is not an absolute path"));
        }
        if let Some(hook) = hooks.iter().find(|hook| hooks_named(&mut Hooks::default(), &hook.hook_name).is_none()) {
            return Err(format!("unknown hookName {:?}", hook.hook_name));
        }
        device_nodes.iter().try_for_each(NodeEdit::check)
    }
}

impl NodeEdit {
    fn host_path(&self) -> &str {
        given(self.host_path.as_deref()).unwrap_or(&self.path)
    }

    fn check(&self) -> Result<(), String> {
        if let Some(kind) = given(self.kind.as_deref()).filter(|kind| !["b", "c", "u", "p"].contains(kind)) {
            return Err(format!("{}: unknown type {kind:?}", self.path));
        }
        match self.permissions.as_deref() {
            Some(access) if access != "none" && !access.chars().all(|c| "rwm".contains(c)) => {
                Err(format!("{}: permissions {access:?} are not a combination of r, w and m", self.path))
            }
            _ => Ok(()),
        }
    }

    /// Builds the device node. The host's node supplies the type, numbers and mode that the file
    /// omits. The container's user owns the node unless the file names an owner.
    fn device(&self, user: &User, lookup: Lookup<'_>) -> Result<LinuxDevice, CdiError> {
        let Self { path, host_path: _, kind, major, minor, file_mode, permissions: _, uid, gid } = self;
        let host = lookup(self.host_path());
        let mode = file_mode.or(host.as_ref().ok().map(|host| host.mode));
        let (kind, major, minor) = match (given(kind.as_deref()), major.filter(|major| *major != 0)) {
            (Some("p"), _) => ("p", 0, 0),
            (Some(kind), Some(major)) => (kind, major, minor.unwrap_or(0)),
            (kind, _) => {
                let fail = |source| CdiError::Node { path: self.host_path().to_owned(), source };
                let host = host.map_err(fail)?;
                if kind.is_some_and(|kind| kind.replace('u', "c") != host.kind) {
                    return Err(fail(io::Error::other("its type differs from the type in the CDI file")));
                }
                (host.kind, host.major, host.minor)
            }
        };
        Ok(LinuxDevice {
            path: path.clone(),
            kind: kind.to_owned(),
            major: Some(major),
            minor: Some(minor),
            file_mode: mode.map(|mode| mode & 0o7777),
            uid: uid.or(Some(user.uid)),
            gid: gid.or(Some(user.gid)),
        })
    }

    /// Returns the cgroup rule that lets the container use `device`, if it needs one.
    fn rule(&self, device: &LinuxDevice) -> Option<LinuxDeviceCgroup> {
        let access = given(self.permissions.as_deref()).unwrap_or("rwm");
        (device.kind != "p" && access != "none").then(|| LinuxDeviceCgroup {
            allow: true,
            kind: Some(device.kind.replace('u', "c")),
            major: device.major,
            minor: device.minor,
            access: Some(access.to_owned()),
        })
    }
}

impl MountEdit {
    /// Adds the mount to `mounts`, after mounts on its parent directories and before mounts below
    /// it.
    fn add_to(&self, mounts: &mut Vec<Mount>) {
        let Self { host_path, container_path, kind, options } = self;
        let target = std::path::Path::new(container_path);
        let below = |mount: &Mount| std::path::Path::new(&mount.destination).starts_with(target);
        mounts.retain(|mount| std::path::Path::new(&mount.destination) != target);
        let mount = Mount {
            destination: container_path.clone(),
            kind: Some(given(kind.as_deref()).unwrap_or("bind").to_owned()),
            source: Some(host_path.clone()),
            options: options.clone(),
            uid_mappings: Vec::new(),
            gid_mappings: Vec::new(),
        };
        mounts.insert(mounts.iter().position(below).unwrap_or(mounts.len()), mount);
    }
}

/// Treats an empty string like an absent one, as CDI does.
fn given(text: Option<&str>) -> Option<&str> {
    text.filter(|text| !text.is_empty())
}

fn hooks_named<'a>(hooks: &'a mut Hooks, name: &str) -> Option<&'a mut Vec<Hook>> {
    let Hooks { prestart, create_runtime, create_container, start_container, poststart, poststop } = hooks;
    Some(match name {
        "prestart" => prestart,
        "createRuntime" => create_runtime,
        "createContainer" => create_container,
        "startContainer" => start_container,
        "poststart" => poststart,
        "poststop" => poststop,
        _ => return None,
    })
}
