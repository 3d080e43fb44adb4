//! Builds the container configuration of an instance from its service's template.

mod files;

pub use files::RenderError;

use crate::discovery::names::domain;
use crate::generic_resource;
use crate::placeholder::Values;
use crate::workload::InstanceConfig;
use container::{ContainerConfig, DeviceRequest, Endpoint, Mount, NetworkRef};
use service::{PlaceholderError, PortMode};
use thiserror::Error;

/// An error from building an instance's container configuration.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum InstanceError {
    /// The service sets a field that its containers cannot have.
    #[error("{field}: not supported in services")]
    Unsupported { field: &'static str },
    /// A field contains an invalid `{{…}}` template variable.
    #[error(transparent)]
    Placeholder(#[from] PlaceholderError),
}

impl InstanceConfig {
    /// Returns this instance's container configuration. The container joins the mesh network
    /// `network`, unless it has overlay networks or the mode `host`, `none` or `container:`.
    pub fn container(&self, network: Option<&str>) -> Result<ContainerConfig, InstanceError> {
        let spec = &self.service.spec;
        if let Some(field) = spec.template.container.unsupported_in_services().first() {
            return Err(InstanceError::Unsupported { field });
        }
        let mut container = spec.template.container.clone();
        container.name.clone_from(&self.name);
        container.labels.clone_from(&self.labels);
        container.detach = true;
        // Set the container's DNS domain to that of its stack. A short name such as `db` then
        // resolves to the service in the same stack before any other.
        container.domainname = domain(spec);
        for text in container.env.iter_mut().chain([&mut container.hostname]) {
            *text = self.filled(text)?;
        }
        if let service::Slot::Run(run) = self.instance.slot {
            let time = text::time::timestamp(run.time().saturating_mul(1_000_000));
            container.env.extend([format!("SHOAL_JOB_RUN={run}"), format!("SHOAL_JOB_TIME={time:.0}")]);
        }
        container.env.extend(self.instance.fencing_token().map(|token| format!("SHOAL_FENCING_TOKEN={token}")));
        for mount in &mut container.mounts {
            *mount = self.filled_mount(mount)?;
        }
        // Replace requests for a number of devices, such as two GPUs, with the specific devices
        // that this node reserved when it accepted the instance.
        container.device_requests.retain(|request| !request.is_counted());
        let mut devices = self.instance.devices.clone();
        container.env.extend(generic_resource::variables(&devices));
        devices.retain(|device| generic_resource::reservation(device).is_none());
        if !devices.is_empty() {
            container.device_requests.push(DeviceRequest::named(devices));
        }
        let overlays = &spec.template.overlays;
        container.networks.splice(0..0, overlays.keys().map(|name| NetworkRef::from(name.as_str())));
        for (name, own) in overlays.iter().filter(|(_, own)| own.addresses().next().is_some()) {
            container.endpoints.insert(name.clone(), Endpoint { ip: own.ip, ip6: own.ip6, ..Endpoint::default() });
        }
        let network = network.filter(|_| overlays.is_empty()).map(NetworkRef::from);
        let has_own = container.networks.iter().any(|own| own.is_exclusive() || Some(own) == network.as_ref());
        container.networks.splice(0..0, network.filter(|_| !has_own));
        container.publish =
            spec.ports.iter().filter(|port| port.mode == PortMode::Host).map(|port| port.mapping().into()).collect();
        Ok(container)
    }

    /// Expands the template variables in a mount's paths and driver options.
    pub fn filled_mount(&self, mount: &Mount) -> Result<Mount, PlaceholderError> {
        let mut mount = mount.clone();
        for text in
            [&mut mount.source, &mut mount.target, &mut mount.subpath].into_iter().chain(&mut mount.driver_options)
        {
            *text = self.filled(text)?;
        }
        Ok(mount)
    }

    /// Expands docker's template variables, such as `{{.Task.Slot}}`, in `text`.
    pub fn filled(&self, text: &str) -> Result<String, PlaceholderError> {
        let values =
            Values { instance: &self.instance, spec: &self.service.spec, node: &self.node, task_name: &self.name };
        values.fill(text)
    }
}
