//! Protects the host from a dhcpcd that configures every link, and reports such a dhcpcd.
//!
//! Only `denyinterfaces` in the administrator's file keeps dhcpcd away. No property of a veth link
//! does, and dhcpcd replaces an address that is deleted.

use crate::Advice;
use crate::host::Networks;
use crate::overlay::DEVICE;
use crate::plan::PORT_GROUP;
use kernel::netlink::message::{ACK, Attributes, Buffer, CREATE, Message, text};
use kernel::netlink::{Family, Socket, link};
use std::io;
use std::path::Path;

const CONFIG: &str = "/etc/dhcpcd.conf";
/// The pattern for the host's ends of the containers' links.
const PORT_NAMES: &str = "ve????????????";

/// Keeps the host's DHCP requests from leaving through a container's `port`. The container could
/// answer them, and so choose the host's routes and DNS servers. Every port gets the filter,
/// because a dhcpcd that is installed later would ask before a repair could add it.
///
/// dhcpcd sends through a packet socket, which passes traffic control but not shoal's tables.
pub(super) fn drop_requests(host: &mut Socket, port: &str) -> io::Result<()> {
    const CLSACT: u32 = 0xffff_fff1;
    const EGRESS: u32 = 0xffff_fff3;
    const TCA_BPF_OPS_LEN: u16 = 4;
    const TCA_BPF_OPS: u16 = 5;
    const TCA_BPF_FLAGS: u16 = 8;
    const DIRECT_ACTION: u32 = 1;
    const IPV4: u16 = 0x0800;
    let index = link::find(host, port)?.ok_or(io::ErrorKind::NotFound)?.index;
    // `struct tcmsg`.
    let header = |handle: u32, parent: u32, info: u32| [0, index, handle, parent, info].map(u32::to_ne_bytes).concat();
    let mut queue = Buffer::message(libc::RTM_NEWQDISC, ACK | CREATE, &header(CLSACT & 0xffff_0000, CLSACT, 0));
    queue.text(libc::TCA_KIND, "clsact");
    host.acknowledged(&queue)?;
    let mut filter = Buffer::message(libc::RTM_NEWTFILTER, ACK | CREATE, &header(0, EGRESS, u32::from(IPV4.to_be())));
    filter.text(libc::TCA_KIND, "bpf");
    filter.nest(libc::TCA_OPTIONS, |options| {
        let steps = program();
        options.raw(TCA_BPF_OPS_LEN, &u16::try_from(steps.len()).expect("a few steps").to_ne_bytes());
        options.raw(TCA_BPF_OPS, &steps.concat());
        options.u32(TCA_BPF_FLAGS, DIRECT_ACTION);
    });
    host.acknowledged(&filter)
}

/// Returns the classic BPF that discards the host's own broadcasts from port 68 to port 67.
fn program() -> [Vec<u8>; 8] {
    const LOAD_WORD: u16 = 0x20;
    const SKIP_UNLESS: u16 = 0x15;
    const RETURN: u16 = 0x06;
    /// `SKF_AD_PKTTYPE`. It is not 0 for a broadcast of another container.
    const PACKET_TYPE: u32 = 0xffff_f004;
    const DESTINATION_MAC: u32 = 0;
    const PORTS: u32 = 34;
    /// `TC_ACT_STOLEN`, which gives the sender no error to log.
    const DISCARD: u32 = 4;
    const PASS: u32 = u32::MAX;
    let step =
        |code: u16, skip: u8, value: u32| [&code.to_ne_bytes()[..], &[0, skip][..], &value.to_ne_bytes()[..]].concat();
    [
        step(LOAD_WORD, 0, DESTINATION_MAC),
        step(SKIP_UNLESS, 5, u32::MAX),
        step(LOAD_WORD, 0, PACKET_TYPE),
        step(SKIP_UNLESS, 3, 0),
        step(LOAD_WORD, 0, PORTS),
        step(SKIP_UNLESS, 1, (68 << 16) | 67),
        step(RETURN, 0, DISCARD),
        step(RETURN, 0, PASS),
    ]
}

impl Networks {
    /// Reports a dhcpcd that has given a link-local address to one of shoal's links.
    pub fn dhcpcd_conflict(&self) -> Option<Advice> {
        /// `struct ifaddrmsg` with `AF_INET`.
        const ONLY_IPV4: [u8; 8] = [2, 0, 0, 0, 0, 0, 0, 0];
        if !Path::new(CONFIG).exists() {
            return None;
        }
        let mut host = Socket::open(Family::Route).ok()?;
        let addresses = host.dump(libc::RTM_GETADDR, &ONLY_IPV4).ok()?;
        let mut links = addresses.iter().filter_map(|address| link::find(&mut host, &link_local_on(address)?).ok()?);
        links.any(|own| own.group == PORT_GROUP || own.name == DEVICE).then(|| Advice {
            cause: "dhcpcd configures shoal's links, and routes 169.254.0.0/16 to them".to_owned(),
            remedy: format!(
                "make it ignore them: sed -i '1i denyinterfaces sh-* {PORT_NAMES}' {CONFIG}; systemctl restart dhcpcd; \
                 for link in {DEVICE} '{PORT_NAMES}'; do ip -4 addr flush to 169.254.0.0/16 label \"$link\"; done"
            ),
        })
    }
}

/// Returns the name of the link that has this IPv4 address, if the address is link-local.
fn link_local_on(address: &Message) -> Option<String> {
    let attributes = address.payload.get(8..)?;
    let is_link_local = Attributes::find(attributes, libc::IFA_LOCAL)?.starts_with(&[169, 254]);
    Attributes::find(attributes, libc::IFA_LABEL).filter(|_| is_link_local).map(text)
}
