//! Keeps certificates, the ACME account and orders in the table `secret`.
//!
//! A certificate is the internal secret `tls:ORIGIN:NAME`. Its value is the private key and its
//! label `chain` is the chain, so one write replaces both. The account at a directory is the
//! internal secret `acme:DIRECTORY`. The row `order/DIRECTORY/NAME` holds an [`Order`], and the row
//! `order/DIRECTORY/NAME/delay` its [`Delay`].

use super::error::CertificateError;
use super::model::{self, Delay, Order};
use super::names;
use base::Clock;
use base::tables::{self, Format, Ids, Owner, Table, Write, require};
use client::view::Origin;
use p2p::Mesh;
use p2p::mesh::{Actor, Durability};
use secrets::{Edit, Record, Secrets};
use service::FileKind;
use std::collections::BTreeMap;

/// The table of all rows. It is the only one that the task has to watch.
pub(super) const TABLE: Table = Table::SECRET;
const CERTIFICATES: &str = "tls:";
const ORDER_PREFIX: &str = "order/";
const CHAIN: &str = "chain";
/// The prefix of the names of ACME accounts.
pub(super) const ACCOUNTS: &str = "acme:";
/// The label of an ACME certificate that must be replaced and then revoked.
pub(super) const EXPOSED: &str = "exposed";

static ORDERS: tables::Record<Order> = tables::Record {
    table: TABLE,
    ids: Ids::Matching(|id| id.starts_with(ORDER_PREFIX) && id.split('/').count() == 3),
    format: Format::JSON,
    check: |id, order| {
        require(order.v == model::FORMAT, "it has another version")?;
        require(names::is_dns_name(&order.name) && order_id(order) == id, "it has a wrong name")
    },
    owner: Owner::Mesh,
};
static DELAYS: tables::Record<Delay> = tables::Record {
    table: TABLE,
    ids: Ids::Matching(|id| id.starts_with(ORDER_PREFIX) && id.split('/').nth(3) == Some("delay")),
    format: Format::JSON,
    check: |_, _| Ok(()),
    owner: Owner::Mesh,
};

#[derive(Debug, Clone)]
pub(super) struct Store {
    pub(super) mesh: Mesh,
    pub(super) secrets: Secrets,
    pub(super) clock: Clock,
}

/// A stored certificate whose key is not decrypted.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) origin: Origin,
    pub(super) name: String,
    pub(super) chain: String,
    pub(super) record: Record,
}

/// Returns the actor for the audit log of changes that the node makes by itself.
pub(super) fn automatic() -> Actor {
    Actor { who: "the node".to_owned(), from: "its certificate task".to_owned() }
}

impl Store {
    /// Returns the certificates of the mesh.
    pub(super) async fn certificates(&self) -> Result<Vec<Entry>, CertificateError> {
        let entry = |record: Record| {
            let (origin, name) = record.name.strip_prefix(CERTIFICATES)?.split_once(':')?;
            let origin = [Origin::Own, Origin::Acme, Origin::Authority].into_iter().find(|it| it.as_str() == origin)?;
            Some(Entry { origin, name: name.to_owned(), chain: record.labels.get(CHAIN)?.clone(), record })
        };
        Ok(self.secrets.list_internal(CERTIFICATES).await?.into_iter().filter_map(entry).collect())
    }

    /// Creates or replaces a certificate.
    pub(super) async fn put(
        &self,
        (origin, name): (Origin, &str),
        chain: String,
        key: &str,
        actor: &Actor,
    ) -> Result<Durability, CertificateError> {
        self.write(&secret_name(origin, name), BTreeMap::from([(CHAIN.to_owned(), chain)]), key, actor).await
    }

    /// Deletes a certificate and its key.
    pub(super) async fn remove(
        &self,
        origin: Origin,
        name: &str,
        actor: &Actor,
    ) -> Result<Durability, CertificateError> {
        Ok(self.secrets.remove(FileKind::Secret, &secret_name(origin, name), actor).await?)
    }

    /// Decrypts the value of an internal secret.
    pub(super) async fn value(&self, record: &Record) -> Result<String, CertificateError> {
        let bytes = self.secrets.value(FileKind::Secret, &record.name, &record.version).await?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Creates or replaces an internal secret.
    pub(super) async fn write(
        &self,
        name: &str,
        labels: BTreeMap<String, String>,
        value: &str,
        actor: &Actor,
    ) -> Result<Durability, CertificateError> {
        self.secrets.check_access().await?;
        let before = self.secrets.get_internal(name).await?;
        let now_ms = self.clock.unix_ms();
        let value = Some(value.as_bytes());
        let edit =
            Edit { kind: FileKind::Secret, name, before: before.as_ref(), labels, value, templated: false, now_ms };
        Ok(self.secrets.write_internal(&edit, actor).await?)
    }

    /// Returns the latest order for each name and directory.
    pub(super) async fn orders(&self) -> Result<Vec<Order>, CertificateError> {
        // A delay is written before its order, so it is read after it.
        let orders = ORDERS.list_below(&self.mesh, ORDER_PREFIX).await?;
        let delays = BTreeMap::from_iter(DELAYS.list_below(&self.mesh, ORDER_PREFIX).await?);
        let with_delay = |(_, order): (String, Order)| {
            let delay = delays.get(&delay_id(&order)).copied();
            Order { delay: delay.filter(|delay| delay.from_ms == order.at_ms), ..order }
        };
        Ok(orders.into_iter().map(with_delay).collect())
    }

    /// Writes an order. Fails if its row is not `before`, for example because another node has
    /// taken the order over, or because a newer version of shoal wrote the row.
    pub(super) async fn put_order(&self, before: Option<Order>, order: &Order) -> Result<(), CertificateError> {
        let id = order_id(order);
        let before = before.map(|before| Order { delay: None, ..before });
        if let Some(delay) = order.delay {
            self.put_delay(order, delay, None).await?;
        }
        ORDERS.put(&id, order).only_if(ORDERS.when(&id, move |stored| stored == before)).apply(&self.mesh).await?;
        Ok(())
    }

    pub(super) async fn put_delay(
        &self,
        order: &Order,
        delay: Delay,
        actor: Option<&Actor>,
    ) -> Result<Durability, CertificateError> {
        self.apply(DELAYS.put(&delay_id(order), &delay), actor).await
    }

    pub(super) async fn remove_order(
        &self,
        order: &Order,
        actor: Option<&Actor>,
    ) -> Result<Durability, CertificateError> {
        if DELAYS.exists(&self.mesh, &delay_id(order)).await? {
            DELAYS.delete(&delay_id(order)).apply(&self.mesh).await?;
        }
        self.apply(ORDERS.delete(&order_id(order)), actor).await
    }

    async fn apply(&self, write: Write, actor: Option<&Actor>) -> Result<Durability, CertificateError> {
        let write = if let Some(actor) = actor { write.by(actor.clone()) } else { write };
        Ok(write.apply(&self.mesh).await?.durability)
    }
}

fn secret_name(origin: Origin, name: &str) -> String {
    format!("{CERTIFICATES}{}:{name}", origin.as_str())
}

fn order_id(order: &Order) -> String {
    format!("{ORDER_PREFIX}{}/{}", order.directory, order.name)
}

fn delay_id(order: &Order) -> String {
    format!("{}/delay", order_id(order))
}
