//! Translates `devices`, `gpus` and `deploy.resources.reservations.devices`.

use super::Keys;
use crate::model::{self, DeviceMapping};
use container::{Device, DeviceOption, DeviceRequest};

/// Returns the device files of the host and the requests for CDI devices that a service asks for.
pub(super) fn devices(keys: &mut Keys<'_>) -> (Vec<Device>, Vec<DeviceRequest>) {
    let service = keys.service;
    let options = service.devices.iter().filter_map(|device| keys.check("devices", flag(device).parse()));
    let (devices, mut requests) = DeviceOption::split(options);
    let reserved = service.deploy.iter().flat_map(|deploy| &deploy.resources.reservations).flat_map(|own| &own.devices);
    for request in service.gpus.iter().chain(reserved) {
        let model::DeviceRequest { capabilities, driver, count, device_ids, options, extensions: _, origin } = request;
        let request = DeviceRequest::new(driver, Some(*count), device_ids.clone(), capabilities.clone(), options);
        requests.extend(keys.report.check(&origin.place, &format!("services.{}", keys.name), request));
    }
    (devices, requests)
}

/// Returns a device in the syntax of `run --device`.
fn flag(device: &DeviceMapping) -> String {
    let DeviceMapping { source, target, permissions, extensions: _, origin: _ } = device;
    match permissions.as_str() {
        "" | "rwm" if source == target => source.clone(),
        "" | "rwm" => format!("{source}:{target}"),
        _ => format!("{source}:{target}:{permissions}"),
    }
}
