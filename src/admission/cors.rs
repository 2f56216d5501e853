//! Which web pages may call a node: its own, those of the other members, and those that the operator
//! names.
//!
//! A browser sends the requests of any page that it shows to any address that it reaches, a node on
//! its own machine among them, and asks nobody before a plain `POST`. But it says where a request
//! comes from, in `Sec-Fetch-Site` and `Origin`. A page whose name was pointed at the node's address
//! after it was loaded seems to be the node's own by these, and is known by that name in `Host`.
//! Other programs send neither of the first two, and call a node by a name that it has.
//!
//! The console is a page of the node that has served it. It goes on when that one is down, and so calls
//! the other members, for which it is a page from elsewhere. They know it by the address in its origin.

use std::borrow::Cow;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

/// The ends of names that nobody can register, so that no page of the internet has one.
const PRIVATE: [&str; 5] = ["internal", "local", "localhost", "svc", "test"];

/// What anybody may read, for it tells only how the node is: probes and scrapers come by whatever
/// name they were given.
const OPEN: [&str; 7] =
    ["/health", "/livez", "/metrics", "/metrics/prometheus", "/ready", "/readyz", "/version"];

/// What stands for all hosts, or all origins.
pub const ANY: &str = "*";

/// What pages may read of an answer besides its body.
const EXPOSED: &str = "ETag, Retry-After, X-Kvorum-Revision, X-Kvorum-Create-Revision, X-Kvorum-Version, \
                       X-Kvorum-Lease, X-Kvorum-Stamp, X-Kvorum-Error";
const METHODS: &str = "GET, HEAD, POST, PUT, PATCH, DELETE";
/// How long a browser may remember what it was allowed, in seconds.
const REMEMBERED: &str = "600";

/// The header by which the console says that a request is its own, and its value.
pub const CONSOLE: (&str, &str) = ("x-requested-with", "console");

/// A header of an answer.
pub type Header = (&'static str, String);

/// Why a request is refused. Each message says what to set.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The node does not know the name by which it was called.
    #[error(
        "this node does not know the host {0:?}, and refuses it to keep other sites' web pages out; if it is one of its names, add it to allowed_hosts"
    )]
    Host(String),
    /// A web page of another origin has sent the request.
    #[error(
        "a web page of another origin ({0}) has sent this request; if it may, add its origin to allowed_origins"
    )]
    Origin(String),
    /// A web page has sent what only nodes send.
    #[error("a web page has sent this request, which only nodes may send")]
    Page,
}

impl Refusal {
    /// Its stable name.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Host(_) => "unknown_host",
            Self::Origin(_) | Self::Page => "origin_not_allowed",
        }
    }
}

/// The origin of a request that may come in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// A program, or a browser that shows the answer to nobody but its user.
    Program,
    /// A page of the node itself.
    Own,
    /// A page from elsewhere that may call.
    Foreign(Allowed),
}

impl Origin {
    /// Whether the request comes from a page that a node serves: this one, or another member.
    pub fn is_a_nodes(&self) -> bool {
        match self {
            Self::Program => false,
            Self::Own => true,
            Self::Foreign(allowed) => allowed.is_a_members,
        }
    }
}

/// Tells the URLs of the members as they are now, such as `http://10.0.0.1:21001`.
#[derive(Clone)]
struct Members(Arc<dyn Fn() -> Vec<String> + Send + Sync>);

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Members")
    }
}

/// The hosts by which a node may be called, and the foreign pages that may call it.
#[derive(Debug, Clone, Default)]
pub struct Origins {
    hosts: Vec<String>,
    foreign: Vec<String>,
    members: Option<Members>,
}

impl Origins {
    /// Takes calls to `names` of the node, which may have a port, and to `hosts`, and from pages of
    /// the `foreign` origins.
    pub fn new<'a>(names: impl IntoIterator<Item = &'a str>, hosts: &[String], foreign: &[String]) -> Self {
        let names = names.into_iter().map(|name| host_of(name).to_ascii_lowercase());
        let hosts = names.chain(hosts.iter().map(|host| host.to_ascii_lowercase())).collect();
        let foreign = foreign.iter().map(|origin| origin.to_ascii_lowercase()).collect();
        Self { hosts, foreign, members: None }
    }

    /// Takes calls from the pages of all members besides. `urls` tells where clients reach these, and is
    /// asked only when a page from elsewhere calls.
    #[must_use]
    pub fn with_members(self, urls: impl Fn() -> Vec<String> + Send + Sync + 'static) -> Self {
        Self { members: Some(Members(Arc::new(urls))), ..self }
    }

    /// Judges a request by its `method`, `path` and headers, and tells where it comes from.
    ///
    /// # Errors
    /// When the request comes from another page, or may do so.
    pub fn judge<'a>(
        &self,
        method: &str,
        path: &str,
        header: impl Fn(&'static str) -> Option<&'a [u8]>,
    ) -> Result<Origin, Refusal> {
        let text = |name| header(name).map(String::from_utf8_lossy);
        let only_reads = matches!(method, "GET" | "HEAD");
        let is_open = only_reads && is_open(path);
        let host = text("host");
        if let Some(host) = &host
            && !is_open
            && !self.knows(host_of(host))
        {
            return Err(Refusal::Host(host.chars().take(255).collect()));
        }
        let (origin, site) = (text("origin"), text("sec-fetch-site"));
        let allowed = |origin: &str, is_a_members: bool| {
            let requested = text("access-control-request-headers").map(Cow::into_owned);
            let is_question = method == "OPTIONS" && header("access-control-request-method").is_some();
            Origin::Foreign(Allowed { origin: origin.to_owned(), is_a_members, is_question, requested })
        };
        if let Some(origin) = &origin
            && self.foreign.iter().any(|known| known == ANY || known.eq_ignore_ascii_case(origin))
        {
            return Ok(allowed(origin, false));
        }
        let is_foreign = match (&site, &origin) {
            (Some(site), _) if matches!(&**site, "cross-site" | "same-site") => true,
            (Some(site), Some(origin)) if &**site == "same-origin" => !self.is_own(origin, host.as_deref()),
            (_, Some(origin)) => !host.is_some_and(|host| is_at(origin, &host)),
            (_, None) => false,
        };
        if let Some(origin) = &origin
            && is_foreign
            && self.is_a_members(origin)
        {
            return Ok(allowed(origin, true));
        }
        // A link that somebody follows shows the answer to nobody else.
        let is_link = only_reads
            && origin.is_none()
            && text("sec-fetch-mode").is_some_and(|mode| mode == "navigate")
            && text("sec-fetch-dest").is_some_and(|shown| shown == "document");
        if is_foreign && !is_link && !is_open {
            let from = origin.map_or_else(|| site.unwrap_or_default().into_owned(), Cow::into_owned);
            return Err(Refusal::Origin(from.chars().take(255).collect()));
        }
        // Browsers name the origin with all requests of pages that may change something.
        let is_a_pages = origin.is_some() || site.is_some_and(|site| site == "same-origin");
        Ok(if is_a_pages && !is_foreign { Origin::Own } else { Origin::Program })
    }

    /// Whether a page of `origin` was loaded from a member.
    fn is_a_members(&self, origin: &str) -> bool {
        let Some(Members(urls)) = &self.members else { return false };
        let page = parts_of(origin);
        page.is_some() && urls().iter().any(|url| parts_of(url) == page)
    }

    /// Whether a page that was loaded from where it calls, at `origin`, is the node's own. A proxy may
    /// have written another `host`, and the page's own must be one of the node's then.
    fn is_own(&self, origin: &str, host: Option<&str>) -> bool {
        host.is_some_and(|host| is_at(origin, host))
            || origin.split_once("://").is_some_and(|(_, authority)| self.knows(host_of(authority)))
    }

    fn knows(&self, host: &str) -> bool {
        let host = host.strip_suffix('.').unwrap_or(host);
        // Whoever has a name of one part, or an address, has it from the network that it is in.
        !host.contains('.')
            || ends_privately(host)
            || host.parse::<IpAddr>().is_ok()
            || self.hosts.iter().any(|known| known == ANY || known.eq_ignore_ascii_case(host))
    }
}

/// Whether anybody may read what is at `path`. Of etcd's probes there is one for each check.
fn is_open(path: &str) -> bool {
    let probe = ["/livez/", "/readyz/"].into_iter().any(|checks| path.starts_with(checks));
    probe || OPEN.contains(&path)
}

/// Whether the last part of `host` is an end that nobody can register.
fn ends_privately(host: &str) -> bool {
    host.rsplit_once('.').is_some_and(|(_, last)| PRIVATE.iter().any(|end| last.eq_ignore_ascii_case(end)))
}

/// Refuses what a browser has sent, whatever page it showed: for calls that only nodes make.
///
/// # Errors
/// When a header says so.
pub fn refuse_pages<'a>(header: impl Fn(&'static str) -> Option<&'a [u8]>) -> Result<(), Refusal> {
    let is_a_pages = header("origin").is_some() || header("sec-fetch-site").is_some();
    if is_a_pages { Err(Refusal::Page) } else { Ok(()) }
}

/// A request of a foreign page that may call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Allowed {
    origin: String,
    /// Whether another member has served the page.
    is_a_members: bool,
    /// Whether the browser only asks if the page may send a request.
    pub is_question: bool,
    requested: Option<String>,
}

impl Allowed {
    /// What the browser wants to see in the answer.
    pub fn headers(self) -> Vec<Header> {
        let mut headers = vec![("access-control-allow-origin", self.origin), ("vary", "Origin".to_owned())];
        if self.is_question {
            headers.push(("access-control-allow-methods", METHODS.to_owned()));
            headers.push(("access-control-max-age", REMEMBERED.to_owned()));
            headers.extend(self.requested.map(|names| ("access-control-allow-headers", names)));
        } else {
            headers.push(("access-control-expose-headers", EXPOSED.to_owned()));
        }
        headers
    }
}

/// The host of `host:port`, without the brackets of an IPv6 address.
fn host_of(authority: &str) -> &str {
    if let Some((host, _)) = authority.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return host;
    }
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) && !host.contains(':') => host,
        Some(_) | None => authority,
    }
}

/// The scheme, host and port of an origin. The names that each machine has for itself count as one.
fn parts_of(origin: &str) -> Option<(&str, String, &str)> {
    let (scheme, authority) = origin.split_once("://")?;
    let port = authority.rsplit_once(':').map(|(_, port)| port);
    let port = port.filter(|port| port.bytes().all(|byte| byte.is_ascii_digit()));
    let port = port.unwrap_or(if scheme == "https" { "443" } else { "80" });
    let host = host_of(authority).to_ascii_lowercase();
    let is_here = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|addr| addr.is_loopback());
    Some((scheme, if is_here { "localhost".to_owned() } else { host }, port))
}

/// Whether a page of `origin` was loaded from `host`.
fn is_at(origin: &str, host: &str) -> bool {
    let Some((scheme, authority)) = origin.split_once("://") else { return false };
    let usual = if scheme == "https" { ":443" } else { ":80" };
    let bare = |authority: &str| authority.strip_suffix(usual).unwrap_or(authority).to_ascii_lowercase();
    bare(authority) == bare(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The foreign page that has sent a request, if one has.
    fn judge(method: &str, headers: &[(&str, &str)]) -> Result<Option<Allowed>, Refusal> {
        let named = ["kv.example.com".to_owned()];
        let foreign = ["https://app.example.com".to_owned()];
        let origins = Origins::new(["node1.example.net:21001", "0.0.0.0:21001"], &named, &foreign);
        let header =
            |name| headers.iter().find(|(known, _)| *known == name).map(|(_, value)| value.as_bytes());
        origins.judge(method, "/v1/kv/k", header).map(|origin| match origin {
            Origin::Foreign(allowed) => Some(allowed),
            Origin::Program | Origin::Own => None,
        })
    }

    #[test]
    fn whoever_probes_a_node_may_use_any_name_for_it() {
        let host = |name| (name == "host").then_some(&b"probed.example.com"[..]);
        for path in OPEN.into_iter().chain(["/readyz/linearizable_read", "/livez/serializable_read"]) {
            assert_eq!(Origins::default().judge("GET", path, host), Ok(Origin::Program));
            assert!(Origins::default().judge("POST", path, host).is_err());
        }
    }

    #[test]
    fn programs_may_call_a_node_by_its_names_and_addresses() {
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
            assert_eq!(judge("PUT", &[("host", host)]), Ok(None), "{host}");
        }
        assert_eq!(judge("PUT", &[]), Ok(None));
        for host in
            ["evil.example", "127.0.0.1.evil.example:21001", "example.com", "localhost.evil.example:80"]
        {
            let refusal = judge("GET", &[("host", host)]).unwrap_err();
            assert_eq!(
                (refusal.code(), refusal.to_string().contains("allowed_hosts")),
                ("unknown_host", true)
            );
        }
    }

    #[test]
    fn pages_of_the_node_may_call_and_others_may_not() {
        let host = ("host", "127.0.0.1:21001");
        let own = [("origin", "http://127.0.0.1:21001"), ("sec-fetch-site", "same-origin")];
        assert_eq!(judge("POST", &[host, own[0], own[1]]), Ok(None));
        assert_eq!(judge("POST", &[host, own[0]]), Ok(None));
        assert_eq!(judge("GET", &[host, ("sec-fetch-site", "none")]), Ok(None));
        // Behind a proxy that calls the node by its own name for it.
        let proxied = [host, ("origin", "https://kv.example.com"), own[1]];
        assert_eq!(judge("POST", &proxied), Ok(None));
        let unknown = [host, ("origin", "https://evil.example"), own[1]];
        assert_eq!(judge("POST", &unknown).unwrap_err().code(), "origin_not_allowed");
        assert_eq!(
            judge("POST", &[("host", "kv.example.com"), ("origin", "https://kv.example.com:443")]),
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
            let refusal = judge("POST", &[host, foreign]).unwrap_err();
            assert_eq!(refusal.code(), "origin_not_allowed", "{foreign:?}");
        }
    }

    #[test]
    fn a_link_may_be_followed_and_a_form_not_sent() {
        let followed = [
            ("host", "localhost:21001"),
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-mode", "navigate"),
            ("sec-fetch-dest", "document"),
        ];
        assert_eq!(judge("GET", &followed), Ok(None));
        assert!(judge("POST", &followed).is_err());
        let framed = [followed[0], followed[1], followed[2], ("sec-fetch-dest", "iframe")];
        assert!(judge("GET", &framed).is_err());
    }

    #[test]
    fn allowed_pages_are_answered_as_their_browser_wants() {
        let page = [
            ("host", "localhost:21001"),
            ("origin", "https://app.example.com"),
            ("sec-fetch-site", "cross-site"),
            ("access-control-request-method", "PUT"),
            ("access-control-request-headers", "if-match"),
        ];
        let headers = |method| judge(method, &page).unwrap().unwrap().headers();
        let asked = headers("OPTIONS");
        assert!(asked.contains(&("access-control-allow-origin", "https://app.example.com".to_owned())));
        assert!(asked.contains(&("access-control-allow-headers", "if-match".to_owned())));
        assert!(headers("PUT").iter().any(|(name, _)| *name == "access-control-expose-headers"));
    }

    #[test]
    fn pages_of_all_members_may_call_and_are_told_from_programs() {
        let urls =
            || ["http://node1.example.net:21001", "http://127.0.0.1:21002"].map(str::to_owned).to_vec();
        let origins = Origins::default().with_members(urls);
        let judge = |origin: Option<&'static str>| {
            let header = |name: &'static str| match name {
                "host" => Some(&b"127.0.0.1:21003"[..]),
                "origin" => origin.map(str::as_bytes),
                _ => None,
            };
            origins.judge("PUT", "/v1/kv/k", header)
        };
        assert_eq!(judge(None), Ok(Origin::Program));
        assert_eq!(judge(Some("http://127.0.0.1:21003")), Ok(Origin::Own));
        for member in ["http://Node1.example.net:21001", "http://localhost:21002", "http://[::1]:21002"] {
            let origin = judge(Some(member)).unwrap();
            assert!(origin.is_a_nodes() && origin != Origin::Own, "{member}");
        }
        for other in ["https://node1.example.net:21001", "http://node1.example.net", "http://localhost:3000"]
        {
            assert_eq!(judge(Some(other)).unwrap_err().code(), "origin_not_allowed", "{other}");
        }
    }

    #[test]
    fn nodes_are_no_pages() {
        assert_eq!(refuse_pages(|_| None), Ok(()));
        assert_eq!(refuse_pages(|name| (name == "origin").then_some(b"http://x")), Err(Refusal::Page));
    }
}
