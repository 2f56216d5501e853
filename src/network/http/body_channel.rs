//! The pieces of a request's body, on their way to another thread.
//!
//! Actix's bodies belong to the worker thread that reads them. A bounded channel carries the pieces
//! out of it, no faster than they are taken.

use std::time::Duration;

use actix_web::rt;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use tokio::sync::mpsc;

/// Carries the pieces of `body` as `made` makes them, until it makes none. `ahead` of them may wait to be
/// taken.
///
/// A body that is silent for longer than `patience` has ended. Once nobody takes the pieces any more,
/// the body is let go, and Actix sees to the rest of it.
pub(in crate::network) fn carry<E: 'static, T: 'static>(
    mut body: impl Stream<Item = Result<Bytes, E>> + Unpin + 'static,
    ahead: usize,
    patience: Duration,
    mut made: impl FnMut(Result<Bytes, E>) -> Option<T> + 'static,
) -> mpsc::Receiver<T> {
    let (sender, receiver) = mpsc::channel(ahead);
    rt::spawn(async move {
        loop {
            // The client may say nothing for very long.
            let piece = tokio::select! {
                piece = tokio::time::timeout(patience, body.next()) => piece,
                () = sender.closed() => return,
            };
            let Ok(Some(piece)) = piece else { return };
            let Some(piece) = made(piece) else { return };
            if sender.send(piece).await.is_err() {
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
    fn a_silent_body_is_let_go_once_nobody_takes_its_pieces() {
        let held = Rc::new(());
        let holder = Rc::clone(&held);
        let pieces = stream::iter([Bytes::from_static(b"one")]).chain(stream::pending());
        let body = pieces.map(move |piece| {
            let _ = &holder;
            Ok::<_, Infallible>(piece)
        });
        rt::System::new().block_on(async {
            let mut pieces = carry(body, 1, Duration::MAX, Result::ok);
            assert_eq!(pieces.recv().await.unwrap(), "one");
            drop(pieces);
            let letting_go = async {
                while Rc::strong_count(&held) > 1 {
                    tokio::task::yield_now().await;
                }
            };
            tokio::time::timeout(Duration::from_secs(30), letting_go).await.unwrap();
        });
    }
}
