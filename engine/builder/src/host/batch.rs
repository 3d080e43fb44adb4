//! Runs several builds side by side, each after those whose results or tags it reads.

use super::builder::Builder;
use super::export::Built;
use crate::error::BuildError;
use crate::progress::{Cancel, Progress};
use crate::request::{Output, Request, Source};
use oci::Reference;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

/// The number of builds that are in progress at once. The builder limits their running steps.
const BUILDS_AT_ONCE_MAX: usize = 16;

/// One of the builds of a [`Batch`].
#[derive(Debug, Clone)]
pub struct Job {
    /// The name of the service or bake target. The progress output shows it if there are several.
    pub name: String,
    pub request: Request,
    /// Named contexts that are the results of other jobs: the context's name, then the job's.
    pub needs: BTreeMap<String, String>,
}

impl Job {
    /// Returns a job that needs no other one.
    pub fn new(name: &str, request: Request) -> Self {
        Self { name: name.to_owned(), request, needs: BTreeMap::new() }
    }

    /// Returns the request with an empty tree in place of each result of another job.
    pub fn standalone(&self) -> Request {
        let mut request = self.request.clone();
        request.named_contexts.extend(self.needs.keys().map(|name| (name.clone(), Source::Image("scratch".into()))));
        request
    }

    /// Adds the name of the job to an error, if the job has one.
    pub fn failed(&self, error: BuildError) -> BuildError {
        if self.name.is_empty() { error } else { error.context(format!("failed to build {}", self.name)) }
    }

    /// Returns true if the job stores its result under the name `image`.
    fn stores(&self, image: &Reference) -> bool {
        self.request.stores_image() && self.request.tags.contains(image)
    }

    /// Returns true if the job must wait for `other`.
    fn follows(&self, other: &Self) -> bool {
        self.needs.values().any(|name| *name == other.name)
            || self.request.just_built.iter().any(|image| other.stores(image))
    }
}

/// The result of a job, and the image that other jobs use as their context.
type Slot = OnceLock<Option<(Built, Option<Source>)>>;

/// The first failure of a [`Batch`].
#[derive(Debug)]
pub struct Failure {
    /// The index of the job.
    pub job: usize,
    pub error: BuildError,
}

/// Jobs in an order that satisfies their dependencies.
#[derive(Debug)]
pub struct Batch<'a> {
    builder: &'a Builder,
    jobs: Vec<Job>,
    order: Vec<usize>,
    /// A message for each image whose previous version a job has to use.
    pub warnings: Vec<String>,
}

impl<'a> Batch<'a> {
    /// Orders the jobs. It reads their Dockerfiles to find the images that other jobs will store.
    pub fn new(
        builder: &'a Builder,
        jobs: &[Job],
        progress: &dyn Fn(&Job) -> Arc<dyn Progress>,
        cancel: &Cancel,
    ) -> Result<Self, BuildError> {
        order(jobs)?;
        let mut linked = jobs.to_vec();
        let mut warnings = Vec::new();
        for (at, job) in jobs.iter().enumerate().filter(|_| jobs.len() > 1) {
            let images = builder.images(&job.standalone(), &*progress(job), cancel);
            let images = images.map_err(|error| job.failed(error))?;
            for image in
                images.iter().filter(|image| !job.stores(image) && jobs.iter().any(|other| other.stores(image)))
            {
                linked[at].request.just_built.push(image.clone());
                if order(&linked).is_err() {
                    linked[at].request.just_built.pop();
                    let name = &job.name;
                    let image = image.familiar();
                    warnings.push(format!("{name} uses the previous {image}, because the new one needs {name}"));
                }
            }
        }
        Ok(Self { builder, order: order(&linked)?, jobs: linked, warnings })
    }

    /// Runs the jobs, and returns their results in the given order. `progress` has a receiver for
    /// each job. The first failure cancels the others.
    pub fn build(&self, progress: &[Arc<dyn Progress>], cancel: &Cancel) -> Result<Vec<Built>, Box<Failure>> {
        let slots: Vec<Slot> = self.jobs.iter().map(|_| OnceLock::new()).collect();
        let failure = OnceLock::new();
        kernel::parallel::for_each(self.order.iter(), BUILDS_AT_ONCE_MAX, |&job| {
            // Other threads may wait for this slot, so even a panic must fill it.
            let result = catch_unwind(AssertUnwindSafe(|| self.run(&self.jobs[job], &slots, &progress[job], cancel)));
            let result = result.unwrap_or_else(|_| Err(BuildError::invalid("internal error in the builder")));
            let result = result.map_err(|error| {
                failure.get_or_init(|| Box::new(Failure { job, error }));
                cancel.cancel();
            });
            slots[job].set(result.ok()).ok();
        });
        match failure.into_inner() {
            Some(failure) => Err(failure),
            None => Ok(slots.into_iter().filter_map(|slot| Some(slot.into_inner()??.0)).collect()),
        }
    }

    fn run(
        &self,
        job: &Job,
        slots: &[Slot],
        progress: &Arc<dyn Progress>,
        cancel: &Cancel,
    ) -> Result<(Built, Option<Source>), BuildError> {
        let jobs = &self.jobs;
        if jobs.iter().zip(slots).any(|(other, slot)| job.follows(other) && slot.wait().is_none()) {
            return Err(BuildError::Cancelled);
        }
        let mut request = job.request.clone();
        for (context, name) in &job.needs {
            let result = jobs.iter().position(|other| other.name == *name).and_then(|at| slots[at].wait().as_ref());
            let image = result.and_then(|(_, image)| image.clone()).ok_or(BuildError::Cancelled)?;
            request.named_contexts.insert(context.clone(), image);
        }
        cancel.check()?;
        if !jobs.iter().any(|other| other.needs.values().any(|name| *name == job.name)) {
            return Ok((self.builder.build(&request, progress.clone(), cancel)?, None));
        }
        // Other jobs find the result in the store, by its ID.
        if request.outputs == [Output::CacheOnly] {
            request.outputs.clear();
            request.tags.clear();
        }
        request.load();
        let built = self.builder.build(&request, progress.clone(), cancel)?;
        let id = built.image_id.ok_or_else(|| BuildError::invalid("the build made no image"))?;
        Ok((built, Some(Source::Image(id.to_string()))))
    }
}

/// Returns the indices of the jobs, each after those that it needs.
fn order(jobs: &[Job]) -> Result<Vec<usize>, BuildError> {
    let mut order: Vec<usize> = Vec::new();
    let mut left: Vec<usize> = (0..jobs.len()).collect();
    while let Some(&first) = left.first() {
        let is_placed = |name: &String| order.iter().any(|at| jobs[*at].name == *name);
        let is_ready = |job: &Job| job.needs.values().all(is_placed) && !left.iter().any(|at| job.follows(&jobs[*at]));
        let (ready, blocked): (Vec<usize>, _) = left.iter().partition(|at| is_ready(&jobs[**at]));
        if ready.is_empty() {
            let name = &jobs[first].name;
            return Err(BuildError::invalid(format!(
                "{name} needs the result of a build that is unknown or needs {name}"
            )));
        }
        order.extend(ready);
        left = blocked;
    }
    Ok(order)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_come_after_those_that_they_need() {
        let job = |name: &str, needs: &[&str]| Job {
            needs: needs.iter().map(|name| ((*name).to_owned(), (*name).to_owned())).collect(),
            ..Job::new(name, Request::default())
        };
        assert_eq!(order(&[job("a", &["b", "c"]), job("b", &["c"]), job("c", &[])]).unwrap(), [2, 1, 0]);
        assert!(order(&[job("a", &["b"]), job("b", &["a"])]).is_err());
        assert!(order(&[job("a", &["x"])]).is_err());
    }
}
