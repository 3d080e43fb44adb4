//! Builds the images of a deploy, and pushes them to the mesh's registry through the node's API.

use crate::commands::Global;
use crate::commands::build::progress::Mode;
use crate::commands::compose::console;
use crate::commands::image::open_store;
use crate::commands::image::registry_args::block_on;
use crate::error::{Error, plain};
use crate::output::warn;
use crate::progress::Reporter;
use crate::remote::shell;
use client::{Client, request};
use compose::{Project, Service};
use image::Store;
use image::compress::{self, Choice};
use image::remote::Settings;
use oci::{Descriptor, Reference};
use project::build::Overrides;
use service::ServiceSpec;
use std::collections::BTreeMap;
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

/// The flags that apply on top of each `build` section.
#[derive(Debug, clap::Args)]
pub(super) struct BuildFlags {
    /// Set a build argument; without a value, it comes from the environment
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// Run every step of a build even if the cache has its result
    #[arg(long)]
    no_cache: bool,
    /// Ask the registry for newer base images
    #[arg(long)]
    pull: bool,
    /// Offer an ssh agent or keys to the steps of a build (`default` is $SSH_AUTH_SOCK)
    #[arg(long, value_name = "ID[=PATH]")]
    ssh: Vec<String>,
}

/// The images of a project that come from this host, and not from a registry.
#[derive(Debug)]
pub(super) struct Local {
    project: Project,
    /// For each service with such an image, the service that provides it.
    providers: BTreeMap<String, String>,
}

/// The images that are ready to be sent.
#[derive(Debug)]
pub(super) struct Images {
    /// Keeps them from the garbage collection.
    store: Store,
    stack: String,
    providers: BTreeMap<String, String>,
    /// For each provider, the local image and its name in the mesh, with tag and digest.
    images: BTreeMap<String, (Descriptor, Reference)>,
}

impl Local {
    /// Finds the services with `build` or `pull_policy: never`, and those that share their images.
    /// In `project`, each of them then only names its image.
    pub(super) fn take(project: &mut Project) -> Self {
        let whole = project.clone();
        let image = |name: &str, service: &Service| {
            let text = whole.image(name, service);
            text.parse::<Reference>()
                .map_or(text, |reference| reference.familiar().trim_end_matches(":latest").to_owned())
        };
        let built = whole.services.iter().filter(|(_, service)| service.build.is_some());
        let local = built.chain(whole.services.iter().filter(|(_, service)| service.pull_policy == "never"));
        let mut providers = BTreeMap::new();
        for (name, service) in &mut project.services {
            let own = image(name, service);
            if let Some((provider, _)) = local.clone().find(|(other, source)| image(other, source) == own) {
                providers.insert(name.clone(), provider.clone());
                (service.image, service.build, service.pull_policy) = (own, None, String::new());
            }
        }
        Self { project: whole, providers }
    }

    pub(super) fn folder(&self) -> &Path {
        &self.project.folder
    }

    /// Builds the images for the nodes of `client`. Returns `None` if all come from registries.
    pub(super) fn build(
        self,
        global: &Global,
        client: &Client,
        BuildFlags { build_arg, no_cache, pull, ssh }: &BuildFlags,
        quiet: bool,
    ) -> Result<Option<Images>, Error> {
        let Self { project, providers } = self;
        if providers.is_empty() {
            return Ok(None);
        }
        let target = client.call(&request::StackImagesGet { name: project.name.clone() })?;
        let mut names =
            BTreeMap::from_iter(providers.values().map(|name| (name, project.image(name, &project.services[name]))));
        let built = Vec::from_iter(
            names.keys().filter(|name| project.services[**name].build.is_some()).map(|name| name.as_str()),
        );
        let overrides = Overrides { args: build_arg, no_cache: *no_cache, pull: *pull, ssh, ..Overrides::default() };
        let mut jobs = project::build::jobs(&console::of_project(global, project.clone())?, &built, &overrides)?;
        if target.architectures != [host::architecture()] {
            let platforms = Vec::from_iter(target.architectures.iter().map(|name| format!("linux/{name}"))).join(",");
            let mut open = jobs.iter_mut().filter(|job| job.request.platforms.is_empty());
            open.try_for_each(|job| job.request.add_platforms(&platforms))?;
        }
        if !jobs.is_empty() {
            let results = console::builder(global, if quiet { Mode::None } else { Mode::Auto })?.build(&jobs)?;
            for (job, result) in jobs.iter().zip(results) {
                // Another build on this host can move the tag.
                if let (Some(name), Some(id)) = (names.get_mut(&job.name), result.image_id) {
                    *name = id.to_string();
                }
            }
        }
        let store = open_store(global)?.leased();
        let mut images = BTreeMap::new();
        for (service, name) in names {
            let failed = |error| Error::from(error).context(format!("failed to read the image of service {service}"));
            let local = store.find(&name).map_err(failed)?.target;
            let digest = compress::image(&store, &local, Choice::default()).map_err(failed)?.digest;
            let name = format!("{}{}:{}", target.prefix, service.to_lowercase(), digest.short());
            images.insert(service.clone(), (local, name.parse::<Reference>()?.with_digest(digest)));
        }
        Ok(Some(Images { store, stack: project.name.clone(), providers: providers.clone(), images }))
    }
}

impl Images {
    /// Gives the services of the stack the names that their images have in the mesh.
    pub(super) fn assign(&self, specs: &mut [ServiceSpec]) {
        for (service, provider) in &self.providers {
            let name = format!("{}_{service}", self.stack);
            for spec in specs.iter_mut().filter(|spec| spec.name == name) {
                spec.template.container.image = self.images[provider].1.to_string();
            }
        }
    }

    /// Pushes the blobs that the mesh lacks, or their deltas.
    pub(super) fn send(&self, client: &Client, quiet: bool) -> Result<(), Error> {
        let failed = |error: Error| error.context("failed to send the images; no service was changed");
        let folder = shell::private_folder()?;
        let socket = folder.path().join("registry");
        forward(&socket, client, &self.stack).map_err(failed)?;
        let mut settings = Settings::default();
        settings.limits.on_delay = Some(|text| eprintln!("shoal: {}", plain(text)));
        for (service, (local, name)) in &self.images {
            if !quiet {
                eprintln!("Sending the image of {service}");
            }
            settings.config.socket = Some((name.registry().to_owned(), socket.clone()));
            let reporter = Reporter::new(crate::progress::Mode::default(), quiet, "Sent");
            let pushed = block_on(image::push::push(&self.store, local, name, &settings, &reporter))?;
            pushed.map_err(|error| failed(Error::of(&error)))?;
        }
        Ok(())
    }

    /// Deletes the stack's earlier images from the mesh, unless a rollback can still need them.
    pub(super) fn prune(&self, client: &Client) {
        if let Err(error) = client.call(&request::StackImagesPrune { name: self.stack.clone() }) {
            warn(&[format!("failed to delete earlier images, which the next deploy tries again: {error}")]);
        }
    }
}

/// Forwards each connection at the unix socket `path` to the mesh's registry, until the exit.
fn forward(path: &Path, client: &Client, stack: &str) -> Result<(), Error> {
    let client = client.clone();
    let request = request::StackImagesContent { name: stack.to_owned() };
    // The registry's client would only see a closed connection, and not the cause of a refusal.
    client.upgrade(&request)?;
    let listener = UnixListener::bind(path).map_err(Error::io("listen on", path))?;
    let name = request.name;
    let pass = move |near: UnixStream| match client.upgrade(&request::StackImagesContent { name: name.clone() }) {
        Ok((reader, far)) => {
            let _ = shell::join(reader, &far, near);
            let _ = far.shutdown(Shutdown::Both);
        }
        Err(error) => warn(&[format!("failed to connect to the mesh's registry: {error}")]),
    };
    std::thread::spawn(move || {
        for near in listener.incoming().map_while(Result::ok) {
            let pass = pass.clone();
            std::thread::spawn(move || pass(near));
        }
    });
    Ok(())
}
