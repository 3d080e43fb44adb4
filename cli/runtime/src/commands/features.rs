//! The `features` command. See features.md in the runtime-spec.

use lexopt::Parser;

use super::{Context, Failure};

/// Prints the supported features as JSON.
pub(crate) fn features(_context: &Context<'_>, mut parser: Parser) -> Result<u8, Failure> {
    if let Some(arg) = parser.next()? {
        return Err(arg.unexpected().into());
    }
    let text = serde_json::to_string_pretty(&runtime::features::features());
    println!("{}", text?);
    Ok(0)
}
