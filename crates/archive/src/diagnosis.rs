//! Explains a failed operation on a target: its cause in one line, and the remedy for that cause.

use std::error::Error;
use std::{fmt, io, iter};

use kvorum_client_tls::{TlsFault, describe_network_error};
use object_store::RetryError;
use reqwest::StatusCode;

/// How `object_store` starts its message about a failed request.
const FAILED_REQUEST: &str = "Error performing ";
/// Marks its messages about a failed connection, as in the middle of a response.
const HTTP_ERROR: &str = "HTTP error: ";
/// Its messages for a 200 in response to a range request, and for AWS's response to a wrong region. Their types are private.
const NON_PARTIAL_RESPONSE: &str = "Received non-partial response";
const BARE_REDIRECT: &str = "Received redirect without LOCATION";

const RANGE_REQUEST_REMEDY: &str = "use a server that responds to range requests with 206; until then, you can copy \
    the bucket to a directory and restore from there, since everything was written correctly";
const REGION_REMEDY: &str = "set AWS_REGION to the bucket's region";
const SPACE_REMEDY: &str = "free space there, raise its quota, or lower archive_retention";
pub(crate) const OWNER_REMEDY: &str = "check its mode, and run Kvorum as its owner, for example with `sudo -u`; on NFS \
    with root_squash, even root has no access";

/// A failure to get the credentials of a role.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NoCredentials(#[source] pub(crate) object_store::Error);

/// The response with which a server has rejected a request.
struct ErrorResponse<'a> {
    status: StatusCode,
    body: &'a str,
}

impl<'a> ErrorResponse<'a> {
    fn find(error: &'a object_store::Error) -> Option<Self> {
        let failed = find_cause::<RetryError>(error)?;
        Some(Self { status: failed.status()?, body: failed.body().unwrap_or_default() })
    }

    /// Returns S3's error code.
    fn code(&self) -> Option<&'a str> {
        between(self.body, "<Code>", "</Code>")
    }

    fn demands_checksum(&self) -> bool {
        let body = self.body.to_ascii_lowercase();
        let mentions_checksum = ["content-md5", "checksum"].iter().any(|word| body.contains(word));
        // These are about a checksum that was sent.
        let is_mismatch = matches!(self.code(), Some("BadDigest" | "XAmzContentChecksumMismatch"));
        self.status == StatusCode::BAD_REQUEST && mentions_checksum && !is_mismatch
    }

    fn remedy(&self) -> &'static str {
        if self.demands_checksum() {
            return "set AWS_CHECKSUM_ALGORITHM to a checksum that the server accepts: sha256 or crc64nvme";
        }
        match (self.status.as_u16(), self.code().unwrap_or_default()) {
            (_, "NoSuchBucket") => "check the bucket's name, or create the bucket",
            (_, "NoSuchUpload") => "check that no lifecycle rule aborts uploads that are still in progress",
            (_, "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException" | "InvalidRegion") => {
                REGION_REMEDY
            }
            (_, "ExpiredToken" | "InvalidToken" | "TokenRefreshRequired") => {
                "renew the temporary credentials, including AWS_SESSION_TOKEN"
            }
            (_, "RequestTimeTooSkewed") => "correct this machine's clock",
            (_, "InvalidObjectState") => {
                "retrieve the object from cold storage, and remove the lifecycle rule that moved it there"
            }
            (507, _) | (_, "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded") => SPACE_REMEDY,
            (401, _) | (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch") => {
                "check the credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            }
            (403, _) => {
                "check that the credentials allow s3:ListBucket, s3:GetObject, s3:PutObject, s3:DeleteObject and \
                 s3:AbortMultipartUpload in the bucket"
            }
            (412, _) => "the object was replaced while it was being read, so try again",
            (501, _) | (_, "NotImplemented") => "use a server that implements this request",
            (408 | 429 | 500..=599, _) => {
                "the server was overloaded or failing for over a minute; check its health, and try again later"
            }
            (_, code) if !code.is_empty() => "look up that error code in the server's documentation",
            // The response to a HEAD request has no body to give a code.
            (400, _) if self.body.is_empty() => "check AWS_REGION, and that the credentials have not expired",
            _ => "check that AWS_ENDPOINT_URL is the address of an S3 server, without the bucket's name",
        }
    }
}

/// Shows the status, and S3's error code and message.
impl fmt::Display for ErrorResponse<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the server responded with {}", self.status)?;
        match self.code().zip(between(self.body, "<Message>", "</Message>")) {
            Some((code, message)) => write!(f, " ({code}: {message})"),
            None if self.body.is_empty() => Ok(()),
            None => write!(f, " ({})", self.body),
        }
    }
}

/// Returns whether a bucket has rejected an upload for lack of a checksum, as one with Object Lock does.
pub(crate) fn demands_checksum(error: &object_store::Error) -> bool {
    ErrorResponse::find(error).is_some_and(|response| response.demands_checksum())
}

/// Returns whether the object does not exist, although its bucket does.
pub(crate) fn is_missing_object(error: &object_store::Error) -> bool {
    let lacks_bucket =
        ErrorResponse::find(error).is_some_and(|response| response.code() == Some("NoSuchBucket"));
    matches!(error, object_store::Error::NotFound { .. }) && !lacks_bucket
}

/// Returns the remedy for a failed operation on a bucket.
pub(crate) fn bucket_remedy(error: &object_store::Error) -> &'static str {
    if let Some(fault) = TlsFault::from_error(error) {
        return if fault == TlsFault::UnknownCa {
            "set AWS_CA_BUNDLE to a file with the certificate of the server's CA"
        } else {
            "check the scheme and the host in AWS_ENDPOINT_URL, and the server's certificate"
        };
    }
    if find_cause::<NoCredentials>(error).is_some() {
        return "no role provided credentials; check the machine's role, or set AWS_ACCESS_KEY_ID and \
                AWS_SECRET_ACCESS_KEY, which `aws configure export-credentials --format env` prints for a profile";
    }
    if let Some(response) = ErrorResponse::find(error) {
        return response.remedy();
    }

    let message = error.to_string();
    if message.contains(NON_PARTIAL_RESPONSE) {
        RANGE_REQUEST_REMEDY
    } else if message.contains(BARE_REDIRECT) {
        REGION_REMEDY
    } else {
        "check that AWS_ENDPOINT_URL or AWS_REGION names an S3 server that is reachable from here"
    }
}

/// Returns the remedy for a failed operation on a directory.
pub(crate) fn directory_remedy(error: &object_store::Error) -> &'static str {
    match io_error_kind(error) {
        Some(io::ErrorKind::PermissionDenied) => OWNER_REMEDY,
        Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => SPACE_REMEDY,
        Some(io::ErrorKind::ReadOnlyFilesystem) => "mount the directory writable",
        Some(_) | None => "check that the directory is mounted, and that its disk or file server works",
    }
}

/// Returns the kind of the OS error behind `error`, if there is one.
pub(crate) fn io_error_kind(error: &object_store::Error) -> Option<io::ErrorKind> {
    find_cause::<io::Error>(error).map(io::Error::kind)
}

/// Formats an error on one line, including its root cause, which is usually the actionable part.
pub(crate) fn format_error(error: &object_store::Error) -> String {
    // The `Generic` variant only adds the store's name to its source.
    let mut reason = if let object_store::Error::Generic { source, .. } = error {
        source.to_string()
    } else {
        error.to_string()
    };
    // A listing has the prefix twice. The method and the URL follow the last.
    let failed_request = reason.rsplit_once(FAILED_REQUEST).and_then(|(_, rest)| rest.split_once(" in "));
    if let Some((request, _)) = failed_request {
        // The rest of that message is the retry policy, which would bury the cause.
        let cause = ErrorResponse::find(error)
            .map_or_else(|| describe_network_error(error), |found| found.to_string());
        reason = format!("{request}: {cause}");
    } else if reason.contains(HTTP_ERROR) {
        reason = describe_network_error(error);
    } else {
        let mut cause: &dyn Error = error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        let cause = cause.to_string();
        if !reason.contains(&cause) {
            reason = format!("{reason}: {cause}");
        }
    }
    reason.replace(['\r', '\n'], " ")
}

/// Returns the first error of type `T` in the source chain.
fn find_cause<T: Error + 'static>(error: &object_store::Error) -> Option<&T> {
    let error: &(dyn Error + 'static) = error;
    iter::successors(Some(error), |&cause| cause.source()).find_map(|cause| cause.downcast_ref::<T>())
}

/// Returns the text between the first `start` and the next `end`.
fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(start)?;
    rest.split_once(end).map(|(found, _)| found)
}
