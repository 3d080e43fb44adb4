//! Prints the difference between two texts.

/// The largest table of common lines. Beyond it, the changed part is shown as replaced whole.
const CELLS_MAX: usize = 4 << 20;

/// Returns the hunks of a unified diff without context lines.
#[must_use]
pub fn difference(old: &str, new: &str) -> String {
    let old: Vec<&str> = old.split_inclusive('\n').collect();
    let new: Vec<&str> = new.split_inclusive('\n').collect();
    let mut out = String::new();
    let mut start = (0, 0);
    for end in common_lines(&old, &new).into_iter().chain([(old.len(), new.len())]) {
        if start != end {
            let range = |start: usize, end: usize| format!("{},{}", start + usize::from(end > start), end - start);
            out += &format!("@@ -{} +{} @@\n", range(start.0, end.0), range(start.1, end.1));
            let removed = old[start.0..end.0].iter().map(|line| ('-', line));
            for (sign, line) in removed.chain(new[start.1..end.1].iter().map(|line| ('+', line))) {
                out += &format!(
                    "{sign}{line}{}",
                    if line.ends_with('\n') { "" } else { "\n\\ No newline at end of file\n" }
                );
            }
        }
        start = (end.0 + 1, end.1 + 1);
    }
    out
}

/// Returns the positions of the lines that both texts keep, in order.
fn common_lines(old: &[&str], new: &[&str]) -> Vec<(usize, usize)> {
    let head = old.iter().zip(new).take_while(|(one, other)| one == other).count();
    let tail = old[head..].iter().rev().zip(new[head..].iter().rev()).take_while(|(one, other)| one == other).count();
    let middle = longest_common(&old[head..old.len() - tail], &new[head..new.len() - tail]);
    let middle = middle.into_iter().map(|(one, other)| (head + one, head + other));
    let last = (1..=tail).rev().map(|back| (old.len() - back, new.len() - back));
    (0..head).map(|at| (at, at)).chain(middle).chain(last).collect()
}

fn longest_common(old: &[&str], new: &[&str]) -> Vec<(usize, usize)> {
    let mut pairs = Vec::new();
    if old.len().saturating_mul(new.len()) > CELLS_MAX {
        return pairs;
    }
    // Each cell has the number of common lines from its position to the end.
    let mut lengths = vec![vec![0u16; new.len() + 1]; old.len() + 1];
    for (row, line) in old.iter().enumerate().rev() {
        for (column, other) in new.iter().enumerate().rev() {
            let skipping = lengths[row + 1][column].max(lengths[row][column + 1]);
            lengths[row][column] = if line == other { lengths[row + 1][column + 1] + 1 } else { skipping };
        }
    }
    let mut row = 0;
    let mut column = 0;
    while row < old.len() && column < new.len() {
        if old[row] == new[column] {
            pairs.push((row, column));
            row += 1;
            column += 1;
        } else if lengths[row + 1][column] >= lengths[row][column + 1] {
            row += 1;
        } else {
            column += 1;
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_lines_are_shown() {
        assert_eq!(difference("a\nb\n", "a\nb\n"), "");
        assert_eq!(difference("a\nb\nc\nd\n", "a\nx\nc\nd\ne\n"), "@@ -2,1 +2,1 @@\n-b\n+x\n@@ -4,0 +5,1 @@\n+e\n");
        assert_eq!(difference("", "a"), "@@ -0,0 +1,1 @@\n+a\n\\ No newline at end of file\n");
    }
}
