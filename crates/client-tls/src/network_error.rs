//! Describes a failed connection in an operator's terms.
//!
//! The errors of Tokio and Hyper speak of their own mechanisms, as in "deadline has elapsed", and an outer error
//! often omits its cause. Every client of a network therefore formats them here.

use std::error::Error;
use std::io;

use tokio::time::error::Elapsed;

use crate::TlsFault;

/// How the standard library starts the message of a failed name lookup, which has no error kind of its own.
const LOOKUP_FAILURE: &str = "failed to lookup address information: ";
/// How h2 starts the message of a protocol violation by the server. Clients without gRPC do not depend on that crate.
const HTTP2_VIOLATION: &str = "connection error detected: ";

/// Returns why a connection or a request on it failed, as a phrase that can follow the server's address.
///
/// An error that is not recognized gives the message of its root cause, such as "Connection refused (os error 111)".
pub fn describe_network_error(error: &(dyn Error + 'static)) -> String {
    if let Some(fault) = TlsFault::from_error(error) {
        return fault.to_string();
    }
    let root_cause = causes(error).last().unwrap_or(error);
    causes(error).find_map(describe_cause).unwrap_or_else(|| root_cause.to_string())
}

/// Describes one error of a chain, if its own message would not help an operator.
fn describe_cause(cause: &(dyn Error + 'static)) -> Option<String> {
    let io_kind = cause.downcast_ref::<io::Error>().map(io::Error::kind);
    let http_error = cause.downcast_ref::<hyper::Error>();

    let has_timed_out = cause.is::<Elapsed>()
        || io_kind == Some(io::ErrorKind::TimedOut)
        || http_error.is_some_and(hyper::Error::is_timeout);
    if has_timed_out {
        return Some("connection timed out".to_owned());
    }

    // Hyper also cancels a request because of another error, which is then the better explanation.
    let is_unexplained_close = |error: &hyper::Error| {
        error.source().is_none()
            && (error.is_incomplete_message() || error.is_closed() || error.is_canceled())
    };
    let was_closed =
        io_kind == Some(io::ErrorKind::UnexpectedEof) || http_error.is_some_and(is_unexplained_close);
    if was_closed {
        return Some("the connection was closed".to_owned());
    }

    if http_error.is_some_and(hyper::Error::is_parse) {
        return Some("its response is not HTTP".to_owned());
    }

    // The remaining causes are recognized by their messages.
    let message = cause.to_string();
    if message.starts_with(HTTP2_VIOLATION) {
        return Some("its response is not gRPC".to_owned());
    }
    let reason = message.strip_prefix(LOOKUP_FAILURE)?;
    Some(format!("its host name cannot be resolved ({reason})"))
}

/// Iterates over an error and its source chain.
pub(crate) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| {
        // `io::Error::source` skips the error that it wraps.
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        inner.map(|inner| inner as &(dyn Error + 'static)).or_else(|| error.source())
    })
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("client error (Connect)")]
    struct Outer(#[source] io::Error);

    #[tokio::test]
    async fn timeout_is_recognized_inside_an_io_error() {
        let elapsed = async || tokio::time::timeout(Duration::ZERO, pending::<()>()).await.unwrap_err();
        assert_eq!(describe_network_error(&elapsed().await), "connection timed out");
        for kind in [io::ErrorKind::TimedOut, io::ErrorKind::Other] {
            let error = Outer(io::Error::new(kind, elapsed().await));
            assert_eq!(describe_network_error(&error), "connection timed out");
        }
    }

    #[test]
    fn failed_lookup_is_recognized() {
        // A name with an empty label is rejected without a query.
        let error = std::net::ToSocketAddrs::to_socket_addrs("a..invalid:1").unwrap_err();
        let description = describe_network_error(&Outer(error));
        assert!(description.starts_with("its host name cannot be resolved ("), "{description}");
    }

    #[test]
    fn other_error_gives_its_root_cause() {
        let error = Outer(io::ErrorKind::ConnectionRefused.into());
        assert_eq!(describe_network_error(&error), "connection refused");
    }
}
