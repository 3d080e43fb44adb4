//! Prints an error together with its causes.

use std::error::Error;

/// Joins the messages of an error and its causes with colons. Skips a message that is empty or
/// that an outer message already includes.
pub fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()).map(ToString::to_string) {
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Outer(&'static str, #[source] Box<dyn Error>);

    #[test]
    fn empty_and_repeated_messages_are_skipped() {
        let outer = ["timeout", "", "dial: timeout", ""].into_iter();
        let error = outer.fold(Box::<dyn Error>::from("no route"), |cause, text| Box::new(Outer(text, cause)));
        assert_eq!(chain(&*error), "dial: timeout: no route");
    }
}
