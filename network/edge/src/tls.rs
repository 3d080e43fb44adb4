//! TLS towards clients: selects the certificate by server name, and verifies client certificates.

mod meter;

use crate::message::{ClientTls, Identity};
use kernel::sync::locked;
use routes::Snapshot;
use routes::snapshot::Certificate;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, NoServerSessionStorage, ProducesTickets, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, ServerConfig};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, LazyLock, Mutex};

/// The ALPN protocol of the ACME challenge tls-alpn-01 (RFC 8737).
pub(crate) const ACME_ALPN: &[u8] = b"acme-tls/1";
/// The most cached configurations. Each has a copy of the authorities of its hosts.
const CONFIGS_MAX: usize = 128;

/// The cryptography of every TLS connection of a client.
pub(crate) static PROVIDER: LazyLock<Arc<rustls::crypto::CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));

/// Encrypts session tickets. It outlives snapshots, so sessions resume after a change of routes.
static TICKETER: LazyLock<Option<Arc<dyn ProducesTickets>>> =
    LazyLock::new(|| rustls::crypto::ring::Ticketer::new().ok());

/// A self-signed certificate for names without their own. With it, a client reports an untrusted
/// certificate and not a broken handshake, and `curl --insecure` reaches the route.
static FALLBACK: LazyLock<Option<Arc<CertifiedKey>>> = LazyLock::new(|| {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).ok()?;
    let mut params = rcgen::CertificateParams::new(["shoal.invalid".to_owned()]).ok()?;
    params.distinguished_name.push(rcgen::DnType::CommonName, "shoal has no certificate for this name");
    let chain = vec![params.self_signed(&key).ok()?.der().clone()];
    CertifiedKey::from_der(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into()), &PROVIDER).ok().map(Arc::new)
});

/// The protocol that follows a handshake. It decides the ALPN values that the proxy offers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Purpose {
    Http,
    Tcp,
    AcmeChallenge,
}

/// The TLS settings of one snapshot.
#[derive(Debug)]
pub(crate) struct Tls {
    certificates: Arc<Certificates>,
    challenges: Arc<Certificates>,
    authorities: Vec<Authority>,
    /// Built on first use. The key holds positions in `authorities`.
    configs: Mutex<HashMap<ConfigKey, Arc<ServerConfig>>>,
}

/// The purpose, the positions of the authorities, and the project that pays for their checks.
type ConfigKey = (Purpose, Vec<usize>, Option<String>);

/// The `client_ca` of one or more routes.
#[derive(Debug)]
struct Authority {
    pem: Arc<str>,
    hosts: HashSet<String>,
    /// True if one of the routes names no host.
    covers_all: bool,
    /// The project that owns a route, by each of the route's hosts.
    projects: HashMap<String, String>,
    roots: RootCertStore,
    /// `None` if the PEM has no usable certificate. The route then accepts no client.
    verifier: Option<Arc<dyn ClientCertVerifier>>,
}

impl Authority {
    fn new(pem: &str) -> Self {
        let roots = roots(pem);
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots.clone()), PROVIDER.clone()).build();
        Self {
            pem: pem.into(),
            hosts: HashSet::new(),
            covers_all: false,
            projects: HashMap::new(),
            roots,
            verifier: verifier.ok(),
        }
    }

    fn covers(&self, name: &str) -> bool {
        self.covers_all || self.hosts.contains(name) || wildcard(name).is_some_and(|host| self.hosts.contains(&host))
    }
}

/// Returns the usable authorities in `pem`.
pub(crate) fn roots(pem: &str) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates(pem));
    roots
}

/// Returns the readable certificates in `pem`.
pub(crate) fn certificates(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(&serve::tls::pem::without_marks(pem.as_bytes())).flatten().collect()
}

/// Returns the wildcard name that covers `name`: `*.example.com` for `shop.example.com`.
fn wildcard(name: &str) -> Option<String> {
    name.split_once('.').map(|(_, parent)| format!("*.{parent}"))
}

impl Tls {
    /// Compiles the settings. Keys that `previous` has parsed already are not parsed again.
    pub(crate) fn new(snapshot: &Snapshot, previous: Option<&Self>) -> Self {
        let mut authorities = BTreeMap::new();
        for route in &snapshot.routes {
            let Some(pem) = &route.tls.client_ca else { continue };
            let authority = authorities.entry(pem).or_insert_with(|| Authority::new(pem));
            let hosts = route.rule.hosts();
            authority.covers_all |= hosts.is_empty();
            let party = crate::clients::party(route, &snapshot.projects);
            if let Some(project) = crate::clients::project(&party, snapshot) {
                authority.projects.extend(hosts.iter().map(|host| (host.clone(), project.to_owned())));
            }
            authority.hosts.extend(hosts);
        }
        let previous = previous.map(|tls| &*tls.certificates);
        Self {
            certificates: Arc::new(Certificates::new(&snapshot.certificates, previous)),
            challenges: Arc::new(Certificates::new(&snapshot.challenges.tls_alpn, None)),
            authorities: authorities.into_values().collect(),
            configs: Mutex::default(),
        }
    }

    /// Returns true if a certificate covers `name`, which is in lower case.
    pub(crate) fn has_certificate(&self, name: &str) -> bool {
        self.certificates.find(name).is_some()
    }

    /// Returns true if an ACME challenge is open for `name`.
    pub(crate) fn has_challenge(&self, name: &str) -> bool {
        self.challenges.find(name).is_some()
    }

    /// Returns the selector of certificates, for a handshake that [`Self::config`] cannot serve.
    pub(crate) fn resolver(&self) -> Arc<dyn ResolvesServerCert> {
        self.certificates.clone()
    }

    /// Returns the configuration for a client that asked for the server `name`.
    ///
    /// It requests a client certificate if a route for that name has a `client_ca`. The certificate
    /// is optional, because other routes of the same host may not need one.
    pub(crate) fn config(&self, name: &str, purpose: Purpose) -> Option<Arc<ServerConfig>> {
        let applies = |at: &usize| purpose != Purpose::AcmeChallenge && self.authorities[*at].covers(name);
        let key = (purpose, (0..self.authorities.len()).filter(applies).collect(), self.payer(name).cloned());
        let mut configs = locked(&self.configs);
        if let Some(config) = configs.get(&key) {
            return Some(config.clone());
        }
        let config = Arc::new(self.build(&key)?);
        if configs.len() >= CONFIGS_MAX {
            configs.clear();
        }
        configs.insert(key, config.clone());
        Some(config)
    }

    /// Returns the verifier of client certificates that [`Self::config`] uses for `name`.
    pub(crate) fn client_verifier(&self, name: &str) -> Arc<dyn ClientCertVerifier> {
        let covering: Vec<usize> =
            (0..self.authorities.len()).filter(|at| self.authorities[*at].covers(name)).collect();
        self.verifier(&covering, self.payer(name))
    }

    /// Returns the project whose authorities check the clients of `name`.
    fn payer(&self, name: &str) -> Option<&String> {
        // The owner of the exact name must not depend on the project that has the wildcard.
        let is_named = self.authorities.iter().any(|own| own.hosts.contains(name));
        let host = if is_named { name.to_owned() } else { wildcard(name)? };
        self.authorities.iter().find_map(|own| own.projects.get(&host))
    }

    fn verifier(&self, authorities: &[usize], project: Option<&String>) -> Arc<dyn ClientCertVerifier> {
        let roots: RootCertStore =
            authorities.iter().flat_map(|at| self.authorities[*at].roots.roots.clone()).collect();
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), PROVIDER.clone());
        let inner = verifier.allow_unauthenticated().build().unwrap_or_else(|_| WebPkiClientVerifier::no_client_auth());
        match project {
            Some(project) => Arc::new(meter::Metered { inner, project: project.clone() }),
            None => inner,
        }
    }

    fn build(&self, (purpose, authorities, project): &ConfigKey) -> Option<ServerConfig> {
        let verifier = self.verifier(authorities, project.as_ref());
        let (certificates, protocols): (_, &[&[u8]]) = match purpose {
            Purpose::Http => (&self.certificates, &[b"h2", b"http/1.1", b"http/1.0"]),
            Purpose::Tcp => (&self.certificates, &[]),
            Purpose::AcmeChallenge => (&self.challenges, &[ACME_ALPN]),
        };
        let builder =
            ServerConfig::builder_with_provider(PROVIDER.clone()).with_safe_default_protocol_versions().ok()?;
        let mut config = builder.with_client_cert_verifier(verifier).with_cert_resolver(certificates.clone());
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        // A resumed session skips the request for a client certificate.
        if let (Some(ticketer), true) = (&*TICKETER, authorities.is_empty()) {
            config.ticketer = ticketer.clone();
        }
        Some(config)
    }

    /// Describes a finished handshake. `chain` is the client's, whose key the handshake has proved.
    pub(crate) fn describe(&self, name: String, chain: Option<&[CertificateDer<'_>]>) -> ClientTls {
        let identity = chain.and_then(<[_]>::split_first).map(|(leaf, intermediates)| {
            let accepts = |authority: &&Authority| {
                let verifier = authority.verifier.as_ref().filter(|_| authority.covers(&name));
                verifier
                    .is_some_and(|verifier| verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).is_ok())
            };
            let subject = x509_parser::parse_x509_certificate(leaf).map(|(_, parsed)| parsed.subject().to_string());
            let check = || self.authorities.iter().filter(accepts).map(|authority| authority.pem.clone()).collect();
            let authorities = match self.payer(&name) {
                Some(project) => meter::charge(project, check),
                None => check(),
            };
            Identity { subject: subject.unwrap_or_default(), authorities }
        });
        ClientTls { name, identity }
    }
}

/// Certificates by the names that they cover.
#[derive(Debug, Default)]
struct Certificates {
    by_name: HashMap<String, Arc<CertifiedKey>>,
    by_chain: HashMap<String, Arc<CertifiedKey>>,
}

impl Certificates {
    fn new(certificates: &[Certificate], previous: Option<&Self>) -> Self {
        let mut all = Self::default();
        for certificate in certificates {
            let known = previous.and_then(|previous| previous.by_chain.get(&certificate.chain)).cloned();
            match known.map_or_else(|| parse(certificate), Ok) {
                Ok(key) => {
                    for name in &certificate.names {
                        all.by_name.entry(name.clone()).or_insert_with(|| key.clone());
                    }
                    all.by_chain.insert(certificate.chain.clone(), key);
                }
                Err(error) => {
                    tracing::warn!("failed to load the certificate for {}: {error}", certificate.names.join(", "))
                }
            }
        }
        all
    }

    fn find(&self, name: &str) -> Option<&Arc<CertifiedKey>> {
        if self.by_name.is_empty() {
            return None;
        }
        self.by_name.get(name).or_else(|| self.by_name.get(&wildcard(name)?))
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.find(&server_name(&hello)).cloned().or_else(|| FALLBACK.clone())
    }
}

/// Returns the server name in lower case, or an empty string if the client sent none.
pub(crate) fn server_name(hello: &ClientHello<'_>) -> String {
    hello.server_name().unwrap_or_default().trim_end_matches('.').to_ascii_lowercase()
}

/// Parses a certificate and its key. The node has checked that they belong together. rustls could
/// not check it for an ACME challenge, whose certificate has an unknown critical extension.
fn parse(certificate: &Certificate) -> Result<Arc<CertifiedKey>, Box<dyn std::error::Error>> {
    let chain = serve::tls::pem::certificates(certificate.chain.as_bytes())?;
    let key = PROVIDER.key_provider.load_private_key(serve::tls::pem::private_key(certificate.key.as_bytes())?)?;
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route((address, pem): (&str, &str)) -> routes::Route {
        let mut route = routes::Route::from_address(address).unwrap();
        route.tls.client_ca = Some(pem.to_owned());
        route
    }

    #[test]
    fn routes_with_one_client_ca_share_an_authority_for_their_hosts() {
        let all = [("a.test/x", "1"), ("a.test/y", "1"), ("*.b.test", "1"), ("/any", "2"), ("a.test", "2")];
        let tls = Tls::new(&Snapshot { routes: all.map(route).into(), ..Snapshot::default() }, None);
        let count = |name: &str| tls.authorities.iter().filter(|authority| authority.covers(name)).count();
        assert_eq!(["a.test", "x.b.test", "c.test"].map(count), [2, 2, 1]);
    }

    #[test]
    fn many_hosts_with_their_own_authorities_do_not_grow_the_cache() {
        let names = Vec::from_iter((0..=CONFIGS_MAX).map(|number| format!("h{number}.test")));
        let routes = names.iter().map(|name| route((name.as_str(), name.as_str()))).collect();
        let tls = Tls::new(&Snapshot { routes, ..Snapshot::default() }, None);
        assert!(names.iter().all(|name| tls.config(name, Purpose::Http).is_some()));
        assert!(locked(&tls.configs).len() <= CONFIGS_MAX);
    }
}
