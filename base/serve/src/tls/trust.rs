//! Verifies server certificates against the system's CAs and user-supplied certificates.
//!
//! Certificate chains are validated by webpki. However, webpki rejects server certificates that
//! have the CA flag set, and `openssl req -x509` sets that flag on self-signed certificates. Like
//! docker, curl and podman, this verifier accepts such a certificate if the user supplied exactly
//! that certificate. Its host name, validity period and key usage are still checked.

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, ring::default_provider};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use std::sync::Arc;

/// Accepts a valid certificate for the server's name that is in `given`, or issued by one of them.
pub fn authorities(given: Vec<CertificateDer<'static>>) -> Result<Arc<dyn ServerCertVerifier>, Error> {
    let mut roots = RootCertStore::empty();
    // One server's certificate must not sign for another server in `given`. A single one may sign
    // its successor, as when a node gets a further name.
    roots.add_parsable_certificates(given.iter().filter(|one| given.len() == 1 || is_authority(one)).cloned());
    if roots.is_empty() && !given.iter().all(is_authority) {
        return Ok(Arc::new(Verifier { chains: None, given }));
    }
    let builder = WebPkiServerVerifier::builder_with_provider(roots.into(), default_provider().into());
    let chains: Arc<dyn ServerCertVerifier> = builder.build().map_err(|error| Error::General(error.to_string()))?;
    Ok(Arc::new(Verifier { chains: Some(chains), given }))
}

/// Trusts `given` in addition to the system's CAs.
pub fn system_and(given: Vec<CertificateDer<'static>>) -> Result<Arc<dyn ServerCertVerifier>, Error> {
    // Of the user-supplied certificates, use only those marked as a CA as trust anchors. webpki
    // does not check the CA flag of an anchor. A self-signed server certificate used as an
    // anchor could therefore sign certificates for any host.
    let anchors: Vec<_> = given.iter().filter(|one| is_authority(one)).cloned().collect();
    let judge = rustls_platform_verifier::Verifier::new_with_extra_roots;
    let provider = Arc::new(default_provider());
    // The verifier cannot be built without at least one root certificate. If neither the system
    // nor the user provides a CA, use all user-supplied certificates as roots.
    let chains = judge(anchors, Arc::clone(&provider)).or_else(|_| judge(given.clone(), provider))?;
    Ok(Arc::new(Verifier { chains: Some(Arc::new(chains)), given }))
}

/// Accepts a server certificate that chains to a trusted CA or was itself supplied by the user.
#[derive(Debug)]
struct Verifier {
    /// Absent if no authority is trusted.
    chains: Option<Arc<dyn ServerCertVerifier>>,
    given: Vec<CertificateDer<'static>>,
}

/// Returns `true` if the certificate may sign others. Versions before X.509 v3 have no CA flag and
/// count as CAs.
fn is_authority(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return true };
    parsed.is_ca() || parsed.version() != x509_parser::x509::X509Version::V3
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let judged = match &self.chains {
            Some(chains) => chains.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now),
            None => Err(CertificateError::UnknownIssuer.into()),
        };
        let Err(refused) = judged else { return judged };
        if !self.given.iter().any(|given| given.as_ref() == end_entity.as_ref()) {
            return Err(refused);
        }
        check_validity_and_usage(end_entity, now)?;
        rustls::client::verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(
            message,
            certificate,
            signed,
            &default_provider().signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(
            message,
            certificate,
            signed,
            &default_provider().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Checks that the certificate is currently valid and allows server authentication.
fn check_validity_and_usage(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), Error> {
    let bad = |error| Err(Error::InvalidCertificate(error));
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
        return bad(CertificateError::BadEncoding);
    };
    let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if seconds < parsed.validity().not_before.timestamp() {
        return bad(CertificateError::NotValidYet);
    }
    if seconds > parsed.validity().not_after.timestamp() {
        return bad(CertificateError::Expired);
    }
    match parsed.extended_key_usage() {
        Ok(None) => Ok(()),
        Ok(Some(usage)) if usage.value.server_auth || usage.value.any => Ok(()),
        Ok(Some(_)) => bad(CertificateError::InvalidPurpose),
        Err(_) => bad(CertificateError::BadEncoding),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair};
    use std::time::Duration;

    const NAME: &str = "registry.test";

    fn make(change: impl Fn(&mut CertificateParams)) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(vec![NAME.to_owned()]).unwrap();
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(2030, 1, 1);
        change(&mut params);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    /// Unix timestamps of 2026-01-01 and 2035-01-01.
    const WITHIN: u64 = 1_767_225_600;
    const AFTER: u64 = 2_051_222_400;

    fn judge(given: &CertificateDer<'static>, shown: &CertificateDer<'static>, name: &str, at: u64) -> bool {
        let verifier = system_and(vec![given.clone()]).unwrap();
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(at));
        verifier.verify_server_cert(shown, &[], &name, &[], now).is_ok()
    }

    #[test]
    fn a_trusted_self_signed_certificate_is_accepted_with_or_without_ca_flag() {
        for ca in [IsCa::Ca(BasicConstraints::Unconstrained), IsCa::ExplicitNoCa, IsCa::NoCa] {
            let own = make(|params| params.is_ca = ca);
            assert!(judge(&own, &own, NAME, WITHIN), "{ca:?}");
            assert!(!judge(&own, &own, "other.test", WITHIN), "{ca:?}: another name");
            assert!(!judge(&own, &own, NAME, AFTER), "{ca:?}: expired");
            assert!(!judge(&own, &own, NAME, 0), "{ca:?}: not valid yet");
            let stranger = make(|params| params.is_ca = ca);
            assert!(!judge(&own, &stranger, NAME, WITHIN), "{ca:?}: another certificate of that name");
        }
    }

    #[test]
    fn a_certificate_that_is_not_for_servers_is_refused() {
        let own = make(|params| {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        });
        assert!(!judge(&own, &own, NAME, WITHIN));
    }

    #[test]
    fn a_trusted_non_ca_certificate_cannot_sign_others() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec![NAME.to_owned()]).unwrap();
        params.is_ca = IsCa::ExplicitNoCa;
        let own = params.self_signed(&key).unwrap();
        let child = CertificateParams::new(vec!["victim.test".to_owned()]).unwrap();
        let child = child.signed_by(&KeyPair::generate().unwrap(), &rcgen::Issuer::new(params, &key)).unwrap();
        assert!(!judge(own.der(), child.der(), "victim.test", WITHIN));
        let shared = authorities(vec![own.der().clone(), make(|_| ())]).unwrap();
        let accepts = |shown: &CertificateDer<'_>, name: &str| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(WITHIN));
            shared.verify_server_cert(shown, &[], &ServerName::try_from(name).unwrap(), &[], now).is_ok()
        };
        assert!(accepts(own.der(), NAME) && !accepts(child.der(), "victim.test"));
        // Repeat the test with the CA flag set on the trusted certificate. A certificate signed by
        // it must now be accepted.
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let own = params.self_signed(&key).unwrap();
        let child = CertificateParams::new(vec!["victim.test".to_owned()]).unwrap();
        let child = child.signed_by(&KeyPair::generate().unwrap(), &rcgen::Issuer::new(params, key)).unwrap();
        assert!(judge(own.der(), child.der(), "victim.test", WITHIN));
    }
}
