//! The endpoints for HTTP routes, their proxies and their certificates.

use crate::endpoint::endpoints;
use crate::view::{
    AuthorityView, CertificateView, Done, NodeLog, NodeStats, ProxySettings, RouteChange, RouteDetails, RouteList,
};
use routes::Route;
use routes::explain::{Explanation, Question};

endpoints! {
    list route_endpoints;

    /// List TLS certificates, without their keys
    CertificateList: Reader GET "/v1/certificates" => Vec<CertificateView>;

    /// Add or replace a TLS certificate
    CertificateAdd: Operator POST "/v1/certificates" (crate::view::CertificateAdd) => CertificateView where
        example: r#"{"chain": "the chain in PEM", "key": "the private key in PEM"}"#;

    /// Remove a TLS certificate
    CertificateRemove(name): Operator DELETE "/v1/certificates/{name}" => Done;

    /// Repeat a failed ACME order
    CertificateRetry(name): Operator POST "/v1/certificates/{name}/retry" => Done;

    /// Get the roots of the internal authority
    AuthorityGet: Viewer[*] GET "/v1/certificate-authority" => AuthorityView;

    /// Create the internal authority unless it exists
    AuthorityCreate: Operator POST "/v1/certificate-authority" => AuthorityView;

    /// List the HTTP routes of this node
    HttpRouteList: Viewer[*] GET "/v1/http-routes" => RouteList;

    /// Get an HTTP route with its backends
    HttpRouteGet(name): Viewer[?] GET "/v1/http-routes/{name}" => RouteDetails;

    /// Create or replace an HTTP route
    HttpRoutePut(name): Developer[name, body.name] PUT "/v1/http-routes/{name}" (Route) => RouteChange, {
        /// Fail with 409 if the route exists
        create: bool,
        /// Return the result without changing anything
        dry_run: bool,
    } where
        example: r#"{"name": "shop", "rule": "Host(`shop.example.com`)",
            "targets": [{"endpoint": {"port": 8080, "service": "shop_web"}, "weight": 1}]}"#;

    /// Remove an HTTP route
    HttpRouteRemove(name): Developer[name] DELETE "/v1/http-routes/{name}" => Done;

    /// Tell which route would take a request, and why
    ProxyExplain: Viewer[?] POST "/v1/proxy/explain" (Question) => Explanation where
        example: r#"{"client": "192.0.2.1", "method": "GET", "url": "https://shop.example.com/cart"}"#;

    /// Get the statistics of the proxies of all nodes or of one
    ProxyStats: Viewer[*] GET "/v1/proxy/stats" => Vec<NodeStats>, {
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
    } where needs_all_rows: false;

    /// Get the access logs of all nodes or of one
    ProxyLog: Reader GET "/v1/proxy/log" => Vec<NodeLog>, {
        /// Restrict to this node: name, id or id prefix
        node: Option<String>,
        /// Number of lines from the end of each instance's or node's log
        tail: Option<usize>,
        /// `ID=POSITION,…`: continue each instance's or node's log from the `next` position of an
        /// earlier response
        after: Option<String>,
    } where needs_all_rows: false;

    /// Get the settings of the proxies
    ProxySettingsGet: Viewer[*] GET "/v1/proxy/settings" => ProxySettings;

    /// Replace the settings of the proxies
    ProxySettingsPut: Operator PUT "/v1/proxy/settings" (ProxySettings) => Done where
        example: r#"{"access_log": "combined", "trusted_proxies": ["10.0.0.0/8"]}"#;
}
