//! Draws time series as text: sparklines of one line, and larger graphs with axes.
//!
//! A column without a value stays empty, and a column with a value is never empty, so a gap and a
//! zero look different.

use crate::series::Millis;
use std::io::IsTerminal;
use text::quantity::{show_memory, show_size};

/// The width if neither a terminal nor `COLUMNS` gives one.
const WIDTH_DEFAULT: usize = 100;
/// The narrowest and the widest output. Less holds no graph, and more is no easier to read.
const WIDTH_RANGE: (usize, usize) = (40, 240);
/// Lines of a large graph. The number is even, so that the middle of the scale has a label.
const HEIGHT: usize = 6;
/// Columns to the left of a large graph: the longest label of the scale, a space and the axis.
const MARGIN: usize = 11;
/// The steps in which one character fills, from the bottom.
const LEVELS: usize = 8;

const SECOND: i64 = 1_000;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// The characters that draw a graph.
#[derive(Debug)]
struct Glyphs {
    /// The bars of a sparkline, lowest first.
    spark: [char; LEVELS],
    /// The tops of a large graph's bars, lowest first. The last one fills the bar.
    bar: [char; LEVELS],
    scale: char,
    scale_tick: char,
    origin: char,
    time: char,
    time_tick: char,
}

const BLOCKS: [char; LEVELS] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
const UNICODE: Glyphs =
    Glyphs {
        spark: BLOCKS, bar: BLOCKS, scale: '│', scale_tick: '┤', origin: '└', time: '─', time_tick: '┬'
    };
const ASCII: Glyphs = Glyphs {
    spark: ['_', '.', ':', '-', '=', '+', '*', '#'],
    bar: ['_', '_', '.', '.', ':', ':', '#', '#'],
    scale: '|',
    scale_tick: '+',
    origin: '+',
    time: '-',
    time_tick: '+',
};

/// The abilities of the output device.
#[derive(Debug, Clone, Copy)]
pub struct Screen {
    /// The number of characters that fit in a line.
    pub(crate) width: usize,
    pub(crate) is_unicode: bool,
    pub(crate) has_colours: bool,
}

/// The quantity that a series measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    /// A fraction, shown in percent.
    Percent,
    /// Bytes, shown in powers of 1024.
    Memory,
    BytesPerSecond,
    Seconds,
    Number,
}

/// A period, and the local time zone's distance from UTC during it.
#[derive(Debug, Clone, Copy, serde::Serialize)]
pub struct Period {
    pub since: Millis,
    pub until: Millis,
    #[serde(skip)]
    pub zone_offset: Millis,
}

/// The values at the bottom and at the top of a graph.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Scale {
    low: f64,
    high: f64,
}

impl Screen {
    /// The variables that give the user's locale, in the order of their precedence.
    pub const LOCALE_VARIABLES: [&str; 3] = ["LC_ALL", "LC_CTYPE", "LANG"];

    /// Reads the abilities of stdout from the terminal and from the user's environment variables,
    /// which `look_up` returns.
    pub fn of_stdout(look_up: fn(&str) -> Option<String>) -> Self {
        let variable = |name: &str| look_up(name).filter(|value| !value.is_empty());
        let is_terminal = std::io::stdout().is_terminal();
        let window = engine::host::terminal::size().filter(|(_, columns)| is_terminal && *columns > 0);
        let width = window.map(|(_, columns)| usize::from(columns)).or_else(|| variable("COLUMNS")?.parse().ok());
        let locale = Self::LOCALE_VARIABLES.into_iter().find_map(variable).unwrap_or_default();
        Self {
            width: width.unwrap_or(WIDTH_DEFAULT).clamp(WIDTH_RANGE.0, WIDTH_RANGE.1),
            is_unicode: locale.to_ascii_lowercase().replace('-', "").contains("utf8"),
            has_colours: is_terminal && variable("NO_COLOR").is_none() && variable("TERM").is_none_or(|t| t != "dumb"),
        }
    }

    /// Returns the number of values that a large graph shows.
    pub(crate) fn graph_columns(self) -> usize {
        self.width - MARGIN
    }

    /// Applies the parameter `code` of ANSI's "select graphic rendition" to `text`.
    pub(crate) fn paint(self, code: u8, text: &str) -> String {
        if self.has_colours && !text.is_empty() { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }

    /// Draws one character for each value.
    pub(crate) fn sparkline(self, values: &[Option<f64>], scale: Scale) -> String {
        values
            .iter()
            .map(|value| value.map_or(' ', |value| self.glyphs().spark[scale.level(value, LEVELS) - 1]))
            .collect()
    }

    /// Draws [`Self::graph_columns`] values as bars in `colour`, with a scale and a time axis.
    pub(crate) fn graph(self, values: &[Option<f64>], scale: Scale, unit: Unit, period: Period, colour: u8) -> String {
        let glyphs = self.glyphs();
        let levels: Vec<usize> =
            values.iter().map(|value| value.map_or(0, |value| scale.level(value, HEIGHT * LEVELS))).collect();
        let margin = |value: Option<f64>, axis: char| {
            format!("{:>1$} {axis}", value.map(|value| unit.show(value)).unwrap_or_default(), MARGIN - 2)
        };
        let mut lines = Vec::new();
        for row in (0..HEIGHT).rev() {
            let bar = |level: &usize| match level.saturating_sub(row * LEVELS).min(LEVELS) {
                0 => ' ',
                filled => glyphs.bar[filled - 1],
            };
            let left = match row + 1 {
                HEIGHT => margin(Some(scale.high), glyphs.scale_tick),
                top if top == HEIGHT / 2 => margin(Some(scale.low.midpoint(scale.high)), glyphs.scale_tick),
                _ => margin(None, glyphs.scale),
            };
            lines.push(left + &self.paint(colour, levels.iter().map(bar).collect::<String>().trim_end()));
        }
        let (axis, times) = self.time_axis(period, values.len());
        lines.push(margin(Some(scale.low), glyphs.origin) + &axis);
        lines.push(times);
        lines.join("\n") + "\n"
    }

    /// Returns the axis with its ticks, and the line of times below it.
    fn time_axis(self, period: Period, columns: usize) -> (String, String) {
        let mut axis = vec![self.glyphs().time; columns];
        let mut times = String::new();
        for (column, label) in period.ticks(columns) {
            axis[column] = self.glyphs().time_tick;
            let start = MARGIN + column - label.len() / 2;
            if start > times.len() && start + label.len() <= MARGIN + columns {
                times = format!("{times:start$}{label}");
            }
        }
        (axis.into_iter().collect(), times)
    }

    fn glyphs(self) -> &'static Glyphs {
        if self.is_unicode { &UNICODE } else { &ASCII }
    }
}

impl Unit {
    /// Formats a value in at most nine characters.
    pub(crate) fn show(self, value: f64) -> String {
        let is_size = (0.0..1e17).contains(&value);
        match self {
            Self::Percent if value.abs() < 1e3 => format!("{}%", decimal(value * 100.0, 2)),
            Self::Memory if is_size => show_memory(whole(value)),
            Self::BytesPerSecond if is_size => format!("{}/s", show_size(whole(value))),
            Self::Seconds if (0.0..1.0).contains(&value) => format!("{}ms", decimal(value * 1e3, 2)),
            Self::Seconds if (1.0..1e5).contains(&value) => format!("{}s", decimal(value, 2)),
            _ => number(value),
        }
    }

    /// Returns the lowest top of a scale. It keeps the noise of an idle container flat.
    fn least_top(self) -> f64 {
        match self {
            Self::Percent => 0.01,
            Self::Memory => 1024.0 * 1024.0,
            Self::BytesPerSecond => 1000.0,
            Self::Seconds => 0.001,
            Self::Number => 0.0,
        }
    }

    /// Returns the first round value that is not below `value`, which must not be negative.
    fn round_up(self, value: f64) -> f64 {
        if value == 0.0 {
            return 0.0;
        }
        let (base, factors): (f64, &[f64]) = match self {
            Self::Memory => (2.0, &[1.0, 1.5, 2.0]),
            _ => (10.0, &[1.0, 2.0, 3.0, 4.0, 6.0, 8.0, 10.0]),
        };
        let power = base.powf(value.log(base).floor());
        factors.iter().map(|factor| factor * power).find(|top| *top >= value && top.is_finite()).unwrap_or(value)
    }
}

impl Scale {
    /// Returns a scale that just includes zero and all `values`.
    pub(crate) fn tight(values: impl Iterator<Item = f64>, unit: Unit) -> Self {
        let (low, high) =
            values.fold((0.0f64, unit.least_top()), |(low, high), value| (low.min(value), high.max(value)));
        Self { low, high: if low == high { 1.0 } else { high } }
    }

    /// Like [`Self::tight`], but with round ends.
    pub(crate) fn fitting(values: impl Iterator<Item = f64>, unit: Unit) -> Self {
        let Self { low, high } = Self::tight(values, unit);
        Self { low: 0.0 - unit.round_up(low.abs()), high: unit.round_up(high) }
    }

    /// Returns the height of a bar, from 1 to `levels`.
    fn level(self, value: f64, levels: usize) -> usize {
        let share = (value - self.low) / (self.high - self.low);
        usize::try_from(whole(share * levels as f64)).unwrap_or(levels).clamp(1, levels)
    }
}

impl Period {
    /// Returns the length in milliseconds.
    pub(crate) fn length(self) -> Millis {
        (self.until - self.since).max(1)
    }

    /// Returns the column in which `time` lies, if the period is divided into `columns`. Earlier
    /// times give 0, and later times give `columns`.
    pub(crate) fn column(self, time: Millis, columns: usize) -> usize {
        let elapsed = i128::from(time.saturating_sub(self.since).clamp(0, self.length()));
        usize::try_from(elapsed * columns as i128 / i128::from(self.length())).unwrap_or(columns)
    }

    /// Describes the period in local time: `2026-01-02 15:04:05 to 16:04:05 UTC+02:00`.
    pub(crate) fn describe(self) -> String {
        let since = self.local(self.since);
        let until = self.local(self.until);
        let until = if since[..10] == until[..10] { &until[11..] } else { &until };
        let minutes = self.zone_offset.abs() / MINUTE;
        let sign = if self.zone_offset < 0 { '-' } else { '+' };
        let zone = if minutes == 0 { String::new() } else { format!("{sign}{:02}:{:02}", minutes / 60, minutes % 60) };
        format!("{since} to {until} UTC{zone}")
    }

    /// Formats a time as `2026-01-02 15:04:05`.
    fn local(self, time: Millis) -> String {
        let nanos = u64::try_from(time + self.zone_offset).unwrap_or(0).saturating_mul(1_000_000);
        text::time::timestamp(nanos).strftime("%F %T").to_string()
    }

    /// Returns the column and the label of round times that are far enough apart to be read.
    fn ticks(self, columns: usize) -> Vec<(usize, String)> {
        const COLUMNS_APART: i64 = 12;
        let units = [(SECOND, &[1, 2, 5, 10, 15, 30][..]), (MINUTE, &[1, 2, 5, 10, 15, 30]), (HOUR, &[1, 2, 3, 6, 12])];
        let least = self.length() * COLUMNS_APART / i64::try_from(columns).unwrap_or(1).max(1);
        let mut round = units.iter().flat_map(|(unit, counts)| counts.iter().map(move |count| unit * count));
        let apart = round.find(|apart| *apart >= least).unwrap_or((least / DAY + 1) * DAY);
        let first = self.since + (-self.since - self.zone_offset).rem_euclid(apart);
        let tick = |time: Millis| {
            let part = match apart {
                ..MINUTE => 11..19,
                _ if (time + self.zone_offset) % DAY == 0 && apart >= HOUR => 5..10,
                _ => 11..16,
            };
            (self.column(time, columns), self.local(time)[part].to_owned())
        };
        (0..).map(|count| first + count * apart).take_while(|time| *time < self.until).map(tick).collect()
    }
}

/// Formats a number with three significant digits and, from 10,000, with a metric prefix.
fn number(value: f64) -> String {
    let prefixes = [(1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")];
    match value.abs() {
        size if size >= 1e15 || (size > 0.0 && size < 0.001) => format!("{value:.1e}"),
        size if size < 1e4 => decimal(value, 5),
        size => {
            let (factor, prefix) = prefixes.into_iter().find(|(factor, _)| size >= *factor).unwrap_or((1.0, ""));
            format!("{}{prefix}", decimal(value / factor, 2))
        }
    }
}

/// Formats a number with three significant digits, but at most `places_max` after the point.
fn decimal(value: f64, places_max: usize) -> String {
    let places = [100.0, 10.0, 1.0, 0.1, 0.01].iter().take_while(|bound| value.abs() < **bound).count();
    let text = format!("{value:.0$}", places.min(places_max));
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text }
}

#[expect(clippy::cast_possible_truncation, reason = "the value is rounded, and the cast saturates")]
fn whole(value: f64) -> u64 {
    value.round() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCREEN: Screen = Screen { width: 51, is_unicode: true, has_colours: false };
    /// 2026-01-02, from 15:00 to 16:00 UTC.
    const PERIOD: Period = Period { since: 1_767_366_000_000, until: 1_767_369_600_000, zone_offset: 0 };

    #[test]
    fn a_gap_is_empty_and_a_zero_is_not() {
        let values = [Some(0.0), None, Some(4.0), Some(8.0)];
        let scale = Scale::fitting(values.into_iter().flatten(), Unit::Number);
        assert_eq!(SCREEN.sparkline(&values, scale), "▁ ▄█");
        assert_eq!(Screen { is_unicode: false, ..SCREEN }.sparkline(&values, scale), "_ -#");
    }

    #[test]
    fn a_graph_has_a_scale_and_round_times() {
        let values: Vec<_> = (0..40).map(|at| (!(20..24).contains(&at)).then(|| f64::from(at) / 100.0)).collect();
        let scale = Scale::fitting(values.iter().flatten().copied(), Unit::Percent);
        insta::assert_snapshot!(SCREEN.graph(&values, scale, Unit::Percent, PERIOD, 36));
    }

    #[test]
    fn extreme_values_and_periods_fit_the_width() {
        let units = [Unit::Percent, Unit::Memory, Unit::BytesPerSecond, Unit::Number];
        for value in [0.0, -0.001_234, 1e-300, 999.9, 1023.9, -123_456.0, 1e16, f64::MAX, f64::MIN] {
            for (unit, length) in units.into_iter().zip([1, 45 * SECOND, 3 * DAY, 20_000 * DAY]) {
                let period = Period { since: PERIOD.until - length, zone_offset: -90 * MINUTE, ..PERIOD };
                let scale = Scale::fitting([value].into_iter(), unit);
                let text = SCREEN.graph(&[Some(value); 40], scale, unit, period, 36);
                assert!(text.lines().all(|line| line.chars().count() <= SCREEN.width), "{value} {unit:?}\n{text}");
            }
        }
    }

    #[test]
    fn times_are_local() {
        assert_eq!(PERIOD.describe(), "2026-01-02 15:00:00 to 16:00:00 UTC");
        let east = Period { zone_offset: 510 * MINUTE, ..PERIOD };
        assert_eq!(east.describe(), "2026-01-02 23:30:00 to 2026-01-03 00:30:00 UTC+08:30");
        assert_eq!(east.ticks(40), [(0, "23:30".to_owned()), (20, "00:00".to_owned())]);
    }
}
