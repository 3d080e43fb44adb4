//! Delivers events to the webhooks of projects.
//!
//! Each webhook has a queue of its own and receives its events in order. A task exists only while a
//! queue has events. The administrator of a project chooses the URL, so the addresses through which
//! a host trusts its own processes are refused, and so are the containers that only a host reaches.

mod spool;

use crate::accounts::Project;
use crate::cluster::Event;
use access::registry::Webhook;
use kernel::netlink::{Family, Socket, link, route};
use kernel::sync::locked;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use spool::{Record, Spool};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use url::{Host, Url};

/// Maximum number of waiting events of one webhook. Further ones are dropped.
const QUEUED_MAX: usize = 1024;
/// Number of attempts to deliver an event. The pauses double, so they span two minutes.
const ATTEMPTS: u32 = 8;
/// The pause after the first failed attempt.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// Timeout of one attempt.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The start of the names of shoal's bridges and tunnels.
const DEVICE_PREFIX: &str = "sh-";
/// The metadata services of clouds that lie outside of the link-local networks.
const METADATA: [IpAddr; 5] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

/// The deliveries to one webhook since the registry's start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct WebhookStatus {
    pub(crate) project: String,
    pub(crate) name: String,
    pub(crate) queued: usize,
    pub(crate) delivered: u64,
    /// The events that were given up, or that found the queue full.
    pub(crate) dropped: u64,
    /// The reason why the last attempt failed. It never contains the URL, which may be a secret.
    pub(crate) failure: Option<String>,
}

/// The names of a project and of one of its webhooks.
type Key = (String, String);

#[derive(Debug)]
struct Queue {
    webhook: Webhook,
    events: VecDeque<Waiting>,
    status: WebhookStatus,
    task: Option<tokio::task::AbortHandle>,
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.task.iter().for_each(tokio::task::AbortHandle::abort);
    }
}

/// An event in a queue, with its file unless the disk has refused that.
#[derive(Debug)]
struct Waiting {
    event: Arc<Event>,
    file: Option<PathBuf>,
}

impl Waiting {
    fn discard(self) {
        if let Some(file) = self.file {
            // A file that stays only repeats its event after the next start.
            let _ = std::fs::remove_file(file);
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Webhooks {
    /// It is locked before the queues.
    spool: Arc<Mutex<Spool>>,
    queues: Arc<Mutex<BTreeMap<Key, Queue>>>,
    pub(crate) guard: Guard,
}

impl Webhooks {
    /// Keeps the waiting events below `folder`.
    pub(crate) fn new(folder: PathBuf) -> Self {
        Self { spool: Arc::new(Mutex::new(Spool::new(folder))), queues: Arc::default(), guard: Guard::default() }
    }

    pub(crate) fn send(&self, project: &Project, event: &Arc<Event>) {
        for name in project.settings.webhooks.keys() {
            self.enqueue(&mut locked(&self.spool), project, name, event);
        }
    }

    /// Takes over the events that ended processes have left.
    pub(crate) fn resume(&self, project_of: impl Fn(&str) -> Option<Project>) -> io::Result<()> {
        locked(&self.spool).adopt(|spool, Record { created_ms, webhook, event }| {
            let project = event.project.as_deref().and_then(&project_of);
            if let Some(project) = project.filter(|own| own.created_ms == created_ms) {
                self.enqueue(spool, &project, &webhook, &Arc::new(event));
            }
        })
    }

    fn enqueue(&self, spool: &mut Spool, project: &Project, name: &str, event: &Arc<Event>) {
        let wants = |webhook: &&Webhook| webhook.events.is_empty() || webhook.events.contains(&event.kind);
        let Some(webhook) = project.settings.webhooks.get(name).filter(wants) else { return };
        let key = (project.name.clone(), name.to_owned());
        let mut queues = locked(&self.queues);
        let queue = queues.entry(key.clone()).or_insert_with(|| {
            let status = WebhookStatus { project: key.0.clone(), name: key.1.clone(), ..WebhookStatus::default() };
            Queue { webhook: webhook.clone(), events: VecDeque::new(), status, task: None }
        });
        queue.webhook.clone_from(webhook);
        if queue.events.len() >= QUEUED_MAX {
            queue.status.dropped += 1;
            return;
        }
        // A stalled disk must not block the readers of the status.
        drop(queues);
        let record = Record { created_ms: project.created_ms, webhook: name.to_owned(), event: Event::clone(event) };
        let file = spool.add(&record).inspect_err(|error| tracing::warn!("failed to store a webhook's event: {error}"));
        let waiting = Waiting { event: Arc::clone(event), file: file.ok() };
        let mut queues = locked(&self.queues);
        let Some(queue) = queues.get_mut(&key) else { return waiting.discard() };
        queue.events.push_back(waiting);
        queue.task.get_or_insert_with(|| tokio::spawn(self.clone().drain(key)).abort_handle());
    }

    /// Follows the settings: `current` returns a project's webhook, or `None` if it was removed.
    pub(crate) fn update(&self, current: impl Fn(&str, &str) -> Option<Webhook>) {
        let mut unwanted = VecDeque::new();
        locked(&self.queues).retain(|(project, name), queue| {
            let exists = current(project, name).map(|webhook| queue.webhook = webhook).is_some();
            if !exists {
                unwanted.append(&mut queue.events);
            }
            exists
        });
        unwanted.into_iter().for_each(Waiting::discard);
    }

    pub(crate) fn status(&self) -> Vec<WebhookStatus> {
        let queues = locked(&self.queues);
        queues.values().map(|queue| WebhookStatus { queued: queue.events.len(), ..queue.status.clone() }).collect()
    }

    async fn drain(self, key: Key) {
        let mut failures = 0;
        while let Some((webhook, event)) = self.next(&key) {
            let failure = deliver(&self.guard, &webhook, &event).await.err();
            failures = if failure.is_some() { (failures + 1) % ATTEMPTS } else { 0 };
            self.note(&key, failure, failures == 0);
            if failures > 0 {
                tokio::time::sleep(text::backoff::doubled(FIRST_PAUSE, failures - 1, Duration::MAX)).await;
            }
        }
    }

    /// Returns the first event of a queue. If there is none, the caller's task must end.
    fn next(&self, key: &Key) -> Option<(Webhook, Arc<Event>)> {
        let mut queues = locked(&self.queues);
        let queue = queues.get_mut(key)?;
        if queue.events.is_empty() {
            queue.task = None;
        }
        Some((queue.webhook.clone(), Arc::clone(&queue.events.front()?.event)))
    }

    fn note(&self, key: &Key, failure: Option<DeliveryError>, is_last: bool) {
        let mut queues = locked(&self.queues);
        let Some(Queue { events, status, .. }) = queues.get_mut(key) else { return };
        let failure = failure.map(|error| text::error::chain(&error));
        if let Some(cause) = failure.as_ref().filter(|_| is_last || status.failure.is_none()) {
            tracing::warn!(project = key.0, webhook = key.1, "failed to deliver an event to a webhook: {cause}");
        }
        let mut done = None;
        if is_last {
            done = events.pop_front();
            *if failure.is_some() { &mut status.dropped } else { &mut status.delivered } += 1;
        }
        status.failure = failure;
        drop(queues);
        done.into_iter().for_each(Waiting::discard);
    }
}

#[derive(Debug, thiserror::Error)]
enum DeliveryError {
    #[error("the URL is invalid")]
    Url(#[from] url::ParseError),
    #[error("{0} is a loopback, link-local or metadata address")]
    Forbidden(IpAddr),
    #[error("{0} is in a network of containers: use a route or a published port")]
    Container(IpAddr),
    #[error("failed to list the networks of containers")]
    Routes(#[from] io::Error),
    #[error("the receiver answered with status {0}")]
    Status(u16),
    #[error(transparent)]
    Request(reqwest::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

async fn deliver(guard: &Guard, webhook: &Webhook, event: &Event) -> Result<(), DeliveryError> {
    let url = Url::parse(&webhook.url)?;
    let guard = Guard { containers: tokio::task::spawn_blocking(container_routes).await??, ..guard.clone() };
    match url.host() {
        Some(Host::Ipv4(address)) => guard.check(address.into())?,
        Some(Host::Ipv6(address)) => guard.check(address.into())?,
        Some(Host::Domain(_)) | None => {}
    }
    let failed = |error: reqwest::Error| DeliveryError::Request(error.without_url());
    // A proxy or a redirect would choose an address that the guard has not seen.
    let builder = egress::Policy::Direct.builder_for(url.as_str(), None);
    let builder = builder.dns_resolver(Arc::new(guard)).timeout(ANSWER_WITHIN);
    // This reads the certificates of the system.
    let client = tokio::task::spawn_blocking(move || builder.build()).await?.map_err(failed)?;
    let body = serde_json::to_vec(event).expect("an event has only string keys");
    let request = client
        .post(url)
        .header(http::header::CONTENT_TYPE, "application/json")
        .header("x-shoal-event", event.kind.name())
        .header("x-shoal-signature", signature(&webhook.secret, &body));
    let status = request.body(body).send().await.map_err(failed)?.status();
    if status.is_success() { Ok(()) } else { Err(DeliveryError::Status(status.as_u16())) }
}

fn signature(secret: &str, body: &[u8]) -> String {
    let tag = ring::hmac::sign(&ring::hmac::Key::new(ring::hmac::HMAC_SHA256, secret.as_bytes()), body);
    tag.as_ref().iter().fold("sha256=".to_owned(), |text, byte| format!("{text}{byte:02x}"))
}

/// Checks addresses. As the resolver of the client, it sees exactly those that are connected to.
#[derive(Debug, Clone, Default)]
pub(crate) struct Guard {
    /// The exceptions that the operator has made.
    pub(crate) allowed: Vec<IpAddr>,
    /// The routes to containers. The host may reach those of every project.
    containers: Vec<route::Listed>,
}

fn leads_to_containers(interface: &str, group: u32) -> bool {
    interface.starts_with(DEVICE_PREFIX) || group == link::BRIDGE_GROUP
}

fn container_routes() -> io::Result<Vec<route::Listed>> {
    let mut socket = Socket::open(Family::Route)?;
    let mut links = link::list(&mut socket)?;
    links.retain(|link| leads_to_containers(&link.name, link.group));
    let mut routes = route::list(&mut socket)?;
    // The default routes among them carry only the answers to other nodes.
    routes.retain(|own| own.destination.prefix_len() > 0 && links.iter().any(|link| link.index == own.interface));
    Ok(routes)
}

impl Guard {
    fn check(&self, address: IpAddr) -> Result<(), DeliveryError> {
        let address = address.to_canonical();
        if self.allowed.contains(&address) {
            Ok(())
        } else if is_internal(address) {
            Err(DeliveryError::Forbidden(address))
        } else if self.containers.iter().any(|route| route.destination.contains(&address)) {
            Err(DeliveryError::Container(address))
        } else {
            Ok(())
        }
    }
}

fn is_internal(address: IpAddr) -> bool {
    let is_local = match address {
        IpAddr::V4(address) => address.octets()[0] == 0 || address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => match address.octets() {
            // NAT64 and the compatible form carry an IPv4 address in their last bytes.
            [0, 0x64, 0xff, 0x9b, .., a, b, c, d] | [0, 0, 0, 0, .., a, b, c, d] => is_internal([a, b, c, d].into()),
            _ => address.is_unicast_link_local(),
        },
    };
    is_local || address.is_loopback() || address.is_multicast() || METADATA.contains(&address)
}

impl Resolve for Guard {
    fn resolve(&self, name: Name) -> Resolving {
        let guard = self.clone();
        Box::pin(async move {
            let mut found: Vec<_> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            let refusal = found.iter().find_map(|address| guard.check(address.ip()).err());
            found.retain(|address| guard.check(address.ip()).is_ok());
            match refusal.filter(|_| found.is_empty()) {
                Some(refusal) => Err(refusal.into()),
                None => Ok(Box::new(found.into_iter()) as Addrs),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use access::registry::EventKind;

    fn event() -> Arc<Event> {
        Arc::new(Event {
            version: 1,
            id: "1".into(),
            kind: EventKind::Push,
            time: String::new(),
            user: "me".into(),
            project: Some("a".into()),
            repository: "a".into(),
            tags: Vec::new(),
            digest: None,
        })
    }

    fn project(created_ms: u64) -> Project {
        let mut project = Project { name: "a".into(), created_ms, ..Project::default() };
        project.settings.webhooks.insert("ci".to_owned(), webhook("127.0.0.1"));
        project
    }

    fn webhook(host: &str) -> Webhook {
        Webhook { url: format!("http://{host}/secret-path"), secret: "key".into(), events: [].into() }
    }

    #[tokio::test]
    async fn the_host_itself_and_metadata_services_are_refused_in_every_spelling() {
        let hosts = "127.0.0.1 localhost 2130706433 0x7f.1 0.0.0.0 [::] [::1] [::ffff:127.0.0.1] 169.254.169.254 \
                     [fe80::1] [fd00:ec2::254] [64:ff9b::a9fe:a9fe] 100.100.100.200 a@127.0.0.2:80";
        for host in hosts.split(' ') {
            let error = text::error::chain(&deliver(&Guard::default(), &webhook(host), &event()).await.unwrap_err());
            assert!(error.contains("link-local or metadata") && !error.contains("secret-path"), "{host}: {error}");
        }
        for address in ["10.1.2.3", "192.168.0.9", "2001:db8::1"] {
            assert!(Guard::default().check(address.parse().unwrap()).is_ok(), "{address}");
        }
    }

    #[test]
    fn the_addresses_of_containers_are_refused() {
        let destination = "10.208.1.0/24".parse().unwrap();
        let containers = vec![route::Listed { table: 254, destination, interface: 2, gateway: None }];
        let guard = Guard { allowed: vec![[10, 208, 1, 9].into()], containers };
        let addresses = ["10.208.1.2", "::ffff:10.208.1.2", "10.208.1.9", "10.209.1.2"];
        assert_eq!(addresses.map(|text| guard.check(text.parse().unwrap()).is_ok()), [false, false, true, true]);
    }

    #[tokio::test]
    async fn a_queue_is_bounded_and_ends_with_its_webhook() {
        let folder = tempfile::tempdir().unwrap();
        let webhooks = Webhooks::new(folder.path().to_owned());
        for _ in 0..QUEUED_MAX + 3 {
            webhooks.send(&project(1), &event());
        }
        while webhooks.status()[0].failure.is_none() {
            tokio::task::yield_now().await;
        }
        let status = &webhooks.status()[0];
        assert_eq!((status.queued, status.dropped), (QUEUED_MAX, 3));
        webhooks.update(|_, _| None);
        assert_eq!(webhooks.status(), []);
    }

    #[test]
    fn the_signature_is_the_hmac_of_rfc_4231() {
        let expected = "sha256=5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843";
        assert_eq!(signature("Jefe", b"what do ya want for nothing?"), expected);
    }

    #[test]
    fn a_bridge_with_its_own_name_leads_to_containers() {
        assert!(leads_to_containers("br-shop", link::BRIDGE_GROUP) && leads_to_containers("sh-vxlan", 0));
        assert!(!leads_to_containers("br0", 0));
    }

    #[test]
    fn waiting_events_outlast_their_process_but_not_their_project() {
        let folder = tempfile::tempdir().unwrap();
        let run = |created_ms: u64| {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let _context = runtime.enter();
            let [own, other] = [(); 2].map(|()| Webhooks::new(folder.path().to_owned()));
            own.resume(|_| Some(project(created_ms))).unwrap();
            own.send(&project(created_ms), &event());
            other.resume(|_| Some(project(created_ms))).unwrap();
            assert_eq!(other.status(), [], "a running process keeps its events");
            own.status()[0].queued
        };
        assert_eq!([1, 1, 1, 2].map(run), [1, 2, 3, 1]);
    }
}
