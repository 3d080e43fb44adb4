//! Lays a [`Report`] out as text that fits the screen.

use super::data::{Report, Subject};
use super::graph::{Scale, Screen};
use super::panel::Panel;

/// ANSI's code for bold text.
const BOLD: u8 = 1;
/// The columns of a number in a table, including the space before it.
const NUMBER: usize = 9;
/// The spaces before each group of columns.
const GAP: usize = 2;
/// The shortest and the longest sparkline.
const SPARKLINE_RANGE: (usize, usize) = (6, 60);
/// The columns that a table needs for each panel, and for the names.
const PANEL_COLUMNS: usize = 40;
const NAME_COLUMNS: usize = 20;
/// The length of an abbreviated container id.
pub const SHORT_ID: usize = 12;

/// Returns the panels that a table has the width for. CPU and memory fit 80 columns.
pub(super) fn table_panels(panels: &[Panel], screen: Screen) -> &[Panel] {
    let least = if screen.width < 2 * PANEL_COLUMNS { 1 } else { 2 };
    &panels[..((screen.width - NAME_COLUMNS) / PANEL_COLUMNS).max(least).min(panels.len())]
}

/// Returns a large graph for each panel. A panel that is zero throughout takes one line.
pub(super) fn graphs(report: &Report, subject: &Subject, panels: &[Panel], screen: Screen) -> String {
    let details: Vec<&str> =
        [subject.id.as_str(), &subject.status].into_iter().filter(|text| !text.is_empty()).collect();
    let details = if details.is_empty() { String::new() } else { format!(" ({})", details.join(", ")) };
    let title = shortened(&format!("{}{details}", subject.name), screen.width);
    let mut text = format!("{}\n{}\n", screen.paint(BOLD, &title), report.period.describe());
    let mut follows_graph = true;
    for (index, panel) in panels.iter().enumerate() {
        let Some(curve) = subject.metrics.get(panel.key) else { continue };
        let title = screen.paint(BOLD, panel.title);
        let unit = panel.unit;
        let is_drawn = index == 0 || curve.max != 0.0;
        text.extend((is_drawn || follows_graph).then_some('\n'));
        follows_graph = is_drawn;
        if !is_drawn {
            text += &format!("{title}: none\n");
            continue;
        }
        let [last, average, max] = [curve.last, curve.average, curve.max].map(|value| unit.show(value));
        let values = report.columns(curve, screen.graph_columns());
        let scale = Scale::fitting(values.iter().flatten().copied(), unit);
        text += &format!("{title}: last {last}, average {average}, max {max}\n");
        text += &screen.graph(&values, scale, unit, report.period, panel.colour);
    }
    text
}

/// Returns one row for each subject, with a sparkline for each panel. Each sparkline has its own
/// scale, so that it shows a change in a small container too.
pub(super) fn table(report: &Report, heading: &str, panels: &[Panel], screen: Screen) -> String {
    let layout = Layout::new(&report.subjects, heading, panels.len(), screen.width);
    let titles = panels.iter().map(|panel| {
        let title = format!("{:1$.1$}", panel.title.to_uppercase(), layout.sparkline);
        (title, ["AVG", "MAX"].map(str::to_owned))
    });
    let mut text = format!("{}\n{}", report.period.describe(), layout.row([heading, "ID", "STATUS"], titles));
    for subject in &report.subjects {
        let cells = panels.iter().map(|panel| match subject.metrics.get(panel.key) {
            Some(curve) => {
                let values = report.columns(curve, layout.sparkline);
                let line = screen.sparkline(&values, Scale::tight(values.iter().flatten().copied(), panel.unit));
                (screen.paint(panel.colour, &line), [curve.average, curve.max].map(|value| panel.unit.show(value)))
            }
            None => (" ".repeat(layout.sparkline), ["-", "-"].map(str::to_owned)),
        });
        text += &layout.row([&subject.name, &subject.id, &subject.status], cells);
    }
    text
}

/// The widths of a table's columns.
struct Layout {
    /// The widths of name, id and status. A column of width 0 is left out.
    texts: [usize; 3],
    sparkline: usize,
}

impl Layout {
    /// Gives the sparklines the columns that the texts leave. If those are too few, it leaves out
    /// the id, shortens the names, and at last leaves out the status.
    fn new(subjects: &[Subject], heading: &str, panels: usize, width: usize) -> Self {
        let widest = |cell: fn(&Subject) -> &String, heading: &str| {
            let widest = subjects.iter().map(|subject| cell(subject).chars().count()).max().unwrap_or(0);
            if widest == 0 { 0 } else { widest.max(heading.len()) }
        };
        let name = widest(|subject| &subject.name, heading).max(heading.len());
        let id = widest(|subject| &subject.id, "ID");
        let status = widest(|subject| &subject.status, "STATUS");
        let spaced = |width: usize| if width == 0 { 0 } else { width + GAP };
        let (shortest, longest) = SPARKLINE_RANGE;
        let free = width.saturating_sub(panels * (GAP + 2 * NUMBER));
        // A user who asks for whole ids gets them at any width.
        let is_whole = id > SHORT_ID;
        let id = if is_whole || name + spaced(id) + spaced(status) + panels * 4 * shortest <= free { id } else { 0 };
        let for_texts = free.saturating_sub(panels * shortest);
        let status = if name.min(NAME_COLUMNS / 2) + spaced(status) <= for_texts { status } else { 0 };
        let for_name = free.saturating_sub(spaced(status) + panels * 2 * shortest).max(NAME_COLUMNS / 2);
        let name = if is_whole { name } else { name.min(for_name) };
        let left = free.saturating_sub(name + spaced(id) + spaced(status));
        Self { texts: [name, id, status], sparkline: (left / panels).clamp(shortest, longest) }
    }

    fn row(&self, texts: [&str; 3], panels: impl Iterator<Item = (String, [String; 2])>) -> String {
        let shown = texts.into_iter().zip(self.texts).filter(|(_, width)| *width > 0);
        let mut cells: Vec<String> = shown.map(|(text, width)| format!("{:width$}", shortened(text, width))).collect();
        let digits = NUMBER - 1;
        cells.extend(panels.map(|(line, [average, max])| format!("{line} {average:>digits$} {max:>digits$}")));
        cells.join(&" ".repeat(GAP)) + "\n"
    }
}

/// Makes `text` printable and cuts its middle out to fit `width`. Both ends stay, because the names
/// of replicas differ at their end.
fn shortened(text: &str, width: usize) -> String {
    let letters: Vec<char> = text::words::printable(text).chars().collect();
    if letters.len() <= width {
        return letters.into_iter().collect();
    }
    let tail = (width - 1) / 2;
    letters[..width - 1 - tail].iter().chain(&['~']).chain(&letters[letters.len() - tail..]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::data::Curve;
    use crate::report::graph::Period;
    use crate::report::panel::CONTAINER;

    fn report() -> Report {
        let period = Period { since: 1_767_366_000_000, until: 1_767_369_600_000, zone_offset: 0 };
        let subject = |name: &str, status: &str, minutes: std::ops::Range<i32>| {
            let curve = |factor: f64| {
                let sample = |at: i32| (period.since + i64::from(at) * 60_000, f64::from(at % 25) * factor);
                Curve::new(minutes.clone().map(sample).collect())
            };
            let curves = CONTAINER.iter().zip([0.02, 4e6, 0.0]).filter_map(|(panel, by)| Some((panel.key, curve(by)?)));
            let name = name.to_owned();
            let id = "0123456789ab".to_owned();
            let status = status.to_owned();
            Subject { name, id, status, metrics: curves.collect(), ..Subject::default() }
        };
        let subjects = vec![
            subject("web", "running", 0..60),
            subject("a-job-with-a-very-long-name\x1b[2J.12", "removed", 10..30),
            subject("new", "created", 0..0),
        ];
        Report { step_ms: 60_000, subjects, ..Report::new(period) }
    }

    #[test]
    fn one_subject_gets_graphs_and_several_get_a_table() {
        let report = report();
        let screen = Screen { width: 100, is_unicode: true, has_colours: false };
        let table = table(&report, "NAME", table_panels(CONTAINER, screen), screen);
        let ascii = Screen { width: 71, is_unicode: false, ..screen };
        insta::assert_snapshot!(table + "\n" + &graphs(&report, &report.subjects[1], CONTAINER, ascii));
    }

    #[test]
    fn a_table_fits_every_width() {
        let report = report();
        for width in 40..=240 {
            let screen = Screen { width, is_unicode: true, has_colours: false };
            let text = table(&report, "NAME", table_panels(CONTAINER, screen), screen);
            assert!(text.lines().all(|line| line.chars().count() <= width), "{width}\n{text}");
        }
    }
}
