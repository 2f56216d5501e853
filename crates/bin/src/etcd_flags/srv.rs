//! DNS SRV discovery (RFC 2782) of the initial cluster, with the service names of etcd's clustering guide.

use std::collections::BTreeMap;
use std::net::ToSocketAddrs as _;

use hickory_resolver::Resolver;
use hickory_resolver::net::NetError;
use hickory_resolver::proto::rr::RData;

use super::error::FlagError;
use super::urls::Url;
use super::values::Values;

/// The members in the SRV records. Each is named by its address, so that all of them derive the same list.
pub(super) struct Discovered {
    pub(super) members: BTreeMap<String, Vec<Url>>,
    pub(super) own_name: String,
}

/// Looks up the members of `domain`, and finds the one that is `advertised`.
///
/// # Errors
/// [`FlagError`] if there are no usable records, or none for this member.
pub(super) fn discover(
    values: &Values<'_>,
    domain: &str,
    advertised: &[Url],
) -> Result<Discovered, FlagError> {
    let suffix = values.text("discovery-srv-name").map_or_default(|name| format!("-{name}"));
    let mut urls = Vec::new();
    let mut failures = Vec::new();
    for (scheme, service) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        let name = format!("_{service}{suffix}._tcp.{domain}");
        match lookup(&name) {
            Ok(addrs) => urls.extend(addrs.iter().map(|addr| Url::parse(&format!("{scheme}://{addr}")))),
            Err(error) if error.is_no_records_found() => failures.push(format!("{name}: no such records")),
            Err(error) => failures.push(format!("{name}: {error}")),
        }
    }

    // A failed lookup is an error only if the other service has no records either.
    let urls = urls.into_iter().collect::<Result<Vec<_>, _>>()?;
    if urls.is_empty() {
        return Err(FlagError::failure(format!(
            "error querying DNS SRV records for {}; create the records, or use --initial-cluster",
            failures.join(", and ")
        )));
    }

    if values.text("peer-trusted-ca-file").is_none() && values.boolean("peer-auto-tls") != Some(true) {
        ensure_in_domain(&urls, domain)?;
    }
    to_members(&urls, advertised)
}

/// Returns the `host:port` of each SRV record of `name`, from the name servers in `/etc/resolv.conf`.
fn lookup(name: &str) -> Result<Vec<String>, NetError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let found = runtime.block_on(async { Resolver::builder_tokio()?.build()?.srv_lookup(name).await })?;
    let addrs = found.answers().iter().filter_map(|record| {
        let RData::SRV(srv) = &record.data else { return None };
        // Member ids are derived from the URL, and name servers may vary the case. The root means "no service".
        let host = srv.target.to_lowercase().to_ascii();
        (!srv.target.is_root()).then(|| format!("{}:{}", host.trim_end_matches('.'), srv.port))
    });
    Ok(addrs.collect())
}

/// Rejects TLS peers outside `domain`: a forged record could name any host that has a public certificate.
fn ensure_in_domain(urls: &[Url], domain: &str) -> Result<(), FlagError> {
    let suffix = format!(".{}", domain.trim_end_matches('.').to_ascii_lowercase());
    match urls.iter().find(|url| url.uses_tls() && !format!(".{}", url.host()).ends_with(&suffix)) {
        Some(url) => Err(FlagError::failure(format!(
            "the SRV record for {} points outside {domain}; correct it, or set --peer-trusted-ca-file",
            url.text()
        ))),
        None => Ok(()),
    }
}

/// Keeps the targets that do not resolve yet, because the members must agree on the list.
fn to_members(urls: &[Url], advertised: &[Url]) -> Result<Discovered, FlagError> {
    let resolve = |url: &Url| {
        url.addr.to_socket_addrs().into_iter().flatten().map(|addr| (url.scheme, addr)).collect::<Vec<_>>()
    };
    let own = urls.iter().find(|url| advertised.contains(url)).or_else(|| {
        let own_addrs: Vec<_> = advertised.iter().flat_map(resolve).collect();
        urls.iter().find(|url| resolve(url).iter().any(|addr| own_addrs.contains(addr)))
    });
    let Some(own) = own else {
        let [urls, advertised] =
            [urls, advertised].map(|it| it.iter().map(Url::text).collect::<Vec<_>>().join(","));
        return Err(FlagError::failure(format!(
            "cannot find local etcd member in SRV records: they list {urls}, but --initial-advertise-peer-urls is {advertised}; add a record for this member"
        )));
    };
    // An address that has both kinds of record gets this member's scheme.
    let (same, other): (Vec<_>, Vec<_>) = urls.iter().partition(|url| url.scheme == own.scheme);
    let members = other.into_iter().chain(same).map(|url| (url.addr.clone(), vec![url.clone()])).collect();
    Ok(Discovered { members, own_name: own.addr.clone() })
}

#[cfg(test)]
mod tests {
    use super::super::urls::parse_urls;
    use super::*;

    #[test]
    fn member_finds_its_record_by_scheme_and_resolved_address() {
        let urls = parse_urls("http://localhost:1,http://localhost:2,https://localhost:2").unwrap();
        let find = |advertised| to_members(&urls, &parse_urls(advertised).unwrap());
        let Discovered { members, own_name } = find("http://127.0.0.1:2").unwrap();
        assert_eq!((members.len(), members[&own_name][0].text()), (2, "http://localhost:2"));
        assert_eq!(find("http://localhost:1").unwrap().members, members);
        assert!(find("https://localhost:1").is_err() && find("http://localhost:3").is_err());
    }

    #[test]
    fn tls_peers_must_be_in_the_domain() {
        let check = |urls| ensure_in_domain(&parse_urls(urls).unwrap(), "Example.org.").is_ok();
        assert!(check("https://a.example.org:1,https://example.org:1,http://example.com:1"));
        assert!(!check("https://other-example.org:1"));
    }
}
