//! Writes a list of packages as an SPDX 2.3 document.

use super::packages::{Distribution, Package};
use super::purl;
use oci::Digest;
use serde_json::{Value, json};

/// The in-toto predicate type of an SPDX document.
pub const PREDICATE_TYPE: &str = "https://spdx.dev/Document";
const IMAGE_ID: &str = "SPDXRef-Image";
const UNKNOWN: &str = "NOASSERTION";

/// Returns the document for the image `name`. `created` has the form `2006-01-02T15:04:05Z`.
#[must_use]
pub fn document(name: &str, created: &str, distribution: &Distribution, packages: &[Package]) -> Value {
    let id = |index: usize| format!("SPDXRef-Package-{index}");
    let relation = |from: &str, kind: &str, to: &str| json!({"spdxElementId": from, "relationshipType": kind, "relatedSpdxElement": to});
    let mut entries = vec![json!({
        "SPDXID": IMAGE_ID,
        "name": name,
        "downloadLocation": UNKNOWN,
        "filesAnalyzed": false,
        "primaryPackagePurpose": "CONTAINER",
    })];
    let mut relations = vec![relation("SPDXRef-DOCUMENT", "DESCRIBES", IMAGE_ID)];
    for (index, package) in packages.iter().enumerate() {
        entries.push(entry(&id(index), package, distribution));
        relations.push(relation(IMAGE_ID, "CONTAINS", &id(index)));
    }
    // The namespace must differ between documents, and a rebuild should give the same one.
    let content = Digest::sha256(json!([created, entries]).to_string().as_bytes());
    json!({
        "spdxVersion": "SPDX-2.3",
        "dataLicense": "CC0-1.0",
        "SPDXID": "SPDXRef-DOCUMENT",
        "name": name,
        "documentNamespace": format!("https://spdx.org/spdxdocs/shoal-{}", content.hex()),
        "creationInfo": {"created": created, "creators": [concat!("Tool: shoal-", env!("CARGO_PKG_VERSION"))]},
        "packages": entries,
        "relationships": relations,
    })
}

fn entry(id: &str, package: &Package, distribution: &Distribution) -> Value {
    let epoch = package.epoch.map(|epoch| format!("{epoch}:")).unwrap_or_default();
    let mut entry = json!({
        "SPDXID": id,
        "name": package.name,
        "versionInfo": epoch + &package.version,
        "supplier": supplier(&package.supplier),
        "downloadLocation": UNKNOWN,
        "filesAnalyzed": false,
        "licenseDeclared": UNKNOWN,
        "externalRefs": [{
            "referenceCategory": "PACKAGE-MANAGER",
            "referenceType": "purl",
            "referenceLocator": purl::package(package, distribution),
        }],
    });
    // Distributions write licences in free form, which is often not a valid SPDX expression.
    if !package.license.is_empty() {
        entry["licenseComments"] = format!("The package declares: {}", package.license).into();
    }
    entry
}

/// Converts `Name <address>` to SPDX's `Organization: Name (address)`.
fn supplier(text: &str) -> String {
    let plain = text.replace(['(', ')'], "");
    let (name, address) = plain.split_once('<').unwrap_or((&plain, ""));
    match (name.trim(), address.split('>').next().unwrap_or_default()) {
        ("", _) => UNKNOWN.to_owned(),
        (name, "") => format!("Organization: {name}"),
        (name, address) => format!("Organization: {name} ({address})"),
    }
}
