//! Forwards the chunks of a request body to another thread.
//!
//! An Actix body is bound to the worker thread that reads it. A bounded channel moves the chunks off that
//! thread and provides backpressure.

use std::time::Duration;

use actix_web::rt;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use tokio::sync::mpsc;

/// Forwards the chunks of `body` through `map` into a channel that buffers `capacity` of them. Stops when
/// `map` returns `None`.
///
/// The channel closes if no chunk arrives within `idle_timeout`. When the receiver is dropped, the body is
/// dropped too, and Actix disposes of the remainder.
pub(in crate::network) fn forward<E: 'static, T: 'static>(
    mut body: impl Stream<Item = Result<Bytes, E>> + Unpin + 'static,
    capacity: usize,
    idle_timeout: Duration,
    mut map: impl FnMut(Result<Bytes, E>) -> Option<T> + 'static,
) -> mpsc::Receiver<T> {
    let (sender, receiver) = mpsc::channel(capacity);
    rt::spawn(async move {
        loop {
            // The client may be idle for a long time, so also watch for a dropped receiver.
            let chunk = tokio::select! {
                chunk = tokio::time::timeout(idle_timeout, body.next()) => chunk,
                () = sender.closed() => return,
            };
            let Ok(Some(chunk)) = chunk else { return };
            let Some(chunk) = map(chunk) else { return };
            if sender.send(chunk).await.is_err() {
                return;
            }
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::rc::Rc;

    use futures_util::stream;

    use super::*;

    #[test]
    fn idle_body_is_dropped_with_receiver() {
        let held = Rc::new(());
        let holder = Rc::clone(&held);
        let chunks = stream::iter([Bytes::from_static(b"one")]).chain(stream::pending());
        let body = chunks.map(move |chunk| {
            let _ = &holder;
            Ok::<_, Infallible>(chunk)
        });
        rt::System::new().block_on(async {
            let mut chunks = forward(body, 1, Duration::MAX, Result::ok);
            assert_eq!(chunks.recv().await.unwrap(), "one");
            drop(chunks);
            let dropped = async {
                while Rc::strong_count(&held) > 1 {
                    tokio::task::yield_now().await;
                }
            };
            tokio::time::timeout(Duration::from_secs(30), dropped).await.unwrap();
        });
    }
}
