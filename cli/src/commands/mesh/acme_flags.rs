//! The flags of `mesh up` with which a node obtains certificates by ACME.

use crate::error::Error;
use clap::Args;
use cluster::acme::{Acme, ChallengeKind};
use serde::{Deserialize, Serialize};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use traffic::routes::certificates::DEFAULT_DIRECTORY;

/// Flag value that clears a saved setting.
pub(super) const CLEAR_SETTING: &str = "none";

/// The ACME flags, which are also their form in the saved settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AcmeFlags {
    /// Obtain certificates for routes by ACME with this contact address, and accept the
    /// authority's terms of service (`none` turns ACME off)
    #[arg(long, value_name = "ADDRESS", value_parser = email)]
    acme_email: Option<String>,
    /// Directory of the ACME authority (`none` selects the default) [default: Let's Encrypt]
    #[arg(long, value_name = "URL", value_parser = directory)]
    acme_directory: Option<String>,
    /// Root certificates in PEM of a private ACME server (`none` clears the saved value)
    #[arg(long, value_name = "FILE", value_parser = file)]
    acme_ca: Option<String>,
    /// ACME challenge for names without a wildcard: http-01, tls-alpn-01 or dns-01
    /// [default: http-01]
    #[arg(long, value_name = "TYPE")]
    acme_challenge: Option<ChallengeKind>,
    /// Program for dns-01 and wildcards, run as `PROGRAM present|cleanup RECORD VALUE` (`none`
    /// clears the saved value)
    #[arg(long, value_name = "PROGRAM", value_parser = program)]
    acme_dns_hook: Option<String>,
    /// File with KEY_ID:HMAC_KEY, for an ACME authority that requires external account binding
    /// (`none` clears the saved value)
    #[arg(long, value_name = "FILE", value_parser = file)]
    acme_eab: Option<String>,
}

impl AcmeFlags {
    /// Fills in unset flags from `saved`.
    pub(super) fn or(self, saved: Self) -> Self {
        let Self { acme_email, acme_directory, acme_ca, acme_challenge, acme_dns_hook, acme_eab } = self;
        let merge = |given: Option<String>, saved| given.or(saved).filter(|value| value != CLEAR_SETTING);
        Self {
            acme_email: merge(acme_email, saved.acme_email),
            acme_directory: merge(acme_directory, saved.acme_directory),
            acme_ca: merge(acme_ca, saved.acme_ca),
            acme_challenge: acme_challenge.or(saved.acme_challenge),
            acme_dns_hook: merge(acme_dns_hook, saved.acme_dns_hook),
            acme_eab: merge(acme_eab, saved.acme_eab),
        }
    }

    /// Returns the node's settings, or `None` if ACME is off.
    pub(super) fn settings(&self) -> Result<Option<Acme>, Error> {
        let Self { acme_email, acme_directory, acme_ca, acme_challenge, acme_dns_hook, acme_eab } = self.clone();
        let Some(email) = acme_email else { return Ok(None) };
        if acme_challenge == Some(ChallengeKind::Dns) && acme_dns_hook.is_none() {
            return Err(Error::new("--acme-challenge dns-01 needs --acme-dns-hook").code(2));
        }
        Ok(Some(Acme {
            directory: acme_directory.unwrap_or_else(|| DEFAULT_DIRECTORY.to_owned()),
            email,
            ca_file: acme_ca.map(PathBuf::from),
            challenge: acme_challenge.unwrap_or_default(),
            dns_hook: acme_dns_hook.map(PathBuf::from),
            eab_file: acme_eab.map(PathBuf::from),
        }))
    }

    /// Fails if these flags, as given on the command line, would have no effect.
    pub(super) fn check_against(&self, saved: &Self) -> Result<(), Error> {
        if self.acme_email.is_none()
            && saved.acme_email.is_none()
            && self.clone().or(Self::default()) != Self::default()
        {
            let hint = "with --acme-email you accept the terms of service of the ACME authority";
            return Err(Error::new("the --acme flags need --acme-email").hint(hint).code(2));
        }
        Ok(())
    }
}

fn email(text: &str) -> Result<String, &'static str> {
    let is_address = text.split_once('@').is_some_and(|(user, host)| !user.is_empty() && host.contains('.'));
    let is_valid = text == CLEAR_SETTING || (is_address && !text.contains([' ', ',', '?', ':']));
    is_valid.then(|| text.to_owned()).ok_or("expected one e-mail address")
}

fn directory(text: &str) -> Result<String, &'static str> {
    let is_uri = text.starts_with("https://") && text.bytes().all(|byte| byte.is_ascii_graphic());
    (is_uri || text == CLEAR_SETTING).then(|| text.to_owned()).ok_or("expected a URL that starts with https://")
}

/// Checks that a file exists and makes its path absolute, because later starts reuse the path.
fn file(text: &str) -> std::io::Result<String> {
    if text == CLEAR_SETTING {
        return Ok(text.to_owned());
    }
    if !std::fs::metadata(text)?.is_file() {
        return Err(std::io::Error::other("not a regular file"));
    }
    Ok(std::path::absolute(text)?.to_string_lossy().into_owned())
}

fn program(text: &str) -> std::io::Result<String> {
    let path = file(text)?;
    if text != CLEAR_SETTING && std::fs::metadata(&path)?.permissions().mode() & 0o111 == 0 {
        return Err(std::io::Error::other("the file is not executable"));
    }
    Ok(path)
}
