//! The decoded records of a head file. A query decodes only the records that are new to it.

use super::records;
use crate::metrics::END_OF_TIME;
use crate::metrics::track::{Key, Sample, Windows};
use crate::series::Millis;
use crate::store::block::{damaged, read_at};
use crate::store::codec::{self, Bytes};
use crate::store::filter::Filter;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;

/// The bits that stand for a series without a sample in a [`Row::Dense`].
const MISSING: u64 = u64::MAX;
/// The memory of a series or a metric without its text.
const ENTRY_BYTES: usize = 80;

/// The series and samples of the first records of a head file.
#[derive(Debug, Default)]
pub(in crate::store) struct Content {
    /// The number and the resolution of each series, by the name of its metric and by its key.
    metrics: BTreeMap<Box<str>, BTreeMap<Key, (usize, Millis)>>,
    series: usize,
    /// The numbers of the series of the last record, in its order.
    current: Vec<usize>,
    rows: Vec<Row>,
    /// The end of the last record in the file, and the checksum with which its frame ends.
    end: (u64, Vec<u8>),
    /// The memory that the content takes.
    pub(in crate::store) memory: usize,
}

/// The samples of one record.
#[derive(Debug)]
enum Row {
    /// The usual record: one time, and the bits of a value for most numbers of series.
    Dense(Millis, Box<[u64]>),
    /// The number of the series, the time and the value of each sample, ordered by that number.
    Sparse(Box<[(usize, Millis, f64)]>),
}

impl Content {
    /// Adds the new records of `file`, or starts again if it is another file. After an error, the
    /// content has the samples before the damage, and must not be updated again.
    pub(in crate::store) fn update(&mut self, file: &File) -> io::Result<()> {
        let (end, checksum) = &self.end;
        if !read_at(file, end - checksum.len() as u64, checksum.len()).is_ok_and(|found| found == *checksum) {
            *self = Self::default();
        }
        for record in records(file, self.end.0)? {
            let frame = read_at(file, record.frame_at, record.length as usize)?;
            codec::decompress(&frame).and_then(|bytes| self.add(Bytes(&bytes))).ok_or_else(damaged)?;
            self.end = (record.frame_at + u64::from(record.length), frame[frame.len().saturating_sub(4)..].to_vec());
        }
        Ok(())
    }

    /// Adds the wanted samples within `range` to `windows`.
    pub(in crate::store) fn select(&self, wanted: Filter<'_>, range: (Millis, Millis), windows: &mut Windows) {
        let range = range.0..=range.1;
        let is_in_range = |row: &&Row| !matches!(row, Row::Dense(time, _) if !range.contains(time));
        let rows: Vec<&Row> = self.rows.iter().filter(is_in_range).collect();
        let mut samples = Vec::new();
        let mut parts = Vec::new();
        let metrics = self.metrics.iter().filter(|(name, _)| !rows.is_empty() && (wanted.metric)(name));
        for (key, &(number, resolution)) in metrics.flat_map(|(_, series)| series) {
            parts.clear();
            parts.extend(key.split());
            if !(wanted.series)(&parts) {
                continue;
            }
            samples.clear();
            for row in &rows {
                match row {
                    Row::Dense(time, values) => {
                        let bits = values.get(number).filter(|bits| **bits != MISSING);
                        samples.extend(bits.map(|bits| Sample::new(*time, f64::from_bits(*bits))));
                    }
                    Row::Sparse(all) => {
                        let own = all[all.partition_point(|one| one.0 < number)..].iter();
                        let own = own.take_while(|one| one.0 == number).filter(|one| range.contains(&one.1));
                        samples.extend(own.map(|&(_, time, value)| Sample::new(time, value)));
                    }
                }
            }
            if !wanted.needs_values && samples.len() > 2 {
                samples.drain(1..samples.len() - 1);
            }
            windows.add(key, resolution, &samples);
        }
    }

    fn add(&mut self, mut record: Bytes<'_>) -> Option<()> {
        let mut labels = Bytes(record.bytes()?);
        if !labels.0.is_empty() {
            let resolution = labels.signed().filter(|resolution| (1..END_OF_TIME).contains(resolution))?;
            self.current.clear();
            while !labels.0.is_empty() {
                let number = self.number(str::from_utf8(labels.bytes()?).ok()?, resolution);
                self.current.push(number);
            }
        }
        let mut time: Millis = 0;
        let mut samples = Vec::with_capacity(self.current.len());
        for &number in &self.current {
            for _ in 0..record.size()? {
                time = time.wrapping_add(record.signed()?);
                samples.push((number, time, f64::from_le_bytes(record.take(8)?.try_into().ok()?)));
            }
        }
        let is_dense = |&(_, at, value): &(usize, Millis, f64)| at == time && value.to_bits() != MISSING;
        let row = if samples.len() * 3 > self.series && samples.iter().all(is_dense) {
            let mut values = vec![MISSING; self.series];
            samples.iter().rev().for_each(|&(number, _, value)| values[number] = value.to_bits());
            self.memory += size_of_val(values.as_slice());
            Row::Dense(time, values.into())
        } else {
            samples.sort_by_key(|sample| sample.0);
            self.memory += size_of_val(samples.as_slice());
            Row::Sparse(samples.into())
        };
        self.memory += ENTRY_BYTES;
        self.rows.push(row);
        record.0.is_empty().then_some(())
    }

    /// Returns the number of the series whose key has this text.
    fn number(&mut self, text: &str, resolution: Millis) -> usize {
        let name = text.split('\0').next().unwrap_or_default();
        let series = self.metrics.entry(name.into()).or_insert_with(|| {
            self.memory += name.len() + 8 * ENTRY_BYTES;
            BTreeMap::new()
        });
        let new = || {
            self.memory += text.len() + ENTRY_BYTES;
            self.series += 1;
            (self.series - 1, resolution)
        };
        series.entry(Key::from_parts(&[text])).or_insert_with(new).0
    }
}
