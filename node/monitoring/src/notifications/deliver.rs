//! Sends one notification by mail or HTTP, from this node or through another member.

use super::smtp::{self, MailError, Missed};
use super::store::Store;
use crate::outbound::{self, HttpError};
use alerts::notify::{Delivery, Notification, Request, Target};
use base::peers::{self, Channel, Handlers};
use p2p::mesh;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Maximum time for one attempt.
const SEND_WITHIN: Duration = Duration::from_secs(20);
/// Maximum time for an attempt on behalf of another node, whose call ends after ten seconds.
const HELP_WITHIN: Duration = Duration::from_secs(9);
/// The longest answer that is stored. It also bounds the answers that other nodes report.
const ANSWER_CHARS_MAX: usize = 400;

base::peer_calls! {
    /// A notification with its recipients. The notifier can ask another member to send it.
    pub(super) struct Addressed {
        notification: Notification,
        /// The mail addresses that still lack it. Empty for a first attempt, which goes to all.
        only: Vec<String>,
    } -> Outcome, on Channel::among_members("notify");
}

/// The result of one attempt.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Outcome {
    delivered: bool,
    #[serde(default)]
    pub(super) missed: Missed,
    /// The answer of the receiver or the error, without credentials.
    answer: String,
}

/// The reason why an attempt failed, or why a receiver is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error(transparent)]
    Mail(#[from] MailError),
    #[error("{0}")]
    Status(String),
    #[error("no answer within {} s", .0.as_secs())]
    Late(Duration),
}

impl Outcome {
    fn failed(answer: &impl ToString) -> Self {
        Self { delivered: false, missed: Missed::default(), answer: answer.to_string() }
    }

    /// Describes the attempt that `node` has made to send `notification`.
    pub(crate) fn of(self, notification: &Notification, node: String, at_ms: u64) -> Delivery {
        Delivery {
            receiver: notification.receiver.clone(),
            at_ms,
            node,
            title: notification.title(),
            delivered: self.delivered,
            partial: self.missed.has_refused || !self.missed.deferred.is_empty(),
            answer: scheduler::condition::one_line(&self.answer, ANSWER_CHARS_MAX),
            attempts: 1,
            test: false,
        }
    }
}

/// Checks the addresses and the certificates of a new receiver.
pub(crate) fn check(target: &Target) -> Result<(), SendError> {
    target.mail.as_ref().map(smtp::envelope).transpose()?;
    target.ca.as_deref().map(outbound::trusting).transpose()?;
    Ok(())
}

impl Store {
    /// Makes one attempt from this node.
    pub(crate) async fn send(&self, notification: &Notification) -> Outcome {
        self.send_within(notification, &[], SEND_WITHIN).await
    }

    /// Makes one attempt from the member `sender`, which may be this node.
    pub(super) async fn send_through(&self, sender: &service::NodeId, message: &Addressed) -> Outcome {
        let Some(peer) = sender.as_str().parse::<p2p::NodeId>().ok().filter(|peer| *peer != self.mesh.id()) else {
            return self.send_within(&message.notification, &message.only, SEND_WITHIN).await;
        };
        let answer = peers::call(&self.mesh, peer, message).await;
        answer.unwrap_or_else(|error| Outcome::failed(&format!("failed to ask another node to send it: {error}")))
    }

    /// Makes the attempts that other members ask for.
    pub(super) async fn serve(&self) -> Result<(), mesh::Error> {
        let handlers = Handlers::<Self>::default().on(|store, _, Addressed { notification, only }| async move {
            Ok(store.send_within(&notification, &only, HELP_WITHIN).await)
        });
        handlers.serve(&self.mesh, self.clone()).await
    }

    async fn send_within(&self, notification: &Notification, only: &[String], limit: Duration) -> Outcome {
        match self.access(&notification.receiver).await.map(|access| access.map(|access| access.target())) {
            Ok(Some(Ok(target))) => attempt(&target, notification, only, self.clock.unix_ms(), limit).await,
            Ok(Some(Err(error))) => Outcome::failed(&error),
            Ok(None) => Outcome::failed(&"the receiver was removed, or a newer release has written it"),
            Err(error) => Outcome::failed(&error),
        }
    }
}

async fn attempt(target: &Target, notification: &Notification, only: &[String], now: u64, limit: Duration) -> Outcome {
    // An error only means that the provider is already installed.
    let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    let sending = async {
        match &target.mail {
            Some(mail) => {
                let smtp::Sent { missed, answer } = smtp::send(target, mail, notification, only).await?;
                Ok(Outcome { delivered: true, missed, answer })
            }
            None => post(target, Request::new(target, notification, now)).await,
        }
    };
    let result = tokio::time::timeout(limit, sending).await.unwrap_or(Err(SendError::Late(limit)));
    let outcome = result.unwrap_or_else(|error| Outcome::failed(&error));
    Outcome { answer: outbound::scrub(target, &outcome.answer), ..outcome }
}

async fn post(target: &Target, Request { url, content_type, body }: Request) -> Result<Outcome, SendError> {
    let client = outbound::Client::new(target).await?;
    let (status, text) = client.post(url, &[("content-type", content_type)], body.into()).await?;
    let answer = format!("{status} {text}");
    if status.is_success() {
        Ok(Outcome { delivered: true, missed: Missed::default(), answer })
    } else {
        Err(SendError::Status(answer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alerts::notify::Access;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    /// Sends a test message to a server that gives the next of `answers` after each read, and
    /// returns the outcome and the bytes that the server got. `PORT` in `url` is its port.
    async fn exchange(url: &str, answers: &[&str]) -> (Outcome, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = url.replace("PORT", &listener.local_addr().unwrap().port().to_string());
        let target = Access { url, password: None, ca: None, allow_plaintext: true }.target().unwrap();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut got = Vec::new();
            for answer in answers {
                let _ = stream.write_all(answer.as_bytes()).await;
                let _ = stream.read_buf(&mut got).await;
            }
            String::from_utf8_lossy(&got).into_owned()
        };
        let notification = Notification::test("ops", "n1", 1);
        tokio::join!(attempt(&target, &notification, &[], 1, SEND_WITHIN), serve)
    }

    #[tokio::test]
    async fn a_redirect_is_a_failure_and_its_text_has_no_credentials() {
        let answer =
            "HTTP/1.1 307 Temporary Redirect\r\nlocation: /b\r\ncontent-length: 21\r\n\r\n/hunter2 dTpzZWNyZXQ=";
        let (outcome, _) = exchange("http://u:secret@127.0.0.1:PORT/hunter2", &["", answer]).await;
        assert_eq!((outcome.delivered, outcome.answer.as_str()), (false, "307 Temporary Redirect /… …"));
    }

    #[tokio::test]
    async fn an_error_does_not_name_the_url() {
        let (outcome, _) = exchange("http://127.0.0.1:PORT/abc", &["", "nonsense\r\n\r\n"]).await;
        assert!(!outcome.delivered && !outcome.answer.contains("abc"), "{outcome:?}");
    }

    #[tokio::test]
    async fn a_mail_server_without_starttls_gets_no_password() {
        let answers = ["220 mail\r\n", "250-mail\r\n250 AUTH PLAIN LOGIN\r\n"];
        let (outcome, got) = exchange("smtp://u:secret@127.0.0.1:PORT?to=a@b.example", &answers).await;
        assert!(!outcome.delivered && outcome.answer.contains("STARTTLS"), "{outcome:?}");
        assert!(!got.contains("AUTH"), "{got}");
    }
}
