//! The flags of `mesh up` for Consul's API.

use super::acme_flags::CLEAR_SETTING;
use crate::error::Error;
use container::consul::ConsulAccess;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::Path;

const DNS_PORT: u16 = 8600;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
pub(super) struct ConsulFlags {
    /// Serve Consul's HTTP API on this address, such as 127.0.0.1:8500 or https://10.0.0.1:8501
    /// (`none` turns it off). Clients need a token of `mesh token create --api`
    #[arg(long, value_name = "[https://]IP:PORT")]
    consul: Option<String>,
    /// Access to --consul without a token: read, write or none. Risky: everybody who reaches the
    /// address, also in a container, can then read or change all keys and services [default: none]
    #[arg(long, value_name = "ACCESS")]
    consul_anonymous: Option<ConsulAccess>,
    /// Answer DNS queries of hosts for *.consul on this address, without a token, or `off`
    /// (`none` restores the default) [default: port 8600 at the IP address of --consul]
    #[arg(long, value_name = "IP:PORT")]
    consul_dns: Option<String>,
}

impl ConsulFlags {
    /// Returns true if the API is switched on.
    pub(super) fn is_on(&self) -> bool {
        self.consul.as_ref().is_some_and(|address| address != CLEAR_SETTING)
    }

    /// Fills in unset flags from `kept`. Access without a token does not move to a new address.
    pub(super) fn or(self, kept: Self) -> Result<Self, Error> {
        let is_moved = self.consul.is_some() && self.consul != kept.consul;
        let consul = self.consul.or(kept.consul).filter(|address| address != CLEAR_SETTING);
        if consul.is_none() && self.consul_anonymous.is_some_and(|access| access != ConsulAccess::None) {
            return Err(Error::new("--consul-anonymous needs an address").hint("add --consul IP:PORT").code(2));
        }
        let consul_anonymous = self.consul_anonymous.or_else(|| kept.consul_anonymous.filter(|_| !is_moved));
        if consul.is_none() && self.consul_dns.as_ref().is_some_and(|address| address != CLEAR_SETTING) {
            return Err(Error::new("--consul-dns needs Consul's API").hint("add --consul IP:PORT").code(2));
        }
        let consul_dns = self.consul_dns.or(kept.consul_dns).filter(|dns| dns != CLEAR_SETTING && consul.is_some());
        let flags = Self { consul, consul_anonymous, consul_dns };
        flags.dns_address()?;
        Ok(flags)
    }

    /// Returns the URL of the API.
    pub(super) fn url(&self) -> Result<Option<String>, Error> {
        Ok(self.address()?.map(|(address, is_secure)| format!("http{}://{address}", if is_secure { "s" } else { "" })))
    }

    /// Returns the address, and whether it has TLS.
    fn address(&self) -> Result<Option<(SocketAddr, bool)>, Error> {
        let Some(text) = &self.consul else { return Ok(None) };
        let secure = text.strip_prefix("https://");
        let address = secure.or_else(|| text.strip_prefix("http://")).unwrap_or(text).parse();
        let invalid = |_| Error::new(format!("--consul {text:?}: expected IP:PORT, such as 127.0.0.1:8500")).code(2);
        Ok(Some((address.map_err(invalid)?, secure.is_some())))
    }

    /// Returns the address on which hosts may ask for `*.consul`.
    pub(super) fn dns_address(&self) -> Result<Option<SocketAddr>, Error> {
        let Some((api, _)) = self.address()? else { return Ok(None) };
        match self.consul_dns.as_deref() {
            None => Ok(Some((api.ip(), DNS_PORT).into())),
            Some("off") => Ok(None),
            Some(text) => text.parse().map(Some).map_err(|_| {
                Error::new(format!("--consul-dns {text:?}: expected off or IP:PORT, such as 127.0.0.1:8600")).code(2)
            }),
        }
    }

    /// Opens the socket of the API, if that is on.
    pub(super) fn bind(&self) -> Result<Option<std::net::TcpListener>, Error> {
        let Some((address, _)) = self.address()? else { return Ok(None) };
        consul::bind(address).map(Some).map_err(|error| {
            Error::new(format!("failed to listen for Consul's API on {address}: {error}"))
                .hint("stop the program that has the address, such as Consul's agent, or choose another")
        })
    }

    /// Prepares the listener of the node `name`, which has the further names `aliases`. An address
    /// that is not `is_new` may be unavailable, because the node's services matter more.
    pub(super) fn listen(
        &self,
        data: &Path,
        name: &str,
        aliases: &[String],
        is_new: bool,
    ) -> Result<Option<consul::Listen>, Error> {
        let Some((address, is_secure)) = self.address()? else { return Ok(None) };
        let socket = if is_new { self.bind()? } else { self.bind().unwrap_or_default() };
        let tls = is_secure.then(|| native::tls_acceptor(&data.join("consul"), name, aliases, address.ip()));
        Ok(Some(consul::Listen {
            address,
            socket,
            tls: tls.transpose()?,
            anonymous: self.consul_anonymous.unwrap_or_default(),
            names: [&[name.to_owned(), kernel::machine::hostname()], aliases].concat(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(address: Option<&str>, consul_anonymous: Option<ConsulAccess>) -> ConsulFlags {
        ConsulFlags { consul: address.map(str::to_owned), consul_anonymous, consul_dns: None }
    }

    #[test]
    fn access_without_a_token_is_kept_only_for_its_address() {
        let kept = flags(Some("127.0.0.1:8500"), Some(ConsulAccess::Write));
        let resumed = |address| flags(address, None).or(kept.clone()).ok();
        assert_eq!(resumed(None), Some(kept.clone()));
        assert_eq!(resumed(Some("127.0.0.1:8500")), Some(kept.clone()));
        assert_eq!(resumed(Some("https://0.0.0.0:8500")), Some(flags(Some("https://0.0.0.0:8500"), None)));
        assert_eq!(resumed(Some("none")), Some(ConsulFlags::default()));
        assert_eq!(resumed(Some("8500")), None);
        assert!(flags(None, Some(ConsulAccess::Read)).or(ConsulFlags::default()).is_err());
    }
}
