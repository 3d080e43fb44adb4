//! A fake container engine for tests.

use access::directory::policy::{ContainerPolicy, Policies};
use client::exec::ExecRequest;
use container::{ContainerConfig, Mount};
use host::error::{HostError, StartError};
use host::traits::{
    Census, Containers, ContainersChanged, ContentAdoption, Engine, FileContent, Images, Integrity, Listing,
    LocalContainer, Member, Network, PeerFetch, PlainContainer, Proxy, Registrator, Running, Settings, ShadowId,
    ShadowJob, ShadowSeen, TableHealth, Term, TunnelConfig, TunnelStatus, VolumeStatus, Volumes,
};
use ipnet::{Ipv4Net, Ipv6Net};
use oci::Digest;
use scheduler::discovery::traffic::Traffic;
use scheduler::workload::{InstanceConfig, Inventory, LogPart, LogQuery, VolumeOwner, VolumeSeen};
use service::VolumeFacts;
use service::mirror::Report;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A fake engine that claims to have every image and runs no containers.
#[derive(Debug, Default)]
pub struct Idle {
    /// Number of mirror runs in progress.
    pub copying: AtomicUsize,
    /// The value that `inventory` returns. Tests set it to simulate the host's images, networks and
    /// volumes.
    pub inventory: Mutex<Inventory>,
}

fn cannot<T>() -> Result<T, HostError> {
    Err(HostError::of(io::Error::other("an idle engine does nothing")))
}

impl Engine for Idle {
    fn roots(&self) -> Option<engine::Roots> {
        None
    }

    fn inventory(&self) -> Inventory {
        self.inventory.lock().unwrap().clone()
    }
}

impl Proxy for Idle {
    fn proxy_folder(&self) -> Option<PathBuf> {
        None
    }
    fn proxy_program(&self) -> Result<PathBuf, HostError> {
        cannot()
    }
    fn running(&self) -> Result<Vec<LocalContainer>, HostError> {
        Ok(Vec::new())
    }
    fn watch_running(&self, _: Box<dyn Fn(bool) -> bool + Send>) {}
    fn offer_ports(&self, _: &BTreeSet<u16>, _: &BTreeSet<u16>) -> Result<(), HostError> {
        Ok(())
    }
    fn requested_ports(&self, _: &BTreeSet<u16>) -> BTreeSet<u16> {
        BTreeSet::new()
    }
    fn set_backends(&self, _: u32, _: &BTreeSet<IpAddr>) -> Result<(), HostError> {
        Ok(())
    }
    fn hold_backends(&self, _: &BTreeSet<String>, _: &BTreeSet<IpAddr>) -> Result<(), HostError> {
        Ok(())
    }
    fn set_routed(&self, _: &BTreeSet<routes::upstream::Endpoint>) {}
}

impl Registrator for Idle {
    fn plain_containers(&self) -> Result<Vec<PlainContainer>, HostError> {
        Ok(Vec::new())
    }
    fn image_settings(&self, _: &str) -> Option<Settings> {
        None
    }
}

impl Images for Idle {
    fn has_image(&self, _: &str) -> bool {
        true
    }
    fn resolve(&self, _: &str) -> Result<Digest, HostError> {
        cannot()
    }
    fn resolve_public(&self, _: &str) -> Result<Digest, HostError> {
        cannot()
    }
    fn pull(
        &self,
        _: &str,
        _: Option<&str>,
        _: &dyn image::Progress,
        _: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), StartError> {
        Ok(())
    }
    fn holds(&self, _: &str) -> Option<String> {
        None
    }
    fn protect_images(&self, _: &std::collections::BTreeSet<String>) -> Result<(), HostError> {
        Ok(())
    }
    fn blob(&self, _: &Digest) -> Result<Option<std::fs::File>, HostError> {
        Ok(None)
    }
    fn fetch(
        &self,
        _: &PeerFetch<'_>,
        _: std::sync::Arc<dyn image::peers::Peers>,
        _: &(dyn Fn() -> bool + Sync),
    ) -> Result<image::peers::Traffic, HostError> {
        cannot()
    }
    /// Simulates a mirror job that never finishes: blocks until the job is cancelled.
    fn mirror(
        &self,
        _: &host::traits::MirrorRun<'_>,
        unwanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<Report, HostError> {
        self.copying.fetch_add(1, Ordering::SeqCst);
        while !unwanted() {
            std::thread::yield_now();
        }
        self.copying.fetch_sub(1, Ordering::SeqCst);
        Err(HostError::Unwanted)
    }
}

impl Containers for Idle {
    fn check_template(&self, _: &ContainerConfig) -> Result<(), HostError> {
        Ok(())
    }
    fn missing_source(&self, _: &InstanceConfig) -> Option<String> {
        None
    }
    fn missing_user_namespace(&self) -> Option<String> {
        None
    }
    fn check_disk_share(&self, _: &str) -> Result<(), HostError> {
        Ok(())
    }
    fn enforce_disk_shares(&self) -> Result<BTreeSet<String>, HostError> {
        Ok(BTreeSet::new())
    }
    fn limit_projects(&self, _: &Policies) -> Result<(), HostError> {
        Ok(())
    }
    fn start(&self, _: &InstanceConfig, _: &[FileContent], _: &ContainerPolicy) -> Result<String, StartError> {
        Ok(cannot()?)
    }
    fn stop(&self, _: &str, _: u64) -> Result<(), HostError> {
        Ok(())
    }
    fn remove(&self, _: &str) -> Result<(), HostError> {
        Ok(())
    }
    fn list(&self, _: &str, _: Option<&[String]>) -> Result<Listing, HostError> {
        Ok(Listing::default())
    }
    fn watch(&self, _: ContainersChanged) -> Result<(), HostError> {
        Ok(())
    }
    fn logs(&self, _: &str, _: &LogQuery) -> Result<LogPart, HostError> {
        Ok(LogPart::default())
    }
    fn begin_lease(&self, _: &str, _: Term) -> Result<bool, HostError> {
        Ok(true)
    }
    fn extend_lease(&self, _: &str, _: std::time::Duration) -> Result<bool, HostError> {
        Ok(true)
    }
    fn end_lease(&self, _: &str) -> Result<(), HostError> {
        Ok(())
    }
    fn leases(&self) -> Result<Vec<String>, HostError> {
        Ok(Vec::new())
    }
    fn signal(&self, _: &str, _: i32) -> Result<bool, HostError> {
        cannot()
    }

    fn terminal(&self, _: &ExecRequest) -> Result<Running, HostError> {
        cannot()
    }

    fn exec(&self, _: &str, _: &ExecRequest) -> Result<Running, HostError> {
        cannot()
    }
}

impl host::traits::StandbyVolumes for Idle {
    fn standby_origin(&self, _: &str) -> Result<Option<service::StandbyOrigin>, HostError> {
        Ok(None)
    }
    fn set_standby_origin(&self, _: &str, _: service::StandbyOrigin) -> Result<(), HostError> {
        Ok(())
    }
    fn set_aside(&self, _: &scheduler::core::volume_standby::Superseded) -> Result<bool, HostError> {
        Ok(true)
    }
}

impl Volumes for Idle {
    fn keeps(&self, _: &InstanceConfig, _: &Mount) -> Result<bool, HostError> {
        Ok(true)
    }
    fn measure(&self, _: &str) -> Result<VolumeFacts, HostError> {
        Ok(VolumeFacts::default())
    }
    fn volumes(&self) -> Result<Vec<VolumeSeen>, HostError> {
        Ok(Vec::new())
    }
    fn integrity(&self, _: &str) -> Integrity {
        Integrity::Intact
    }
    fn allow_emptying(&self, _: BTreeSet<String>) {}
    fn may_be_empty(&self, _: &str) -> bool {
        false
    }
    fn expect_new_volume(&self, _: &str, _: bool) -> Result<bool, HostError> {
        Ok(true)
    }
    fn adopt_content(&self, _: &ContentAdoption) -> Result<bool, HostError> {
        Ok(false)
    }
    fn volume_status(&self, _: &str, _: &str) -> Result<VolumeStatus, HostError> {
        Ok(VolumeStatus::default())
    }
    fn volume_owner(&self, _: &str) -> Result<Option<VolumeOwner>, HostError> {
        Ok(None)
    }
    fn give_volume(&self, _: &str, _: &str) -> Result<(), HostError> {
        Ok(())
    }
    fn has_volume(&self, _: &str) -> Result<bool, HostError> {
        Ok(false)
    }
    fn create_volume(&self, _: &str, _: &BTreeMap<String, String>) -> Result<(), HostError> {
        cannot()
    }
    fn volume_details(&self, _: &str) -> Result<Option<client::view::VolumeDetails>, HostError> {
        Ok(None)
    }
    fn remove_volume(&self, _: &str) -> Result<(), HostError> {
        cannot()
    }
    fn hold_volume(&self, _: &str, _: Option<&str>) -> Result<bool, HostError> {
        cannot()
    }
    fn held_volumes(&self) -> Result<BTreeMap<String, String>, HostError> {
        Ok(BTreeMap::new())
    }
    fn discard_arrival(&self, _: &str, _: Option<&str>) -> Result<(), HostError> {
        Ok(())
    }
    fn retire_volume(&self, _: &str, _: &str) -> Result<String, HostError> {
        cannot()
    }
    fn is_volume_busy(&self, _: &str) -> bool {
        false
    }
    fn volume_moved_to(&self, _: &str) -> Result<Option<(String, u64)>, HostError> {
        Ok(None)
    }
    fn send_shadow(
        &self,
        _: &ShadowJob,
        _: UnixStream,
        _: &dyn Fn(u64, u64),
    ) -> Result<snapshot::shadow::Sent, HostError> {
        cannot()
    }
    fn shadow_moment(&self, _: &ShadowId) -> Result<Option<service::Ms>, HostError> {
        Ok(None)
    }
    fn shadows(&self) -> Vec<ShadowSeen> {
        Vec::new()
    }
    fn install_shadow(&self, _: &ShadowId) -> Result<(), HostError> {
        cannot()
    }
    fn drop_shadow(&self, _: &ShadowId, _: bool) -> Result<(), HostError> {
        Ok(())
    }
    fn sweep_shadows(&self) -> Result<(), HostError> {
        Ok(())
    }
    /// Echoes the stream.
    fn serve_volume(&self, stream: UnixStream) {
        let _ = io::copy(&mut &stream, &mut &stream);
    }
}

/// The fake engine has no overlay network.
impl Network for Idle {
    fn claim(&self, _: &[(Ipv4Net, Ipv6Net)]) -> Result<Option<(Ipv4Net, u64)>, HostError> {
        Ok(None)
    }
    fn route(&self, _: &Traffic) -> Result<(), HostError> {
        Ok(())
    }
    fn set_overlays(&self, _: Option<&[container::overlay::Overlay]>) -> Result<(), HostError> {
        Ok(())
    }
    fn listen_for_joins(&self) -> Result<std::os::unix::net::UnixListener, HostError> {
        cannot()
    }
    fn members(&self, _: Option<&BTreeSet<String>>) -> Result<Vec<Member>, HostError> {
        Ok(Vec::new())
    }
    fn record_member(&self, _: &Member) -> Result<(), HostError> {
        cannot()
    }
    fn namespace(&self, _: &str) -> Result<PathBuf, HostError> {
        cannot()
    }
    fn extra_host(&self, _: &str, _: &str) -> Result<Option<IpAddr>, HostError> {
        Ok(None)
    }
    fn tunnel(&self, _: Option<&TunnelConfig>) -> Result<TunnelStatus, HostError> {
        cannot()
    }
    fn sweep(&self) -> Result<(), HostError> {
        Ok(())
    }
    fn check_connections(&self, _: &mut Census) -> Result<TableHealth, HostError> {
        Ok(TableHealth::default())
    }
    fn tend(&self) -> Result<(), HostError> {
        Ok(())
    }
    fn keep_filters(&self) -> Result<(), HostError> {
        Ok(())
    }
    fn keep_network(&self) -> Vec<host::traits::Advice> {
        Vec::new()
    }
    fn has_containers(&self) -> bool {
        false
    }
    fn take_network_news(&self) -> bool {
        false
    }
    fn filter_changes(&self) -> Option<std::os::fd::OwnedFd> {
        None
    }
    fn rest(&self) {}
    fn unroute(&self) -> Result<(), HostError> {
        Ok(())
    }
}
