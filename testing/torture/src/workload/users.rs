//! The users of a run with authentication enabled.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderValue;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// A test user, whose password is its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum User {
    /// Has all permissions.
    Root,
    /// May read and write all workload keys.
    Worker,
    /// Has permissions that are granted and revoked during the run.
    Guest,
}

impl User {
    /// All users.
    pub const ALL: [Self; 3] = [Self::Root, Self::Worker, Self::Guest];

    /// Returns the user name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Root => "root",
            Self::Worker => "worker",
            Self::Guest => "guest",
        }
    }

    /// Returns the `Authorization` header value for Basic authentication.
    pub(super) fn authorization(self) -> String {
        format!("Basic {}", STANDARD.encode(format!("{name}:{name}", name = self.name())))
    }
}

/// A gRPC interceptor that attaches credentials, if any, to each request.
#[derive(Debug, Clone, Default)]
pub(super) struct AuthInterceptor(Option<AsciiMetadataValue>);

impl AuthInterceptor {
    /// Creates an interceptor from an `Authorization` header value.
    pub(super) fn new(authorization: Option<&str>) -> Self {
        Self(authorization.and_then(|text| text.parse().ok()))
    }

    /// Returns the credentials as a header, for callers that build HTTP requests themselves.
    pub(super) fn header(&self) -> Option<HeaderValue> {
        self.0.as_ref().and_then(|value| HeaderValue::from_bytes(value.as_bytes()).ok())
    }
}

impl Interceptor for AuthInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.0 {
            request.metadata_mut().insert("authorization", value.clone());
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interceptor_attaches_credentials() {
        let authorization = User::Guest.authorization();
        assert_eq!(authorization, "Basic Z3Vlc3Q6Z3Vlc3Q=");
        let mut interceptor = AuthInterceptor::new(Some(&authorization));
        assert_eq!(interceptor.header().unwrap(), authorization.as_str());
        let request = interceptor.call(Request::new(())).unwrap();
        assert_eq!(request.metadata().get("authorization").unwrap(), authorization.as_str());
        assert!(AuthInterceptor::default().call(Request::new(())).unwrap().metadata().is_empty());
    }
}
