//! Tells the sender of a request when its wait for a connection is over.

use std::sync::Arc;

use hyper::http::Extensions;

/// An extension of a request, which is called when that no longer waits in line: it has a connection, or is dialing its
/// own. It may be called more than once.
#[derive(Clone)]
pub struct OnDispatch(pub Arc<dyn Fn() + Send + Sync>);

impl OnDispatch {
    /// Calls the one among `extensions`, if any.
    pub fn notify(extensions: &Extensions) {
        if let Some(Self(callback)) = extensions.get() {
            callback();
        }
    }
}
