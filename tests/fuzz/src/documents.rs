//! Fuzz targets for Dockerfiles, compose files and the request bodies of Docker's API.

use builder::graph::BaseImage;
use builder::plan::{self, Images, Input};
use builder::{BuildError, Request};
use oci::config::ImageConfig;
use oci::{Digest, Platform};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::io::ErrorKind;
use std::path::Path;

/// Resolves every name to an image without layers.
struct AnyImage;

impl Images for AnyImage {
    fn resolve(&self, name: &str, platform: &Platform) -> Result<(BaseImage, ImageConfig), BuildError> {
        let config = json!({"os": "linux", "architecture": "amd64", "rootfs": {}, "config": {"Env": ["PATH=/bin"]}});
        let image =
            BaseImage { name: name.into(), platform: platform.clone(), manifest: Digest::sha256(b""), layers: vec![] };
        Ok((image, serde_json::from_value(config).expect("a valid configuration")))
    }
}

/// Checks and plans a Dockerfile. The plan must be repeatable, because cache keys come from it.
pub(crate) fn dockerfile(bytes: &[u8]) -> String {
    let text = &String::from_utf8_lossy(bytes);
    let platform = &Platform::new("linux", "amd64", None);
    let request = &Request::default();
    let input = Input { file: "Dockerfile", text, request, build_platform: platform, target_platform: platform };
    let _ = plan::outline(input);
    let warnings = plan::check(input, &AnyImage, &|_| false).unwrap_or_default();
    match plan::plan(input, &AnyImage) {
        Ok(graph) => {
            assert!(graph.result.0 < graph.nodes.len());
            assert!(plan::plan(input, &AnyImage).is_ok_and(|again| again == graph), "the plan is not repeatable");
            format!("{} {:?}", graph.nodes.len(), warnings.first().map(|warning| &warning.rule))
        }
        Err(BuildError::Dockerfile { diagnostic, .. }) => {
            assert!(diagnostic.location.line as usize <= text.lines().count() + 1, "the error is outside the file");
            refusal(&diagnostic.message)
        }
        Err(error) => refusal(&error.to_string()),
    }
}

/// Loads a project and translates its services. Lines with `#file` separate the project's files.
pub(crate) fn compose(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let read = |path: &Path| {
        let mut files =
            ["compose.yaml", "compose.override.yaml", ".env", "other.yaml"].iter().zip(text.split("#file\n"));
        let (_, content) = files.find(|(name, _)| Path::new("/shop").join(name) == path).ok_or(ErrorKind::NotFound)?;
        Ok(content.to_owned())
    };
    let options = compose::Options { current_dir: "/shop".into(), ..compose::Options::default() };
    let mut report = compose::Report::default();
    let project = compose::load(&options, &read, &mut report);
    if let Some(error) = report.errors.first() {
        return refusal(&error.message);
    }
    let project = project.expect("a project that fails to load has an error");
    for (name, service) in &project.services {
        assert_storable(&project.template(name, service, &mut report));
    }
    let printed = project.to_yaml().expect("a project can be printed");
    yaml::from_str::<serde_json::Value>(&printed).expect("the printed project is YAML");
    format!("{} {} {}", project.services.len(), printed.lines().count(), report.errors.len())
}

/// Translates the body of a request that creates a container or a service.
pub(crate) fn docker_json(bytes: &[u8]) -> String {
    let Ok(body) = serde_json::from_slice::<serde_json::Value>(bytes) else { return "not JSON".to_owned() };
    let size = match body.get("TaskTemplate") {
        Some(_) => docker::fuzz::service(body).map(|spec| assert_storable(&spec)),
        None => docker::fuzz::container(body).map(|config| assert_storable(&config)),
    };
    size.map_or_else(|error| refusal(&error.to_string()), |size| format!("{}", size / 16))
}

/// Asserts that an accepted value loads, and is stored the same again. Returns the stored size.
///
/// The values themselves may differ, because durations are stored in whole milliseconds.
fn assert_storable<T: Serialize + DeserializeOwned>(value: &T) -> usize {
    let stored = serde_json::to_string(value).expect("an accepted value can be stored");
    let loaded: T = serde_json::from_str(&stored).expect("a stored value loads");
    assert_eq!(serde_json::to_string(&loaded).expect("a loaded value can be stored"), stored);
    stored.len()
}

/// Classifies an error by its shape. These messages repeat parts of the input without quotes, so
/// their text would fill the pool with invalid inputs.
fn refusal(message: &str) -> String {
    format!("refused {:?} {}", message.chars().find(char::is_ascii_lowercase), message.split(' ').count().min(16))
}
