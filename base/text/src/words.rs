//! Shortens and cleans text, and finds the word that a user probably meant.

/// Cuts `text` to `chars_max` characters, of which the last is then `…`.
pub fn shorten(text: &str, chars_max: usize) -> String {
    if text.chars().count() <= chars_max {
        return text.to_owned();
    }
    text.chars().take(chars_max.saturating_sub(1)).chain(['…']).collect()
}

/// Replaces control characters, line separators and marks that change the direction of writing with
/// spaces, so that an untrusted text cannot control a terminal or forge a line.
pub fn printable(text: &str) -> String {
    one_line(text, usize::MAX)
}

/// Returns the first `chars_max` characters of an untrusted text, made [`printable`].
pub fn one_line(text: &str, chars_max: usize) -> String {
    let is_unsafe =
        |letter: char| letter.is_control() || matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.chars().take(chars_max).map(|letter| if is_unsafe(letter) { ' ' } else { letter }).collect()
}

/// Formats a number with a `noun` whose plural ends in `s`, such as `1 rule` or `2 rules`.
pub fn counted(count: usize, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// Counts the edits that turn one word into the other, if there are at most `edits_max`. Case is
/// ignored, and swapping two neighbouring letters is one edit.
pub fn edits(one: &str, other: &str, edits_max: usize) -> Option<usize> {
    if one.len().abs_diff(other.len()) > edits_max {
        return None;
    }
    Some(strsim::osa_distance(&one.to_lowercase(), &other.to_lowercase())).filter(|edits| *edits <= edits_max)
}

/// Returns the candidate with the fewest [`edits`] from `word`, for a "did you mean" hint.
pub fn closest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>, edits_max: usize) -> Option<&'a str> {
    candidates
        .into_iter()
        .filter_map(|known| Some((edits(word, known, edits_max)?, known)))
        .min()
        .map(|(_, known)| known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_cut_between_characters() {
        assert_eq!(shorten("äöü", 3), "äöü");
        assert_eq!(shorten("äöü", 2), "ä…");
    }

    #[test]
    fn untrusted_text_stays_on_its_line() {
        assert_eq!(printable("a\nb\x1b[2J\u{202e}c"), "a b [2J c");
        assert_eq!(one_line("ä\töü", 3), "ä ö");
    }

    #[test]
    fn only_a_near_word_is_suggested() {
        assert_eq!(closest("Prots", ["hosts", "ports"], 2), Some("ports"));
        assert_eq!(closest("image", ["hosts", "ports"], 2), None);
    }

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0, 1, 2].map(|count| counted(count, "rule")), ["0 rules", "1 rule", "2 rules"]);
    }
}
