//! Translates docker's `ContainerSpec`, the container of a service.

use crate::containers::create::{health_check, long_form, ulimit};
use crate::document::catalog::Catalog;
use crate::document::container::types::{self, Healthcheck, Ulimit};
use crate::document::model::MS;
use crate::error::ApiError;
use crate::mesh_node::refuse;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use container::{ContainerConfig, ExtraHost, HealthCheck, Mount, Setting};
use serde::Deserialize;
use service::{FileKind, FileRef, STACK_LABEL, STOP_GRACE_MS};
use std::collections::BTreeMap;

/// Docker's `ContainerSpec`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ContainerSpec {
    image: String,
    labels: BTreeMap<String, String>,
    command: Vec<String>,
    args: Vec<String>,
    hostname: String,
    env: Vec<String>,
    dir: String,
    user: String,
    groups: Vec<String>,
    privileges: Privileges,
    init: bool,
    stop_signal: String,
    #[serde(rename = "TTY")]
    tty: bool,
    open_stdin: bool,
    read_only: bool,
    mounts: Vec<types::Mount>,
    stop_grace_period: Option<u64>,
    healthcheck: Healthcheck,
    hosts: Vec<String>,
    #[serde(rename = "DNSConfig")]
    dns_config: DnsConfig,
    secrets: Vec<Reference>,
    configs: Vec<Reference>,
    isolation: String,
    sysctls: BTreeMap<String, String>,
    capability_add: Vec<String>,
    capability_drop: Vec<String>,
    ulimits: Vec<Ulimit>,
    oom_score_adj: i32,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct DnsConfig {
    nameservers: Vec<String>,
    search: Vec<String>,
    options: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Privileges {
    credential_spec: BTreeMap<String, String>,
    #[serde(rename = "SELinuxContext")]
    selinux_context: SelinuxContext,
    seccomp: Confinement,
    app_armor: Confinement,
    no_new_privileges: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct SelinuxContext {
    disable: bool,
    user: String,
    role: String,
    r#type: String,
    level: String,
}

/// The settings of seccomp or of AppArmor.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Confinement {
    mode: String,
    /// A custom seccomp profile, as base64.
    profile: String,
}

/// A reference to a secret or to a config.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Reference {
    #[serde(rename = "File")]
    file: Option<File>,
    #[serde(rename = "SecretID", alias = "ConfigID")]
    id: String,
    #[serde(rename = "SecretName", alias = "ConfigName")]
    name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct File {
    name: String,
    #[serde(rename = "UID")]
    uid: String,
    #[serde(rename = "GID")]
    gid: String,
    mode: Option<u32>,
}

impl ContainerSpec {
    /// Returns the container's configuration, and the secrets and configs that it mounts.
    pub(super) fn translate(
        self,
        catalog: &Catalog,
        warnings: &mut Vec<String>,
    ) -> Result<(ContainerConfig, Vec<FileRef>), ApiError> {
        let Self {
            image,
            labels,
            command,
            args,
            hostname,
            env,
            dir,
            user,
            groups,
            privileges,
            init,
            stop_signal,
            tty,
            open_stdin,
            read_only,
            mounts,
            stop_grace_period,
            healthcheck,
            hosts,
            dns_config,
            secrets,
            configs,
            isolation,
            sysctls,
            capability_add,
            capability_drop,
            ulimits,
            oom_score_adj,
        } = self;
        refuse(&[
            (image.is_empty(), "ContainerSpec: image reference must be provided"),
            (!["", "default"].contains(&isolation.as_str()), "Isolation is only supported on Windows"),
        ])?;
        let DnsConfig { nameservers, search, options } = dns_config;
        let (security_opt, seccomp_profile) = privileges.translate()?;
        let config = ContainerConfig {
            image,
            labels,
            entrypoint: Some(command).filter(|command| !command.is_empty()),
            args,
            hostname,
            // `docker stack deploy` sends only the name of a variable that has no value.
            env: env.into_iter().filter(|entry| entry.contains('=')).collect(),
            workdir: dir,
            user,
            group_add: groups,
            security_opt: security_opt.iter().map(Into::into).collect(),
            seccomp_profile,
            init,
            stop_signal: stop_signal.into(),
            tty,
            interactive: open_stdin,
            read_only,
            mounts: mounts.into_iter().map(|wanted| mount(wanted, warnings)).collect::<Result<_, _>>()?,
            stop_grace_ms: Some(stop_grace_period.map_or(STOP_GRACE_MS, |nanos| nanos.div_ceil(MS))),
            healthcheck: Some(health_check(healthcheck)?).filter(|check| *check != HealthCheck::default()),
            hosts: hosts.iter().map(|line| host_entries(line)).collect::<Result<Vec<_>, _>>()?.concat(),
            dns: nameservers,
            dns_search: search,
            dns_options: options,
            sysctls,
            cap_add: capability_add.iter().map(|name| capability(name)).collect(),
            cap_drop: capability_drop.iter().map(|name| capability(name)).collect(),
            ulimits: ulimits.into_iter().map(ulimit).collect(),
            oom_score_adj: Some(oom_score_adj).filter(|score| *score != 0),
            // Docker's `ContainerSpec` has none of the other settings.
            ..ContainerConfig::default()
        };
        let secrets = secrets.into_iter().map(|reference| reference.translate(FileKind::Secret, catalog));
        let configs = configs.into_iter().map(|reference| reference.translate(FileKind::Config, catalog));
        Ok((config, secrets.chain(configs).collect::<Result<_, _>>()?))
    }
}

/// Translates a mount. Unlike a container, a service may have variables such as `{{.Task.Slot}}` in
/// the name of a volume.
fn mount(mut wanted: types::Mount, warnings: &mut Vec<String>) -> Result<Mount, ApiError> {
    if wanted.volume_options.iter().flat_map(|options| options.labels.keys()).any(|key| key != STACK_LABEL) {
        warnings.push(format!("the labels of volume {} have no effect: nodes create it without them", wanted.source));
    }
    if wanted.r#type.is_empty() {
        "bind".clone_into(&mut wanted.r#type);
    }
    let source = wanted.source.clone();
    if wanted.r#type == "volume" && source.contains("{{") {
        wanted.source.clear();
    }
    Ok(Mount { source, ..long_form(wanted)? })
}

/// Converts a line of a hosts file, `ADDRESS NAME…`, to entries of the form `NAME:ADDRESS`.
fn host_entries(line: &str) -> Result<Vec<Setting<ExtraHost>>, ApiError> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        [address, ref names @ ..] if !names.is_empty() => {
            Ok(names.iter().map(|name| format!("{name}:{address}").into()).collect())
        }
        _ => Err(ApiError::bad_request(format!("invalid entry in Hosts: {line:?} is not ADDRESS NAME"))),
    }
}

/// Spells a capability as docker's client does in an update, so that this counts as no change.
fn capability(name: &str) -> String {
    let upper = name.trim().to_ascii_uppercase();
    if upper == "ALL" || upper.starts_with("CAP_") { upper } else { format!("CAP_{upper}") }
}

impl Privileges {
    /// Returns the values of `--security-opt`, and the text of a custom seccomp profile.
    fn translate(self) -> Result<(Vec<String>, Option<String>), ApiError> {
        let Self { credential_spec, selinux_context, seccomp, app_armor, no_new_privileges } = self;
        refuse(&[
            (credential_spec.values().any(|value| !value.is_empty()), "CredentialSpec is only supported on Windows"),
            (!["", "default", "unconfined", "custom"].contains(&seccomp.mode.as_str()), "invalid Seccomp.Mode"),
            (!["", "default", "disabled"].contains(&app_armor.mode.as_str()), "invalid AppArmor.Mode"),
        ])?;
        let SelinuxContext { disable, user, role, r#type, level } = selinux_context;
        let switches = [
            (no_new_privileges, "no-new-privileges"),
            (seccomp.mode == "unconfined", "seccomp=unconfined"),
            (seccomp.mode == "custom", "seccomp=custom"),
            (app_armor.mode == "disabled", "apparmor=unconfined"),
            (disable, "label=disable"),
        ];
        let switches = switches.into_iter().filter(|(is_set, _)| *is_set).map(|(_, option)| option.to_owned());
        let labels = [("user", user), ("role", role), ("type", r#type), ("level", level)];
        let labels = labels.into_iter().filter(|(_, value)| !value.is_empty());
        let options = switches.chain(labels.map(|(key, value)| format!("label={key}:{value}"))).collect();
        let profile = (seccomp.mode == "custom").then(|| {
            let text = BASE64.decode(&seccomp.profile).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            text.ok_or_else(|| ApiError::bad_request("Seccomp.Profile is not text in base64"))
        });
        Ok((options, profile.transpose()?))
    }
}

impl Reference {
    fn translate(self, kind: FileKind, catalog: &Catalog) -> Result<FileRef, ApiError> {
        let Self { file, id, name } = self;
        let by_id = catalog.files.iter().find(|((other, _), known)| *other == kind && **known == id);
        let source = by_id.map_or(name, |((_, name), _)| name.clone());
        let File { name: target, uid, gid, mode } =
            file.ok_or_else(|| ApiError::bad_request(format!("{kind} {source}: File must be provided")))?;
        let number = |field: &str, text: &str| match text {
            "" => Ok(0),
            _ => text
                .parse()
                .map_err(|_| ApiError::bad_request(format!("{kind} {source}: {field} {text:?} is not a number"))),
        };
        let default = FileRef::new(kind, &source);
        Ok(FileRef {
            target,
            uid: number("UID", &uid)?,
            gid: number("GID", &gid)?,
            mode: mode.unwrap_or(default.mode),
            ..default
        })
    }
}
