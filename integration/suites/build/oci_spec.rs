//! Lets the crate `oci-spec` read each kind of OCI document that shoal writes.

use crate::build::project::Project;
use integration::{Cmd, Scratch, binaries};
use oci_spec::image::{Descriptor, ImageConfiguration, ImageIndex, ImageManifest, OciLayout};
use oci_spec::runtime::{Features, Spec};
use std::path::Path;

const DOCKERFILE: &str = "FROM scratch\nCOPY file /file\nENV A=1\nEXPOSE 80\nVOLUME /data\nLABEL a=b\n\
                          HEALTHCHECK CMD true\nCMD [\"/file\"]\n";

/// Reads `index` and the documents below it. Returns the number of manifests.
fn read_index(layout: &Path, index: &Path) -> usize {
    let blob = |descriptor: &Descriptor| layout.join("blobs/sha256").join(descriptor.digest().digest());
    let mut count = 0;
    for descriptor in ImageIndex::from_file(index).unwrap().manifests() {
        let media_type = descriptor.media_type().to_string();
        if media_type.contains("index") || media_type.contains("list") {
            count += read_index(layout, &blob(descriptor));
            continue;
        }
        let manifest = ImageManifest::from_file(blob(descriptor)).unwrap();
        if manifest.artifact_type().is_none() {
            let config = ImageConfiguration::from_file(blob(manifest.config())).unwrap();
            assert_eq!(config.rootfs().diff_ids().len(), manifest.layers().len());
        }
        count += 1;
    }
    count
}

#[test]
fn oci_spec_reads_built_committed_and_imported_images_and_their_bundles() {
    let project = Project::new("oci-spec", DOCKERFILE);
    project.write("file", "content");
    let id = project.shoal("run -d --name box --network none -m 64m --ulimit nofile=99 base sleep 1000").ok();
    for command in [
        "build --platform linux/amd64,linux/arm64 --provenance=true -o type=oci,dest=platforms,tar=false .",
        "build -o type=oci,oci-mediatypes=false,dest=docker,tar=false -o type=tar,dest=files.tar .",
        "commit box committed",
        "import files.tar imported",
        "save --format oci-dir -o saved committed imported",
        "image unpack committed bundle",
    ] {
        let _ = project.shoal(command).ok();
    }
    for (name, manifests) in [("platforms", 4), ("docker", 1), ("saved", 2)] {
        let layout = project.context.join(name);
        OciLayout::from_file(layout.join("oci-layout")).unwrap();
        assert_eq!(read_index(&layout, &layout.join("index.json")), manifests, "{name}");
    }
    ImageIndex::from_file(project.host.root().join("data/images/index.json")).unwrap();
    for bundle in [project.host.root().join("run/containers").join(id.trim()), project.context.join("bundle")] {
        let process = Spec::load(bundle.join("config.json")).unwrap().process().clone().unwrap();
        assert_eq!(process.args().as_deref().unwrap(), ["sleep", "1000"]);
    }
    let _ = project.shoal("rm -f box").ok();
}

#[test]
fn oci_spec_reads_the_features_and_templates_of_the_runtime() {
    let runtime = Cmd::new(binaries::built("shoal-runtime"));
    let features: Features = serde_json::from_str(&runtime.clone().arg("features").ok()).unwrap();
    assert!(features.linux().is_some());
    for command in ["spec", "spec --rootless"] {
        let scratch = Scratch::new("oci-spec");
        let _ = runtime.clone().args(command.split(' ')).folder(scratch.path()).ok();
        assert!(Spec::load(scratch.join("config.json")).unwrap().linux().is_some());
    }
}
