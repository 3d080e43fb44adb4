//! Bake files: turns their targets, and the services of compose files, into builds.

mod definition;
mod files;
mod grants;
mod section;
mod target;

pub use definition::{Definition, Override};
pub use files::load;
pub use grants::Grants;
pub use section::job as section_job;

use crate::error::BuildError;
use crate::host::batch::Job;
use crate::host::{Built, environment};
use crate::request::Output;
use serde_json::{Value, json};
use target::Target;

/// Returns the build of a target, and its attribute `call`. A target that is not wanted is only the
/// context of others, and gets no outputs.
pub fn prepare(name: &str, attributes: Value, is_wanted: bool, grants: &Grants) -> Result<(Job, String), BuildError> {
    let target = Target::parse(attributes)?;
    let mut job = target.job(name)?;
    if !is_wanted {
        job.request.outputs = vec![Output::CacheOnly];
    }
    grants.apply(&mut job.request)?;
    environment::complete(&mut job.request)?;
    Ok((job, target.call))
}

/// Returns a target's entry in the metadata file.
pub fn metadata(job: &Job, mut built: Built) -> Value {
    // Docker compose compares this digest with the image's ID, and recreates containers if they
    // differ. Docker reports the ID too for an image that exists only in its store.
    let is_only_stored = job.request.outputs.iter().all(|output| *output == Output::Image { push: false });
    if let Some(id) = built.image_id.filter(|_| is_only_stored) {
        built.metadata.insert("containerimage.digest".to_owned(), json!(id));
        built.metadata.remove("containerimage.descriptor");
    }
    built.metadata.into()
}
