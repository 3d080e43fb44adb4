//! The options of the `gelf` log driver. Names and defaults are docker's.

use super::{LogConfig, LogError};
use text::boolean;

pub(super) const OPTIONS: &[&str] = &[
    ADDRESS,
    COMPRESSION,
    LEVEL,
    RECONNECTS,
    DELAY,
    "tag",
    "labels",
    "labels-regex",
    "env",
    "env-regex",
    "cache-disabled",
    "cache-max-size",
    "cache-max-file",
];
const ADDRESS: &str = "gelf-address";
const COMPRESSION: &str = "gelf-compression-type";
const LEVEL: &str = "gelf-compression-level";
const RECONNECTS: &str = "gelf-tcp-max-reconnect";
const DELAY: &str = "gelf-tcp-reconnect-delay";

/// The server of the `gelf` driver, and the way to reach it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GelfOptions<'a> {
    /// `HOST:PORT`.
    pub server: &'a str,
    pub transport: GelfTransport,
}

/// The protocol of the `gelf` driver, with its options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GelfTransport {
    /// `level` is between 0 and 9.
    Udp { compression: GelfCompression, level: u32 },
    /// A message is dropped after `reconnects` further attempts, which are `delay_seconds` apart.
    Tcp { reconnects: u32, delay_seconds: u32 },
}

/// The compression of GELF datagrams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GelfCompression {
    Gzip,
    Zlib,
    None,
}

impl LogConfig {
    /// Parses the options of the `gelf` driver.
    pub fn gelf(&self) -> Result<GelfOptions<'_>, LogError> {
        let get = |option: &str| self.options.get(option).map(String::as_str);
        let refuse = |option: &str, reason| {
            let value = get(option).unwrap_or_default().to_owned();
            LogError::Option { driver: "gelf", option: option.to_owned(), value, reason }
        };
        let number = |option: &str, default: u32| {
            get(option).map_or(Ok(default), str::parse).map_err(|_| refuse(option, "expected a whole number"))
        };
        let forbid = |options: [&str; 2], reason| {
            options.into_iter().find(|option| get(option).is_some()).map_or(Ok(()), |found| Err(refuse(found, reason)))
        };
        let has_port = |server: &str| {
            server.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        let address = get(ADDRESS).and_then(|address| address.split_once("://"));
        let (transport, server) = match address.filter(|(_, server)| has_port(server)) {
            Some(("udp", server)) => {
                forbid([RECONNECTS, DELAY], "this option needs a tcp:// address")?;
                let compression = match get(COMPRESSION) {
                    None | Some("gzip") => GelfCompression::Gzip,
                    Some("zlib") => GelfCompression::Zlib,
                    Some("none") => GelfCompression::None,
                    Some(_) => return Err(refuse(COMPRESSION, "expected gzip, zlib or none")),
                };
                let level = match get(LEVEL).map_or(Ok(1), str::parse::<i32>) {
                    Ok(-1) => 6,
                    Ok(level @ 0..=9) => level.cast_unsigned(),
                    _ => return Err(refuse(LEVEL, "expected a number from -1 to 9")),
                };
                (GelfTransport::Udp { compression, level }, server)
            }
            Some(("tcp", server)) => {
                forbid([COMPRESSION, LEVEL], "GELF over TCP has no compression")?;
                (GelfTransport::Tcp { reconnects: number(RECONNECTS, 3)?, delay_seconds: number(DELAY, 1)? }, server)
            }
            _ => return Err(refuse(ADDRESS, "expected udp://HOST:PORT or tcp://HOST:PORT")),
        };
        Ok(GelfOptions { server, transport })
    }

    /// Returns true if the driver sends lines away and also keeps them for `logs`.
    pub fn has_cache(&self) -> bool {
        self.driver() == "gelf" && self.options.get("cache-disabled").and_then(|text| boolean(text)) != Some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(options: &str) -> LogConfig {
        let pairs = options.split(' ').filter_map(|pair| pair.split_once('='));
        LogConfig { driver: "gelf".into(), options: pairs.map(|(key, value)| (key.into(), value.into())).collect() }
    }

    #[test]
    fn options_must_fit_the_transport() {
        let udp = config("gelf-address=udp://[::1]:12201 gelf-compression-level=-1");
        let transport = GelfTransport::Udp { compression: GelfCompression::Gzip, level: 6 };
        assert_eq!(udp.gelf().unwrap(), GelfOptions { server: "[::1]:12201", transport });
        assert_eq!((udp.has_cache(), udp.max_size(), udp.max_file()), (true, 20 << 20, 5));
        for options in [
            "",
            "gelf-address=udp://logs",
            "gelf-address=http://logs:1",
            "gelf-address=udp://logs:1 gelf-compression-level=10",
            "gelf-address=udp://logs:1 gelf-tcp-max-reconnect=1",
            "gelf-address=tcp://logs:1 gelf-compression-type=none",
            "gelf-address=tcp://logs:1 gelf-tcp-reconnect-delay=-1",
            "gelf-address=tcp://logs:1 cache-max-file=0",
        ] {
            assert!(config(options).check().is_err(), "{options}");
        }
    }
}
