//! Fuzzes the location of an archive, and the names of its objects and findings.
//!
//! Each name must have one spelling, and a canonical location must stay as it is. Redaction must hide any password or
//! query in a URL.

#![no_main]

// The archive's files find these under the names of the real crates, which contain an HTTP client.
extern crate self as object_store;
extern crate url as reqwest;

use libfuzzer_sys::fuzz_target;

use crate::archive::finding::Finding;
use crate::archive::location::{Location, redact_credentials};
use crate::archive::position::StoredObject;
use crate::archive::{error, position};

#[path = "../../../crates/archive/src"]
#[expect(dead_code, reason = "the archive uses more of these files than the target does")]
mod archive {
    pub(crate) mod error;
    pub(crate) mod finding;
    pub(crate) mod location;
    pub(crate) mod position;
}

/// A stand-in for the object store's paths.
mod path {
    #[derive(derive_more::Display)]
    pub(crate) struct Path(String);

    impl Path {
        pub(crate) fn parse(text: &str) -> Result<Self, ()> {
            let inner = text.trim_matches('/');
            if inner.contains("//") { Err(()) } else { Ok(Self(inner.to_owned())) }
        }
    }
}

/// A stand-in, because the real module connects to a bucket.
mod s3 {
    pub(crate) fn is_plain(text: &str) -> bool {
        text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
    }
}

const SECRET: &str = "hunter2";

fuzz_target!(|data: &[u8]| {
    let Ok(text) = str::from_utf8(data) else { return };
    check_name(text);
    check_location(text);
    check_redaction(text);
});

fn check_name(name: &str) {
    let object = StoredObject::from_name(name, 0);
    if let Some(object) = object {
        assert_eq!(object.name(), name);
        for finding in [Finding::BadBase, Finding::BadSegment, Finding::Repair].map(|kind| kind(object.begin))
        {
            assert_eq!(Finding::from_name(&finding.name()), Some(finding));
        }
    }

    if let Some(finding) = Finding::from_name(name) {
        assert_eq!(finding.name(), name);
        assert_eq!(object, None, "a finding is not mistaken for its object");
    }
}

fn check_location(text: &str) {
    let Ok(location) = Location::parse(text) else { return };
    let is_bucket = matches!(location, Location::Bucket(..));
    assert_eq!(is_bucket, text.starts_with("s3:"), "a mistyped bucket is no directory");

    let Ok(canonical) = location.into_canonical() else { return };
    let again = Location::parse(&canonical).expect("a canonical location is valid");
    assert_eq!(matches!(again, Location::Bucket(..)), is_bucket, "{canonical}");

    // A URL resolves `..`, which a path keeps.
    if !canonical.contains("..") {
        assert_eq!(again.into_canonical().as_ref(), Ok(&canonical));
    }
}

/// Makes a secret of `text`, with a recognizable part in the middle.
fn check_redaction(text: &str) {
    drop(redact_credentials(text));

    let (before, after) = text.split_at(text.floor_char_boundary(text.len() / 2));
    for location in [
        format!("s3://id:{before}{SECRET}{after}@bucket/prefix"),
        format!("s3://bucket/prefix?{before}{SECRET}{after}"),
    ] {
        let redacted = redact_credentials(&location);
        assert!(!redacted.contains(SECRET), "{redacted}");
        if let Err(reason) = Location::parse(&location) {
            assert!(!reason.contains(SECRET), "{reason}");
        }
    }
}
