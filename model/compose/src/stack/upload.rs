//! Reads a stack from files that a client has sent, such as the web page.
//!
//! The files form a project folder that exists only in memory. Paths in it stay relative, and the
//! environment is empty, so the project cannot read a file or a variable of the receiving host.

use super::Stack;
use crate::model::MountType;
use crate::{Options, Project, Report, path};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

/// The name of the project folder.
const FOLDER: &str = ".";

/// The files of a project, by their paths relative to its folder.
#[expect(missing_debug_implementations, reason = "the files may hold secrets")]
pub struct Upload(BTreeMap<PathBuf, Vec<u8>>);

impl Upload {
    /// Takes the path and the content of each file.
    pub fn new(files: impl IntoIterator<Item = (String, Vec<u8>)>) -> Self {
        Self(files.into_iter().map(|(name, content)| (path::clean(name.as_ref()), content)).collect())
    }

    /// Returns the content of a file.
    ///
    /// # Errors
    /// Fails if the file was not sent.
    pub fn read(&self, file: &Path) -> io::Result<&[u8]> {
        let advice = "it is not among the uploaded files; upload it under this path";
        let content = self.0.get(&path::clean(file));
        content.map(Vec::as_slice).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, advice))
    }

    /// Translates the project. `name` overrides the name in its files. The stack must not be
    /// deployed if `report` has errors afterwards.
    pub fn stack(&self, name: Option<String>, report: &mut Report) -> Option<Stack> {
        let options = Options {
            current_dir: FOLDER.into(),
            // An empty `PWD` would turn `$PWD/data` into the host's `/data`.
            environment: [("PWD".to_owned(), FOLDER.to_owned())].into(),
            name,
            any_name: true,
            ..Options::default()
        };
        let read = |file: &Path| Ok(String::from_utf8_lossy(self.read(file)?).into_owned());
        let project = crate::load(&options, &read, report)?;
        refuse_relative_mounts(&project, report);
        Some(Stack::new(project, report))
    }
}

/// Reports the mounts of paths in the project folder, which no node has.
fn refuse_relative_mounts(project: &Project, report: &mut Report) {
    let reason = |source: &str| {
        format!("{source:?} is relative, but uploaded files have no folder on a node; use an absolute path or a config")
    };
    for (name, service) in &project.services {
        let binds = service.volumes.iter().filter(|volume| volume.kind == Some(MountType::Bind));
        for volume in binds.filter(|volume| !volume.source.starts_with('/')) {
            report.error(&volume.origin.place, format!("services.{name}.volumes: {}", reason(&volume.source)));
        }
    }
    for (name, volume) in &project.volumes {
        let is_bind = volume.driver_opts.get("o").is_some_and(|options| options == "bind");
        if let Some(device) = volume.driver_opts.get("device").filter(|device| is_bind && !device.starts_with('/')) {
            report.error(volume.origin.of("driver_opts"), format!("volumes.{name}.driver_opts: {}", reason(device)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translate(files: &[(&str, &str)]) -> (Option<Stack>, String) {
        let upload = Upload::new(files.iter().map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec())));
        let mut report = Report::default();
        let stack = upload.stack(Some("shop".to_owned()), &mut report);
        (stack, report.errors.iter().map(|error| format!("{error}\n")).collect())
    }

    #[test]
    fn companion_files_and_variables_come_from_the_upload() {
        let (stack, errors) = translate(&[
            ("compose.yaml", "include: [parts/web.yaml]\n"),
            ("./parts/web.yaml", "services: {web: {image: 'a:$TAG', env_file: web.env, environment: [PATH]}}\n"),
            ("parts/web.env", "HOME_OF_NODE=${HOME:-none}\n"),
            (".env", "TAG=2\n"),
        ]);
        assert_eq!(errors, "");
        let container = &stack.unwrap().services[0].template.container;
        assert!(container.image.ends_with("a:2"));
        assert_eq!(container.env, ["HOME_OF_NODE=none"]);
    }

    #[test]
    fn files_of_the_host_are_refused() {
        for text in [
            "include: [/etc/passwd]",
            "services: {web: {image: a, env_file: /etc/passwd}}",
            "services: {web: {image: a, label_file: ../../../../../../etc/passwd}}",
            "services: {web: {extends: {file: /etc/passwd, service: root}}}",
        ] {
            let (_, errors) = translate(&[("compose.yaml", text)]);
            assert!(errors.contains("compose.yaml:1:"), "{errors}");
            assert!(errors.contains("etc/passwd: it is not among the uploaded files"), "{errors}");
        }
    }

    #[test]
    fn includes_cannot_multiply_the_size_of_a_project() {
        let large = format!("A={}\n", "x".repeat(900_000));
        let includes = format!("include: [{}]", "empty.yaml,".repeat(200));
        let comment = format!("#{large}");
        for (text, file) in [
            (includes.clone(), (".env", large.as_str())),
            (format!("include: [{}]", "{path: empty.yaml, env_file: a.env},".repeat(200)), ("a.env", &comment)),
            (format!("x-large: {large}---\n{includes}"), (".env", "")),
        ] {
            let (_, errors) = translate(&[("compose.yaml", &text), ("empty.yaml", ""), file]);
            assert!(errors.contains("expands to more than"), "{errors}");
        }
    }

    /// Repeats `text`, with a counter in place of each `#`.
    fn numbered(text: &str, count: usize) -> String {
        (0..count).map(|number| text.replace('#', &number.to_string())).collect()
    }

    #[test]
    fn each_copy_counts_towards_the_size_of_a_project() {
        let env = format!("HOME={}\n", "x".repeat(500_000));
        let many = |text| numbered(text, 300);
        let web = |keys: String| format!("services: {{web: {{image: a, {keys}}}}}\n");
        for text in [
            web(format!("volumes: [{}]", many("'~:/#',"))),
            web(format!("volumes: [{}]", many("'v:/#',"))) + "volumes: {v: {driver_opts: {o: $HOME}}}",
            web(format!("extra_hosts: ['$HOME={}']", many("#,"))),
            web(format!("user: '{}'", many("${HOME:+}"))),
            web("env_file: [{path: raw, format: raw}]".to_owned()),
            web(format!("configs: [{}]", many("{source: c, target: /#},"))) + "configs: {c: {name: $HOME, content: a}}",
            web(format!("configs: [{}]", many("c#,"))) + &format!("configs: {{{}}}", many("c#: {environment: HOME},")),
            web(format!("links: ['web:$HOME'], networks: [{}]", many("n#,")))
                + &format!("networks: {{{}}}", many("n#: {},")),
            format!("services: {{a: {{x-a: [!{} a]}}, {}}}", "t".repeat(500_000), many("s#: {extends: a},")),
        ] {
            let (_, errors) = translate(&[("compose.yaml", &text), (".env", &env), ("raw", &many("HOME\n"))]);
            assert!(errors.contains("expands to more than"), "{text:.80}: {errors:.300}");
        }
    }

    #[test]
    fn a_long_chain_of_extends_ends_the_translation() {
        let chain: String = (0..1_000).map(|number| format!(" s{number}: {{extends: s{}}}\n", number + 1)).collect();
        let (stack, errors) = translate(&[("compose.yaml", &format!("services:\n{chain}"))]);
        assert!(stack.is_none() && errors.contains("expands to more than"), "{errors:.300}");
    }

    #[test]
    fn a_translation_ends_when_nobody_waits_for_it() {
        let upload = Upload::new([("compose.yaml".to_owned(), b"services: {web: {image: a}}".to_vec())]);
        let waiter = std::sync::Arc::new(());
        let mut report = Report::for_upload(std::sync::Arc::downgrade(&waiter));
        assert!(upload.stack(Some("shop".to_owned()), &mut report).is_some() && report.errors.is_empty());
        drop(waiter);
        assert!(upload.stack(Some("shop".to_owned()), &mut report).is_none() && report.errors.len() == 1);
    }

    #[test]
    fn only_absolute_paths_are_mounted() {
        for source in ["./data", "../data", "~/data", "$PWD/data", "/srv/data"] {
            let text = format!("services: {{web: {{image: a, volumes: ['{source}:/data']}}}}");
            let (_, errors) = translate(&[("compose.yaml", &text)]);
            assert_eq!(errors.contains("is relative"), source != "/srv/data", "{source}: {errors}");
        }
    }
}
