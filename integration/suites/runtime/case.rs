//! The test case type of the runtime suite, and a macro that lists cases.

use crate::subject::Subject;

/// A test case that checks one requirement on a runtime.
#[derive(Clone, Copy)]
pub(crate) struct Case {
    /// The name, in the form `module::function`.
    pub(crate) name: &'static str,
    /// The test function, which panics on failure.
    pub(crate) check: fn(&Subject),
    /// Runtimes that are known to fail this case, each with the reason.
    pub(crate) differs: &'static [(&'static str, &'static str)],
}

impl Case {
    /// Returns the reason why runtime `name` is exempt from this case, if it is.
    pub(crate) fn differs_for(&self, name: &str) -> Option<&'static str> {
        self.differs.iter().find(|(peer, _)| *peer == name).map(|(_, why)| *why)
    }
}

/// Defines a module's `CASES` from a list of functions. Each may be followed by
/// `["runtime": "reason"]` to mark runtimes that are known to fail it.
macro_rules! cases {
    ($module:literal: $($check:ident $([$($peer:literal: $why:literal),+])?),+ $(,)?) => {
        pub(crate) const CASES: &[$crate::case::Case] = &[$($crate::case::Case {
            name: concat!($module, "::", stringify!($check)),
            check: $check,
            differs: &[$($(($peer, $why)),+)?],
        }),+];
    };
}
pub(crate) use cases;
