//! Reads the rows of one table from an SQLite file. See <https://sqlite.org/fileformat2.html>.

use super::bytes::{Corrupt, Pages, TRUNCATED, big, slice};

const FILE_HEADER_BYTES: usize = 100;
const LOG_HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;
const INTERIOR_PAGE: usize = 5;
const LEAF_PAGE: usize = 13;

type Visit<'v> = &'v mut dyn FnMut(&[&[u8]]) -> Result<(), Corrupt>;

/// Calls `visit` with the raw columns of each row of `table`. `log` is the write-ahead log.
pub(super) fn rows(data: &[u8], log: &[u8], table: &str, visit: Visit<'_>) -> Result<(), Corrupt> {
    if !data.starts_with(b"SQLite format 3\0") {
        return Err(Corrupt("it is not an SQLite file"));
    }
    let size = match big(data, 16, 2)? {
        1 => 65_536,
        size => size,
    };
    let mut file = Database { pages: Pages::new(data, size)?, usable: size - big(data, 20, 1)? };
    file.replay(log, size)?;
    let mut root = None;
    file.walk(1, &mut |columns| {
        if let [b"table", name, _, page, ..] = columns
            && *name == table.as_bytes()
        {
            root = Some(big(page, 0, page.len())?);
        }
        Ok(())
    })?;
    file.walk(root.ok_or(Corrupt("the table of packages is missing"))?, visit)
}

struct Database<'a> {
    pages: Pages<'a>,
    /// The size of a page without its reserved bytes.
    usable: usize,
}

impl<'a> Database<'a> {
    /// Replaces pages with their committed versions in the write-ahead log.
    fn replay(&mut self, log: &'a [u8], size: usize) -> Result<(), Corrupt> {
        let Some((header, frames)) = log.split_at_checked(LOG_HEADER_BYTES) else { return Ok(()) };
        // Frames with another salt are left over from before the last checkpoint.
        let is_current = |frame: &&[u8]| frame[8..16] == header[16..24];
        let frames: Vec<_> = frames.chunks_exact(FRAME_HEADER_BYTES + size).take_while(is_current).collect();
        let committed = frames.iter().rposition(|frame| frame[4..8] != [0; 4]).map_or(0, |last| last + 1);
        self.pages.0.resize(self.pages.0.len() + committed, None);
        for frame in &frames[..committed] {
            let place = self.pages.0.get_mut(big(frame, 0, 4)?.wrapping_sub(1)).ok_or(TRUNCATED)?;
            *place = Some(&frame[FRAME_HEADER_BYTES..]);
        }
        Ok(())
    }

    /// Takes a page. Their numbers start at 1.
    fn page(&mut self, number: usize) -> Result<&'a [u8], Corrupt> {
        slice(self.pages.take(number.wrapping_sub(1))?, 0, self.usable)
    }

    fn walk(&mut self, root: usize, visit: Visit<'_>) -> Result<(), Corrupt> {
        let mut pending = vec![(root, self.page(root)?)];
        while let Some((number, page)) = pending.pop() {
            let header = if number == 1 { &page[FILE_HEADER_BYTES..] } else { page };
            let cells = big(header, 3, 2)?;
            let cell = |first: usize, index: usize| page.get(big(header, first + 2 * index, 2)?..).ok_or(TRUNCATED);
            match big(header, 0, 1)? {
                INTERIOR_PAGE => {
                    for index in 0..=cells {
                        let child = if index == cells { big(header, 8, 4)? } else { big(cell(12, index)?, 0, 4)? };
                        pending.push((child, self.page(child)?));
                    }
                }
                LEAF_PAGE => {
                    let mut unused = page.len();
                    for index in 0..cells {
                        visit(&columns(&self.payload(cell(8, index)?, &mut unused)?)?)?;
                    }
                }
                _ => return Err(Corrupt("a page has the wrong type")),
            }
        }
        Ok(())
    }

    /// Joins a cell's bytes in its page with those in overflow pages. `unused` counts down the
    /// bytes of the page, so that overlapping cells cannot multiply the work.
    fn payload(&mut self, mut cell: &[u8], unused: &mut usize) -> Result<Vec<u8>, Corrupt> {
        let length = varint(&mut cell)?;
        let _row_id = varint(&mut cell)?;
        let local_max = self.usable - 35;
        let local_min = (self.usable - 12) * 32 / 255 - 23;
        let local = match length {
            _ if length <= local_max => length,
            _ => Some(local_min + (length - local_min) % (self.usable - 4))
                .filter(|local| *local <= local_max)
                .unwrap_or(local_min),
        };
        *unused = unused.checked_sub(local).ok_or(Corrupt("cells overlap"))?;
        let mut payload = slice(cell, 0, local)?.to_vec();
        let mut pointer = &cell[local..];
        while payload.len() < length {
            pointer = self.page(big(pointer, 0, 4)?)?;
            payload.extend_from_slice(slice(pointer, 4, (length - payload.len()).min(self.usable - 4))?);
        }
        Ok(payload)
    }
}

/// Splits a record into its first columns. The schema table, which is the widest one read, has 5.
fn columns(record: &[u8]) -> Result<Vec<&[u8]>, Corrupt> {
    let mut rest = record;
    let mut at = varint(&mut rest)?;
    let mut types = record.get(record.len() - rest.len()..at).ok_or(TRUNCATED)?;
    let mut columns = Vec::new();
    while !types.is_empty() && columns.len() < 5 {
        let length = match varint(&mut types)? {
            length @ 0..=4 => length,
            5 => 6,
            6 | 7 => 8,
            8..=11 => 0,
            text_or_blob => (text_or_blob - 12) / 2,
        };
        columns.push(slice(record, at, length)?);
        at += length;
    }
    Ok(columns)
}

fn varint(data: &mut &[u8]) -> Result<usize, Corrupt> {
    let mut value = 0;
    for _ in 0..8 {
        let byte = usize::from(*data.split_off_first().ok_or(TRUNCATED)?);
        value = value << 7 | byte & 0x7f;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Ok(value << 8 | usize::from(*data.split_off_first().ok_or(TRUNCATED)?))
}
