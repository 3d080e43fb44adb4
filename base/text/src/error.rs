//! Prints an error together with its causes.

use crate::tls::explain;
use std::error::Error;

/// Joins the messages of an error and its [`causes`] with colons.
pub fn chain(error: &dyn Error) -> String {
    let outermost = Some(explain(&error.to_string())).filter(|message| !message.is_empty());
    outermost.into_iter().chain(causes(error)).collect::<Vec<_>>().join(": ")
}

/// Returns the messages of an error's causes, outermost first. Skips a message that is empty or
/// that the outer messages already include.
pub fn causes(error: &dyn Error) -> Vec<String> {
    let mut outer = explain(&error.to_string());
    let mut causes = Vec::new();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
        let cause = explain(&cause.to_string());
        if !outer.contains(&cause) {
            outer = format!("{outer}: {cause}");
            causes.push(cause);
        }
    }
    causes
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
