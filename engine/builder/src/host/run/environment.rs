//! The variables and devices that the host adds to a step.

use super::secret::Values;
use crate::error::BuildError;
use crate::graph::{Mount, Run};
use container::{DeviceRequest, DeviceSelection};
use std::collections::BTreeMap;

/// The variables that reach a step without an ARG, in upper and in lower case.
const PROXIES: [&str; 5] = ["HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "NO_PROXY", "ALL_PROXY"];

/// Returns the step's variables with proxies, secrets and the address of the ssh agent.
pub(super) fn variables(run: &Run, args: &BTreeMap<String, String>, secrets: &Values) -> Vec<String> {
    let mut env = run.env.clone();
    for (name, value) in proxies(args) {
        add(&mut env, &name, &value);
    }
    for mount in &run.mounts {
        match mount {
            // As in BuildKit, an optional secret that is missing gives an empty variable.
            Mount::Secret { env: Some(name), id, .. } => {
                let value = secrets.get(id).map(|value| String::from_utf8_lossy(value)).unwrap_or_default();
                env.push(format!("{name}={value}"));
            }
            Mount::Ssh { target, .. } => add(&mut env, "SSH_AUTH_SOCK", target),
            _ => {}
        }
    }
    env
}

/// Adds a variable unless it is set.
fn add(env: &mut Vec<String>, name: &str, value: &str) {
    if !env.iter().any(|entry| entry.split('=').next() == Some(name)) {
        env.push(format!("{name}={value}"));
    }
}

/// Returns the proxy variables of the build arguments. The environment of this process does not
/// count, because it may be a server that builds for somebody else.
fn proxies(args: &BTreeMap<String, String>) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for upper in PROXIES {
        let lower = upper.to_ascii_lowercase();
        for (name, other) in [(upper, lower.as_str()), (lower.as_str(), upper)] {
            let value = args.get(name).or_else(|| args.get(other)).cloned();
            found.extend(value.filter(|value| !value.is_empty()).map(|value| (name.to_owned(), value)));
        }
    }
    found
}

/// Returns the requests for the step's CDI devices. A missing optional device is a warning.
pub(super) fn devices(run: &Run, warnings: &mut Vec<String>) -> Result<Vec<DeviceRequest>, BuildError> {
    if run.devices.is_empty() {
        return Ok(Vec::new());
    }
    let registry = engine::host::cdi::registry();
    let mut requests = Vec::new();
    for (name, is_required) in &run.devices {
        let of_kind =
            |kind: &str, selection| DeviceRequest { driver: kind.to_owned(), selection, capabilities: Vec::new() };
        let request = match name.split_once('=') {
            None => of_kind(name, DeviceSelection::Count(1)),
            Some((kind, "*")) => of_kind(kind, DeviceSelection::All),
            Some(_) => DeviceRequest::named(vec![name.clone()]),
        };
        match registry.edits(std::slice::from_ref(&request)) {
            Ok(_) => requests.push(request),
            Err(error) if *is_required => {
                let message = format!("--device={name}: {error}");
                let hint = Some(error.hint().to_owned());
                return Err(BuildError::Invalid { message, hint });
            }
            Err(error) => warnings.push(format!("the step runs without the device {name}: {error}")),
        }
    }
    Ok(requests)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_argument_sets_both_cases() {
        let args = [("http_proxy", "argument"), ("NO_PROXY", "")].map(|(name, value)| (name.into(), value.into()));
        let found: Vec<String> = proxies(&args.into()).iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(found, ["HTTP_PROXY=argument", "http_proxy=argument"]);
    }
}
