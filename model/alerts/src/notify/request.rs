//! The HTTP request that delivers a notification, in the format of each kind of receiver.

use super::Ms;
use super::matcher::quote;
use super::message::Notification;
use super::notice::{Notice, rfc3339};
use super::receiver::Kind;
use super::target::Target;
use crate::alert::SEVERITY;
use promql::series::Labels;
use serde_json::{Value, json};
use url::Url;

/// The longest text of a chat message. ntfy and Telegram take 4,096 bytes, with the title.
const CHAT_BYTES_MAX: usize = 3_400;
/// Discord takes 2,000 characters, with the title.
const DISCORD_BYTES_MAX: usize = 1_600;
/// The flag of a message in Discord that turns off the previews of links.
const SUPPRESS_EMBEDS: u32 = 4;
/// The number of repeats that an Alertmanager may miss before it resolves an alert, as with
/// Prometheus.
const REPEATS_VALID: Ms = 4;
const ALERTS_PATH: &str = "/api/v2/alerts";
/// The end of an alert that still fires, as Go prints an unset time.
const NEVER: &str = "0001-01-01T00:00:00Z";

/// A POST request.
#[expect(missing_debug_implementations, reason = "the URL may be a credential")]
pub struct Request {
    pub url: Url,
    pub content_type: &'static str,
    pub body: String,
}

impl Request {
    /// Builds the request for a target that is no mail server.
    pub fn new(target: &Target, notification: &Notification, now: Ms) -> Self {
        let mut url = target.url.clone();
        let title = notification.title();
        let text = notification.body(if target.kind == Kind::Discord { DISCORD_BYTES_MAX } else { CHAT_BYTES_MAX });
        let is_critical =
            notification.firing().any(|alert| alert.labels.get(SEVERITY).is_some_and(|it| it == "critical"));
        let document = match target.kind {
            Kind::Webhook | Kind::Mail => webhook(notification),
            Kind::Alertmanager => {
                let base = url.path().trim_end_matches('/').trim_end_matches(ALERTS_PATH);
                url.set_path(&format!("{base}{ALERTS_PATH}"));
                let expiry = now.saturating_add(notification.repeat_ms.saturating_mul(REPEATS_VALID));
                notification
                    .alerts
                    .iter()
                    .map(|alert| fields(alert, &rfc3339(alert.ends_ms.unwrap_or(expiry))))
                    .collect()
            }
            Kind::Slack => {
                let text = without_markup(&format!("{title}\n\n{text}"));
                json!({"text": text, "mrkdwn": false, "parse": "none", "unfurl_links": false, "unfurl_media": false})
            }
            Kind::Discord => {
                // That suffix would select Slack's format.
                url.set_path(target.url.path().trim_end_matches("/slack"));
                if target.parameter("wait").is_none() {
                    // Otherwise Discord reports success before it has stored the message.
                    url.query_pairs_mut().append_pair("wait", "true");
                }
                // A code block disarms links and other markup.
                let text = format!("{title}\n\n{text}").replace('`', "'");
                let content = format!("```\n{text}\n```");
                json!({"content": content, "allowed_mentions": {"parse": []}, "flags": SUPPRESS_EMBEDS})
            }
            Kind::Gotify => json!({"title": title, "message": text, "priority": if is_critical { 8 } else { 5 }}),
            Kind::Telegram => json!({
                "chat_id": target.parameter("chat_id"),
                "text": format!("{title}\n\n{text}"),
                "link_preview_options": {"is_disabled": true},
            }),
            Kind::Ntfy => {
                // As parameters, these need none of the encodings that headers would.
                let priority = if is_critical { "high" } else { "default" };
                url.query_pairs_mut().append_pair("title", &title).append_pair("priority", priority);
                return Self { url, content_type: "text/plain; charset=utf-8", body: text };
            }
        };
        Self { url, content_type: "application/json", body: document.to_string() }
    }
}

fn webhook(notification: &Notification) -> Value {
    let status = |fires: bool| if fires { "firing" } else { "resolved" };
    let entry = |alert: &Notice| {
        let mut entry = fields(alert, &alert.ends_ms.map_or_else(|| NEVER.to_owned(), rfc3339));
        entry["status"] = status(alert.ends_ms.is_none()).into();
        entry["fingerprint"] = crate::Fingerprint::of_alertmanager(&alert.labels).to_string().into();
        entry
    };
    let Notification { receiver, group, reason, alerts, repeat_ms: _ } = notification;
    let pairs: Vec<String> = group.iter().map(|(name, value)| format!("{name}={}", quote(value))).collect();
    json!({
        "receiver": receiver,
        "status": status(notification.firing().next().is_some()),
        "alerts": alerts.iter().map(entry).collect::<Value>(),
        "notification_reason": reason,
        "groupLabels": group,
        "commonLabels": common(alerts.iter().map(|alert| &alert.labels)),
        "commonAnnotations": common(alerts.iter().map(|alert| &alert.annotations)),
        "externalURL": "",
        "version": "4",
        "groupKey": format!("{{}}:{{{}}}", pairs.join(", ")),
        "truncatedAlerts": 0,
    })
}

fn fields(alert: &Notice, end: &str) -> Value {
    let Notice { labels, annotations, starts_ms, ends_ms: _, generator_url } = alert;
    json!({
        "labels": labels,
        "annotations": annotations,
        "startsAt": rfc3339(*starts_ms),
        "endsAt": end,
        "generatorURL": generator_url,
    })
}

fn common<'a>(mut sets: impl Iterator<Item = &'a Labels>) -> Labels {
    let mut common = sets.next().cloned().unwrap_or_default();
    for set in sets {
        common.retain(|name, value| set.get(name) == Some(value));
    }
    common
}

/// Disarms links and mentions. Mattermost takes Slack's format, and reads a bare `@channel` too.
fn without_markup(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('@', "@\u{200b}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notify::Reason;
    use crate::notify::message::tests::crash;
    use crate::notify::target::tests::target;

    fn request(url: &str, notification: &Notification) -> (String, Value) {
        let Request { url, body, .. } = Request::new(&target(url).unwrap(), notification, 1_800_000_060_000);
        (url.into(), serde_json::from_str(&body).unwrap_or_else(|_| body.into()))
    }

    /// The file holds the requests of Alertmanager 0.33.1 about two alerts that fired and resolved.
    #[test]
    fn the_webhook_equals_that_of_alertmanager() {
        let recorded: Vec<Value> = serde_json::from_str(include_str!("alertmanager-0.33.json")).unwrap();
        let time = |text: &Value| text::time::parse(text.as_str()?, 0).map(|nanos| nanos / 1_000_000);
        let labels = |value: &Value| serde_json::from_value(value.clone()).unwrap();
        let notice = |alert: &Value| Notice {
            labels: labels(&alert["labels"]),
            annotations: labels(&alert["annotations"]),
            starts_ms: time(&alert["startsAt"]).unwrap(),
            ends_ms: time(&alert["endsAt"]),
            generator_url: alert["generatorURL"].as_str().unwrap().to_owned(),
        };
        let reasons = [Reason::First, Reason::Added, Reason::Repeat, Reason::SomeResolved, Reason::AllResolved];
        assert_eq!(recorded.len(), reasons.len());
        for (mut expected, reason) in recorded.into_iter().zip(reasons) {
            let alerts = expected["alerts"].as_array().unwrap().iter().map(notice).collect();
            let group = labels(&expected["groupLabels"]);
            let notification = Notification { receiver: "ops".to_owned(), group, reason, alerts, repeat_ms: 0 };
            expected["externalURL"] = "".into();
            assert_eq!(request("http://hook/", &notification).1, expected);
        }
    }

    #[test]
    fn an_alertmanager_gets_an_end_four_repeats_ahead() {
        for url in ["alertmanager+http://am/prefix/", "alertmanager+http://am/prefix/api/v2/alerts"] {
            let (url, body) = request(url, &crash("down", ""));
            assert_eq!(url, "http://am/prefix/api/v2/alerts");
            assert_eq!(body[0]["endsAt"], "2027-01-15T08:05:00Z");
        }
    }

    #[test]
    fn log_lines_cannot_mention_or_link_in_slack() {
        let hostile = "<!channel> <https://a.example|click> @here &lt;";
        let (_, body) = request("https://hooks.slack.com/x", &crash(hostile, hostile));
        let text = body["text"].as_str().unwrap();
        assert!(!text.contains(['<', '>']) && !text.contains("@here") && text.contains("&amp;lt;"), "{text}");
        assert_eq!(body["mrkdwn"], false);
    }

    #[test]
    fn discord_gets_a_short_text_without_markup() {
        let hostile = "``` @everyone [click](https://a.example) ".repeat(20) + "\n";
        let (url, body) = request("https://discord.com/api/webhooks/1/T", &crash(&hostile, &hostile.repeat(20)));
        assert_eq!(url, "https://discord.com/api/webhooks/1/T?wait=true");
        let text = body["content"].as_str().unwrap();
        assert!(text.encode_utf16().count() <= 2_000 && text.matches('`').count() == 6, "{text}");
        assert_eq!(body["allowed_mentions"], json!({"parse": []}));
    }

    #[test]
    fn chat_services_get_the_title_and_the_text() {
        let message = crash("a&b=c", "boom");
        let (url, body) = request("https://ntfy.sh/topic", &message);
        assert_eq!(url, "https://ntfy.sh/topic?title=%5BFIRING%5D+ReplicaFailing+web%3A+a%26b%3Dc&priority=high");
        assert_eq!(body, message.body(CHAT_BYTES_MAX));
        assert_eq!(request("gotify+https://g/message?token=t", &message).1["title"], message.title());
        assert_eq!(request("https://api.telegram.org/botT/sendMessage?chat_id=-7", &message).1["chat_id"], "-7");
    }
}
