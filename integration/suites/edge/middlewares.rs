//! Tests each middleware. The expected statuses and headers are those of Traefik 3.7, apart from
//! the differences that docs/reference/routes.md lists.

use crate::edge::rig::{
    CERTIFICATE, Certificate, HOST, Message, PATIENCE, Proxy, backend, echo, exchange, get, pool, route, snapshot,
    tls_backend,
};
use integration::{Cmd, binaries, eventually};
use serde_json::{Value, json};
use std::io::{self, BufReader, Read, Write};
use std::net::SocketAddr;
use std::sync::mpsc;

fn with(middlewares: Value, backend: SocketAddr) -> Value {
    let mut route = route(json!({}));
    route["middlewares"] = middlewares;
    snapshot(&[route], &[backend])
}

/// Starts a backend. `answer` returns the status with further header lines, and the body.
fn answering(answer: impl Fn(&Message) -> (&'static str, String) + Send + Sync + 'static) -> SocketAddr {
    backend(move |stream| {
        let mut stream = BufReader::new(stream);
        while let Some(request) = Message::read(&mut stream) {
            let (head, body) = answer(&request);
            let response = format!("HTTP/1.1 {head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            let _ = stream.get_mut().write_all(response.as_bytes());
        }
    })
}

fn target(request: &Message) -> &str {
    request.head.split(' ').nth(1).unwrap()
}

fn values<'a, const N: usize>(message: &'a Message, names: [&str; N]) -> [&'a str; N] {
    names.map(|name| message.header(name).unwrap_or("-"))
}

#[test]
fn basic_auth_accepts_the_right_password_in_each_kind_of_hash() {
    // Each password is `secret`.
    let users = [
        "ann:$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW",
        "bob:$apr1$dUFMVJ4J$0eRABx75wUlRWCTou1LAo0",
        "eve:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=",
    ];
    let app = echo("a");
    let auth = |users: &[&str]| {
        with(
            json!([{"basic_auth": {"users": users, "realm": "shop", "header_field": "X-User", "remove_header": true}}]),
            app,
        )
    };
    let proxy = Proxy::start(&auth(&users));
    let ask = |encoded: &str| proxy.get("/", &[&format!("Authorization: Basic {encoded}"), "X-User: a", "X_User: a"]);
    let ann = "YW5uOnNlY3JldA==";
    for (name, encoded) in [("ann", ann), ("bob", "Ym9iOnNlY3JldA=="), ("eve", "ZXZlOnNlY3JldA=="), ("ann", ann)] {
        assert_eq!(values(&ask(encoded).echoed(), ["x-user", "x_user", "authorization"]), [name, "-", "-"]);
    }
    // `ann:wrong`, `ann:`, `joe:secret`, and no base64.
    for answer in [ask("YW5uOndyb25n"), ask("YW5uOg=="), ask("am9lOnNlY3JldA=="), ask("!"), proxy.get("/", &[])] {
        assert_eq!((answer.status(), answer.header("www-authenticate")), (401, Some("Basic realm=\"shop\"")));
    }
    proxy.apply(&auth(&users[1..]));
    assert_eq!(ask(ann).status(), 401);
}

#[test]
fn forward_auth_passes_only_what_its_server_approves() {
    let server = answering(|request| match request.header("cookie") {
        Some("ok") => ("200 OK\r\nX-User: ann\r\nX-Other: 1\r\nSet-Cookie: o=1\r\nSet-Cookie: s=1", "yes".to_owned()),
        _ => ("302 Found\r\nLocation: /login", request.head.clone()),
    });
    let auth = json!({
        "address": format!("http://localhost:{}/check?v=1", server.port()),
        "response_headers": ["X-User", "X-Role"],
        "response_headers_regex": "^Remote-",
        "response_cookies": ["s"],
    });
    let mut config = with(json!([{"forward_auth": auth}]), echo("a"));
    let proxy = Proxy::start(&config);
    let post = |headers: &str| {
        proxy.send(format!("POST /p?q HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 4\r\n{headers}\r\n\r\nbody"))
    };
    let refused = post("X-Forwarded-Uri: /public");
    assert_eq!(refused.status(), 302);
    assert_eq!(refused.header("location").unwrap(), format!("http://localhost:{}/login", server.port()));
    let auth_request = refused.echoed();
    assert!(auth_request.head.starts_with("GET /check?v=1 "), "{}", auth_request.head);
    let facts = ["x-forwarded-method", "x-forwarded-proto", "x-forwarded-host", "x-forwarded-uri", "x-forwarded-for"];
    assert_eq!(values(&auth_request, facts), ["POST", "http", HOST, "/p?q", "127.0.0.1"]);

    let passed = post("Cookie: ok\r\nX-User: a\r\nX-Role: a\r\nX_Role: a\r\nRemote_User: a");
    assert!(passed.header("set-cookie") == Some("s=1") && passed.body.ends_with(b"body"));
    let identity = ["x-user", "x-role", "x_role", "remote_user", "x-other"];
    assert_eq!(values(&passed.echoed(), identity), ["ann", "-", "-", "-", "-"]);

    config["settings"]["trusted_proxies"] = json!(["127.0.0.0/8"]);
    proxy.apply(&config);
    let auth_request = post("X-Forwarded-For: 10.0.0.1, 192.0.2.1\r\nX-Forwarded-Proto: https").echoed();
    let origin = ["x-forwarded-for", "x-forwarded-proto", "x-forwarded-port"];
    assert_eq!(values(&auth_request, origin), ["192.0.2.1", "https", "443"]);

    config["routes"][0]["middlewares"][0]["forward_auth"]["endpoint"] = json!({"service": "auth", "port": 80});
    proxy.apply(&config);
    assert_eq!(post("Cookie: ok").status(), 500);
    config["pools"].as_array_mut().unwrap().push(pool("auth", &[server]));
    proxy.apply(&config);
    assert_eq!(post("Cookie: ok").status(), 200);
}

#[test]
fn forward_auth_can_show_the_body_to_its_server_and_redirect_to_a_sign_in_page() {
    let server = answering(|request| match &request.body[..] {
        b"good" => ("200 OK", String::new()),
        b"" => ("401 Unauthorized", String::new()),
        _ => ("403 Forbidden", String::new()),
    });
    let auth = json!({
        "address": format!("http://{server}/"),
        "forward_body": true,
        "max_body_bytes": 4,
        "sign_in_url": "https://login.test/",
    });
    let proxy = Proxy::start(&with(json!([{"forward_auth": auth}]), echo("a")));
    let post = |body: &str, trailers: &str| {
        let head = crate::edge::manual::post("Transfer-Encoding: chunked");
        proxy.send(format!("{head}{:x}\r\n{body}\r\n0\r\n{trailers}\r\n", body.len()))
    };
    assert!(post("good", "").body.ends_with(b"good") && post("good", "X-Sum: 1\r\n").body.ends_with(b"good"));
    assert_eq!([post("evil", "").status(), post("good!", "").status()], [403, 413]);
    let anonymous = proxy.get("/", &[]);
    assert_eq!((anonymous.status(), anonymous.header("location")), (302, Some("https://login.test/")));
}

#[test]
fn forward_auth_sends_each_body_on_a_connection_of_its_own() {
    // The server ignores `Connection: close`, and reports how many requests the connection has had.
    let server = backend(|stream| {
        let mut stream = BufReader::new(stream);
        let mut count = 0;
        while let Some(request) = Message::read(&mut stream) {
            count += 1;
            let seen = format!("X-Count: {count}\r\nX-Connection: {}", request.header("connection").unwrap_or("-"));
            let answer = format!("HTTP/1.1 403 Forbidden\r\n{seen}\r\nContent-Length: 0\r\n\r\n");
            let _ = stream.get_mut().write_all(answer.as_bytes());
        }
    });
    let auth = json!({"address": format!("http://{server}/"), "forward_body": true});
    let proxy = Proxy::start(&with(json!([{"forward_auth": auth}]), echo("a")));
    // One client connection stays with one worker, and so with one pool.
    let mut client = BufReader::new(proxy.connect(80));
    let post = crate::edge::manual::post("Content-Length: 4") + "body";
    let plain = get("/", &[]);
    let answers = [&post, &post, &plain, &post].map(|request| exchange(&mut client, request).unwrap());
    let seen = answers.each_ref().map(|answer| values(answer, ["x-count", "x-connection"]));
    assert_eq!(seen, [["1", "close"], ["1", "close"], ["1", "-"], ["1", "close"]]);
}

#[test]
fn forward_auth_keeps_at_most_256_mib_of_bodies_in_memory() {
    assert_eq!(statuses_beside_a_held_body(256 << 20, "192.0.2.1", ["192.0.2.2"]), [503]);
}

#[test]
fn forward_auth_keeps_at_most_32_mib_of_bodies_for_one_client() {
    let clients = ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"];
    assert_eq!(statuses_beside_a_held_body(32 << 20, clients[0], clients), [503, 503, 200]);
}

/// Returns the status of a small upload from each of `clients`, while the body of `holder` waits
/// for its verdict. Checks that all of them can upload afterwards.
fn statuses_beside_a_held_body<const N: usize>(bytes: usize, holder: &str, clients: [&str; N]) -> [u16; N] {
    const SMALL: usize = 1 << 20;
    // The server approves small bodies, and leaves the connection of a large one to the test.
    let (sender, waiting) = mpsc::channel();
    let server = backend(move |stream| {
        let mut stream = BufReader::new(stream);
        let length: u64 = Message::read_head(&mut stream).unwrap().header("content-length").unwrap().parse().unwrap();
        io::copy(&mut stream.by_ref().take(length), &mut io::sink()).unwrap();
        if length == bytes as u64 {
            sender.send(stream).unwrap();
        } else {
            stream.get_mut().write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        }
    });
    let auth = json!({"address": format!("http://{server}/"), "forward_body": true, "max_body_bytes": bytes});
    let mut config = with(json!([{"forward_auth": auth}]), echo("a"));
    config["settings"]["trusted_proxies"] = json!(["127.0.0.0/8"]);
    let proxy = Proxy::start(&config);
    let head =
        |client, length| crate::edge::manual::post(&format!("X-Forwarded-For: {client}\r\nContent-Length: {length}"));
    let mut large = proxy.connect(80);
    large.write_all(head(holder, bytes).as_bytes()).unwrap();
    let part = "a".repeat(SMALL);
    for _ in 0..bytes / SMALL {
        large.write_all(part.as_bytes()).unwrap();
    }
    let undecided = waiting.recv_timeout(integration::scaled(PATIENCE)).unwrap();
    let upload = || clients.map(|client| proxy.send(head(client, SMALL) + &part).status());
    let statuses = upload();
    drop(undecided);
    eventually("the memory is free again", PATIENCE, || (upload() == [200; N]).then_some(()));
    statuses
}

#[test]
fn forward_auth_trusts_only_the_authority_that_it_names() {
    let [own, other] = ["127.0.0.1"; 2].map(Certificate::new);
    let address = format!("https://{}/", tls_backend(&own));
    let app = echo("a");
    let trusting = |ca: Option<&str>| with(json!([{"forward_auth": {"address": address, "ca": ca}}]), app);
    let proxy = Proxy::start(&trusting(Some(&own.chain)));
    assert_eq!(proxy.get("/", &[]).status(), 200);
    for (ca, status) in [(Some(&*other.chain), 500), (None, 500), (Some("no PEM"), 503)] {
        proxy.apply(&trusting(ca));
        assert_eq!(proxy.get("/", &[]).status(), status);
    }
}

#[test]
fn headers_change_the_request_and_the_response() {
    let headers = json!({
        "request": [["X-Set", "new"], ["X-Drop", ""], ["Host", "inner"], ["Connection", "Upgrade"]],
        "response": [["X-Frame-Options", "DENY"], ["X-Backend", ""]],
        "secure_response": [["Strict-Transport-Security", "max-age=1"]],
        "allowed_hosts": [HOST],
    });
    let proxy = Proxy::start(&with(json!([{"headers": headers}]), echo("a")));
    let changed = ["x-frame-options", "x-backend", "strict-transport-security"];
    let answer = proxy.get("/", &["X-Set: old", "X-Drop: 1"]);
    assert_eq!(values(&answer.echoed(), ["x-set", "x-drop", "host", "connection"]), ["new", "-", "inner", "-"]);
    assert_eq!(values(&answer, changed), ["DENY", "-", "-"]);
    let secure = exchange(&mut BufReader::new(proxy.connect_tls(HOST, CERTIFICATE.client(&[]))), get("/", &[]));
    assert_eq!(values(&secure.unwrap(), changed), ["DENY", "-", "max-age=1"]);
    assert_eq!(proxy.send(format!("GET / HTTP/1.1\r\nHost: {HOST}:81\r\n\r\n")).status(), 500);
}

#[test]
fn cors_answers_preflights_and_names_only_allowed_origins() {
    let cors = json!({
        "origins": ["https://a.test"],
        "origin_regexes": ["^https://[0-9]+\\.test$"],
        "methods": ["GET", "PUT"],
        "expose_headers": ["X-A"],
        "credentials": true,
        "vary": true,
    });
    let proxy = Proxy::start(&with(json!([{"headers": {"cors": cors}}]), echo("a")));
    let preflight = get("/", &["Origin: https://a.test", "Access-Control-Request-Method: PUT"]);
    let answer = proxy.send(preflight.replacen("GET", "OPTIONS", 1));
    let names = [
        "access-control-allow-origin",
        "access-control-allow-methods",
        "access-control-allow-credentials",
        "x-backend",
    ];
    assert_eq!((answer.status(), values(&answer, names)), (200, ["https://a.test", "GET,PUT", "true", "-"]));
    for (origin, allowed) in [("https://7.test", "https://7.test"), ("https://b.test", "-")] {
        let answer = proxy.get("/", &[&format!("Origin: {origin}")]);
        assert_eq!(values(&answer, [names[0], "access-control-expose-headers", "vary"]), [allowed, "X-A", "Origin"]);
    }
}

#[test]
fn redirects_keep_the_method_and_do_not_repeat() {
    let regex = "^http://app.test/old/(.*)";
    let middlewares = json!([
        {"redirect_regex": {"regex": regex, "replacement": "http://new.test/${1}", "permanent": false}},
        {"redirect_scheme": {"scheme": "https", "port": 443, "permanent": true}},
    ]);
    let proxy = Proxy::start(&with(middlewares, echo("a")));
    for (request, status, location) in [
        ("GET /old/a?b", 302, "http://new.test/a?b"),
        ("PUT /old/", 307, "http://new.test/"),
        ("GET /a?b", 301, "https://app.test/a?b"),
        ("PUT /", 308, "https://app.test/"),
    ] {
        let answer = proxy.send(format!("{request} HTTP/1.1\r\nHost: {HOST}\r\n\r\n"));
        assert_eq!((answer.status(), answer.header("location")), (status, Some(location)));
    }
    let secure = exchange(&mut BufReader::new(proxy.connect_tls(HOST, CERTIFICATE.client(&[]))), get("/", &[]));
    assert_eq!(secure.unwrap().status(), 200);
}

#[test]
fn path_changes_apply_in_order_and_keep_the_query() {
    let middlewares = json!([
        {"strip_prefix": {"prefixes": ["/api", "/v1", "/v2/"]}},
        {"replace_path_regex": {"regex": "^/old/?(.*)", "replacement": "/new/$1"}},
        {"add_prefix": {"prefix": "/app"}},
    ]);
    let proxy = Proxy::start(&with(middlewares, echo("a")));
    for (path, expected, headers) in [
        ("/api", "/app/", ["/api", "-"]),
        ("/api/v1/a%2Fb?c", "/app/v1/a%2Fb?c", ["/api", "-"]),
        ("/v1/old/a?b", "/app/new/a?b", ["/v1", "/old/a"]),
        ("/other", "/app/other", ["-", "-"]),
        ("/apiadmin", "/app/apiadmin", ["-", "-"]),
        ("/api./admin", "/app/api./admin", ["-", "-"]),
        ("/v2/a", "/app/a", ["/v2/", "-"]),
    ] {
        let seen = proxy.get(path, &[]).echoed();
        assert_eq!((target(&seen), values(&seen, ["x-forwarded-prefix", "x-replaced-path"])), (expected, headers));
    }
    assert_eq!(proxy.get("/old..", &[]).status(), 400);
}

#[test]
fn ip_lists_check_the_selected_address() {
    let app = echo("a");
    let proxy = Proxy::start(&with(json!([]), app));
    let ranges = ["192.0.2.0/24"];
    // The statuses are those without and with trust in the sender of `X-Forwarded-For`.
    for (middleware, chain, statuses) in [
        (json!({"ip_allow_list": {"ranges": ["127.0.0.1/32"]}}), "192.0.2.1", [200, 403]),
        (json!({"ip_allow_list": {"ranges": ranges, "status": 404}}), "192.0.2.1", [404, 200]),
        (json!({"ip_allow_list": {"ranges": ranges}}), "192.0.2.1, 10.0.0.1", [403, 403]),
        (json!({"ip_allow_list": {"ranges": ranges, "strategy": {"depth": 2}}}), "192.0.2.1, 10.0.0.1", [403, 200]),
        (
            json!({"ip_allow_list": {"ranges": ranges, "strategy": {"excluded": ["10.0.0.0/8"]}}}),
            "192.0.2.1, 10.0.0.1",
            [403, 200],
        ),
        (json!({"ip_deny_list": {"ranges": ranges}}), "192.0.2.1", [200, 403]),
        (json!({"ip_deny_list": {"ranges": ranges, "strategy": {"depth": 1}}}), "10.0.0.1", [403, 200]),
    ] {
        for (trusted, status) in ["203.0.113.0/24", "127.0.0.0/8"].into_iter().zip(statuses) {
            let mut config = with(json!([middleware]), app);
            config["settings"]["trusted_proxies"] = json!([trusted]);
            proxy.apply(&config);
            assert_eq!(
                proxy.get("/", &[&format!("X-Forwarded-For: {chain}")]).status(),
                status,
                "{middleware} {trusted}"
            );
        }
    }
}

#[test]
fn a_rate_limit_counts_each_client_across_workers_and_snapshots() {
    let limit = json!([{"rate_limit": {"average": 1, "period_ms": 3_600_000, "burst": 2, "key": {"header": "X-Key"}}}]);
    let proxy = Proxy::start(&with(limit.clone(), echo("a")));
    assert_eq!(
        ["X-Key: 1", "X-Key: 1", "X-Key: 1", "X-Key: 2"].map(|key| proxy.get("/", &[key]).status()),
        [200, 200, 429, 200]
    );
    proxy.apply(&with(limit, echo("b")));
    let refused = proxy.get("/", &["X-Key: 1"]);
    assert!((1..=3600).contains(&refused.header("retry-after").unwrap().parse::<u32>().unwrap()));
}

#[test]
fn buffering_passes_whole_bodies_up_to_its_limits() {
    let limits = json!({
        "max_request_bytes": 300_000,
        "max_response_bytes": 250_000,
        "memory_request_bytes": 1000,
        "memory_response_bytes": 1000,
    });
    let proxy = Proxy::start(&with(json!([{"buffering": limits}]), echo("a")));
    let start = format!("POST / HTTP/1.1\r\nHost: {HOST}\r\nTransfer-Encoding: chunked\r\n");
    let chunks = |count: usize| (0..count).map(|n| format!("64\r\n{n:0100}\r\n")).collect::<String>() + "0\r\n\r\n";
    let post = |count| proxy.send(format!("{start}\r\n{}", chunks(count)));
    for count in [1, 2000] {
        let answer = post(count);
        let body = (0..count).map(|n| format!("{n:0100}")).collect::<String>();
        assert_eq!(answer.echoed().header("content-length").unwrap(), body.len().to_string());
        assert!(answer.body.ends_with(body.as_bytes()));
    }
    assert_eq!([post(2600).status(), post(3001).status()], [500, 413]);

    let mut client = BufReader::new(proxy.connect(80));
    assert_eq!(exchange(&mut client, format!("{start}Expect: 100-continue\r\n\r\n")).unwrap().status(), 100);
    assert_eq!(exchange(&mut client, chunks(1)).unwrap().status(), 200);
}

#[test]
fn curl_decodes_each_compression() {
    let text = "a line of text\n".repeat(20_000);
    let body = text.clone();
    let app = answering(move |request| match target(request) {
        "/small" => ("200 OK", "small".to_owned()),
        "/image" => ("200 OK\r\nContent-Type: image/png", body.clone()),
        "/encoded" => ("200 OK\r\nContent-Encoding: other", body.clone()),
        _ => ("200 OK\r\nETag: \"1\"", body.clone()),
    });
    let proxy = Proxy::start(&with(json!([{"compress": {"excluded_types": ["image/png"]}}]), app));
    for encoding in ["gzip", "br", "zstd"] {
        let accept = format!("Accept-Encoding: {encoding}");
        let answer = proxy.get("/", &[&accept]);
        assert_eq!(values(&answer, ["content-encoding", "vary", "etag"]), [encoding, "Accept-Encoding", "\"1\""]);
        assert!(answer.body.len() < text.len() / 10);
        let curl = Cmd::new(binaries::tool("curl", "curl")).args(["-sS", "--compressed", "--noproxy", "*"]);
        let decoded = curl.args(["-H", &accept, "-H", &format!("Host: {HOST}"), "http://127.0.0.1/"]).ok();
        assert!(decoded.trim() == text.trim(), "{encoding}");
    }
    assert_eq!(values(&proxy.get("/", &[]), ["content-encoding", "vary"]), ["-", "Accept-Encoding"]);
    for (path, encoding) in [("/small", None), ("/image", None), ("/encoded", Some("other"))] {
        assert_eq!(proxy.get(path, &["Accept-Encoding: gzip"]).header("content-encoding"), encoding, "{path}");
    }
}

#[test]
fn events_and_grpc_are_neither_compressed_nor_buffered() {
    // The backend starts a body of the requested type, and never ends it.
    let endless = backend(|mut stream| {
        let Some(request) = Message::read(&mut BufReader::new(&stream)) else { return };
        let kind = request.header("accept").unwrap();
        let _ =
            write!(stream, "HTTP/1.1 200 OK\r\nContent-Type: {kind}\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n");
        let _ = Message::read(&mut BufReader::new(&stream));
    });
    let proxy = Proxy::start(&with(json!([{"compress": {}}, {"buffering": {}}]), endless));
    for kind in ["text/event-stream; charset=utf-8", "application/grpc+proto"] {
        let mut client = proxy.connect(80);
        client.write_all(get("/", &[&format!("Accept: {kind}"), "Accept-Encoding: gzip"]).as_bytes()).unwrap();
        let answer = Message::read_head(&mut BufReader::new(client)).unwrap();
        assert_eq!(values(&answer, ["content-type", "content-encoding"]), [kind, "-"]);
    }
}

#[test]
fn error_pages_replace_the_body_and_keep_the_status() {
    let app = answering(|request| match target(request) {
        "/missing" => ("404 Not Found\r\nContent-Encoding: gzip", "own".to_owned()),
        "/busy" => ("503 Busy\r\nRetry-After: 5", "own".to_owned()),
        _ => ("200 OK", "own".to_owned()),
    });
    let service = json!({"endpoint": {"service": "pages", "port": 80}, "path": "/{status}.html"});
    let middlewares = json!([
        {"error_page": {"statuses": [[404, 404]], "page": {"html": "<p>gone"}}},
        {"error_page": {"statuses": [[500, 599]], "page": {"service": service}}},
    ]);
    let mut config = with(middlewares, app);
    let proxy = Proxy::start(&config);
    let missing = proxy.get("/missing", &[]);
    assert_eq!((missing.status(), &missing.body[..]), (404, &b"<p>gone"[..]));
    assert_eq!(values(&missing, ["content-type", "content-encoding"]), ["text/html; charset=utf-8", "-"]);
    assert_eq!([proxy.get("/", &[]).body, proxy.get("/busy", &[]).body], [b"own"; 2]);

    config["pools"].as_array_mut().unwrap().push(pool("pages", &[echo("pages")]));
    proxy.apply(&config);
    let busy = proxy.get("/busy", &["Cookie: a=b"]);
    assert_eq!((busy.status(), busy.header("retry-after")), (503, Some("5")));
    assert_eq!((target(&busy.echoed()), busy.echoed().header("cookie")), ("/503.html", None));
    // The proxy's own errors get the page too.
    config["pools"][0] = pool("app", &["127.0.0.1:1".parse().unwrap()]);
    proxy.apply(&config);
    assert_eq!(target(&proxy.get("/", &[]).echoed()), "/502.html");
}

/// Traefik 3.7.1 keeps the tag too. It also passes on `If-Range` of a client that accepts gzip.
#[test]
fn the_tag_of_a_compressed_response_works_in_conditional_requests() {
    const TAG: &str = "\"v1\"";
    let app = answering(|request| match values(request, ["if-match", "if-none-match", "if-range", "range"]) {
        [TAG, ..] => ("204 No Content", String::new()),
        ["-", TAG, ..] => ("304 Not Modified", String::new()),
        ["-", _, TAG | "-", "bytes=1-"] => ("206 Partial Content", "a".repeat(1_999)),
        ["-", ..] => ("200 OK\r\nETag: \"v1\"", "a".repeat(2_000)),
        _ => ("412 Precondition Failed", String::new()),
    });
    let proxy = Proxy::start(&with(json!([{"compress": {}}]), app));
    let first = proxy.get("/", &["Accept-Encoding: gzip"]);
    for (method, condition, encoding, status) in [
        ("PUT", "If-Match", "gzip", 204),
        ("GET", "If-None-Match", "gzip", 304),
        ("GET", "Range: bytes=1-\r\nIf-Range", "identity", 206),
        ("GET", "Range: bytes=1-\r\nIf-Range", "gzip", 200),
    ] {
        let headers = format!("{condition}: {}\r\nAccept-Encoding: {encoding}", first.header("etag").unwrap());
        assert_eq!(proxy.send(get("/", &[&headers]).replacen("GET", method, 1)).status(), status, "{headers}");
    }
}
