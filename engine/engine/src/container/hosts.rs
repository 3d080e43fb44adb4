//! The text of a container's `/etc/hosts`.

use super::link::Link;
use container::{ContainerConfig, ExtraHost, Setting};
use network::Attachment;
use std::net::IpAddr;

/// The first lines of `/etc/hosts` for a container with its own network namespace.
pub(crate) const LOOPBACK: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::\tip6-localnet\nff00::\tip6-mcastprefix\nff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n";

fn host_gateway(attachments: &[Attachment]) -> IpAddr {
    let gateway = attachments.iter().find_map(|attachment| attachment.gateways.first().copied());
    gateway.unwrap_or_else(|| IpAddr::from([127, 0, 0, 1]))
}

/// Returns the address of the first `--add-host` entry for `name`.
pub(crate) fn extra_host(hosts: &[Setting<ExtraHost>], attachments: &[Attachment], name: &str) -> Option<IpAddr> {
    let entry = hosts.iter().filter_map(Setting::value).find(|host| host.name.eq_ignore_ascii_case(name))?;
    match &entry.address {
        Some(address) => address.value().copied(),
        None => Some(host_gateway(attachments)),
    }
}

/// Builds `/etc/hosts` from `base`, `--add-host` entries, linked containers and the container's own
/// addresses, in that order.
pub(crate) fn text(
    base: String,
    config: &ContainerConfig,
    links: &[Link],
    attachments: &[Attachment],
    name: &str,
) -> String {
    let mut text = base;
    let gateway = Setting::new(host_gateway(attachments));
    for ExtraHost { name: host, address } in config.hosts.iter().filter_map(Setting::value) {
        let address = address.as_ref().unwrap_or(&gateway);
        text.push_str(&format!("{address}\t{host}\n"));
    }
    for link in links {
        text.push_str(&format!("{}\t{}\n", link.address, link.names()));
    }
    let full = if config.domainname.is_empty() { name.to_owned() } else { format!("{name}.{}", config.domainname) };
    let short = full.split_once('.').map(|(short, _)| format!(" {short}")).unwrap_or_default();
    for address in attachments.iter().flat_map(|attachment| &attachment.addresses) {
        text.push_str(&format!("{}\t{full}{short}\n", address.addr()));
    }
    text
}

/// Updates `text`, the current contents of a container's `/etc/hosts`, without losing edits made
/// inside the container. `before` and `after` are the old and new versions that shoal generated.
/// Only lines that differ between those two are added or removed.
pub(crate) fn edited(text: &str, before: &str, after: &str) -> String {
    let lacks = |text: &str, line: &str| !text.lines().any(|other| other == line);
    let kept = text.lines().filter(|line| lacks(before, line) || !lacks(after, line));
    let new = after.lines().filter(|line| lacks(text, line) && lacks(before, line));
    kept.chain(new).flat_map(|line| [line, "\n"]).collect()
}

/// Writes the current address of `link` into its line of `text`, the contents of `/etc/hosts`.
pub(crate) fn with_link(text: &str, link: &Link) -> String {
    let names = link.names();
    let current = format!("{}\t{names}", link.address);
    let is_link = |line: &str| line.split_once('\t').is_some_and(|(_, rest)| rest == names);
    text.lines().flat_map(|line| [if is_link(line) { current.as_str() } else { line }, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_extra_host_has_its_address_or_that_of_the_gateway() {
        let hosts = ["Legacy:10.1.0.2", "gate:host-gateway"].map(Setting::<ExtraHost>::from);
        assert_eq!(extra_host(&hosts, &[], "legacy"), Some(IpAddr::from([10, 1, 0, 2])));
        assert_eq!(extra_host(&hosts, &[], "gate"), Some(host_gateway(&[])));
        assert_eq!(extra_host(&hosts, &[], "db"), None);
    }

    #[test]
    fn update_preserves_edits_made_by_the_container() {
        let before = "1 localhost\n10.0.0.2\tc\n";
        let after = "1 localhost\n10.0.1.2\tc\n";
        assert_eq!(edited(before, before, after), after);
        let text = "1 localhost\n10.0.0.2\tc\n9 mine\n";
        assert_eq!(edited(text, before, after), "1 localhost\n9 mine\n10.0.1.2\tc\n");
        assert_eq!(edited("9 mine\n", before, after), "9 mine\n10.0.1.2\tc\n", "removed lines must not come back");
    }
}
