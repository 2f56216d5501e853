//! Selects the URL by which a member is reached.
//!
//! Raft and everything above the transport know a member by one address. With etcd's flags, a member has a
//! list of peer URLs, each with a scheme, and that address stands for the whole list. Requests use the
//! selected URL. When one fails or is abandoned, handshakes in the background select the first URL at which the
//! member itself responds. A request is never sent twice here; its caller retries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kvorum_config::Config;
use kvorum_core::NodeId;
use kvorum_core::command::{MemberAttributes, dial_addr};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use crate::store::data_dir::DataDir;
use crate::store::data_dir::membership_cache::load_peer_urls;

/// Head start of each URL over the next, and the pause between selections. This is the connection attempt
/// delay of RFC 8305.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Finds out which node is at a URL.
pub(super) trait Prober: Clone + Send + Sync + 'static {
    /// Returns the id of the node that asks.
    fn own_id(&self) -> NodeId;

    /// Returns the id of the node that responds to a handshake at exactly `url`, within a timeout.
    fn node_at(&self, url: &str) -> impl Future<Output = Option<NodeId>> + Send;
}

/// The URLs of the members, by each of their addresses.
#[derive(Debug, Default)]
pub(super) struct PeerUrls {
    /// Whether this node serves peers over TLS, and so expects it at an address that has no URL.
    prefers_tls: bool,
    /// Whether an `http://` URL is tried as `https://` too. A member may be restarted with TLS before its URL
    /// is updated.
    tries_tls: bool,
    /// The lists from `--initial-cluster` and from the data directory's cache, which apply until the
    /// replicated ones are known.
    configured: BTreeMap<NodeId, Vec<String>>,
    lists: BTreeMap<String, Arc<UrlList>>,
}

/// The ways to reach one member.
#[derive(Debug)]
pub(super) struct UrlList {
    id: NodeId,
    /// In order of preference; never empty.
    urls: Vec<String>,
    /// `None` until the first selection has ended.
    selected: watch::Sender<Option<String>>,
    /// Held during a selection and the pause after it.
    selecting: Arc<Mutex<()>>,
}

impl PeerUrls {
    pub(super) fn from_config(config: &Config, data: &DataDir) -> Self {
        let mut configured = config.etcd.as_ref().map_or_default(|etcd| etcd.peer.listed_urls.clone());
        configured.extend(load_peer_urls(data));
        let mut urls = Self {
            prefers_tls: config.serves_peers_over_tls(),
            tries_tls: config.etcd.is_some() && config.security.tls.peers.is_enabled(),
            configured,
            lists: BTreeMap::new(),
        };
        urls.update(&BTreeMap::new());
        urls
    }

    /// Takes the URLs from the members' `attributes`. A member keeps its selected URL if that is still listed.
    pub(super) fn update(&mut self, attributes: &BTreeMap<NodeId, MemberAttributes>) {
        let configured = self.configured.iter().map(|(id, urls)| (*id, urls.clone()));
        let former = attributes.iter().map(|(id, member)| (*id, member.former_peer_urls.clone()));
        // If the member moves, its former URLs stay a list of their own until it is verified at a new address.
        // If it keeps an address, they all reach the same process.
        let current = attributes.iter().map(|(id, member)| {
            let is_kept = |url: &String| member.peer_addrs().any(|addr| Some(addr) == dial_addr(url));
            let stays = member.former_peer_urls.iter().any(is_kept);
            let former: &[String] = if stays { &member.former_peer_urls } else { &[] };
            (*id, member.peer_urls.iter().chain(former).cloned().collect())
        });

        // Each address stands for the last list that has it, so the current URLs take precedence.
        let mut wanted = BTreeMap::new();
        for (id, listed) in configured.chain(former).chain(current) {
            let urls = self.candidates(&listed);
            wanted.extend(listed.iter().filter_map(|url| Some((dial_addr(url)?, (id, urls.clone())))));
        }

        let lists = wanted.into_iter().map(|(addr, (id, urls))| {
            let list = self.list_for(&addr, id, urls);
            (addr, list)
        });
        self.lists = lists.collect();
    }

    /// Returns the list that `addr` stands for if it is unchanged, or else a new one with the `urls` of member `id`.
    fn list_for(&self, addr: &str, id: NodeId, urls: Vec<String>) -> Arc<UrlList> {
        let before = self.lists.get(addr);
        if let Some(list) = before
            && list.id == id
            && list.urls == urls
        {
            return Arc::clone(list);
        }

        // A single URL needs no selection.
        let selected = match before.and_then(|list| list.selected()) {
            Some(url) if urls.contains(&url) => Some(url),
            _ if urls.len() == 1 => urls.first().cloned(),
            _ => None,
        };
        Arc::new(UrlList { id, urls, selected: watch::Sender::new(selected), selecting: Arc::default() })
    }

    /// Returns the URLs to try for the `listed` ones.
    fn candidates(&self, listed: &[String]) -> Vec<String> {
        let mut urls = Vec::new();
        for (url, addr) in listed.iter().filter_map(|url| Some((url, dial_addr(url)?))) {
            let schemes: &[_] = match (url.starts_with("https:"), self.tries_tls) {
                (true, _) => &["https"],
                (false, false) => &["http"],
                (false, true) if self.prefers_tls => &["https", "http"],
                (false, true) => &["http", "https"],
            };
            for url in schemes.iter().map(|scheme| format!("{scheme}://{addr}")) {
                if !urls.contains(&url) {
                    urls.push(url);
                }
            }
        }
        urls
    }

    /// Returns the list that `addr` stands for, or else its only URL. A URL stands for itself.
    pub(super) fn lookup(&self, addr: &str) -> Result<Arc<UrlList>, String> {
        self.lists.get(addr).cloned().ok_or_else(|| match dial_addr(addr).zip(addr.split_once("://")) {
            Some((addr, (scheme, _))) => format!("{scheme}://{addr}"),
            None => format!("{}://{addr}", if self.prefers_tls { "https" } else { "http" }),
        })
    }
}

impl UrlList {
    pub(super) fn selected(&self) -> Option<String> {
        self.selected.borrow().clone()
    }

    /// Returns the URL for a request to `target`, and a guard that reports the request's failure. Waits only for
    /// the first selection.
    pub(super) async fn url<P: Prober>(
        self: Arc<Self>,
        prober: &P,
        target: Option<NodeId>,
    ) -> (String, Attempt<P>) {
        let id = target.unwrap_or(self.id);
        let mut selected = self.selected.subscribe();
        let url = loop {
            if let Some(url) = selected.borrow_and_update().clone() {
                break url;
            }
            self.start_selection(prober, id);
            // This list holds the sender, so the wait cannot fail.
            let _ = selected.changed().await;
        };
        (url, Attempt((self.urls.len() > 1).then(|| (self, prober.clone(), id))))
    }

    /// Starts to look for member `id`, unless that is under way.
    fn start_selection(self: &Arc<Self>, prober: &impl Prober, id: NodeId) {
        let (Ok(runtime), Ok(guard)) = (Handle::try_current(), Arc::clone(&self.selecting).try_lock_owned())
        else {
            return;
        };
        let list = Arc::clone(self);
        let prober = prober.clone();
        runtime.spawn(async move {
            let found = select(&list.urls, id, prober.own_id(), |url| prober.node_at(url)).await;
            let url = found.cloned().or_else(|| list.selected()).or_else(|| list.urls.first().cloned());
            list.selected.send_replace(url);
            drop(prober);
            sleep(ATTEMPT_DELAY).await;
            drop(guard);
        });
    }
}

/// A request in flight. Dropping it without [`Self::succeed`] starts a new selection, because a caller's
/// deadline usually ends a request to a black hole before any error does.
pub(super) struct Attempt<P: Prober>(Option<(Arc<UrlList>, P, NodeId)>);

impl<P: Prober> Attempt<P> {
    /// A request to an address that has only one URL.
    pub(super) const ONLY_URL: Self = Self(None);

    pub(super) fn succeed(mut self) {
        self.0 = None;
    }
}

impl<P: Prober> Drop for Attempt<P> {
    fn drop(&mut self) {
        if let Some((list, prober, id)) = &self.0 {
            list.start_selection(prober, *id);
        }
    }
}

/// Returns the first of `urls` at which node `id` responds, according to `node_at`. Failing that, returns one
/// with any node but this one, `own`: an unstarted member's id is only a guess.
async fn select<'a, Probe: Future<Output = Option<NodeId>>>(
    urls: &'a [String],
    id: NodeId,
    own: NodeId,
    node_at: impl Fn(&'a str) -> Probe,
) -> Option<&'a String> {
    let mut rest = urls.iter();
    let mut probes = FuturesUnordered::new();
    let mut other = None;
    loop {
        if let Some(url) = rest.next() {
            let probe = node_at(url);
            probes.push(async move { (url, probe.await) });
        }
        match timeout(ATTEMPT_DELAY, probes.next()).await {
            Ok(Some((url, Some(node)))) if node == id => return Some(url),
            Ok(Some((url, Some(node)))) if node != own => other = other.or(Some(url)),
            Ok(None) => return other,
            Ok(Some(_)) | Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strings(urls: &str) -> Vec<String> {
        urls.split_whitespace().map(str::to_owned).collect()
    }

    #[tokio::test]
    async fn first_url_with_the_right_node_is_selected() {
        let node_at = async |url: &str| {
            if url == "black-hole" {
                std::future::pending::<()>().await;
            }
            url.get(..1)?.parse().ok()
        };
        for (urls, expected) in [
            ("2a 2b", Some("2a")),
            ("refused black-hole 1 3 2", Some("2")),
            ("1 refused 3", Some("3")),
            ("1 refused", None),
        ] {
            assert_eq!(select(&strings(urls), 2, 1, node_at).await.map(String::as_str), expected, "{urls}");
        }
    }

    #[test]
    fn former_urls_stay_usable_without_mixing_addresses() {
        let configured = BTreeMap::from([(2, strings("http://a:1 http://b:1 unix://c:1"))]);
        let mut table = PeerUrls { configured, ..PeerUrls::default() };
        let mut lists = |current: &str, former: &str| {
            let (peer_urls, former_peer_urls) = (strings(current), strings(former));
            table.update(
                &[(2, MemberAttributes { peer_urls, former_peer_urls, ..Default::default() })].into(),
            );
            ["a:1", "c:1"].map(|addr| table.lookup(addr).map_or_else(|url| url, |list| list.urls.join(" ")))
        };
        assert_eq!(lists("", ""), ["http://a:1 http://b:1", "http://c:1"]);
        assert_eq!(lists("https://a:1", "http://a:1")[0], "https://a:1 http://a:1");
        assert_eq!(
            lists("http://a:1 http://c:1", "http://a:1 http://b:1")[0],
            "http://a:1 http://c:1 http://b:1"
        );
        assert_eq!(lists("https://a:1", "")[0], "https://a:1");
        assert_eq!(lists("https://c:1", "https://a:1 http://b:1"), ["https://a:1 http://b:1", "https://c:1"]);
    }
}
