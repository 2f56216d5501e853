//! `ETags` and conditional requests. A key's `ETag` is its modification revision in double quotes.
//!
//! Parsing follows RFC 9110 §8.8.3 and §13.1. A write's precondition becomes part of the replicated command
//! and is evaluated at apply time, so it is limited to what a command can express. A read's preconditions are
//! evaluated here.

use actix_web::http::header::{self, HeaderMap, HeaderName, HeaderValue};
use kvorum_core::command::Condition;
use kvorum_core::error::Error;

/// Sent with the `ETag` of a read, so that caches revalidate before reusing the response. Without it, a proxy
/// could serve stale reads.
pub(in crate::network) const NO_CACHE: (HeaderName, HeaderValue) =
    (header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));

/// Formats a modification revision as an `ETag`.
pub(in crate::network) fn format(mod_revision: i64) -> HeaderValue {
    HeaderValue::from_str(&format!("\"{mod_revision}\"")).expect("digits and quotes are a valid header value")
}

/// The entity tags listed in a precondition header.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::network) enum Tags {
    /// `*`: matches any existing key.
    Any,
    /// The tags, in order.
    List(Vec<Tag>),
}

/// One entity tag. A tag that is not a revision is well-formed, but matches no key.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::network) struct Tag {
    weak: bool,
    revision: Option<i64>,
}

impl Tags {
    /// Returns whether a tag matches `mod_revision` by strong comparison, as `If-Match` requires.
    fn contains_strong(&self, mod_revision: i64) -> bool {
        match self {
            Self::Any => true,
            Self::List(tags) => tags.iter().any(|tag| !tag.weak && tag.revision == Some(mod_revision)),
        }
    }

    /// Returns whether a tag matches `mod_revision` by weak comparison, as `If-None-Match` requires.
    fn contains(&self, mod_revision: i64) -> bool {
        match self {
            Self::Any => true,
            Self::List(tags) => tags.iter().any(|tag| tag.revision == Some(mod_revision)),
        }
    }
}

/// Parses the precondition of a write from its headers.
///
/// # Errors
/// [`Error::Invalid`] for preconditions that a write does not support: weak tags, lists, tags that are not
/// revisions, or both headers at once.
pub(in crate::network) fn write_condition(headers: &HeaderMap) -> Result<Option<Condition>, Error> {
    let if_match = header_tags(headers, &header::IF_MATCH)?;
    let if_none_match = header_tags(headers, &header::IF_NONE_MATCH)?;
    let invalid = |message: &str| Err(Error::Invalid(message.to_owned()));
    match (if_match, if_none_match) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => invalid("If-Match and If-None-Match cannot be combined on a write"),
        (Some(Tags::Any), None) => Ok(Some(Condition::Exists)),
        (None, Some(Tags::Any)) => Ok(Some(Condition::Absent)),
        (None, Some(Tags::List(_))) => invalid("If-None-Match on a write takes only *"),
        (Some(Tags::List(tags)), None) => match tags.as_slice() {
            [Tag { weak: false, revision: Some(revision) }] => Ok(Some(Condition::ModRevision(*revision))),
            _ => invalid(
                "If-Match on a write takes * or one strong tag that is a revision of at least 1, such as \"7\"",
            ),
        },
    }
}

/// The preconditions of a read.
#[derive(Debug)]
pub(in crate::network) struct ReadConditions {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
}

/// Result of evaluating a read's preconditions against a key.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::network) enum Precondition {
    /// Serve the read.
    Proceed,
    /// `If-None-Match` matched: the client's copy is current.
    NotModified,
    /// `If-Match` did not match.
    Failed,
}

impl ReadConditions {
    /// Parses the preconditions from the request headers.
    pub(in crate::network) fn from_headers(headers: &HeaderMap) -> Result<Self, Error> {
        Ok(Self {
            if_match: header_tags(headers, &header::IF_MATCH)?,
            if_none_match: header_tags(headers, &header::IF_NONE_MATCH)?,
        })
    }

    /// Evaluates the preconditions. `mod_revision` is `None` if the key does not exist.
    pub(in crate::network) fn evaluate(&self, mod_revision: Option<i64>) -> Precondition {
        let wanted = |tags: &Tags| mod_revision.is_some_and(|revision| tags.contains_strong(revision));
        let known = |tags: &Tags| mod_revision.is_some_and(|revision| tags.contains(revision));
        if self.if_match.as_ref().is_some_and(|tags| !wanted(tags)) {
            Precondition::Failed
        } else if self.if_none_match.as_ref().is_some_and(known) {
            Precondition::NotModified
        } else {
            Precondition::Proceed
        }
    }
}

/// Parses all lines of a header as one list of tags.
fn header_tags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, Error> {
    let mut lines = headers.get_all(name);
    let Some(first) = lines.next() else { return Ok(None) };
    let malformed = || Error::Invalid(format!("{name} must be * or quoted tags such as \"7\""));
    let rest: Vec<_> = lines.collect();
    if rest.is_empty() && first.as_bytes().trim_ascii() == b"*" {
        return Ok(Some(Tags::Any));
    }
    let mut tags = Vec::new();
    for line in std::iter::once(first).chain(rest) {
        parse_list(line.as_bytes(), &mut tags).ok_or_else(malformed)?;
    }
    if tags.is_empty() { Err(malformed()) } else { Ok(Some(Tags::List(tags))) }
}

/// Appends the comma-separated tags of one line to `tags`. Returns `None` if the line is malformed.
fn parse_list(line: &[u8], tags: &mut Vec<Tag>) -> Option<()> {
    let mut rest = line.trim_ascii();
    while !rest.is_empty() {
        // RFC 9110 §5.6.1.2: empty list elements are to be ignored.
        if let Some(after) = rest.strip_prefix(b",") {
            rest = after.trim_ascii_start();
            continue;
        }

        let (weak, quoted) = match rest.strip_prefix(b"W/") {
            Some(after) => (true, after),
            None => (false, rest),
        };
        let opened = quoted.strip_prefix(b"\"")?;
        let length = opened.iter().position(|&byte| byte == b'"')?;
        let (opaque, closed) = opened.split_at_checked(length)?;
        if !opaque.iter().all(|&byte| byte == 0x21 || (0x23..=0x7e).contains(&byte) || byte >= 0x80) {
            return None;
        }
        tags.push(Tag { weak, revision: revision(opaque) });

        // Only a comma or the end of the line may follow a tag.
        rest = closed.strip_prefix(b"\"")?.trim_ascii_start();
        if !rest.is_empty() && !rest.starts_with(b",") {
            return None;
        }
    }
    Some(())
}

/// Parses a revision of at least 1 in canonical decimal form.
fn revision(opaque: &[u8]) -> Option<i64> {
    if !opaque.iter().all(u8::is_ascii_digit) || opaque.starts_with(b"0") {
        return None;
    }
    std::str::from_utf8(opaque).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in pairs {
            map.append(HeaderName::from_static(name), HeaderValue::from_str(value).unwrap());
        }
        map
    }

    #[test]
    fn write_accepts_one_strong_tag_or_wildcard() {
        let condition = |pairs: &[(&'static str, &str)]| write_condition(&headers(pairs));
        assert_eq!(condition(&[]).unwrap(), None);
        assert_eq!(condition(&[("if-match", "\"7\"")]).unwrap(), Some(Condition::ModRevision(7)));
        assert_eq!(condition(&[("if-match", " \"7\" , ")]).unwrap(), Some(Condition::ModRevision(7)));
        assert_eq!(condition(&[("if-match", "*")]).unwrap(), Some(Condition::Exists));
        assert_eq!(condition(&[("if-none-match", "*")]).unwrap(), Some(Condition::Absent));
        for invalid in
            ["W/\"7\"", "\"7\", \"8\"", "7", "\"0\"", "\"07\"", "\"x\"", "\"-1\"", "\"7", "", "*, *", "**"]
        {
            let result = condition(&[("if-match", invalid)]);
            assert!(matches!(result, Err(Error::Invalid(_))), "{invalid}: {result:?}");
        }
        for invalid in ["\"7\"", "W/\"7\""] {
            assert!(condition(&[("if-none-match", invalid)]).is_err(), "{invalid}");
        }
        assert!(condition(&[("if-match", "\"7\""), ("if-none-match", "*")]).is_err());
        assert!(condition(&[("if-match", "\"7\""), ("if-match", "\"8\"")]).is_err());
    }

    #[test]
    fn read_compares_weakly_for_if_none_match_and_strongly_for_if_match() {
        let evaluate = |pairs: &[(&'static str, &str)], revision| {
            ReadConditions::from_headers(&headers(pairs)).unwrap().evaluate(revision)
        };
        assert_eq!(evaluate(&[], Some(7)), Precondition::Proceed);
        assert_eq!(evaluate(&[("if-none-match", "\"a,b\", W/\"7\"")], Some(7)), Precondition::NotModified);
        assert_eq!(evaluate(&[("if-none-match", "\"6\"")], Some(7)), Precondition::Proceed);
        assert_eq!(
            evaluate(&[("if-none-match", "\"6\""), ("if-none-match", "\"7\"")], Some(7)),
            Precondition::NotModified
        );
        assert_eq!(evaluate(&[("if-none-match", "*")], Some(7)), Precondition::NotModified);
        assert_eq!(evaluate(&[("if-none-match", "*")], None), Precondition::Proceed);
        assert_eq!(evaluate(&[("if-match", "\"6\",\"7\"")], Some(7)), Precondition::Proceed);
        assert_eq!(evaluate(&[("if-match", "W/\"7\"")], Some(7)), Precondition::Failed);
        assert_eq!(evaluate(&[("if-match", "*")], None), Precondition::Failed);
        assert!(ReadConditions::from_headers(&headers(&[("if-none-match", "\"7\" \"8\"")])).is_err());
    }

    proptest! {
        #[test]
        fn parse_list_never_panics(line in any::<Vec<u8>>()) {
            let _ = parse_list(&line, &mut Vec::new());
        }

        #[test]
        fn etag_round_trips(revision in 1..i64::MAX) {
            let mut tags = Vec::new();
            prop_assert_eq!(parse_list(format(revision).as_bytes(), &mut tags), Some(()));
            prop_assert_eq!(tags, vec![Tag { weak: false, revision: Some(revision) }]);
        }
    }
}
