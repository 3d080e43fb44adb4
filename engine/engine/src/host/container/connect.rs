//! `network connect`, `disconnect` and `reload`. Changes apply to a running container immediately
//! and persist across restarts.

use super::{Container, Engine};
use crate::error::EngineError;
use crate::host::monitor::client::{Client, ReplyOutcome};
use crate::host::monitor::lock;
use crate::monitor::protocol::{Reply, Request};
use container::overlay::{Membership, Memberships, NETWORK};
use container::{Endpoint, InterfaceSettings, NetworkRef, Setting};
use kernel::file;
use network::host::Networks;
use network::host::usernet;
use network::{Attach, Attachment, Driver, Mode, Network};
use std::path::PathBuf;
use std::time::Duration;

/// How long to wait for a container's monitor process to acknowledge that the container joined or
/// left a network.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);

/// Name of a marker file that exists in a container's data directory while `network connect` runs.
/// A leftover marker means that the command was interrupted and may have allocated network
/// resources without recording them.
pub(super) const CONNECTING: &str = "connecting";

impl Engine {
    /// Connects a container to another network, immediately if it is running and at every later
    /// start. Returns warnings.
    pub fn network_connect(
        &self,
        network: &str,
        container: &str,
        wanted: &Endpoint,
    ) -> Result<Vec<String>, EngineError> {
        if matches!(network.into(), NetworkRef::Host | NetworkRef::None) {
            return Err(EngineError::Invalid(format!(
                "cannot connect an existing container to network {network}: run it with --network {network}"
            )));
        }
        let networks = self.networks();
        let network = networks.find(network)?;
        let mut locked = self.lock(container)?;
        let mut names = own_networks(&locked.container)?;
        // As in docker, a stopped container may be connected to one of its networks again.
        let is_member = names.contains(&network.name);
        if is_member && locked.is_active() {
            return Err(locked.container.state_error(format!("is on network {} already", network.name)));
        }
        // Validate the MAC address even if the container is stopped, so that an error is reported
        // now and not at the next start.
        let mac = wanted.mac.as_ref().map(Setting::checked).transpose()?.map(|mac| mac.0);
        let interface = InterfaceSettings::of(wanted)?;
        let mut warnings = Vec::new();
        let place = (network.name.clone(), Membership::from(wanted));
        let add = |overlays: &mut Memberships| overlays.extend([place.clone()]);
        if locked.is_active() && !self.change_overlays(&locked.container, &network, add)? {
            let mut attachments = self.attachments(&locked.container);
            let way_out = self.way_out(&attachments)?;
            let leads_out = way_out.is_none() && !network.internal;
            let highest = way_out.map(|at| locked.container.record.config.gw_priority(&attachments[at].network));
            if wanted.gw_priority.zip(highest).is_some_and(|(own, highest)| own > highest) {
                return Err(locked.container.state_error("is running: stop it to give it another default route"));
            }
            let mark = locked.container.data.join(CONNECTING);
            std::fs::write(&mark, "").map_err(EngineError::io(format!("write {}", mark.display())))?;
            let request = Attach {
                container: locked.container.record.id.clone(),
                name: locked.container.record.name.clone(),
                hostname: locked.container.record.hostname(),
                netns: locked.container.netns(),
                ip: wanted.ip,
                ip6: wanted.ip6,
                mac,
                interface,
                aliases: wanted.aliases.clone(),
                links: wanted.links.clone(),
                domain: locked.container.record.config.domainname.clone(),
                project: network::Project::of(&locked.container.record.config),
                confined_to: container::overlay::confined_to(&locked.container.record.config),
                owner_id: container::overlay::owner_id(&locked.container.record.config),
                dns: locked.container.record.config.dns.iter().filter_map(|text| text.parse().ok()).collect(),
                default_route: leads_out,
                overlays: (network.driver == Driver::Overlay).then_some(place).into_iter().collect(),
                ..Attach::default()
            };
            let mut attachment = self.retry_after_cleanups(|| networks.attach(&network, &request))?;
            if leads_out && let Err(error) = self.publish_on(&networks, &locked.container, &mut attachment) {
                networks.disconnect(&attachment, &locked.container.netns())?;
                return Err(error);
            }
            warnings.append(&mut attachment.warnings);
            let before = attachments.clone();
            attachments.push(attachment);
            self.save_attachments(&locked.container, &attachments)?;
            if let Err(error) = self.update_network_files(&locked.container, &before, &attachments) {
                warnings.push(format!("the container may not resolve names on {}: {error}", network.name));
            }
            std::fs::remove_file(&mark).map_err(EngineError::io(format!("remove {}", mark.display())))?;
        }
        if !is_member {
            names.push(network.name.clone());
        }
        let config = &mut locked.container.record.config;
        config.networks = names.iter().map(NetworkRef::from).collect();
        if !is_member || *wanted != Endpoint::default() {
            config.endpoints.insert(network.name.clone(), wanted.clone());
        }
        locked.save_record()?;
        warnings.extend(notify_monitor(&locked.container));
        self.network_event(&network, "connect", Some(locked.container.id()));
        Ok(warnings)
    }

    /// Disconnects a container from a network permanently. With `force`, succeeds even if it is not
    /// connected. Returns warnings.
    pub fn network_disconnect(&self, network: &str, container: &str, force: bool) -> Result<Vec<String>, EngineError> {
        let networks = self.networks();
        if network == "none" && own_networks(&self.find(container)?)?.is_empty() {
            // The container is on no network, so disconnecting it from `none` succeeds and does
            // nothing. docker requires this step before `network connect`, so existing scripts
            // perform it.
            return Ok(Vec::new());
        }
        let network = networks.find(network)?;
        let mut locked = self.lock(container)?;
        let mut names = own_networks(&locked.container)?;
        let is_member = names.contains(&network.name);
        let remove = |overlays: &mut Memberships| drop(overlays.remove(&network.name));
        let keeps_interface = !is_member || self.change_overlays(&locked.container, &network, remove)?;
        let is_leaving = |own: &Attachment| match network.is_of_mesh() {
            true => own.network == NETWORK && !keeps_interface,
            false => own.network_id == network.id,
        };
        let attachments = self.attachments(&locked.container);
        let way_out = self.way_out(&attachments)?;
        let led_out = way_out.is_some_and(|at| is_leaving(&attachments[at]));
        let before = attachments.clone();
        let (gone, mut kept): (Vec<Attachment>, Vec<Attachment>) = attachments.into_iter().partition(is_leaving);
        if gone.is_empty() && !is_member && !force {
            return Err(locked.container.state_error(format!("is not on network {}", network.name)));
        }
        for attachment in &gone {
            networks.disconnect(attachment, &locked.container.netns())?;
        }
        self.save_attachments(&locked.container, &kept)?;
        if led_out && let Some(at) = self.way_out(&kept)? {
            // The disconnected network provided the default route and the published ports. Move
            // both to the first remaining network that is not internal.
            networks.set_default_routes(&kept[at], &locked.container.netns())?;
            self.publish_on(&networks, &locked.container, &mut kept[at])?;
            self.save_attachments(&locked.container, &kept)?;
        }
        names.retain(|name| *name != network.name);
        if names.is_empty() {
            // Store `none` explicitly, because an empty list would connect the container to the
            // default network at its next start.
            names.push(NetworkRef::None.to_string());
        }
        locked.container.record.config.networks = names.iter().map(NetworkRef::from).collect();
        locked.container.record.config.endpoints.remove(&network.name);
        locked.save_record()?;
        let warnings = notify_monitor(&locked.container).into_iter().collect();
        self.network_event(&network, "disconnect", Some(locked.container.id()));
        // Rewrite the container's `hosts` and `resolv.conf` last. If that fails, the disconnect has
        // already been completed and saved.
        if locked.is_active() {
            self.update_network_files(&locked.container, &before, &kept)?;
        }
        Ok(warnings)
    }

    /// Applies `change` to the overlay networks that share the container's interface on the mesh.
    /// Returns false and does nothing if `network` needs an interface to be added or removed.
    fn change_overlays(
        &self,
        container: &Container,
        network: &Network,
        change: impl FnOnce(&mut Memberships),
    ) -> Result<bool, EngineError> {
        let mut attachments = self.attachments(container);
        let Some(own) = attachments.iter_mut().find(|own| own.network == NETWORK && network.is_of_mesh()) else {
            return Ok(false);
        };
        let mut overlays = own.memberships();
        change(&mut overlays);
        if overlays.is_empty() {
            return Ok(false);
        }
        self.networks().rejoin(container.name(), own, overlays, &container.netns())?;
        self.save_attachments(container, &attachments)?;
        // A container that had only internal networks has no default route yet.
        if let Some(at) = self.way_out(&attachments)? {
            self.networks().set_default_routes(&attachments[at], &container.netns())?;
        }
        Ok(true)
    }

    /// Publishes a running container's ports on the network of `attachment`. The host ports need no
    /// new reservation, because the container's monitor process reserved them when the container
    /// started.
    fn publish_on(
        &self,
        networks: &Networks,
        container: &Container,
        attachment: &mut Attachment,
    ) -> Result<(), EngineError> {
        let ports = networks.find(&attachment.network_id)?.bound(self.ports(container)?);
        let _paused = networks.pause_port_repairs();
        attachment.ports = networks.publish(attachment, &ports)?;
        Ok(networks.rename(attachment, container.name())?)
    }

    /// Returns the index in `attachments` of the network that carries the container's default route
    /// and published ports. This is the first network that is not internal.
    fn way_out(&self, attachments: &[Attachment]) -> Result<Option<usize>, EngineError> {
        let networks = self.networks();
        let internal = attachments.iter().map(|own| networks.is_internal(own)).collect::<Result<Vec<_>, _>>()?;
        Ok(super::launch::outward(internal.into_iter()))
    }

    /// Restores the bridges, firewall rules and published ports of running containers. Returns
    /// warnings.
    pub fn network_reload(&self) -> Result<Vec<String>, EngineError> {
        let mut attachments = Vec::new();
        let mut warnings = Vec::new();
        for id in self.ids()? {
            let is_running = match self.load(&id) {
                Ok(container) => container.state.status.is_active(),
                Err(EngineError::NoSuchContainer { .. }) => false,
                // The monitor's lock and the attachments do not depend on the unreadable record.
                Err(_) => lock::is_held(&self.roots.container_run(&id)),
            };
            if !is_running {
                continue;
            }
            match file::load::<Vec<Attachment>>(&self.roots.container_data(&id).join("network.json")) {
                Ok(own) => attachments.extend(own),
                Err(error) if error.is_missing() => {}
                Err(error) => warnings.push(format!("failed to restore the networks of container {id}: {error}")),
            }
        }
        warnings.extend(self.networks().reload(&attachments)?);
        Ok(warnings)
    }
}

/// Returns the networks that a container joins at start. Fails if its network mode does not allow
/// joining networks.
fn own_networks(container: &Container) -> Result<Vec<String>, EngineError> {
    if usernet::wanted(&container.record.config.networks)?.is_some() {
        return Err(container.state_error(
            "uses the default rootless network, which cannot be combined with others: start it with --network NAME",
        ));
    }
    match Mode::parse(&container.record.config.networks)? {
        Mode::Networks(names) => Ok(names),
        Mode::None => Ok(Vec::new()),
        Mode::Host | Mode::Container(_) => {
            Err(container.state_error("shares another network namespace: it cannot join or leave networks"))
        }
    }
}

/// Notifies the container's monitor process that the container joined or left a network. The
/// monitor needs to know because it supervises the DNS resolver of each of the container's
/// networks. Returns a warning if the monitor could not reserve a published port.
fn notify_monitor(container: &Container) -> Option<String> {
    let mut client = Client::connect(&container.run).ok()?;
    match client.send(&Request::NetworksChanged).and_then(|()| client.reply_within(ACK_TIMEOUT)) {
        Ok(ReplyOutcome::Received(Reply::Refused { message })) => {
            Some(format!("{message}: free the port and restart container {}", container.name()))
        }
        _ => None,
    }
}

impl Container {
    /// Returns the path of the container's network namespace, which exists while it runs.
    pub fn netns(&self) -> PathBuf {
        self.run.join("netns")
    }
}
