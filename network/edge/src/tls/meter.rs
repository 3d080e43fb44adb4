//! Gives the checks of a project's client certificates a quarter of each thread's time.
//!
//! A project chooses its authority, and with it chains that are slow to verify. A check cannot wait
//! inside rustls, so handshakes beyond the share fail.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A check is charged this many times its duration.
const SHARES: u32 = 4;
/// The share that a project can use in advance. It allows a burst of about 1,000 usual handshakes.
const DEBT_MAX: Duration = Duration::from_secs(2);
/// The most time that counts for one check. The thread may have waited for a CPU meanwhile.
const CHECK_MAX: Duration = Duration::from_millis(400);

thread_local! {
    /// The time until which each project has used its share.
    static USED: RefCell<HashMap<String, Instant>> = RefCell::default();
}

/// Runs `check`, and charges its time to `project`.
pub(super) fn charge<T>(project: &str, check: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let outcome = check();
    add(project, start, start.elapsed());
    outcome
}

fn add(project: &str, start: Instant, time: Duration) {
    USED.with_borrow_mut(|all| {
        all.retain(|_, until| *until > start);
        *all.entry(project.to_owned()).or_insert(start) += time.min(CHECK_MAX) * SHARES;
    });
}

/// A verifier that refuses clients while its project has used up its share.
#[derive(Debug)]
pub(super) struct Metered {
    pub(super) inner: Arc<dyn ClientCertVerifier>,
    pub(super) project: String,
}

impl ClientCertVerifier for Metered {
    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if USED.with_borrow(|all| all.get(&self.project).is_some_and(|until| *until > Instant::now() + DEBT_MAX)) {
            return Err(Error::General("the project has used up its time for client certificates".to_owned()));
        }
        charge(&self.project, || self.inner.verify_client_cert(leaf, intermediates, now))
    }

    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_project_with_slow_checks_is_refused() {
        let key = rcgen::KeyPair::generate().unwrap();
        let authority = rcgen::CertificateParams::default().self_signed(&key).unwrap();
        let routes = ["slow", "other"].map(|name| {
            let mut route = routes::Route::from_address(&format!("{name}.test")).unwrap();
            route.tls.client_ca = Some(authority.pem());
            route
        });
        let projects = ["slow", "other"].map(String::from).into();
        let snapshot = routes::Snapshot { routes: routes.into(), projects, ..routes::Snapshot::default() };
        let tls = crate::tls::Tls::new(&snapshot, None);
        (0..100).for_each(|_| add("slow", Instant::now(), CHECK_MAX));
        let check = |name| tls.client_verifier(name).verify_client_cert(authority.der(), &[], UnixTime::now());
        assert_eq!(
            ["slow.test", "other.test"].map(|name| matches!(check(name), Err(Error::General(_)))),
            [true, false]
        );
    }
}
