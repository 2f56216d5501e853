//! The users of a run whose nodes require a login.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderValue;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// Somebody who calls nodes. The password of a user is its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum User {
    /// May do everything.
    Root,
    /// May read and write all keys that clients work on.
    Worker,
    /// May read and write what it is allowed to at times.
    Guest,
}

impl User {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Root, Self::Worker, Self::Guest];

    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Root => "root",
            Self::Worker => "worker",
            Self::Guest => "guest",
        }
    }

    /// Its name and password, as a header has them.
    pub(super) fn authorization(self) -> String {
        format!("Basic {}", STANDARD.encode(format!("{name}:{name}", name = self.name())))
    }
}

/// Says with each call over gRPC who makes it, if it is to say so.
#[derive(Debug, Clone, Default)]
pub(super) struct Badge(Option<AsciiMetadataValue>);

impl Badge {
    /// With the text that a header has.
    pub(super) fn of(authorization: Option<&str>) -> Self {
        Self(authorization.and_then(|text| text.parse().ok()))
    }

    /// The same for what sends headers itself.
    pub(super) fn header(&self) -> Option<HeaderValue> {
        self.0.as_ref().and_then(|value| HeaderValue::from_bytes(value.as_bytes()).ok())
    }
}

impl Interceptor for Badge {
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
    fn a_badge_says_who_calls() {
        let authorization = User::Guest.authorization();
        assert_eq!(authorization, "Basic Z3Vlc3Q6Z3Vlc3Q=");
        let mut badge = Badge::of(Some(&authorization));
        assert_eq!(badge.header().unwrap(), authorization.as_str());
        let request = badge.call(Request::new(())).unwrap();
        assert_eq!(request.metadata().get("authorization").unwrap(), authorization.as_str());
        assert!(Badge::default().call(Request::new(())).unwrap().metadata().is_empty());
    }
}
