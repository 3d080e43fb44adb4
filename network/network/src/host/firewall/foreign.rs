//! Reads the tables of other programs.

use super::{GETRULE, GETTABLE, nested};
use kernel::netlink::message::{Attributes, Buffer, DUMP, text};
use kernel::netlink::{Family, Socket};
use kernel::nftables::INET;
use std::collections::BTreeSet;
use std::io;

/// Lists the family and name of each table.
pub(crate) fn tables() -> io::Result<Vec<(u8, String)>> {
    let tables = Socket::open(Family::Netfilter)?.dump(GETTABLE, &[0, 0, 0, 0])?;
    let parts = tables.iter().filter_map(|table| table.payload.split_first_chunk::<4>());
    Ok(parts.map(|(header, attributes)| (header[0], text(nested(attributes, &[1])))).collect())
}

/// Returns the constants, such as names of links, that the rules of an inet table compare with.
pub(crate) fn compared_values(table: &str) -> io::Result<BTreeSet<Vec<u8>>> {
    let mut b = Buffer::message(GETRULE, DUMP, &[INET, 0, 0, 0]);
    b.text(1, table);
    let rules = Socket::open(Family::Netfilter)?.query(&b)?;
    let expressions = rules.iter().filter_map(|rule| Attributes::find(rule.payload.get(4..)?, 4)).flat_map(Attributes);
    let comparisons = expressions.filter(|(_, expression)| nested(expression, &[1]) == b"cmp");
    Ok(comparisons.map(|(_, expression)| nested(expression, &[2, 3, 1]).to_vec()).collect())
}
