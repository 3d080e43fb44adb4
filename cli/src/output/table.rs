//! Column alignment that matches docker's tables (Go's tabwriter). The last column is not padded.

/// Minimum column width, including padding.
const WIDTH_MIN: usize = 10;
/// Minimum number of spaces between columns.
const GAP: usize = 3;

/// Formats rows as a table with aligned columns.
pub(crate) fn aligned(rows: &[Vec<String>]) -> String {
    aligned_to(WIDTH_MIN, rows)
}

/// Like [`aligned`], but with a custom minimum column width.
pub(crate) fn aligned_to(width_min: usize, rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut text = String::new();
    for row in rows {
        for (column, cell) in row.iter().enumerate() {
            text.push_str(cell);
            if column + 1 < row.len() {
                let fill = (widths[column] + GAP).max(width_min) - cell.chars().count();
                text.extend(std::iter::repeat_n(' ', fill));
            }
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned() {
        let row = |cells: &[&str]| cells.iter().map(|cell| (*cell).to_owned()).collect::<Vec<_>>();
        let text = aligned(&[row(&["ID", "NAME", "X"]), row(&["much longer", "x", "y"]), row(&["a", ""])]);
        assert_eq!(text, "ID            NAME      X\nmuch longer   x         y\na             \n");
    }
}
