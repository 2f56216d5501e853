//! The web console, served by every node: a UI for inspecting the cluster and, where allowed, changing it.
//!
//! The static files are embedded in the binary and contain no user data, so they need no authentication. The
//! page fetches everything it shows from this API, with its user's credentials.
//!
//! The Content Security Policy allows scripts, styles and images only from the node itself, and connections
//! only to cluster members, which the page fails over to when its node is down. Unauthenticated clients can
//! load the page too, so with authentication enabled the policy hides the members' hosts and lists only their
//! ports.

use std::collections::BTreeSet;
use std::iter;
use std::sync::LazyLock;

use actix_web::HttpResponse;
use actix_web::http::header::{self, HeaderMap};
use bytes::Bytes;
use kvorum_config::ConsoleMode;
use twox_hash::XxHash3_64;

use super::error::{ErrorResponse, HttpError};
use super::http::etag::NO_CACHE;
use super::http::request::PublicRequest;

/// URL path of the console, and the prefix of its files.
const CONSOLE_PATH: &str = "/console/";
/// The target of redirects. It is relative, because a proxy may serve the node under a path.
const CONSOLE_LOCATION: &str = "console/";
/// The header that tells the page whether it may write.
const MODE_HEADER: &str = "x-kvorum-console";
/// Content Security Policy for files other than HTML.
const DENY_ALL_POLICY: &str = "default-src 'none'; frame-ancestors 'none'";

/// An embedded file from `console/`.
struct File {
    path: &'static str,
    content: &'static [u8],
    hash: u64,
}

/// Embeds the given files, with paths relative to `console/`.
macro_rules! files {
    ($($path:literal,)+) => {
        [$(($path, include_bytes!(concat!("../../console/", $path)).as_slice()),)+]
    };
}

static FILES: LazyLock<Vec<File>> = LazyLock::new(|| {
    let files = files![
        "advice.js",
        "api.js",
        "app.js",
        "change_list.js",
        "chart.js",
        "comments.js",
        "diff.js",
        "dom.js",
        "editor.js",
        "icons.svg",
        "index.html",
        "lease_list.js",
        "nodes.js",
        "screens/backups.js",
        "screens/cluster.js",
        "screens/history.js",
        "screens/keys.js",
        "screens/leases.js",
        "screens/live.js",
        "screens/load.js",
        "screens/users.js",
        "session.js",
        "slow.js",
        "style.css",
        "undo.js",
        "undo_plan.js",
        "undo_writer.js",
        "point_in_time.js",
        "usage.js",
        "value.js",
        "write.js",
        "i18n.js",
    ];
    files.map(|(path, content)| File { path, content, hash: XxHash3_64::oneshot(content) }).into()
});

impl File {
    fn is_page(&self) -> bool {
        self.content_type().starts_with("text/html")
    }

    fn content_type(&self) -> &'static str {
        match self.path.rsplit_once('.') {
            Some((_, "html")) => "text/html; charset=utf-8",
            Some((_, "js")) => "text/javascript; charset=utf-8",
            Some((_, "css")) => "text/css; charset=utf-8",
            Some((_, "svg")) => "image/svg+xml",
            Some(_) | None => "application/octet-stream",
        }
    }
}

/// Redirect browsers to the console.
///
/// Clients that do not accept HTML get a 404.
#[utoipa::path(get, path = "/", tag = "console",
    responses(
        (status = 307, description = "redirect to the console"),
        (status = 404, description = "the client does not accept HTML, or the console is disabled", body = ErrorResponse),
    ))]
pub(super) async fn redirect_root(ctx: PublicRequest) -> Result<HttpResponse, HttpError> {
    let mut accepted = ctx.request().headers().get_all(header::ACCEPT);
    let wants_page = accepted.any(|kinds| kinds.to_str().is_ok_and(|kinds| kinds.contains("text/html")));
    if !wants_page || ctx.console() == ConsoleMode::Off {
        return Err(HttpError::UnknownPath);
    }
    let mut response = HttpResponse::TemporaryRedirect();
    Ok(response
        .insert_header((header::LOCATION, CONSOLE_LOCATION))
        .insert_header((header::VARY, "Accept"))
        .finish())
}

/// Redirect to the console.
#[utoipa::path(get, path = "/console", tag = "console",
    responses(
        (status = 308, description = "redirect that adds the trailing slash needed by the page's relative links"),
        (status = 404, description = "the console is disabled", body = ErrorResponse),
    ))]
pub(super) async fn redirect_to_index(ctx: PublicRequest) -> Result<HttpResponse, HttpError> {
    if ctx.console() == ConsoleMode::Off {
        return Err(HttpError::UnknownPath);
    }
    Ok(HttpResponse::PermanentRedirect().insert_header((header::LOCATION, CONSOLE_LOCATION)).finish())
}

/// Get a console file.
///
/// The `X-Kvorum-Console` response header reports the console mode: `full` or `read-only`.
#[utoipa::path(get, path = "/console/{file}", tag = "console",
    params(("file" = String, Path, description = "file name; empty for the index page")),
    responses(
        (status = 200, description = "the file", body = String, content_type = "text/html"),
        (status = 304, description = "the cached copy is current"),
        (status = 404, description = "no such file, or the console is disabled", body = ErrorResponse),
    ))]
pub(super) async fn file(ctx: PublicRequest) -> Result<HttpResponse, HttpError> {
    let mode = match ctx.console() {
        ConsoleMode::Off => return Err(HttpError::UnknownPath),
        ConsoleMode::ReadOnly => "read-only",
        ConsoleMode::Full => "full",
    };

    let path = ctx.request().uri().path().strip_prefix(CONSOLE_PATH).ok_or(HttpError::UnknownPath)?;
    let path = if path.is_empty() { "index.html" } else { path };
    let file = FILES.iter().find(|file| file.path == path).ok_or(HttpError::UnknownPath)?;

    let policy = if file.is_page() {
        policy(member_sources(&ctx.service().discover_http_urls().await, !ctx.service().auth_enabled()))
    } else {
        DENY_ALL_POLICY.to_owned()
    };

    // Browsers keep the cached policy while the ETag is unchanged, so the tag must cover the policy.
    let tag = format!("\"{:016x}\"", XxHash3_64::oneshot_with_seed(file.hash, policy.as_bytes()));
    let is_cached = etag_matches(ctx.request().headers(), &tag);

    let mut response = if is_cached { HttpResponse::NotModified() } else { HttpResponse::Ok() };
    response
        .insert_header((header::ETAG, tag))
        .insert_header(NO_CACHE)
        .insert_header((header::CONTENT_SECURITY_POLICY, policy))
        .insert_header((header::X_FRAME_OPTIONS, "DENY"))
        .insert_header((header::REFERRER_POLICY, "no-referrer"))
        .insert_header((header::X_CONTENT_TYPE_OPTIONS, "nosniff"))
        .insert_header((MODE_HEADER, mode));
    if is_cached {
        return Ok(response.finish());
    }
    Ok(response.content_type(file.content_type()).body(Bytes::from_static(file.content)))
}

/// Returns whether `If-None-Match` lists `tag`.
fn etag_matches(headers: &HeaderMap, tag: &str) -> bool {
    let lists = headers.get_all(header::IF_NONE_MATCH).filter_map(|list| list.to_str().ok());
    let mut tags = lists.flat_map(|list| list.split(','));
    tags.any(|tags| tags.trim().trim_start_matches("W/") == tag)
}

/// Builds the page's Content Security Policy, which allows connections to its own node and to `members`.
fn policy(members: BTreeSet<String>) -> String {
    let sources: Vec<_> = iter::once("'self'".to_owned()).chain(members).collect();
    format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src {}; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        sources.join(" ")
    )
}

/// Converts member URLs to policy sources. Hosts are replaced by `*` unless `reveal_hosts` is set.
fn member_sources(urls: &[String], reveal_hosts: bool) -> BTreeSet<String> {
    let to_source = |url: &String| {
        let (_, addr) = url.split_once("://")?;
        let (host, port) = addr.rsplit_once(':')?;
        // The policy syntax cannot express IPv6 addresses.
        let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'));
        let host = if reveal_hosts && is_name { host } else { "*" };
        port.bytes().all(|byte| byte.is_ascii_digit()).then(|| format!("{host}:{port}"))
    };
    urls.iter().filter_map(to_source).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    /// Tokens that precede the URL of a loaded resource.
    const URL_PREFIXES: [&str; 10] = [
        "src=\"",
        "href=\"",
        "url(",
        "@import ",
        "import(",
        "import \"",
        "import '",
        "from \"",
        "from '",
        "Worker(",
    ];

    /// Returns the paths of all files below `dir`, each prefixed with `prefix`.
    fn paths(dir: &Path, prefix: &str) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        for entry in fs::read_dir(dir).unwrap() {
            let entry = entry.unwrap();
            let path = format!("{prefix}{}", entry.file_name().to_str().unwrap());
            if entry.path().is_dir() {
                found.extend(paths(&entry.path(), &format!("{path}/")));
            } else {
                found.insert(path);
            }
        }
        found
    }

    #[test]
    fn all_console_files_are_embedded() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
        let served: BTreeSet<_> = FILES.iter().map(|file| file.path.to_owned()).collect();
        assert_eq!(served, paths(&dir, ""), "`FILES` must list every file");
        assert!(FILES.iter().all(|file| file.content_type() != "application/octet-stream"));
    }

    #[test]
    fn console_loads_no_external_resources() {
        for file in &*FILES {
            let text = std::str::from_utf8(file.content).unwrap();
            for word in URL_PREFIXES {
                for (at, _) in text.match_indices(word) {
                    let rest = text[at + word.len()..].trim_start_matches(['"', '\'', '`']);
                    let address = rest.split(['"', '\'', '`', ')', '\n']).next().unwrap();
                    let is_external = address.contains("//") || address.starts_with("data:");
                    assert!(!is_external, "{}: {word}{address}", file.path);
                }
            }
        }
    }

    #[test]
    fn policy_hides_member_hosts_from_unauthenticated_clients() {
        let urls = ["http://10.0.0.1:21001", "http://kv_2:21001", "http://[::1]:21002", "http://a;b:1"];
        let urls = urls.map(str::to_owned);
        let revealed = member_sources(&urls, true).into_iter().collect::<Vec<_>>();
        assert_eq!(revealed, ["*:1", "*:21001", "*:21002", "10.0.0.1:21001"]);
        let hidden = policy(member_sources(&urls, false));
        assert!(hidden.contains("; connect-src 'self' *:1 *:21001 *:21002; "), "{hidden}");
    }
}
