//! Data that is written once and then lies there, as most data does.

use std::sync::Arc;

use kvorum_rig::rng::Dice;

use super::Recorded;
use super::network::Network;
use super::session::Shared;
use crate::history::{Call, Outcome, Step, keys};

/// Lengths of values: most are short, and some are so long that nodes store them apart from their keys.
const LENGTHS: [usize; 10] = [40, 40, 200, 200, 600, 600, 900, 2_000, 9_000, 60_000];

/// Writes so many new keys, `together` at a time, until that many were acknowledged or the clients are
/// to end.
pub async fn stock(shared: Arc<Shared>, mut dice: Dice, count: usize, together: usize) -> Recorded {
    let mut session = Network::session(&shared, dice.fork());
    let mut written = 0;
    while written < count && shared.goes_on() {
        let then = (0..together).map(|_| put(&shared, &mut dice)).collect();
        if matches!(session.call(Call::txn(Vec::new(), then, Vec::new())).await, Outcome::Done { .. }) {
            written += together;
        }
    }
    Recorded { operations: session.into_operations(), ..Recorded::default() }
}

fn put(shared: &Shared, dice: &mut Dice) -> Step {
    let number = shared.new_value();
    let length = *dice.pick(&LENGTHS);
    let mut value = format!("v{number}-");
    // Nothing that compression makes small: a bit of it is to be as likely to flip as any other.
    while value.len() < length {
        value.extend([format!("{:016x}", dice.next())]);
    }
    Step::put(format!("{}stock/{:04x}-{number}", keys::REGISTER, dice.below(1 << 16)), value)
}
