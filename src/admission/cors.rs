//! CORS and protection against CSRF and DNS rebinding. Only web pages served by this node, by another member,
//! or from a configured origin may send requests.
//!
//! A browser lets any page send requests to any address it can reach, including a node on the same machine,
//! and sends a simple `POST` without a preflight. It does reveal where a request comes from, in
//! `Sec-Fetch-Site` and `Origin`. After DNS rebinding, these headers make a hostile page look same-origin, so
//! it is detected by the unknown name in `Host`. Non-browser clients send neither of the first two headers,
//! and address the node by one of its own names.
//!
//! With etcd's flags, clients may use any name, as in etcd. Only browsers need a known one, and only without
//! TLS, where no certificate proves the name.
//!
//! The console keeps working when the node that served it goes down, by sending cross-origin requests to the
//! other members. They recognize it by the member address in its origin.

use std::borrow::Cow;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use kvorum_api::ErrorCode;
use kvorum_config::ANY;
use kvorum_core::throttle::Throttle;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Top-level domains that cannot be registered, so no page on the internet can use them.
const PRIVATE_TLDS: [&str; 5] = ["internal", "local", "localhost", "svc", "test"];

/// Paths readable from any host or origin. They only report the node's health, and probes and scrapers use
/// whatever name they were configured with.
const PUBLIC_PATHS: [&str; 7] =
    ["/health", "/livez", "/metrics", "/metrics/prometheus", "/ready", "/readyz", "/version"];

/// Response headers that cross-origin pages may read.
const EXPOSED_HEADERS: &str = "ETag, Retry-After, X-Kvorum-Revision, X-Kvorum-Create-Revision, X-Kvorum-Version, \
                       X-Kvorum-Lease, X-Kvorum-Stamp, X-Kvorum-Error";
const ALLOWED_METHODS: &str = "GET, HEAD, POST, PUT, PATCH, DELETE";
/// How long a browser may cache a preflight response, in seconds.
const PREFLIGHT_MAX_AGE: &str = "600";

/// Name and value of the header by which the console identifies its requests.
pub const CONSOLE_HEADER: (&str, &str) = ("x-requested-with", "console");

/// A response header.
pub type Header = (&'static str, String);

/// Why a request failed the origin check. Messages name the option to set, if there is one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OriginError {
    /// The `Host` header is not a known name of this node.
    #[error(
        "unknown host {0:?}, rejected to prevent DNS rebinding; if it is a name of this node, add it to allowed_hosts"
    )]
    Host(String),
    /// The `Host` header is not in etcd's `--host-whitelist`.
    #[error("host {0:?} is not in --host-whitelist; add it there, or connect with TLS")]
    NotWhitelisted(String),
    /// The request came from a web page whose origin is not allowed.
    #[error("cross-origin request from {0} rejected; to allow it, add the origin to allowed_origins")]
    Origin(String),
    /// A browser sent a request to a peer-only route.
    #[error("this route is for peers only and does not accept requests from web pages")]
    Browser,
}

impl OriginError {
    /// Returns the stable error code.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Host(_) | Self::NotWhitelisted(_) => ErrorCode::UnknownHost,
            Self::Origin(_) | Self::Browser => ErrorCode::OriginNotAllowed,
        }
    }
}

/// The origin of a request that passed the check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// A non-browser client, or a browser navigation whose response only the user sees.
    Direct,
    /// A page served by this node.
    SameOrigin,
    /// An allowed cross-origin page.
    CrossOrigin(CorsRequest),
}

impl Origin {
    /// Returns whether the request comes from a page served by this node or another member.
    pub fn is_cluster_page(&self) -> bool {
        match self {
            Self::Direct => false,
            Self::SameOrigin => true,
            Self::CrossOrigin(allowed) => allowed.is_member_origin,
        }
    }
}

/// Callback that returns the members' current URLs, such as `http://10.0.0.1:21001`.
#[derive(Clone)]
struct MemberUrls(Arc<dyn Fn() -> Vec<String> + Send + Sync>);

impl fmt::Debug for MemberUrls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemberUrls")
    }
}

/// The host names by which a node may be addressed, and the origins allowed to send it cross-origin requests.
#[derive(Debug, Clone, Default)]
pub struct OriginPolicy {
    hosts: Vec<String>,
    origins: Vec<String>,
    members: Option<MemberUrls>,
    /// With etcd's flags, the value of `--host-whitelist`, which is empty by default.
    host_whitelist: Option<Vec<String>>,
    warnings: Arc<Mutex<Throttle>>,
}

impl OriginPolicy {
    /// Allows requests addressed to the node's `names` (which may include a port) or to `hosts`, and
    /// cross-origin requests from `origins`.
    pub fn new<'a>(names: impl IntoIterator<Item = &'a str>, hosts: &[String], origins: &[String]) -> Self {
        let names = names.into_iter().map(|name| host_of(name).to_ascii_lowercase());
        let hosts = names.chain(hosts.iter().map(|host| host.to_ascii_lowercase())).collect();
        let origins = origins.iter().map(|origin| origin.to_ascii_lowercase()).collect();
        Self { hosts, origins, ..Self::default() }
    }

    /// Applies etcd's rules for host names. Without TLS, only the hosts in `whitelist` are allowed, unless it
    /// is empty.
    #[must_use]
    pub fn with_host_whitelist(self, whitelist: &[String]) -> Self {
        let hosts = whitelist.iter().map(|host| host_of(host).to_owned()).collect();
        Self { host_whitelist: Some(hosts), ..self }
    }

    /// Also allows pages served by any member. `urls` returns the members' client URLs, and is called only
    /// for cross-origin requests.
    #[must_use]
    pub fn with_members(self, urls: impl Fn() -> Vec<String> + Send + Sync + 'static) -> Self {
        Self { members: Some(MemberUrls(Arc::new(urls))), ..self }
    }

    /// Checks a request by its `method`, `path` and headers, and returns its origin. Logs rejections, at a
    /// limited rate.
    ///
    /// # Errors
    /// [`OriginError::Host`] or [`OriginError::NotWhitelisted`] if the host is not allowed,
    /// [`OriginError::Origin`] if the origin is not.
    pub fn check<'a>(
        &self,
        method: &str,
        path: &str,
        uses_tls: bool,
        header: impl Fn(&'static str) -> Option<&'a [u8]>,
    ) -> Result<Origin, OriginError> {
        self.classify(method, path, uses_tls, header).inspect_err(|error| {
            if self.warnings.lock().try_acquire(Instant::now().into()).is_some() {
                tracing::warn!(code = error.code().label(), reason = %error, "rejected HTTP request");
            }
        })
    }

    fn classify<'a>(
        &self,
        method: &str,
        path: &str,
        uses_tls: bool,
        header: impl Fn(&'static str) -> Option<&'a [u8]>,
    ) -> Result<Origin, OriginError> {
        let text = |name| header(name).map(String::from_utf8_lossy);
        let is_read = matches!(method, "GET" | "HEAD");
        let is_public = is_read && is_public(path);
        let origin = text("origin");
        let site = text("sec-fetch-site");
        if !is_public && let Some(host) = text("host") {
            self.check_host(&host, uses_tls, origin.is_some() || site.is_some())?;
        }

        // A page may call from a configured origin, or from that of a member.
        let allowed = |origin: &str, is_member_origin: bool| {
            let requested_headers = text("access-control-request-headers").map(Cow::into_owned);
            let is_preflight = method == "OPTIONS" && header("access-control-request-method").is_some();
            Origin::CrossOrigin(CorsRequest {
                origin: origin.to_owned(),
                is_member_origin,
                is_preflight,
                requested_headers,
            })
        };
        if let Some(origin) = &origin
            && self.origins.iter().any(|known| known == ANY || known.eq_ignore_ascii_case(origin))
        {
            if may_have_cached_password(method, &header) && self.is_foreign_page(&header) {
                return Err(OriginError::Origin(excerpt(origin)));
            }
            return Ok(allowed(origin, false));
        }
        let is_cross_origin = self.is_cross_origin(&header);
        if let Some(origin) = &origin
            && is_cross_origin
            && self.is_member_origin(origin)
        {
            return Ok(allowed(origin, true));
        }

        // Any other cross-origin request is rejected, unless its path is public or it follows a link. The response to a
        // followed link is visible only to the user, not to the linking page.
        let is_link = is_read
            && origin.is_none()
            && text("sec-fetch-mode").is_some_and(|mode| mode == "navigate")
            && text("sec-fetch-dest").is_some_and(|dest| dest == "document");
        if is_cross_origin && !is_link && !is_public {
            let from = origin.map_or_else(|| site.unwrap_or_default().into_owned(), Cow::into_owned);
            return Err(OriginError::Origin(excerpt(&from)));
        }

        // Browsers send `Origin` with every page request that can change state.
        let is_from_page = origin.is_some() || site.is_some_and(|site| site == "same-origin");
        Ok(if is_from_page && !is_cross_origin { Origin::SameOrigin } else { Origin::Direct })
    }

    /// Returns whether the request comes from a page that at most the wildcard allows. Such a page must not act with the
    /// credentials that the browser adds by itself.
    pub fn is_foreign_page<'a>(&self, header: impl Fn(&'static str) -> Option<&'a [u8]>) -> bool {
        self.origins.iter().any(|known| known == ANY)
            && header("origin").map(String::from_utf8_lossy).is_some_and(|origin| {
                !self.origins.iter().any(|known| known.eq_ignore_ascii_case(&origin))
                    && self.is_cross_origin(&header)
                    && !self.is_member_origin(&origin)
            })
    }

    fn is_cross_origin<'a>(&self, header: impl Fn(&'static str) -> Option<&'a [u8]>) -> bool {
        let text = |name| header(name).map(String::from_utf8_lossy);
        match (text("sec-fetch-site").as_deref(), text("origin")) {
            (Some("cross-site" | "same-site"), _) => true,
            (Some("same-origin"), Some(origin)) => !self.is_own(&origin, text("host").as_deref()),
            (_, Some(origin)) => !text("host").is_some_and(|host| matches_host(&origin, &host)),
            (_, None) => false,
        }
    }

    fn check_host(&self, authority: &str, uses_tls: bool, is_browser: bool) -> Result<(), OriginError> {
        let host = host_of(authority);
        match self.host_whitelist.as_deref() {
            Some(_) if uses_tls => Ok(()),
            Some([]) if !is_browser => Ok(()),
            Some([]) | None if self.is_known_host(host) => Ok(()),
            Some([]) | None => Err(OriginError::Host(excerpt(authority))),
            Some(listed) if listed.iter().any(|it| it == ANY || it.eq_ignore_ascii_case(host)) => Ok(()),
            Some(_) => Err(OriginError::NotWhitelisted(excerpt(authority))),
        }
    }

    /// Returns whether `origin` is the URL of a member.
    fn is_member_origin(&self, origin: &str) -> bool {
        let Some(MemberUrls(urls)) = &self.members else { return false };
        let page = parse_origin(origin);
        page.is_some() && urls().iter().any(|url| parse_origin(url) == page)
    }

    /// Returns whether a same-origin page at `origin` was served by this node. If a proxy has rewritten
    /// `host`, the page's host must be one of the node's names.
    fn is_own(&self, origin: &str, host: Option<&str>) -> bool {
        host.is_some_and(|host| matches_host(origin, host))
            || origin.split_once("://").is_some_and(|(_, authority)| self.is_known_host(host_of(authority)))
    }

    fn is_known_host(&self, host: &str) -> bool {
        let host = host.strip_suffix('.').unwrap_or(host);
        // Single-label names and IP addresses come from the local network, not from public DNS.
        !host.contains('.')
            || has_private_tld(host)
            || host.parse::<IpAddr>().is_ok()
            || self.hosts.iter().any(|known| known == ANY || known.eq_ignore_ascii_case(host))
    }
}

/// Returns whether the browser may have added the request's password by itself. It does so for a WebSocket and for
/// requests without a preflight, of which only a `POST` is of use to a page that cannot read the response (Fetch
/// Standard, "CORS-safelisted request-header").
fn may_have_cached_password<'a>(method: &str, header: impl Fn(&'static str) -> Option<&'a [u8]>) -> bool {
    let starts_with = |name, start: &[u8]| {
        header(name)
            .and_then(|value| value.get(..start.len()))
            .is_some_and(|it| it.eq_ignore_ascii_case(start))
    };
    starts_with("authorization", b"basic ")
        && (header("upgrade").is_some()
            || (method == "POST" && !starts_with("content-type", b"application/json")))
}

/// Returns the start of a header value for an error message. It has no spaces or quotes, because deployment
/// scripts act on phrases in the log.
fn excerpt(value: &str) -> String {
    value.chars().take_while(|c| c.is_ascii_graphic() && *c != '"').take(255).collect()
}

/// Returns whether `path` is readable from anywhere. etcd's probes have one subpath per check.
fn is_public(path: &str) -> bool {
    let probe = ["/livez/", "/readyz/"].into_iter().any(|checks| path.starts_with(checks));
    probe || PUBLIC_PATHS.contains(&path)
}

/// Returns whether `host` ends in a top-level domain that cannot be registered.
fn has_private_tld(host: &str) -> bool {
    host.rsplit_once('.')
        .is_some_and(|(_, last)| PRIVATE_TLDS.iter().any(|end| last.eq_ignore_ascii_case(end)))
}

/// Rejects every request sent by a browser. Used for peer-only routes.
///
/// # Errors
/// [`OriginError::Browser`] if the headers identify a browser.
pub fn reject_browsers<'a>(header: impl Fn(&'static str) -> Option<&'a [u8]>) -> Result<(), OriginError> {
    let is_from_page = header("origin").is_some() || header("sec-fetch-site").is_some();
    if is_from_page { Err(OriginError::Browser) } else { Ok(()) }
}

/// An allowed cross-origin request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorsRequest {
    origin: String,
    /// Whether the page was served by another member.
    is_member_origin: bool,
    /// Whether this is a CORS preflight request.
    pub is_preflight: bool,
    requested_headers: Option<String>,
}

impl CorsRequest {
    /// Returns the CORS headers for the response.
    pub fn headers(self) -> Vec<Header> {
        let mut headers = vec![("access-control-allow-origin", self.origin), ("vary", "Origin".to_owned())];
        if self.is_preflight {
            headers.push(("access-control-allow-methods", ALLOWED_METHODS.to_owned()));
            headers.push(("access-control-max-age", PREFLIGHT_MAX_AGE.to_owned()));
            headers.extend(self.requested_headers.map(|names| ("access-control-allow-headers", names)));
        } else {
            headers.push(("access-control-expose-headers", EXPOSED_HEADERS.to_owned()));
        }
        headers
    }
}

/// Returns the host part of `host:port`, without the brackets of an IPv6 address.
fn host_of(authority: &str) -> &str {
    if let Some((host, _)) = authority.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return host;
    }
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) && !host.contains(':') => host,
        Some(_) | None => authority,
    }
}

/// Splits an origin into scheme, host and port. All loopback names are normalized to `localhost`.
fn parse_origin(origin: &str) -> Option<(&str, String, &str)> {
    let (scheme, authority) = origin.split_once("://")?;
    let port = authority.rsplit_once(':').map(|(_, port)| port);
    let port = port.filter(|port| port.bytes().all(|byte| byte.is_ascii_digit()));
    let port = port.unwrap_or(if scheme == "https" { "443" } else { "80" });
    let host = host_of(authority).to_ascii_lowercase();
    let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|addr| addr.is_loopback());
    Some((scheme, if is_loopback { "localhost".to_owned() } else { host }, port))
}

/// Returns whether `origin` refers to `host`, ignoring case and the default port.
fn matches_host(origin: &str, host: &str) -> bool {
    let Some((scheme, authority)) = origin.split_once("://") else { return false };
    let default_port = if scheme == "https" { ":443" } else { ":80" };
    let bare =
        |authority: &str| authority.strip_suffix(default_port).unwrap_or(authority).to_ascii_lowercase();
    bare(authority) == bare(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a request, and returns its CORS details if it is an allowed cross-origin one.
    fn check(method: &str, headers: &[(&str, &str)]) -> Result<Option<CorsRequest>, OriginError> {
        let named = ["kv.example.com".to_owned()];
        let foreign = ["https://app.example.com".to_owned()];
        let policy = OriginPolicy::new(["node1.example.net:21001", "0.0.0.0:21001"], &named, &foreign);
        let header =
            |name| headers.iter().find(|(known, _)| *known == name).map(|(_, value)| value.as_bytes());
        policy.check(method, "/v1/kv/k", false, header).map(|origin| match origin {
            Origin::CrossOrigin(allowed) => Some(allowed),
            Origin::Direct | Origin::SameOrigin => None,
        })
    }

    #[test]
    fn wildcard_does_not_make_a_page_trusted() {
        let policy = OriginPolicy::new([], &[], &[ANY, "https://app.example"].map(str::to_owned));
        let post = |origin, content_type| {
            let headers = [
                ("host", "kv"),
                ("origin", origin),
                ("content-type", content_type),
                ("authorization", "Basic eDp4"),
            ];
            let header = |name| headers.iter().find(|it| it.0 == name).map(|it| str::as_bytes(it.1));
            (policy.is_foreign_page(header), policy.check("POST", "/v1/txn", true, header).is_ok())
        };
        assert_eq!(
            ["https://kv", "https://app.example"].map(|origin| post(origin, "text/plain")),
            [(false, true); 2]
        );
        assert_eq!(
            ["https://other.example", "null"].map(|origin| post(origin, "text/plain")),
            [(true, false); 2]
        );
        assert_eq!(post("https://other.example", "application/json"), (true, true));
    }

    #[test]
    fn with_etcd_flags_only_browsers_without_tls_need_a_known_host() {
        let check = |whitelist: &[&str], uses_tls, host: &'static str, more: Option<(&str, &'static str)>| {
            let whitelist: Vec<_> = whitelist.iter().map(ToString::to_string).collect();
            let headers = [Some(("host", host)), more];
            let header = |name| headers.iter().flatten().find(|it| it.0 == name).map(|it| it.1.as_bytes());
            let policy = OriginPolicy::default().with_host_whitelist(&whitelist);
            policy.check("POST", "/v3/kv/put", uses_tls, header).map(drop)
        };
        let host = "etcd.example.com";
        assert_eq!(check(&[], false, host, None), Ok(()));
        for browser in [("origin", "http://etcd.example.com"), ("sec-fetch-site", "same-origin")] {
            assert_eq!(check(&[], false, host, Some(browser)), Err(OriginError::Host(host.to_owned())));
            assert_eq!(check(&[], true, host, Some(browser)), Ok(()));
            assert_eq!(check(&[host], false, host, Some(browser)), Ok(()));
        }
        assert_eq!(check(&["::1"], false, "[::1]:2379", None), Ok(()));
        assert_eq!(check(&[host], true, "etcd.svc", None), Ok(()));
        assert_eq!(
            check(&[host], false, "etcd.svc", None),
            Err(OriginError::NotWhitelisted("etcd.svc".into()))
        );
        assert_eq!(
            check(&[], true, host, Some(("origin", "two words"))),
            Err(OriginError::Origin("two".into()))
        );
    }

    #[test]
    fn probe_paths_accept_any_host() {
        let host = |name| (name == "host").then_some(&b"probed.example.com"[..]);
        for path in PUBLIC_PATHS.into_iter().chain(["/readyz/linearizable_read", "/livez/serializable_read"])
        {
            assert_eq!(OriginPolicy::default().check("GET", path, false, host), Ok(Origin::Direct));
            assert!(OriginPolicy::default().check("POST", path, false, host).is_err());
        }
    }

    #[test]
    fn host_must_be_known_name_or_address() {
        for host in [
            "127.0.0.1:21001",
            "10.0.0.1",
            "[::1]:21001",
            "[fe80::1]",
            "localhost:21001",
            "LOCALHOST",
            "kv.localhost",
            "kvorum-1:21001",
            "node1.example.net",
            "Node1.Example.Net.:21001",
            "kv.example.com:80",
            "kvorum.default.svc",
            "kvorum-0.kvorum.default.svc.cluster.local:2379",
            "x",
        ] {
            assert_eq!(check("PUT", &[("host", host)]), Ok(None), "{host}");
        }
        assert_eq!(check("PUT", &[]), Ok(None));
        for host in
            ["evil.example", "127.0.0.1.evil.example:21001", "example.com", "localhost.evil.example:80"]
        {
            let error = check("GET", &[("host", host)]).unwrap_err();
            assert_eq!(
                (error.code().as_str(), error.to_string().contains("allowed_hosts")),
                ("unknown_host", true)
            );
        }
    }

    #[test]
    fn same_origin_is_allowed_and_cross_origin_rejected() {
        let host = ("host", "127.0.0.1:21001");
        let own = [("origin", "http://127.0.0.1:21001"), ("sec-fetch-site", "same-origin")];
        assert_eq!(check("POST", &[host, own[0], own[1]]), Ok(None));
        assert_eq!(check("POST", &[host, own[0]]), Ok(None));
        assert_eq!(check("GET", &[host, ("sec-fetch-site", "none")]), Ok(None));
        // Behind a proxy that rewrites `Host`.
        let proxied = [host, ("origin", "https://kv.example.com"), own[1]];
        assert_eq!(check("POST", &proxied), Ok(None));
        let unknown = [host, ("origin", "https://evil.example"), own[1]];
        assert_eq!(check("POST", &unknown).unwrap_err().code(), "origin_not_allowed");
        assert_eq!(
            check("POST", &[("host", "kv.example.com"), ("origin", "https://kv.example.com:443")]),
            Ok(None)
        );
        for foreign in [
            ("origin", "http://evil.example"),
            ("origin", "null"),
            ("origin", "http://127.0.0.1:3000"),
            ("origin", "http://127.0.0.1"),
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-site", "same-site"),
        ] {
            let error = check("POST", &[host, foreign]).unwrap_err();
            assert_eq!(error.code(), "origin_not_allowed", "{foreign:?}");
        }
    }

    #[test]
    fn cross_site_link_is_allowed_but_form_post_is_not() {
        let followed = [
            ("host", "localhost:21001"),
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-mode", "navigate"),
            ("sec-fetch-dest", "document"),
        ];
        assert_eq!(check("GET", &followed), Ok(None));
        assert!(check("POST", &followed).is_err());
        let framed = [followed[0], followed[1], followed[2], ("sec-fetch-dest", "iframe")];
        assert!(check("GET", &framed).is_err());
    }

    #[test]
    fn allowed_origin_gets_cors_headers() {
        let page = [
            ("host", "localhost:21001"),
            ("origin", "https://app.example.com"),
            ("sec-fetch-site", "cross-site"),
            ("access-control-request-method", "PUT"),
            ("access-control-request-headers", "if-match"),
        ];
        let headers = |method| check(method, &page).unwrap().unwrap().headers();
        let preflight = headers("OPTIONS");
        assert!(preflight.contains(&("access-control-allow-origin", "https://app.example.com".to_owned())));
        assert!(preflight.contains(&("access-control-allow-headers", "if-match".to_owned())));
        assert!(headers("PUT").iter().any(|(name, _)| *name == "access-control-expose-headers"));
    }

    #[test]
    fn member_origins_are_allowed_and_identified() {
        let urls =
            || ["http://node1.example.net:21001", "http://127.0.0.1:21002"].map(str::to_owned).to_vec();
        let policy = OriginPolicy::default().with_members(urls);
        let check = |origin: Option<&'static str>| {
            let header = |name: &'static str| match name {
                "host" => Some(&b"127.0.0.1:21003"[..]),
                "origin" => origin.map(str::as_bytes),
                _ => None,
            };
            policy.check("PUT", "/v1/kv/k", false, header)
        };
        assert_eq!(check(None), Ok(Origin::Direct));
        assert_eq!(check(Some("http://127.0.0.1:21003")), Ok(Origin::SameOrigin));
        for member in ["http://Node1.example.net:21001", "http://localhost:21002", "http://[::1]:21002"] {
            let origin = check(Some(member)).unwrap();
            assert!(origin.is_cluster_page() && origin != Origin::SameOrigin, "{member}");
        }
        for other in ["https://node1.example.net:21001", "http://node1.example.net", "http://localhost:3000"]
        {
            assert_eq!(check(Some(other)).unwrap_err().code(), "origin_not_allowed", "{other}");
        }
    }

    #[test]
    fn peer_routes_reject_browsers() {
        assert_eq!(reject_browsers(|_| None), Ok(()));
        assert_eq!(
            reject_browsers(|name| (name == "origin").then_some(b"http://x")),
            Err(OriginError::Browser)
        );
    }
}
