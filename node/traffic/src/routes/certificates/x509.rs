//! Reads, checks and generates X.509 certificates. The module does no I/O and takes the time.

use super::error::CertificateError;
use super::names;
use base64::Engine as _;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, CustomExtension, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};
use routes::snapshot::Certificate;
use serve::tls::pem;
use service::Ms;
use sha2::{Digest as _, Sha256};
use std::time::Duration;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::{self, RootCertStore, server::ParsedCertificate};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::time::ASN1Time;

pub(super) const HOUR_MS: Ms = 3_600_000;
pub(super) const DAY_MS: Ms = 24 * HOUR_MS;
/// Lifetime of a certificate from the internal authority. A proxy can serve it for at least a third
/// of this time after its node has stopped.
pub(super) const LEAF_MS: Ms = 90 * DAY_MS;
/// Lifetime of the internal authority's root.
const ROOT_MS: Ms = 3_650 * DAY_MS;
/// Maximum size of a chain or a key in PEM. A chain must fit into one row.
const PEM_BYTES_MAX: usize = 64 << 10;
/// Length of a line of PEM (RFC 7468, section 2).
const PEM_LINE: usize = 64;
/// The extensions below 2.5.29 that may be critical: usages, names, constraints, revocation lists
/// and policies (RFC 5280, section 4.2.1).
const KNOWN_EXTENSIONS: [u8; 10] = [15, 17, 19, 30, 31, 32, 33, 36, 37, 54];
/// RSA with MD5, RSA with SHA-1, and ECDSA with SHA-1.
const WEAK_SIGNATURES: [&str; 3] = ["1.2.840.113549.1.1.4", "1.2.840.113549.1.1.5", "1.2.840.10045.4.1"];
/// Parts of the errors with which webpki refuses chains that other clients accept. rustls has no
/// variants for some of them.
const LIMITS_OF_WEBPKI: [&str; 3] = ["UnsupportedSignatureAlgorithm", "CriticalExtension", "CaUsedAsEndEntity"];

/// The public facts of a certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Info {
    /// The DNS names, in lower case.
    pub(super) names: Vec<String>,
    pub(super) issuer: String,
    pub(super) not_before_ms: Ms,
    pub(super) not_after_ms: Ms,
    /// True if a compromised node knew the private key.
    pub(super) is_exposed: bool,
}

impl Info {
    /// Reads the first certificate of a chain in PEM.
    pub(super) fn parse(chain: &str) -> Result<Self, CertificateError> {
        let der = CertificateDer::from_pem_slice(chain.as_bytes()).map_err(|_| CertificateError::NoCertificate)?;
        let certificate = parse(&der)?;
        let alternatives = certificate.subject_alternative_name().ok().flatten();
        let names = alternatives.iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()).filter(|name| names::is_dns_name(name)),
            _ => None,
        });
        Ok(Self {
            names: names.collect(),
            issuer: text::words::printable(&certificate.issuer().to_string()),
            not_before_ms: ms(certificate.validity().not_before),
            not_after_ms: ms(certificate.validity().not_after),
            is_exposed: false,
        })
    }

    /// Returns the time to renew the certificate: after two thirds of its lifetime, or at once if
    /// its key is exposed.
    pub(super) fn renew_ms(&self) -> Ms {
        if self.is_exposed {
            return 0;
        }
        self.not_after_ms - self.not_after_ms.saturating_sub(self.not_before_ms) / 3
    }
}

/// Checks that a server can use `chain` with `key`. Returns the sorted chain without any other part
/// of its file, such as a private key, because chains are stored unencrypted.
pub(super) fn check(chain: &str, key: &str, now: Ms) -> Result<(String, Info), CertificateError> {
    if chain.len().max(key.len()) > PEM_BYTES_MAX {
        return Err(CertificateError::TooLarge { limit: PEM_BYTES_MAX });
    }
    let certificates = pem::certificates(chain.as_bytes()).map_err(|_| CertificateError::NoCertificate)?;
    let key = pem::private_key(key.as_bytes()).map_err(|_| CertificateError::NoKey)?;
    let certificates = match serve::tls::certified_key(&certificates, key) {
        Ok(certified) => certified.cert,
        Err(rustls::Error::InconsistentKeys(_)) => return Err(CertificateError::KeyMismatch),
        Err(rustls::Error::InvalidCertificate(_)) => return Err(CertificateError::NoCertificate),
        Err(_) => return Err(CertificateError::UnsupportedKey),
    };
    let chain: String = certificates.iter().map(|der| to_pem(der)).collect();
    let info = Info::parse(&chain)?;
    if info.names.is_empty() {
        return Err(CertificateError::NoNames);
    }
    if info.not_after_ms <= now {
        return Err(CertificateError::Expired);
    }
    // The issuer's clock may be ahead of ours.
    if info.not_before_ms > now + HOUR_MS {
        return Err(CertificateError::NotYetValid);
    }
    check_extensions(&parse(&certificates[0])?)?;
    check_issuers(&certificates, now.max(info.not_before_ms))?;
    Ok((chain, info))
}

/// Checks that each certificate of a chain was signed by the next. Only clients can tell whether
/// the last one is trusted.
fn check_issuers(chain: &[CertificateDer<'_>], now: Ms) -> Result<(), CertificateError> {
    let [leaf, intermediates @ .., last] = chain else { return Ok(()) };
    for pair in chain.windows(2) {
        let issuer = parse(&pair[1])?;
        if parse(&pair[0])?.issuer().as_raw() != issuer.subject().as_raw() {
            return Err(CertificateError::Unrelated { subject: issuer.subject().to_string() });
        }
    }
    let verify = || {
        let mut roots = RootCertStore::empty();
        roots.add(last.clone())?;
        let now = UnixTime::since_unix_epoch(Duration::from_millis(now));
        let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms.all;
        let leaf = ParsedCertificate::try_from(leaf)?;
        rustls::client::verify_server_cert_signed_by_trust_anchor(&leaf, &roots, intermediates, now, algorithms)
    };
    let Err(refusal) = verify().map_err(|error| error.to_string()) else { return Ok(()) };
    if LIMITS_OF_WEBPKI.iter().any(|limit| refusal.contains(*limit)) {
        return chain.windows(2).try_for_each(|pair| check_link(&parse(&pair[0])?, &parse(&pair[1])?, now));
    }
    Err(CertificateError::Chain(text::tls::explain(&refusal).replace("invalid peer certificate: ", "")))
}

/// Finds the usual mistakes in a link of a chain whose signatures webpki cannot verify.
fn check_link(issued: &X509Certificate<'_>, issuer: &X509Certificate<'_>, now: Ms) -> Result<(), CertificateError> {
    let wanted = issued.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref().map(|id| id.0),
        _ => None,
    });
    let found = issuer.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    });
    let fault = if wanted.zip(found).is_some_and(|(wanted, found)| wanted != found) {
        "a signature does not match the key of its issuer"
    } else if WEAK_SIGNATURES.contains(&issued.signature_algorithm.algorithm.to_id_string().as_str()) {
        "a signature uses SHA-1 or MD5"
    } else if !issuer.is_ca() && issuer.version() == x509_parser::x509::X509Version::V3 {
        "an issuer is not marked as an authority"
    } else if ms(issued.validity().not_after) <= now {
        "an issuer has expired"
    } else {
        return check_extensions(issued);
    };
    Err(CertificateError::Chain(fault.to_owned()))
}

fn check_extensions(certificate: &X509Certificate<'_>) -> Result<(), CertificateError> {
    if let Ok(Some(usage)) = certificate.extended_key_usage()
        && !(usage.value.server_auth || usage.value.any)
    {
        return Err(CertificateError::Chain("it is not meant for a server".to_owned()));
    }
    for extension in certificate.extensions().iter().filter(|extension| extension.critical) {
        let id = extension.oid.to_id_string();
        if !KNOWN_EXTENSIONS.iter().any(|known| id == format!("2.5.29.{known}")) {
            return Err(CertificateError::Chain(format!("it has the unknown critical extension {id}")));
        }
    }
    Ok(())
}

fn ms(time: ASN1Time) -> Ms {
    u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1_000)
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    let parsed = x509_parser::parse_x509_certificate(der);
    parsed.map(|(_, certificate)| certificate).map_err(|_| CertificateError::NoCertificate)
}

fn to_pem(der: &[u8]) -> String {
    let encode = |bytes| base64::engine::general_purpose::STANDARD.encode(bytes) + "\n";
    let lines: String = der.chunks(PEM_LINE / 4 * 3).map(encode).collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

/// Generates the root of the internal authority `id`. Its name constraints (RFC 5280, section
/// 4.2.1.10) keep a stolen key from being used against other sites.
pub(super) fn new_root(id: &str, now: Ms) -> Result<Certificate, CertificateError> {
    let mut params = root_params(id);
    let key = new_key()?;
    set_validity(&mut params, now, ROOT_MS);
    let addresses = [CidrSubnet::from_v4_prefix([0; 4], 0), CidrSubnet::from_v6_prefix([0; 16], 0)];
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: names::INTERNAL.map(|domain| GeneralSubtree::DnsName(domain.to_owned())).into(),
        excluded_subtrees: addresses.map(GeneralSubtree::IpAddress).into(),
    });
    Ok(Certificate { names: Vec::new(), chain: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

/// Returns the parameters of a root that its certificates repeat. They must never change, because
/// [`new_leaf`] derives them from the id instead of reading the stored root.
fn root_params(id: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("shoal {id}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params
}

/// Generates a certificate for `name`, signed by the internal authority `id`.
pub(super) fn new_leaf(name: &str, id: &str, root_key: &str, now: Ms) -> Result<Certificate, CertificateError> {
    let mut params = server_params(name)?;
    let key = new_key()?;
    set_validity(&mut params, now, LEAF_MS);
    params.distinguished_name.push(DnType::OrganizationName, "shoal");
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    let chain = params.signed_by(&key, &Issuer::new(root_params(id), KeyPair::from_pem(root_key)?))?.pem();
    Ok(Certificate { names: vec![name.to_owned()], chain, key: key.serialize_pem() })
}

/// Generates the certificate that answers a tls-alpn-01 challenge (RFC 8737, section 3).
pub(super) fn new_validation(name: &str, key_authorization: &str) -> Result<Certificate, CertificateError> {
    let mut params = server_params(name)?;
    let key = new_key()?;
    params.distinguished_name.push(DnType::OrganizationName, "shoal");
    params.custom_extensions = vec![CustomExtension::new_acme_identifier(&Sha256::digest(key_authorization))];
    Ok(Certificate { names: vec![name.to_owned()], chain: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

/// Generates a key, and returns a signing request for `name` in DER and the key in PEM.
pub(super) fn new_request(name: &str) -> Result<(Vec<u8>, String), CertificateError> {
    let key = new_key()?;
    Ok((server_params(name)?.serialize_request(&key)?.der().to_vec(), key.serialize_pem()))
}

/// Generates a P-256 key, which every client supports and which makes handshakes cheapest.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn server_params(name: &str) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new([name.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params)
}

/// Starts the validity an hour early, for clients whose clocks are behind.
fn set_validity(params: &mut CertificateParams, now: Ms, lifetime: Ms) {
    let time = |ms| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(ms);
    (params.not_before, params.not_after) = (time(now.saturating_sub(HOUR_MS)), time(now + lifetime));
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Ms = 20_000 * DAY_MS;

    /// Returns a root and a certificate that it signed.
    fn issue(name: &str) -> (Certificate, Certificate) {
        let root = new_root("a", NOW).unwrap();
        let leaf = new_leaf(name, "a", &root.key, NOW).unwrap();
        (root, leaf)
    }

    #[test]
    fn the_internal_root_is_valid_only_for_internal_names() {
        let verifies = |name| {
            let (root, leaf) = issue(name);
            check(&(leaf.chain + &root.chain), &leaf.key, NOW).is_ok()
        };
        assert!(["localhost", "shop.localhost", "a.b.c.mesh", "*.shop.mesh"].into_iter().all(verifies));
        assert!(!verifies("shop.org"));
    }

    #[test]
    fn a_key_in_the_chain_file_is_removed() {
        let (_, leaf) = issue("shop.mesh");
        let both = format!("{}{}", leaf.key, leaf.chain);
        let (chain, info) = check(&both, &both, NOW).unwrap();
        assert_eq!(chain, leaf.chain);
        assert_eq!((info.names, info.not_after_ms), (leaf.names, NOW + LEAF_MS));
    }

    #[test]
    fn unusable_chains_and_keys_are_refused() {
        use CertificateError as E;
        let (root, leaf) = issue("shop.mesh");
        let (namesake, other) = issue("shop.mesh");
        let with = |issuer: &str| check(&format!("{}{issuer}", leaf.chain), &leaf.key, NOW);
        assert!(matches!(with(&namesake.chain), Err(E::Chain(_))));
        assert!(matches!(with(&new_root("b", NOW).unwrap().chain), Err(E::Unrelated { .. })));
        assert!(matches!(check(&leaf.chain, &other.key, NOW), Err(E::KeyMismatch)));
        assert!(matches!(check(&leaf.chain, &leaf.chain, NOW), Err(E::NoKey)));
        assert!(matches!(check(&leaf.key, &leaf.key, NOW), Err(E::NoCertificate)));
        assert!(matches!(check(&root.chain, &root.key, NOW), Err(E::NoNames)));
        assert!(matches!(check(&leaf.chain, &leaf.key, NOW + LEAF_MS), Err(E::Expired)));
        assert!(matches!(check(&leaf.chain, &leaf.key, NOW - DAY_MS), Err(E::NotYetValid)));
    }
}
