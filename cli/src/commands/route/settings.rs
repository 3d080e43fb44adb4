//! `shoal route settings`: the settings that the HTTP proxies of all nodes share.

use crate::error::Error;
use clap::Args;
use client::view::{Listen, ProxySettings};
use client::{Client, request};
use std::net::SocketAddr;
use std::str::FromStr;

/// Change the settings of the HTTP proxies of all nodes, and print them
#[derive(Debug, Args)]
pub(crate) struct Settings {
    /// Add an entry point, or move one such as web (port 80) or websecure (port 443)
    #[arg(long, value_name = "NAME=[ADDRESS:]PORT", value_parser = entry_point)]
    entry_point: Vec<(String, Listen)>,
    /// Remove an entry point; web and websecure return to their default ports
    #[arg(long, value_name = "NAME")]
    remove_entry_point: Vec<String>,
    /// Believe Forwarded and X-Forwarded-* headers from these networks (`none` clears the list)
    #[arg(long, value_name = "NETWORK,...")]
    trusted_proxies: Option<String>,
    /// Require a PROXY protocol header from these networks (`none` clears the list)
    #[arg(long, value_name = "NETWORK,...")]
    proxy_protocol: Option<String>,
    /// Format of the access log
    #[arg(long, value_name = "FORMAT", value_parser = ["json", "combined", "off"])]
    access_log: Option<String>,
    /// Serve HTTP/3 on the UDP port of websecure
    #[arg(long, value_name = "true|false")]
    http3: Option<bool>,
    /// Number of threads of each proxy (0 means one for each CPU)
    #[arg(long, value_name = "N")]
    workers: Option<u16>,
}

pub(crate) fn run(client: &Client, flags: &Settings) -> Result<(), Error> {
    let before = client.call(&request::ProxySettingsGet)?;
    let after = flags.apply(before.clone())?;
    if after != before {
        client.call(&request::ProxySettingsPut { body: after.clone() })?;
    }
    println!("{}", serde_json::to_string_pretty(&after)?);
    Ok(())
}

impl Settings {
    fn apply(&self, mut settings: ProxySettings) -> Result<ProxySettings, Error> {
        let Self { entry_point, remove_entry_point, trusted_proxies, proxy_protocol, access_log, http3, workers } =
            self;
        for name in remove_entry_point {
            let unknown = || Error::new(format!("the settings have no entry point {name}"));
            settings.entry_points.remove(name).ok_or_else(unknown)?;
        }
        settings.entry_points.extend(entry_point.iter().cloned());
        if let Some(list) = trusted_proxies {
            settings.trusted_proxies = networks(list)?;
        }
        if let Some(list) = proxy_protocol {
            settings.proxy_protocol = networks(list)?;
        }
        if let Some(format) = access_log {
            settings.access_log = serde_json::from_value(format.as_str().into())?;
        }
        settings.http3 = http3.unwrap_or(settings.http3);
        settings.workers = workers.or(settings.workers).filter(|count| *count > 0);
        Ok(settings)
    }
}

fn entry_point(text: &str) -> Result<(String, Listen), &'static str> {
    const EXPECTED: &str = "expected a name and a port, such as postgres=5432 or web=10.0.0.1:80";
    let (name, place) = text.split_once('=').ok_or(EXPECTED)?;
    let listen = match place.parse::<SocketAddr>() {
        Ok(socket) => Listen { address: Some(socket.ip()), port: socket.port() },
        Err(_) => Listen { address: None, port: place.trim_start_matches(':').parse().map_err(|_| EXPECTED)? },
    };
    Ok((name.to_owned(), listen))
}

/// Parses a list of networks and single addresses.
fn networks<N: FromStr + From<std::net::IpAddr>>(list: &str) -> Result<Vec<N>, Error> {
    let network = |text: &str| {
        let found = text.parse().ok().or_else(|| text.parse::<std::net::IpAddr>().ok().map(N::from));
        found.ok_or_else(|| Error::new(format!("{text:?} is not a network, such as 10.0.0.0/8")).code(2))
    };
    list.split(',').filter(|_| list != "none").map(network).collect()
}
