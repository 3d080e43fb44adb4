//! Applies a project's safeguards to a container that a node is about to create.

use crate::{Refusal, require};
use access::directory::covers_port;
use access::directory::policy::{ContainerPolicy, NO_NEW_PRIVILEGES, NO_RAW_SOCKETS};
use container::{ContainerConfig, SecurityOption};

/// Adds the safeguards that `policy` enforces. Fails if the container asks for their opposite.
/// The node adds the user namespace, which depends on its host.
pub fn harden(project: &str, policy: &ContainerPolicy, container: &mut ContainerConfig) -> Result<(), Refusal> {
    let advice = |value: &str, safeguard: &str| {
        let list = policy.relaxed_with(safeguard);
        format!("remove {value}, or ask an operator for `shoal project update {project} --relax {list}`")
    };
    if policy.enforces(NO_NEW_PRIVILEGES) {
        let opts_out = container
            .security_opt
            .iter()
            .any(|own| matches!(own.value(), Some(SecurityOption::NoNewPrivileges(false))));
        require(!opts_out, "security_opt", advice("no-new-privileges=false", NO_NEW_PRIVILEGES))?;
        container.security_opt.push("no-new-privileges".into());
    }
    if policy.enforces(NO_RAW_SOCKETS) {
        let opts_out = container.cap_add.iter().any(|name| name.to_ascii_uppercase().ends_with("NET_RAW"));
        require(!opts_out, "cap_add", advice("NET_RAW", NO_RAW_SOCKETS))?;
        container.cap_drop.push("NET_RAW".to_owned());
    }
    let Some(port) = former_port(policy, container) else { return Ok(()) };
    let reason = format!("port {port} was taken from project {project}; publish another, or ask an operator for it");
    Err(Refusal { field: "ports", reason })
}

/// Returns a port of the host that `container` publishes, although its project has lost it.
pub fn former_port(policy: &ContainerPolicy, container: &ContainerConfig) -> Option<u16> {
    let ranges = container.publish.iter().filter_map(|setting| setting.value()?.host_ports);
    ranges.flat_map(|(first, last)| first..=last).find(|port| covers_port(&policy.former_ports, *port))
}

/// Applies the ban on mount targets to the volumes that a container's image declares.
pub fn check_image_volumes<'a>(paths: impl IntoIterator<Item = &'a String>) -> Result<(), Refusal> {
    // The engine ignores relative paths.
    paths.into_iter().filter(|path| path.starts_with('/')).try_for_each(|path| {
        let reason = format!("its volume {path:?} could cover /proc, /sys or /dev; use an image without that VOLUME");
        require(crate::containers::is_plain_target(path), "image", reason)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_keeps_relaxed_safeguards_off() {
        let policy = ContainerPolicy { relaxed: vec![NO_NEW_PRIVILEGES.to_owned()], ..ContainerPolicy::default() };
        let mut container = ContainerConfig { cap_add: vec!["NET_RAW".to_owned()], ..ContainerConfig::default() };
        let refusal = harden("shop", &policy, &mut container).unwrap_err().to_string();
        assert!(refusal.contains("--relax no-new-privileges,no-raw-sockets,user-namespace`"), "{refusal}");
    }

    #[test]
    fn a_container_publishes_no_former_port() {
        let policy = ContainerPolicy { former_ports: vec!["8100".parse().unwrap()], ..ContainerPolicy::default() };
        for (mapping, is_allowed) in [("8100:80/tcp", false), ("8101:8100/tcp", true)] {
            let mut container = ContainerConfig { publish: vec![mapping.into()], ..ContainerConfig::default() };
            assert_eq!(harden("shop", &policy, &mut container).is_ok(), is_allowed, "{mapping}");
        }
    }

    #[test]
    fn an_image_declares_no_volume_on_kernel_files() {
        assert!(check_image_volumes(&["/data".to_owned()]).is_ok());
        assert!(check_image_volumes(&["/sys/kernel".to_owned()]).is_err());
    }
}
