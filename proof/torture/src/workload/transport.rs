//! How a client reaches nodes: what is asked and noted does not depend on it.
//!
//! The torture reaches processes over their interfaces, the simulation calls the services of
//! its nodes; what they do and how it is judged is the same.

use std::time::Duration;

use kvorum_rig::rng::Dice;

use super::Endpoint;
use crate::history::{Call, Outcome, Way};

/// The answer to a keep-alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The lease lives for this long from then on.
    Renewed(Duration),
    /// There is no such lease.
    Gone,
    /// Nothing is known.
    Unknown,
}

/// A lease that was granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Granted {
    /// Its id.
    pub id: i64,
    /// Its time to live.
    pub ttl: Duration,
}

/// The way of one client to all nodes. Each call is made once, and ends within a bounded time.
#[expect(
    async_fn_in_trait,
    reason = "the futures of the simulation are not `Send`, and nobody may ask for it"
)]
pub trait Wire {
    /// Draws the interface over which a call goes.
    fn choose_way(&mut self, call: &Call, dice: &mut Dice) -> Way;

    /// Makes a call, and says what became of it: [`Outcome::Failed`] only if it was certainly
    /// not carried out and never will be.
    async fn call(&mut self, way: Way, endpoint: &Endpoint, call: &Call, dice: &mut Dice) -> Outcome;

    /// Asks for a lease of `ttl` seconds; `None` unless one was certainly granted.
    async fn grant(&mut self, endpoint: &Endpoint, ttl: i64, dice: &mut Dice) -> Option<Granted>;

    /// Asks for a lease's time to begin anew.
    async fn keep_alive(&mut self, endpoint: &Endpoint, id: i64, dice: &mut Dice) -> Renewal;

    /// Asks for a lease's end. One whose end nobody heard of ends by itself.
    async fn revoke(&mut self, endpoint: &Endpoint, id: i64, dice: &mut Dice);

    /// Waits for the lock `name` of etcd's lock service, and gives the key that it is held
    /// by; `None` unless it was certainly given, and where there is no such service.
    async fn acquire(&mut self, endpoint: &Endpoint, name: &str, lease: i64) -> Option<String>;

    /// Watches all keys that begin with `prefix`, from now on and for so long at most, and hands on each
    /// value that is told.
    async fn watch(
        &mut self,
        endpoint: &Endpoint,
        prefix: &str,
        time: Duration,
        dice: &mut Dice,
        tell: &mut (dyn FnMut(String) + Send),
    );

    /// Gives up what is held by `key`; whether it came is not asked.
    async fn release(&mut self, endpoint: &Endpoint, key: &str);
}
