//! The body timeout of JSON requests, which limits the client's time and not the server's.
//!
//! The bodies are in memory, so that a busy machine cannot delay them.

use futures_util::{Stream, StreamExt as _};
use kvorum_core::auth::{AuthError, Principal};
use kvorum_core::memory_budget::FlowKey;

use super::*;
use crate::admission::connections::{AuthFuture, Authenticator, Port};
use crate::admission::overload::OverloadReporter;
use crate::admission::request_tracker::TrackedRequest;

const BODY_TIMEOUT: Duration = Duration::from_millis(50);

/// Accepts the password `right`, but takes longer than the body timeout.
struct SlowAuthenticator;

impl Authenticator for SlowAuthenticator {
    fn auth_enabled(&self) -> bool {
        true
    }

    fn authenticate_cached(self: Arc<Self>, _: Option<&str>, _: &Client) -> Option<Principal> {
        None
    }

    fn authenticate(
        self: Arc<Self>,
        password: Option<&str>,
        _: Client,
        permit: Arc<PreAuthPermit>,
        _: Option<Arc<TrackedRequest>>,
    ) -> AuthFuture {
        let is_right = password == Some("right");
        Box::pin(async move {
            tokio::time::sleep(10 * BODY_TIMEOUT).await;
            if !is_right {
                return Err(AuthError::InvalidToken.into());
            }
            permit.mark_authenticated();
            Ok(())
        })
    }
}

/// Posts a body that consists of `chunks`, and returns the status of the response.
async fn post(password: &str, chunks: impl Stream<Item = Bytes> + Send + 'static) -> StatusCode {
    let options = ServerOptions::default();
    let authenticator = Arc::new(SlowAuthenticator);
    options.connections.set_authenticator(&authenticator, OverloadReporter::new(1));
    let port = Port { serves_clients: true, allows_anonymous: true, may_wait: false };
    let connection = options.connections.admit(FlowKey::default(), port).await.unwrap();
    let auth_state =
        connection.receive(&Client::default(), |_| Some(password.as_bytes()), [].into_iter(), true);
    let fixture = Fixture::with(EtcdOptions { body_timeout: BODY_TIMEOUT, ..limits() }, options);

    let body = StreamBody::new(chunks.map(|chunk| Ok(Frame::data(chunk)))).boxed_unsync();
    let request = Request::post("/v3/lock/lock").header("authorization", password).extension(auth_state);
    let response = fixture.api.json_handler()(Client::default(), request.body(body).unwrap());
    timeout(TIMEOUT, response).await.unwrap().status()
}

/// Returns enough white space to need credentials, and to restart the timeout.
fn padding() -> Bytes {
    vec![b' '; 64 << 10].into()
}

#[tokio::test]
async fn slow_password_check_is_not_a_stalled_upload() {
    let chunks = stream::iter([padding(), r#"{"name":"YQ=="}"#.into()]);
    assert_eq!(post("right", chunks).await, StatusCode::OK);
}

#[tokio::test]
async fn stalled_upload_times_out_before_and_after_the_password_check() {
    for first in ["{".into(), padding()] {
        let chunks = stream::iter([first]).chain(stream::pending());
        assert_eq!(post("right", chunks).await, StatusCode::GATEWAY_TIMEOUT);
    }
}

#[tokio::test]
async fn rejected_upload_is_not_drained_forever() {
    let endless = stream::repeat(padding()).then(async |chunk| {
        tokio::task::yield_now().await;
        chunk
    });
    assert_eq!(post("wrong", endless).await, StatusCode::UNAUTHORIZED);
}
