//! Runs the crate `oci-client`, which shares no code with shoal's client, against the registry.

use crate::registry::place::{Served, USER};
use integration::Scratch;
use oci_client::client::{Certificate, CertificateEncoding, ClientConfig, Config, ImageLayer};
use oci_client::errors::OciDistributionError;
use oci_client::manifest::{IMAGE_LAYER_MEDIA_TYPE, OCI_IMAGE_MEDIA_TYPE, OciDescriptor, OciImageManifest};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, Reference};

const NOTE_TYPE: &str = "application/vnd.example.note";

/// Returns a new client. A client keeps the first credentials that it is given.
fn connect(registry: &Served) -> Client {
    let _ = rustls::crypto::ring::default_provider().install_default();
    let data = std::fs::read(registry.authority.join("ca.crt")).unwrap();
    let tls_certs_only = vec![Certificate { encoding: CertificateEncoding::Pem, data }];
    Client::try_from(ClientConfig { tls_certs_only, ..ClientConfig::default() }).unwrap()
}

#[tokio::test]
async fn oci_client_logs_in_pushes_pulls_and_lists() {
    let scratch = Scratch::new("oci-client");
    let registry = Served::ours(&scratch, &scratch.join("server"), true);
    let app = |suffix: &str| registry.name(&format!("team/app{suffix}")).parse::<Reference>().unwrap();
    let (user, password) = USER.split_once(':').unwrap();
    let auth = RegistryAuth::Basic(user.into(), password.into());
    let client = connect(&registry);

    // The client sends this layer in two chunks.
    let layers = [ImageLayer::oci_v1(vec![7; 5 << 20], None)];
    let config = Config::oci_v1("{}", None);
    let image = app(":1");
    client.push(&image, &layers, config.clone(), &auth, None).await.unwrap();
    let pulled = client.pull(&image, &auth, vec![IMAGE_LAYER_MEDIA_TYPE]).await.unwrap();
    assert!(pulled.layers[0].data == layers[0].data && pulled.config.data == config.data);

    let (raw, digest) = client.pull_manifest_raw(&image, &auth, &[OCI_IMAGE_MEDIA_TYPE]).await.unwrap();
    let subject = app(&format!("@{digest}"));
    let size = raw.len().try_into().unwrap();
    let mut note = OciImageManifest::build(&layers, &config, None);
    note.artifact_type = Some(NOTE_TYPE.into());
    note.subject = Some(OciDescriptor { media_type: OCI_IMAGE_MEDIA_TYPE.into(), digest, size, ..Default::default() });
    client.push(&app(":note"), &[], config, &auth, Some(note)).await.unwrap();
    for (filter, count) in [(None, 1), (Some(NOTE_TYPE), 1), (Some("text/plain"), 0)] {
        assert_eq!(client.pull_referrers(&subject, filter).await.unwrap().manifests.len(), count, "{filter:?}");
    }

    assert_eq!(client.list_tags(&image, &auth, Some(1), None).await.unwrap().tags, ["1"]);
    assert_eq!(client.list_tags(&image, &auth, None, Some("1")).await.unwrap().tags, ["note"]);
    assert_eq!(client.catalog(&image, &auth, None, None).await.unwrap().repositories, ["team/app"]);

    for wrong in [RegistryAuth::Anonymous, RegistryAuth::Basic(user.into(), "wrong".into())] {
        let error = connect(&registry).list_tags(&image, &wrong, None, None).await.unwrap_err();
        assert!(matches!(error, OciDistributionError::UnauthorizedError { .. }), "{error}");
    }
}
