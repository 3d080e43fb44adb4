//! Cache records in a form that is valid on every machine.
//!
//! A build asks for one record for each step, and for one for each selection of files from another
//! stage. The keys of later steps are derived from the values of earlier records, so a build can
//! follow a chain of records without any layer.

use oci::Digest;
use serde::{Deserialize, Serialize};

/// The answer to one cache lookup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The key includes the version of the key scheme.
    pub key: Digest,
    /// The id of one execution of a step, or the content digest of a selection.
    pub value: Digest,
    /// The time of the execution in seconds since 1970.
    pub created: i64,
    /// The diff id of the step's layer, if that layer can be fetched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layer: Option<Digest>,
}
