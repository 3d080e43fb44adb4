//! Tests the optional TLS listener of the API with curl from another host: key pinning, tokens and
//! roles.

use super::{Mesh, Node, PATIENCE};
use integration::eventually;

/// Sends a request with curl from a node's host and returns the status code and body.
fn ask(from: &Node, pin: &str, token: Option<&str>, method: &str, url: &str) -> (String, String) {
    let mut curl = from.host.cmd("curl").args(["-sk", "--max-time", "10", "--pinnedpubkey", pin, "-X", method, url]);
    curl = curl.args(["-w", "\n%{http_code}", "--data-binary", "value"]);
    if let Some(token) = token {
        curl = curl.args(["-H", &format!("Authorization: Bearer {token}")]);
    }
    let out = curl.deadline(PATIENCE).run().stdout;
    let (body, status) = out.rsplit_once('\n').expect("curl writes the status behind the body");
    (status.to_owned(), body.to_owned())
}

fn api_token(node: &Node, more: &[&str]) -> String {
    node.token(&[&["--api"], more].concat())
}

#[test]
fn tls_api_requires_a_token_and_enforces_its_role() {
    let mesh = Mesh::new(2);
    let one = &mesh.nodes[0];
    let two = &mesh.nodes[1];
    assert!(one.status()["api"].is_null(), "off unless asked for");
    let _ = two.shoal(["mesh", "down"]).ok();
    eventually("the second node has ended", PATIENCE, || two.agent().is_none().then_some(()));
    let host = two.address.rsplit_once(':').expect("HOST:PORT").0;
    let _ = two.up_with(&["--api", &format!("{host}:4702")]).ok();
    let report = two.status()["api"].clone();
    let url = report["url"].as_str().expect("an address");
    let pin = report["pin"].as_str().expect("a pin");
    assert_eq!(url, format!("https://{host}:4702"));
    assert!(two.shoal(["mesh", "status"]).ok().contains(pin), "mesh status must show the pin");

    let status = format!("{url}/v1/status");
    let kv = format!("{url}/v1/kv/over/tls");
    // The API must return 401 for a missing token, a malformed token, a token with one wrong digit,
    // and a cluster join token used in place of an API token.
    let reader = api_token(one, &[]);
    let mut wrong = reader.clone();
    let last = if wrong.pop() == Some('0') { '1' } else { '0' };
    wrong.push(last);
    for token in [None, Some("shoalapi1"), Some(wrong.as_str()), Some(one.token(&[]).as_str())] {
        let (code, body) = ask(one, pin, token, "GET", &status);
        assert_eq!(code, "401", "{token:?}: {body}");
    }
    // An API token created on node `one` must also work on node `two`. This token has the read-only
    // `reader` role, so a write with it must return 403.
    eventually("the reader's token is known", PATIENCE, || {
        (ask(one, pin, Some(&reader), "GET", &status).0 == "200").then_some(())
    });
    let (code, body) = ask(one, pin, Some(&reader), "PUT", &kv);
    assert_eq!(code, "403", "{body}");
    let operator = api_token(two, &["--role", "operator"]);
    let (code, body) = ask(one, pin, Some(&operator), "PUT", &kv);
    assert_eq!(code, "200", "{body}");
    assert_eq!(ask(one, pin, Some(&reader), "GET", &kv), ("200".to_owned(), "value".to_owned()));

    // curl must refuse to connect if `--pinnedpubkey` has the wrong hash. Passing the node's
    // certificate with `--cacert` must work as an alternative to pinning.
    let other = format!("sha256//{}=", "A".repeat(43));
    assert_eq!(ask(one, &other, Some(&operator), "GET", &status).0, "000");
    let file = report["certificate"].as_str().expect("a file");
    let authorised = format!("Authorization: Bearer {operator}");
    let trusted = one.host.cmd("curl").args(["-s", "--max-time", "10", "--cacert", file, "-H", &authorised, &status]);
    assert!(trusted.deadline(PATIENCE).ok().contains("\"cluster\""));
    let plain = one.host.cmd("curl").args(["-s", "--max-time", "3", &status.replace("https", "http")]).run();
    assert!(!plain.status.success(), "nothing is answered without TLS: {}", plain.stdout);

    // Revoke the API token on node `one` and check that node `two` rejects it. Then restart `two`
    // and check that it keeps the same TLS key.
    let id = &operator["shoalapi1".len()..][..16];
    let _ = one.shoal(["mesh", "token", "revoke", "--api", id]).ok();
    eventually("the token is revoked everywhere", PATIENCE, || {
        (ask(one, pin, Some(&operator), "GET", &status).0 == "401").then_some(())
    });
    two.kill();
    let _ = two.up_with(&["--api", &format!("{host}:4702")]).ok();
    assert_eq!(two.status()["api"]["pin"], pin);
}
