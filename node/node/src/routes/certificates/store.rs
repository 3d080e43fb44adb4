//! Keeps certificates, the ACME account and orders in the table `secret`.
//!
//! A certificate is the internal secret `tls:ORIGIN:NAME`. Its value is the private key and its
//! label `chain` is the chain, so one write replaces both. The account at a directory is the
//! internal secret `acme:DIRECTORY`. The row `order/DIRECTORY/NAME` holds an [`Order`], and the row
//! `order/DIRECTORY/NAME/delay` its [`Delay`].

use super::error::CertificateError;
use super::model::{self, Delay, Order};
use super::names;
use crate::Clock;
use crate::secrets::{Edit, Record, Secrets};
use client::view::Origin;
use p2p::Mesh;
use p2p::mesh::{Actor, Durability};
use p2p::table::{Body, Key, Row, Table};
use service::FileKind;
use std::collections::BTreeMap;

/// The table of all rows. It is the only one that the task has to watch.
pub(super) const TABLE: Table = Table::SECRET;
const CERTIFICATES: &str = "tls:";
const ORDERS: &str = "order/";
const CHAIN: &str = "chain";
/// The prefix of the names of ACME accounts.
pub(super) const ACCOUNTS: &str = "acme:";
/// The label of an ACME certificate that must be replaced and then revoked.
pub(super) const EXPOSED: &str = "exposed";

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
        let rows = self.mesh.rows_with(TABLE, ORDERS, true).await?;
        let by_key: BTreeMap<&Key, &Row> = rows.iter().map(|row| (&row.key, row)).collect();
        let with_delay = |order: Order| {
            let delay: Option<Delay> = by_key.get(&delay_key(&order)).and_then(|row| row.body.parse().ok());
            Order { delay: delay.filter(|delay| delay.from_ms == order.at_ms), ..order }
        };
        Ok(rows.iter().filter_map(parse_order).map(with_delay).collect())
    }

    /// Writes an order. Fails if its row is not `before`, for example because another node has
    /// taken the order over, or because a newer version of shoal wrote the row.
    pub(super) async fn put_order(&self, before: Option<Order>, order: &Order) -> Result<(), CertificateError> {
        let key = order_key(order);
        let body = Body::json(order).expect("the value serializes to JSON");
        let checked = key.clone();
        let before = before.map(|before| Order { delay: None, ..before });
        if let Some(delay) = order.delay {
            self.put_delay(order, delay, None).await?;
        }
        let is_unchanged =
            move |get: &dyn Fn(&Key) -> Option<Row>| get(&checked).as_ref().map(parse_order) == before.map(Some);
        self.mesh.put_if(None, key, body, is_unchanged).await?;
        Ok(())
    }

    pub(super) async fn put_delay(
        &self,
        order: &Order,
        delay: Delay,
        actor: Option<&Actor>,
    ) -> Result<Durability, CertificateError> {
        let body = Body::json(&delay).expect("the value serializes to JSON");
        Ok(self.mesh.put_if(actor.cloned(), delay_key(order), body, |_| true).await?.durability)
    }

    pub(super) async fn remove_order(
        &self,
        order: &Order,
        actor: Option<&Actor>,
    ) -> Result<Durability, CertificateError> {
        if self.mesh.get(delay_key(order)).await?.is_some() {
            self.mesh.delete(delay_key(order), None).await?;
        }
        Ok(self.mesh.delete(order_key(order), actor.cloned()).await?.durability)
    }
}

fn secret_name(origin: Origin, name: &str) -> String {
    format!("{CERTIFICATES}{}:{name}", origin.as_str())
}

fn order_key(order: &Order) -> Key {
    Key::global(TABLE, format!("{ORDERS}{}/{}", order.directory, order.name))
}

fn delay_key(order: &Order) -> Key {
    Key::global(TABLE, format!("{ORDERS}{}/{}/delay", order.directory, order.name))
}

fn parse_order(row: &Row) -> Option<Order> {
    let order: Order = row.body.parse().ok()?;
    (order.v == model::FORMAT && names::is_dns_name(&order.name) && order_key(&order) == row.key).then_some(order)
}
