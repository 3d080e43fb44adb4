//! `--network`, `--network-add` and `--network-rm` of services.

use super::container_flags::add;
use crate::error::Error;
use client::{Client, request};
use container::overlay::NETWORK;
use container::{Endpoint, NetworkAttachment, NetworkRef, ParseError};
use docker::document::catalog::Catalog;
use service::ServiceSpec;

/// Fetches the overlay networks, if `is_needed`.
pub(super) fn catalog(client: &Client, is_needed: bool) -> Result<Catalog, Error> {
    let mut catalog = Catalog::default();
    if is_needed {
        let views = client.call(&request::NetworkList)?;
        catalog.overlays.networks = views.into_iter().map(|view| view.network).collect();
    }
    Ok(catalog)
}

/// Connects a service to the network given as `NAME` or `name=NAME,alias=…,ip=…,ip6=…`.
pub(super) fn join(spec: &mut ServiceSpec, text: &str, catalog: &Catalog) -> Result<(), Error> {
    let bad = |reason: &str| Error::new(format!("--network {text:?}: {reason}")).code(2);
    let NetworkAttachment { name, endpoint } = text.parse().map_err(|error: ParseError| bad(&error.reason))?;
    let Endpoint { aliases, ip, ip6, links, mac, link_local, driver_options, gw_priority } =
        endpoint.unwrap_or_default();
    if !(links.is_empty() && link_local.is_empty() && driver_options.is_empty())
        || mac.is_some()
        || gw_priority.is_some()
    {
        return Err(bad("a service supports only the keys name, alias, ip and ip6"));
    }
    if let Some(overlay) = catalog.find_overlay(&name) {
        let own = spec.template.overlays.entry(overlay.name.clone()).or_default();
        add(&mut own.aliases, &aliases);
        (own.ip, own.ip6) = (ip.or(own.ip), ip6.or(own.ip6));
    } else if ip.is_some() || ip6.is_some() {
        return Err(bad(&format!("a fixed address needs an overlay network, and {name} is none"))
            .hint(format!("shoal network create -d overlay --subnet CIDR {name}")));
    } else {
        spec.add_local_aliases(&NetworkRef::from(&name), aliases);
        add(&mut spec.template.container.networks, &[name]);
    }
    Ok(())
}

/// Disconnects a service from the networks `gone`, and then connects it to those in `new`.
pub(super) fn change(spec: &mut ServiceSpec, new: &[String], gone: &[String], catalog: &Catalog) -> Result<(), Error> {
    let before = spec.memberships();
    let stored = std::mem::replace(&mut spec.template.overlays, before.clone());
    let local = spec.template.container.networks.iter().map(ToString::to_string);
    let names: Vec<String> = before.keys().cloned().chain(local).collect();
    for given in gone {
        let by_id = catalog.find_overlay(given).map(|overlay| &overlay.name);
        let Some(name) = [given].into_iter().chain(by_id).find(|name| names.contains(name)) else {
            let text = format!("service {} is not on the network {given}", spec.name);
            return Err(Error::new(text).hint(format!("its networks: {}", names.join(", "))));
        };
        spec.template.overlays.remove(name);
        spec.template.container.endpoints.remove(name);
        spec.template.container.networks.retain(|network| *network != name.into());
    }
    new.iter().try_for_each(|text| join(spec, text, catalog))?;
    let template = &mut spec.template;
    // Without an overlay network, the service would be on `mesh`, which the user did not ask for.
    if template.overlays.is_empty() && !template.container.networks.iter().any(NetworkRef::is_exclusive) {
        let text = format!("failed to remove the last network of service {}: it needs an overlay network", spec.name);
        let other = if spec.project().is_some() { "NETWORK_OF_THE_PROJECT" } else { NETWORK };
        let hint = format!("add another in the same command, such as --network-add {other} or --network-add none");
        return Err(Error::new(text).hint(hint));
    }
    if template.overlays == before {
        template.overlays = stored;
    }
    Ok(())
}

/// Lists the service's networks in the syntax of `--network`.
pub(super) fn describe(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let overlays = spec.memberships().into_iter().map(|(name, own)| {
        let aliases = own.aliases.iter().map(|alias| format!(",alias={alias}"));
        let addresses = own.addresses().map(|ip| format!(",{}={ip}", if ip.is_ipv4() { "ip" } else { "ip6" }));
        let settings: String = aliases.chain(addresses).collect();
        if settings.is_empty() { name } else { format!("name={name}{settings}") }
    });
    let container = &spec.template.container;
    overlays.chain(container.networks.iter().map(ToString::to_string).map(move |name| {
        match container.endpoints.get(&name) {
            Some(own) => format!("name={name},alias={}", own.aliases.join(",alias=")),
            None => name,
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use container::overlay::Overlay;

    fn after(spec: &ServiceSpec, new: &str, gone: &str) -> Result<ServiceSpec, Error> {
        let mut catalog = Catalog::default();
        let back = Overlay { id: "0123abc".to_owned(), name: "back".to_owned(), ..Overlay::default() };
        catalog.overlays.networks = vec![Overlay::mesh("ffff", 0), back];
        let list = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let mut spec = spec.clone();
        change(&mut spec, &list(new), &list(gone), &catalog).map(|()| spec)
    }

    #[test]
    fn a_service_stays_on_mesh_until_that_network_is_removed() {
        let new = ServiceSpec::new("web", "a:1");
        assert_eq!(after(&new, "", ""), Ok(new.clone()));
        assert!(after(&new, "lan", "").unwrap().template.overlays.is_empty());
        let long = "name=back,alias=a,alias=b,ip=10.1.0.5";
        let both = after(&new, &format!("{long} lan"), "").unwrap();
        assert_eq!(Vec::from_iter(describe(&both)), [long, "mesh", "lan"]);
        assert_eq!(Vec::from_iter(describe(&after(&both, "", "mesh lan").unwrap())), [long]);
        assert_eq!(Vec::from_iter(describe(&after(&both, "none", "mesh lan 0123").unwrap())), ["none"]);
    }

    #[test]
    fn the_last_network_and_unknown_ones_cannot_be_removed() {
        let spec = after(&ServiceSpec::new("web", "a:1"), "back", "mesh").unwrap();
        for (new, gone, text) in [
            ("", "back", "last network"),
            ("lan", "back", "last network"),
            ("", "mesh", "is not on the network mesh"),
            ("name=lan,ip=10.1.0.5", "", "needs an overlay network"),
            ("name=back,gw-priority=1", "", "only the keys"),
        ] {
            assert!(after(&spec, new, gone).unwrap_err().message().contains(text), "{new} {gone}");
        }
    }
}
