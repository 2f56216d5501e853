//! Cold data: written once and never touched again, like most real data.

use std::sync::Arc;

use kvorum_harness::rng::SeededRng;

use super::Recorded;
use super::network::Network;
use super::session::Shared;
use crate::history::{ClientRequest, Outcome, Step, keys};

/// Value sizes. Most are small, and some are large enough for nodes to store them separately from their keys.
const LENGTHS: [usize; 10] = [40, 40, 200, 200, 600, 600, 900, 2_000, 9_000, 60_000];

/// Writes new keys in batches of `batch_size`, until `count` are acknowledged or the workload stops.
pub async fn write_cold_data(
    shared: Arc<Shared>,
    mut rng: SeededRng,
    count: usize,
    batch_size: usize,
) -> Recorded {
    let mut session = Network::session(&shared, rng.fork());
    let mut written = 0;
    while written < count && shared.is_running() {
        let then = (0..batch_size).map(|_| put(&shared, &mut rng)).collect();
        if matches!(
            session.call(ClientRequest::txn(Vec::new(), then, Vec::new())).await,
            Outcome::Done { .. }
        ) {
            written += batch_size;
        }
    }
    Recorded { operations: session.into_operations(), ..Recorded::default() }
}

fn put(shared: &Shared, rng: &mut SeededRng) -> Step {
    let number = shared.new_value();
    let length = *rng.pick(&LENGTHS);
    let mut value = format!("v{number}-");
    // Random filler compresses poorly, so a bit flip is as likely to hit these values as any other data.
    while value.len() < length {
        value.extend([format!("{:016x}", rng.next())]);
    }
    Step::put(format!("{}stock/{:04x}-{number}", keys::REGISTER, rng.below(1 << 16)), value)
}
