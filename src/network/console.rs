//! The console: a page to look at a cluster with, and to change it where that is allowed. Every node
//! serves it.
//!
//! The files are a part of the binary and tell nothing of anybody, so that everybody may have them. All that
//! the page shows comes by the calls of this API, with the credentials of its user.
//!
//! A browser is told to take nothing for a script, a style or a picture but the node's own, and to let the
//! page call nobody but members of the cluster. The page needs these when its node is down. Where callers are
//! asked who they are, the members' addresses are not for strangers, who get the page too: then the policy
//! names the ports alone.

use std::collections::BTreeSet;
use std::iter;
use std::sync::LazyLock;

use actix_web::HttpResponse;
use actix_web::http::header::{self, HeaderMap};
use bytes::Bytes;
use twox_hash::XxHash3_64;

use super::error::{ErrorAnswer, Failure};
use super::http::etag::NO_CACHE;
use super::http::request::OpenCall;
use crate::config::ConsoleMode;

/// The path of the page, and the beginning of those of its files.
const PAGE: &str = "/console/";
/// The header that tells the page whether it may write.
const MODE: &str = "x-kvorum-console";
/// The rules of files that are no pages.
const NOTHING: &str = "default-src 'none'; frame-ancestors 'none'";

/// A file of `console/`.
struct File {
    path: &'static str,
    content: &'static [u8],
    hash: u64,
}

/// Makes a list of files by their paths in `console/`.
macro_rules! files {
    ($($path:literal,)+) => {
        [$(($path, include_bytes!(concat!("../../console/", $path)).as_slice()),)+]
    };
}

static FILES: LazyLock<Vec<File>> = LazyLock::new(|| {
    let files = files![
        "api.js",
        "app.js",
        "chart.js",
        "dom.js",
        "icons.svg",
        "index.html",
        "screens/backups.js",
        "screens/cluster.js",
        "screens/history.js",
        "screens/keys.js",
        "screens/leases.js",
        "screens/live.js",
        "screens/load.js",
        "screens/users.js",
        "style.css",
        "undo.js",
        "value.js",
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

/// To the console, for browsers.
///
/// Other programs are told that there is no such path.
#[utoipa::path(get, path = "/", tag = "console",
    responses(
        (status = 307, description = "the console"),
        (status = 404, description = "no page was asked for, or there is no console", body = ErrorAnswer),
    ))]
pub(super) async fn from_top(call: OpenCall) -> Result<HttpResponse, Failure> {
    let mut accepted = call.request().headers().get_all(header::ACCEPT);
    let wants_page = accepted.any(|kinds| kinds.to_str().is_ok_and(|kinds| kinds.contains("text/html")));
    if !wants_page || call.console() == ConsoleMode::Off {
        return Err(Failure::UnknownPath);
    }
    let mut response = HttpResponse::TemporaryRedirect();
    Ok(response.insert_header((header::LOCATION, PAGE)).insert_header((header::VARY, "Accept")).finish())
}

/// To the console.
#[utoipa::path(get, path = "/console", tag = "console",
    responses(
        (status = 308, description = "the page has a slash at its end, which its links need"),
        (status = 404, description = "there is no console", body = ErrorAnswer),
    ))]
pub(super) async fn to_page(call: OpenCall) -> Result<HttpResponse, Failure> {
    if call.console() == ConsoleMode::Off {
        return Err(Failure::UnknownPath);
    }
    Ok(HttpResponse::PermanentRedirect().insert_header((header::LOCATION, PAGE)).finish())
}

/// The console.
///
/// `X-Kvorum-Console` tells whether its pages may write: `full`, or `read-only`.
#[utoipa::path(get, path = "/console/{file}", tag = "console",
    params(("file" = String, Path, description = "a file of the page; empty is the page itself")),
    responses(
        (status = 200, description = "the file", body = String, content_type = "text/html"),
        (status = 304, description = "the browser has it already"),
        (status = 404, description = "there is no such file, or no console", body = ErrorAnswer),
    ))]
pub(super) async fn file(call: OpenCall) -> Result<HttpResponse, Failure> {
    let mode = match call.console() {
        ConsoleMode::Off => return Err(Failure::UnknownPath),
        ConsoleMode::ReadOnly => "read-only",
        ConsoleMode::Full => "full",
    };
    let path = call.request().uri().path().strip_prefix(PAGE).ok_or(Failure::UnknownPath)?;
    let path = if path.is_empty() { "index.html" } else { path };
    let file = FILES.iter().find(|file| file.path == path).ok_or(Failure::UnknownPath)?;
    let policy = if file.is_page() {
        policy(others(&call.node().heard_http_urls().await, !call.node().asks_callers()))
    } else {
        NOTHING.to_owned()
    };
    // Browsers keep the policy of a page for as long as its tag stays the same.
    let tag = format!("\"{:016x}\"", XxHash3_64::oneshot_with_seed(file.hash, policy.as_bytes()));
    let is_known = has(call.request().headers(), &tag);
    let mut response = if is_known { HttpResponse::NotModified() } else { HttpResponse::Ok() };
    response
        .insert_header((header::ETAG, tag))
        .insert_header(NO_CACHE)
        .insert_header((header::CONTENT_SECURITY_POLICY, policy))
        .insert_header((header::X_FRAME_OPTIONS, "DENY"))
        .insert_header((header::REFERRER_POLICY, "no-referrer"))
        .insert_header((header::X_CONTENT_TYPE_OPTIONS, "nosniff"))
        .insert_header((MODE, mode));
    if is_known {
        return Ok(response.finish());
    }
    Ok(response.content_type(file.content_type()).body(Bytes::from_static(file.content)))
}

/// Whether a browser has the file with this tag.
fn has(headers: &HeaderMap, tag: &str) -> bool {
    let lists = headers.get_all(header::IF_NONE_MATCH).filter_map(|list| list.to_str().ok());
    let mut known = lists.flat_map(|list| list.split(','));
    known.any(|known| known.trim().trim_start_matches("W/") == tag)
}

/// The rules for the page, which may call `others` besides its own node.
fn policy(others: BTreeSet<String>) -> String {
    let called: Vec<_> = iter::once("'self'".to_owned()).chain(others).collect();
    format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src {}; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        called.join(" ")
    )
}

/// The members in the words of a policy: with their hosts, if these `are_told` to everybody.
fn others(urls: &[String], are_told: bool) -> BTreeSet<String> {
    let other = |url: &String| {
        let (_, addr) = url.split_once("://")?;
        let (host, port) = addr.rsplit_once(':')?;
        // A policy has no words for addresses of IPv6.
        let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'));
        let host = if are_told && is_name { host } else { "*" };
        port.bytes().all(|byte| byte.is_ascii_digit()).then(|| format!("{host}:{port}"))
    };
    urls.iter().filter_map(other).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    /// Bytes that all files may have together.
    const MOST_BYTES: usize = 195_000;

    /// The words before an address of something that is loaded.
    const LOADING: [&str; 10] = [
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

    /// The paths of all files in a folder within `console/`.
    fn paths(folder: &Path, within: &str) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        for entry in fs::read_dir(folder).unwrap() {
            let entry = entry.unwrap();
            let path = format!("{within}{}", entry.file_name().to_str().unwrap());
            if entry.path().is_dir() {
                found.extend(paths(&entry.path(), &format!("{path}/")));
            } else {
                found.insert(path);
            }
        }
        found
    }

    #[test]
    fn all_files_of_the_folder_are_served_and_they_are_small() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
        let served: BTreeSet<_> = FILES.iter().map(|file| file.path.to_owned()).collect();
        assert_eq!(served, paths(&folder, ""), "the table names them all");
        assert!(FILES.iter().all(|file| file.content_type() != "application/octet-stream"));
        let bytes: usize = FILES.iter().map(|file| file.content.len()).sum();
        assert!(bytes <= MOST_BYTES, "the console has {bytes} bytes");
    }

    #[test]
    fn no_file_loads_anything_from_elsewhere() {
        for file in &*FILES {
            let text = std::str::from_utf8(file.content).unwrap();
            for word in LOADING {
                for (at, _) in text.match_indices(word) {
                    let rest = text[at + word.len()..].trim_start_matches(['"', '\'', '`']);
                    let address = rest.split(['"', '\'', '`', ')', '\n']).next().unwrap();
                    let is_elsewhere = address.contains("//") || address.starts_with("data:");
                    assert!(!is_elsewhere, "{}: {word}{address}", file.path);
                }
            }
        }
    }

    #[test]
    fn strangers_are_told_the_ports_of_members_alone() {
        let urls = ["http://10.0.0.1:21001", "http://kv_2:21001", "http://[::1]:21002", "http://a;b:1"];
        let urls = urls.map(str::to_owned);
        let told = others(&urls, true).into_iter().collect::<Vec<_>>();
        assert_eq!(told, ["*:1", "*:21001", "*:21002", "10.0.0.1:21001"]);
        let hidden = policy(others(&urls, false));
        assert!(hidden.contains("; connect-src 'self' *:1 *:21001 *:21002; "), "{hidden}");
    }
}
