//! The syntax of a target's location: a bucket or a directory. Nothing here accesses either.

use std::path::{Path, PathBuf};

use object_store::path::Path as ObjectPath;
use reqwest::Url;

use crate::s3;

/// A parsed target location.
pub(crate) enum Location<'a> {
    /// A bucket, and the prefix within it.
    Bucket(&'a str, ObjectPath),
    Directory(PathBuf),
}

impl<'a> Location<'a> {
    /// # Errors
    /// A message that says what is wrong, and the expected syntax.
    pub(crate) fn parse(text: &'a str) -> Result<Self, String> {
        if text.trim() != text {
            return Err("remove the white space around it".to_owned());
        }

        if let Some(rest_of_url) = text.strip_prefix("s3://") {
            let (bucket, prefix) = rest_of_url.split_once('/').unwrap_or((rest_of_url, ""));
            if bucket.contains([':', '@']) {
                return Err(
                    "use s3://BUCKET/PREFIX; credentials and the endpoint belong in the AWS_ variables"
                        .to_owned(),
                );
            }
            if bucket.is_empty() || !s3::is_plain(bucket) {
                return Err("it names no bucket, or an invalid one; use s3://BUCKET/PREFIX".to_owned());
            }
            // The library's error quotes the prefix, which may hold credentials.
            let invalid = "the prefix has an empty segment, `.`, `..` or a control character";
            let prefix = ObjectPath::parse(prefix).map_err(|_| invalid.to_owned())?;
            return Ok(Self::Bucket(bucket, prefix));
        }

        if text.starts_with("file:") {
            if text.starts_with("file:///")
                && let Ok(url) = Url::parse(text)
                && let Ok(path) = url.to_file_path()
            {
                return Ok(Self::Directory(path));
            }
            return Err("use an absolute path, as in file:///PATH".to_owned());
        }

        if text.is_empty() || text.contains("://") {
            return Err("expected a directory, or a bucket as s3://BUCKET/PREFIX".to_owned());
        }
        if let Some(mistake) = path_mistake(text) {
            return Err(format!(
                "{mistake}; if it is meant literally, start it with ./, or write it as file:///PATH"
            ));
        }
        Ok(Self::Directory(Path::new(text).to_owned()))
    }

    /// Returns `s3://BUCKET/PREFIX` or an absolute path, in a spelling that [`Self::parse`] accepts.
    pub(crate) fn into_canonical(self) -> Result<String, String> {
        match self {
            Self::Bucket(bucket, prefix) => {
                let url = format!("s3://{bucket}/{prefix}");
                // White space at the end of a prefix is accepted only before a slash.
                if url.ends_with(char::is_whitespace) {
                    return Ok(url + "/");
                }
                Ok(url.trim_end_matches('/').to_owned())
            }
            Self::Directory(path) => {
                let path = std::path::absolute(path).map_err(|error| error.to_string())?;
                let path: PathBuf = path.components().collect();
                let text = path.to_string_lossy();
                // Without its `./` or `file://`, a path such as `/mnt/a$b` looks mistyped.
                if Location::parse(&text).is_err() {
                    return Ok(Url::from_file_path(&path).expect("the path is absolute").into());
                }
                Ok(text.into_owned())
            }
        }
    }
}

/// Replaces the user information and the query of a URL with `***`.
pub(crate) fn redact_credentials(location: &str) -> String {
    let Some((scheme, rest)) = location.split_once("://") else {
        // In a mistyped URL, there is no telling where the credentials begin.
        return match (path_mistake(location.trim()), location.split_once('?')) {
            (None, _) => location.to_owned(),
            (Some(_), _) if location.contains('@') && location.contains('?') => "***".to_owned(),
            (Some(_), Some((path, _))) => format!("{path}?***"),
            (Some(_), None) => {
                location.rsplit_once('@').map_or(location.to_owned(), |(_, rest)| format!("***@{rest}"))
            }
        };
    };
    // A password may contain `?`, so the user information can extend into what looks like the query.
    let may_end_in_query = rest.split_once('?').is_some_and(|(_, query)| query.contains('@'));
    let (rest, query) = rest.split_once('?').map_or((rest, ""), |(rest, _)| (rest, "?***"));
    // A secret key may contain slashes, so the user information can extend beyond the first one.
    let has_user = rest.split('/').next().is_some_and(|host| host.contains([':', '@']));
    if has_user && may_end_in_query {
        return format!("{scheme}://***");
    }
    match rest.rsplit_once('@') {
        Some((_, rest_of_url)) if has_user => format!("{scheme}://***@{rest_of_url}{query}"),
        None if has_user && !query.is_empty() => format!("{scheme}://***"),
        Some(_) | None => format!("{scheme}://{rest}{query}"),
    }
}

/// Returns how to correct a path that was probably not meant literally. It would become a directory on the node's
/// own disk, where the archive works until that disk is lost.
fn path_mistake(path: &str) -> Option<&'static str> {
    if ["./", "../"].iter().any(|explicit| path.starts_with(explicit)) {
        return None;
    }
    let (first, rest) = path.split_once('/').unwrap_or((path, ""));

    // A `$` at the end is usual in the name of a share.
    let has_variable = path.split('/').any(|part| part.trim_end_matches('$').contains('$'));
    if first.starts_with(['~', '%']) || has_variable {
        return Some("`~` and variables are not expanded, so give the absolute path");
    }
    if first.starts_with(|c: char| !c.is_alphanumeric() && !"._\\".contains(c)) {
        return Some("remove the quotes or other characters around it");
    }
    // Two slashes are left of a URL without its colon, and start the name of an SMB share.
    let is_host = first.split('.').filter(|label| !label.is_empty()).count() > 2;
    if first.contains([':', '\\']) || rest.starts_with('/') || is_host {
        return Some(
            "write a bucket as s3://BUCKET/PREFIX, or mount the share and give the path of its mount point",
        );
    }
    None
}
