//! Looks up hosts and users in the host's name service; see nsswitch.conf(5).
//!
//! The release build of `shoal` is static, and cannot safely load modules such as those of sssd.
//! These rare lookups therefore run getent(1), which is part of the C library's package.

use std::io::{self, Read};
use std::net::IpAddr;
use std::process::{Command, Stdio};

/// Returns the preferred address of `host`, which may be an address itself.
pub(crate) fn address(host: &str) -> io::Result<IpAddr> {
    host.parse().or_else(|_| first_field("ahosts", host, &[' ', '%'])?.parse().map_err(io::Error::other))
}

/// Returns the login name of the user `uid`.
pub(crate) fn user_name(uid: u32) -> io::Result<String> {
    first_field("passwd", &uid.to_string(), &[':'])
}

fn first_field(database: &str, key: &str, separators: &[char]) -> io::Result<String> {
    let spawn = |program: &str| {
        let mut command = Command::new(program);
        command.args(["--", database, key]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()
    };
    let child = spawn("/usr/bin/getent").or_else(|_| spawn("getent"));
    let mut child = child.map_err(|error| io::Error::other(format!("failed to execute getent: {error}")))?;
    let mut bytes = Vec::new();
    let read = child.stdout.take().expect("stdout is piped").read_to_end(&mut bytes);
    // The wait fails if SIGCHLD is ignored. An unknown key prints nothing, so the text is enough.
    child.wait().ok();
    let text = read.map(|_| String::from_utf8_lossy(&bytes))?;
    let field = text.split_once(separators);
    field.map(|(first, _)| first.to_owned()).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "unknown name"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_looked_up_and_never_read_as_options() {
        assert!(address("localhost").unwrap().is_loopback());
        assert_eq!(address("2001:db8::1").unwrap().to_string(), "2001:db8::1");
        assert_eq!(user_name(0).unwrap(), "root");
        assert_eq!(first_field("passwd", "--version", &[' ']).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
