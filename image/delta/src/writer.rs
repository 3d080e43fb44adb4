//! Writes a patch, window by window.

use crate::base::Base;
use crate::format::{self, MAGIC, Streams, VERSION, WINDOW, write_number};
use crate::matcher::{Matcher, Segment, common_prefix};
use std::io::{self, Read, Write};
use zstd::bulk::Compressor;

/// The level of zstd for all streams.
const LEVEL: i32 = 9;

/// Writes a versioned, compressed patch that turns `base` into `target`.
///
/// The function indexes the base, and then writes a part of the patch after each 8 MiB of the
/// target. It needs under 300 MiB for inputs of any size. Errors of the arguments pass through, so
/// a writer can stop a patch that grows too large.
pub fn diff(base: &dyn Base, target: &mut dyn Read, patch: &mut dyn Write) -> io::Result<()> {
    let size = base.size()?;
    let mut output = MAGIC.to_vec();
    write_number(&mut output, VERSION);
    write_number(&mut output, size);
    let mut matcher = Matcher::new(base, size)?;
    let mut compressor = Compressor::new(LEVEL)?;
    compressor.include_checksum(true)?;
    let mut window = Vec::with_capacity(WINDOW);
    for count in 1.. {
        window.clear();
        target.take(WINDOW as u64).read_to_end(&mut window)?;
        let mut streams = encode(base, &window, &matcher.segments(&window)?)?;
        write_number(&mut output, window.len() as u64);
        for stream in streams.each() {
            let frame = if stream.is_empty() { Vec::new() } else { compressor.compress(stream)? };
            write_number(&mut output, frame.len() as u64);
            output.extend_from_slice(&frame);
        }
        if window.len() < WINDOW {
            write_number(&mut output, count);
            break;
        }
        patch.write_all(&output)?;
        output.clear();
    }
    patch.write_all(&output)
}

/// Returns the streams that copy `segments` from the base, and hold the rest as literals.
fn encode(base: &dyn Base, window: &[u8], segments: &[Segment]) -> io::Result<Streams> {
    let mut streams = Streams::default();
    let mut old = Vec::new();
    let mut previous = Segment { start: 0, end: 0, origin: 0 };
    for &segment in segments {
        write_command(&mut streams, window, previous, segment);
        old.resize(segment.end - segment.start, 0);
        base.read_exact_at(&mut old, segment.offset(segment.start))?;
        write_runs(&mut streams, &old, &window[segment.start..segment.end]);
        previous = segment;
    }
    if previous.end < window.len() {
        write_command(&mut streams, window, previous, Segment { start: window.len(), end: window.len(), ..previous });
    }
    Ok(streams)
}

fn write_command(streams: &mut Streams, window: &[u8], previous: Segment, segment: Segment) {
    streams.literals.extend_from_slice(&window[previous.end..segment.start]);
    write_number(&mut streams.commands, (segment.start - previous.end) as u64);
    write_number(&mut streams.commands, (segment.end - segment.start) as u64);
    write_number(&mut streams.commands, format::zigzag(segment.origin.wrapping_sub(previous.origin)));
}

/// Appends the runs and differences that turn `old` into `new`, which has the same length.
fn write_runs(streams: &mut Streams, mut old: &[u8], mut new: &[u8]) {
    while !new.is_empty() {
        let equal = common_prefix(old, new);
        let pairs = old[equal..].iter().zip(&new[equal..]).take_while(|(old, new)| old != new);
        let before = streams.differences.len();
        streams.differences.extend(pairs.map(|(old, new)| new.wrapping_sub(*old)));
        let unequal = streams.differences.len() - before;
        write_number(&mut streams.runs, equal as u64);
        write_number(&mut streams.runs, unequal as u64);
        old = &old[equal + unequal..];
        new = &new[equal + unequal..];
    }
}
