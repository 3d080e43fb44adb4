//! Hands a notification to a mail server.

use crate::outbound::CONNECT_WITHIN;
use alerts::notify::{Encryption, Mail, Notification, Target};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lettre::message::header::ContentType;
use lettre::message::{Mailbox, Message, MessageBuilder};
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{AsyncSmtpConnection, CertificateStore, TlsParameters, TlsParametersBuilder};
use lettre::transport::smtp::commands;
use lettre::transport::smtp::extension::{ClientId, Extension, MailBodyParameter, MailParameter};
use lettre::transport::smtp::response::Response;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;
use text::error::chain;
use tokio_rustls::rustls::pki_types::{CertificateDer, DnsName, ServerName, UnixTime};

const QUIT_WITHIN: Duration = Duration::from_millis(500);
/// The longest text of a mail. About forty alerts with their log lines fit.
const MAIL_BYTES_MAX: usize = 64 * 1024;

/// A mail that the server has taken for at least one recipient.
pub(super) struct Sent {
    pub(super) missed: Missed,
    pub(super) answer: String,
}

/// The recipients that a server has left out of a mail.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Missed {
    /// True if it has refused any permanently.
    pub(super) has_refused: bool,
    /// The addresses for which it asks for a later attempt.
    pub(super) deferred: Vec<String>,
}

/// The reason why no recipient gets a mail.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MailError {
    #[error("{}", chain(.0))]
    Smtp(#[from] lettre::transport::smtp::Error),
    #[error("failed to compose the mail: {0}")]
    Compose(#[from] lettre::error::Error),
    #[error("invalid URL: `to` and `from` must be mail addresses: {0}")]
    Address(#[from] lettre::address::AddressError),
    #[error("failed to find the mail server: {0}")]
    Resolve(std::io::Error),
    #[error("failed to verify the mail server with --ca-file: {0}")]
    Untrusted(String),
    #[error("the mail server does not offer {0}")]
    Lacks(&'static str),
    #[error("the mail server refused {0}")]
    Refused(String),
    #[error("the mail server gave an unexpected answer: {0}")]
    Unexpected(String),
    #[error("the node is shutting down")]
    Ending(#[from] tokio::task::JoinError),
}

/// Sends to the recipients in `only`, or to all if it is empty.
pub(super) async fn send(
    target: &Target,
    mail: &Mail,
    notification: &Notification,
    only: &[String],
) -> Result<Sent, MailError> {
    let message = envelope(mail)?.subject(notification.title()).header(ContentType::TEXT_PLAIN);
    let message = message.body(notification.body(MAIL_BYTES_MAX))?;
    let mut connection = connect(target, mail).await?;
    if let Some(password) = &target.password {
        log_in(&mut connection, &target.user, password).await?;
    }
    let sent = transfer(&mut connection, &message, only).await;
    drop(tokio::time::timeout(QUIT_WITHIN, connection.quit()).await);
    sent
}

pub(super) fn envelope(mail: &Mail) -> Result<MessageBuilder, MailError> {
    let from: Mailbox = mail.from.parse()?;
    let id = format!("<{:032x}@{}>", rand::random::<u128>(), from.email.domain());
    let builder = Message::builder().from(from).message_id(Some(id));
    mail.to.iter().try_fold(builder, |builder, address| Ok(builder.to(address.parse()?)))
}

/// Returns a connection whose server is verified if it is encrypted.
async fn connect(target: &Target, mail: &Mail) -> Result<AsyncSmtpConnection, MailError> {
    let server = (mail.host.as_str(), mail.port);
    let addresses: Vec<SocketAddr> = tokio::net::lookup_host(server).await.map_err(MailError::Resolve)?.collect();
    let hello = mail.hello.clone().map_or_else(|| own_name(&addresses), ClientId::Domain);
    let mut builder = TlsParameters::builder(mail.host.clone());
    if target.ca.is_some() {
        // lettre takes no verifier of ours. It still checks that the server holds the key of its
        // certificate, which is verified below. Until then the server gets only the greeting.
        builder = builder.certificate_store(CertificateStore::None).dangerous_accept_invalid_certs(true);
    }
    let implicit = if mail.encryption == Encryption::Implicit { Some(build(builder.clone()).await?) } else { None };
    let mut connection =
        AsyncSmtpConnection::connect_tokio1(addresses.as_slice(), Some(CONNECT_WITHIN), &hello, implicit, None).await?;
    if mail.encryption == Encryption::Required
        || (mail.encryption == Encryption::IfOffered && connection.can_starttls())
    {
        connection.starttls(build(builder).await?, &hello).await?;
    }
    if let Some(pem) = &target.ca
        && connection.is_encrypted()
    {
        verify(&connection, &mail.host, pem).map_err(|error| MailError::Untrusted(chain(&*error)))?;
    }
    Ok(connection)
}

/// Reads the roots of the system, if `builder` uses them.
async fn build(builder: TlsParametersBuilder) -> Result<TlsParameters, MailError> {
    Ok(host::spawn_blocking(move || builder.build()).await??)
}

fn verify(connection: &AsyncSmtpConnection, host: &str, pem: &str) -> Result<(), Box<dyn std::error::Error>> {
    let shown: Vec<_> = connection.certificate_chain()?.into_iter().map(CertificateDer::from).collect();
    let (leaf, issuers) = shown.split_first().ok_or("it has no certificate")?;
    let verifier = serve::tls::authorities(serve::tls::pem::certificates(pem.as_bytes())?)?;
    verifier.verify_server_cert(leaf, issuers, &ServerName::try_from(host)?, &[], UnixTime::now())?;
    Ok(())
}

/// Returns the host's full name, or else its address towards `server` (RFC 5321, section 4.1.4).
fn own_name(server: &[SocketAddr]) -> ClientId {
    let name = kernel::machine::hostname();
    if name.contains('.') && !name.starts_with("localhost.") && DnsName::try_from(name.as_str()).is_ok() {
        return ClientId::Domain(name);
    }
    match server.iter().find_map(source_address) {
        Some(IpAddr::V4(address)) => ClientId::Ipv4(address),
        Some(IpAddr::V6(address)) => ClientId::Ipv6(address),
        // The server is unreachable, which the attempt to connect reports.
        None => ClientId::default(),
    }
}

/// Asks the kernel for its route to `server`. This sends no packet.
fn source_address(server: &SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(server).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

async fn log_in(connection: &mut AsyncSmtpConnection, user: &str, password: &str) -> Result<(), MailError> {
    if connection.server_info().supports_auth_mechanism(Mechanism::Plain) {
        connection.auth(&[Mechanism::Plain], &Credentials::new(user.to_owned(), password.to_owned())).await?;
    } else if connection.server_info().supports_auth_mechanism(Mechanism::Login) {
        // Servers word their two prompts differently, and lettre knows only some of the words.
        require(&connection.command("AUTH LOGIN\r\n").await?, 334)?;
        require(&connection.command(STANDARD.encode(user) + "\r\n").await?, 334)?;
        require(&connection.command(STANDARD.encode(password) + "\r\n").await?, 235)?;
    } else {
        return Err(MailError::Lacks("a log-in with PLAIN or LOGIN"));
    }
    Ok(())
}

/// Sends `message` to the recipients that the server accepts. lettre would either stop at the first
/// refusal, or not report it.
async fn transfer(connection: &mut AsyncSmtpConnection, message: &Message, only: &[String]) -> Result<Sent, MailError> {
    let envelope = message.envelope();
    let bytes = message.formatted();
    let mut options = Vec::new();
    // The subject and the text are encoded as ASCII, unlike the addresses.
    if !bytes.is_ascii() {
        if !connection.server_info().supports_feature(Extension::SmtpUtfEight) {
            return Err(MailError::Lacks("SMTPUTF8, which an address with other letters than ASCII needs"));
        }
        options.extend([MailParameter::SmtpUtfEight, MailParameter::Body(MailBodyParameter::EightBitMime)]);
    }
    connection.command(commands::Mail::new(envelope.from().cloned(), options)).await?;
    let count = envelope.to().len();
    let mut is_accepted = false;
    let mut missed = Missed::default();
    let mut refusals = Vec::new();
    for (index, address) in envelope.to().iter().enumerate() {
        if !only.is_empty() && !only.contains(&address.to_string()) {
            continue;
        }
        match connection.command(commands::Rcpt::new(address.clone(), Vec::new())).await {
            Ok(_) => is_accepted = true,
            // The address is a part of the secret URL, and readers see the answer.
            Err(error) if error.status().is_some() => {
                refusals.push(format!("recipient {} of {count}: {error}", index + 1));
                missed.has_refused |= error.is_permanent();
                missed.deferred.extend(error.is_transient().then(|| address.to_string()));
            }
            Err(error) => return Err(error.into()),
        }
    }
    let refused = MailError::Refused(refusals.join("; "));
    if !is_accepted {
        return Err(refused);
    }
    require(&connection.command(commands::Data).await?, 354)?;
    let response = connection.message(&bytes).await?;
    require(&response, 250)?;
    let answer =
        if refusals.is_empty() { show(&response) } else { format!("{refused}; it took the mail for the others") };
    Ok(Sent { missed, answer })
}

fn require(response: &Response, code: u16) -> Result<(), MailError> {
    if response.has_code(code) { Ok(()) } else { Err(MailError::Unexpected(show(response))) }
}

fn show(response: &Response) -> String {
    format!("{} {}", response.code(), response.message().collect::<Vec<_>>().join(" "))
}
