//! Turns replicated challenges into the proxy's answers, and waits until all proxies have them.

use super::error::CertificateError;
use super::model::{Challenge, Order, OrderState};
use super::x509;
use base::peers::{self, Channel, Handlers};
use base::poll;
use cluster::acme::ChallengeKind;
use p2p::Mesh;
use p2p::membership::Liveness;
use p2p::mesh;
use routes::snapshot::{Certificate, Challenges};
use service::Ms;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::watch;
use tracing::warn;

base::peer_calls! {
    /// Asks whether the node's proxy answers a challenge.
    struct IsServed { key_authorization: String } -> bool, on Channel::among_members("acme-challenge");
}

/// The time for which a node waits for its proxy before it responds with `false`.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// The time after which validation starts without the nodes that have not confirmed.
const CONFIRM_WITHIN: Duration = Duration::from_secs(45);
/// The delay before a node is asked again.
const ASK_AGAIN: Duration = Duration::from_millis(500);

/// The answers to the open challenges, by key authorization.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Answers(BTreeMap<String, Answer>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Answer {
    Http { token: String },
    TlsAlpn(Certificate),
}

impl Answers {
    /// Returns the answers for `orders`, reusing the certificates of the present ones.
    pub(super) fn updated(&self, orders: &[Order], now: Ms) -> Self {
        let answer = |order: &Order| {
            let OrderState::Running { challenge: Some(challenge), .. } = &order.state else { return None };
            let Challenge { kind, token, key_authorization } = challenge;
            let answer = self.0.get(key_authorization).cloned().or_else(|| match kind {
                ChallengeKind::Http => Some(Answer::Http { token: token.clone() }),
                ChallengeKind::TlsAlpn => {
                    x509::new_validation(&order.name, key_authorization).ok().map(Answer::TlsAlpn)
                }
                ChallengeKind::Dns => None,
            });
            Some((key_authorization.clone(), answer?))
        };
        Self(orders.iter().filter(|order| order.is_open(now)).filter_map(answer).collect())
    }

    /// Returns the answers in the form of the snapshot.
    pub(super) fn challenges(&self) -> Challenges {
        let mut challenges = Challenges::default();
        for (key_authorization, answer) in &self.0 {
            match answer {
                Answer::Http { token } => drop(challenges.http.insert(token.clone(), key_authorization.clone())),
                Answer::TlsAlpn(certificate) => challenges.tls_alpn.push(certificate.clone()),
            }
        }
        challenges
    }

    /// Returns the key authorizations whose answers are in `served`.
    pub(super) fn among(&self, served: &Challenges) -> BTreeSet<String> {
        let found = self.0.iter().filter(|(_, answer)| match answer {
            Answer::Http { token } => served.http.contains_key(token),
            Answer::TlsAlpn(certificate) => served.tls_alpn.contains(certificate),
        });
        found.map(|(key_authorization, _)| key_authorization.clone()).collect()
    }
}

/// The key authorizations that this node's proxy answers with. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Confirmed(watch::Sender<BTreeSet<String>>);

impl Confirmed {
    pub(super) fn set(&self, key_authorizations: BTreeSet<String>) {
        self.0.send_replace(key_authorizations);
    }

    /// Answers the questions of other nodes.
    pub(super) async fn serve(&self, mesh: &Mesh) -> Result<(), mesh::Error> {
        let handlers = Handlers::<Self>::default().on(|own, _, IsServed { key_authorization }| async move {
            Ok(own.here(&key_authorization, ANSWER_WITHIN).await)
        });
        handlers.serve(mesh, self.clone()).await
    }

    /// Waits until the proxies of all live nodes answer a challenge. One broken node must not stop
    /// all renewals, so after a while this node's own proxy is enough.
    pub(super) async fn everywhere(&self, mesh: &Mesh, key_authorization: &str) -> Result<(), CertificateError> {
        let mut members = mesh.members().await?;
        members.retain(|member| !member.is_self && member.role.is_trusted() && member.liveness == Liveness::Alive);
        let peers = members.into_iter().map(|member| async move {
            let question = IsServed { key_authorization: key_authorization.to_owned() };
            let ask =
                poll::until(ASK_AGAIN, || async { peers::call(mesh, member.id, &question).await.unwrap_or(false) });
            if tokio::time::timeout(CONFIRM_WITHIN, ask).await.is_err() {
                warn!(peer = member.name, "the node has not confirmed that its proxy answers an ACME challenge");
            }
        });
        let (is_served, _) =
            tokio::join!(self.here(key_authorization, CONFIRM_WITHIN), futures::future::join_all(peers));
        if is_served { Ok(()) } else { Err(CertificateError::NotServed) }
    }

    async fn here(&self, key_authorization: &str, within: Duration) -> bool {
        let mut confirmed = self.0.subscribe();
        tokio::time::timeout(within, confirmed.wait_for(|all| all.contains(key_authorization))).await.is_ok()
    }
}
