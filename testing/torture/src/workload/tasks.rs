//! The client tasks of a run, each of which loops until it is told to stop.

use std::sync::Arc;
use std::time::Duration;

use kvorum_harness::rng::SeededRng;

use super::kubernetes::{self, ApiServerOptions};
use super::locks;
use super::registers::{ObservedValues, Registers};
use super::session::{Session, Shared};
use super::transport::ClientTransport;
use super::txns::{self, TxnWorkloads};
use super::{Recorded, Weights};

/// The workload of a run: the keys and settings that all clients share.
#[derive(Debug)]
pub struct ClientWorkload {
    shared: Arc<Shared>,
    registers: Registers,
    books: TxnWorkloads,
    weights: Weights,
    think_time: Duration,
}

impl ClientWorkload {
    /// Creates a workload with `registers` registers in use at a time and a mean `think_time` after each
    /// request.
    pub fn new(shared: Arc<Shared>, registers: usize, weights: Weights, think_time: Duration) -> Self {
        Self { shared, registers: Registers::new(registers), books: TxnWorkloads::new(), weights, think_time }
    }

    /// Returns the sum of all accounts, if the bank workload is enabled.
    pub fn bank_total(&self) -> Option<i64> {
        (self.weights.bank > 0).then_some(txns::BANK_TOTAL)
    }

    /// Runs one client that reads and writes.
    pub async fn run_client(&self, rng: SeededRng, transport: impl ClientTransport) -> Recorded {
        let mut session = Session::new(Arc::clone(&self.shared), rng, transport);
        let mut memory = ObservedValues::default();
        let Weights { registers, base_api, lists, counters, bank } = self.weights;
        let max_think_ms = usize::try_from(2 * self.think_time.as_millis()).unwrap_or(usize::MAX).max(1);
        while session.shared.is_running() {
            match choose_weighted(&mut session.rng, &[registers, base_api, lists, counters, bank]) {
                0 => self.registers.step(&mut session, &mut memory).await,
                1 => self.registers.base_step(&mut session).await,
                2 => self.books.list_step(&mut session).await,
                3 => self.books.counter_step(&mut session).await,
                _ => self.books.bank_step(&mut session).await,
            }
            if !self.think_time.is_zero() {
                session.sleep(0, max_think_ms).await;
            }
        }
        Recorded { operations: session.into_operations(), ..Recorded::default() }
    }

    /// Runs one client that behaves like kube-apiserver. It compacts, so it must be root.
    pub async fn run_api_server(
        &self,
        rng: SeededRng,
        transport: impl ClientTransport,
        options: ApiServerOptions,
    ) -> Recorded {
        let mut session = Session::new(Arc::clone(&self.shared), rng, transport);
        let watches = kubernetes::work(&mut session, options).await;
        Recorded { operations: session.into_operations(), watches, ..Recorded::default() }
    }

    /// Runs one client that takes locks.
    pub async fn run_lock_client(&self, rng: SeededRng, transport: impl ClientTransport) -> Recorded {
        let mut session = Session::new(Arc::clone(&self.shared), rng, transport);
        let locked = locks::work(&mut session).await;
        Recorded { operations: session.into_operations(), ..locked }
    }
}

/// Picks a random index, with probability proportional to `weights`.
fn choose_weighted(rng: &mut SeededRng, weights: &[usize]) -> usize {
    let mut roll = rng.below(weights.iter().sum::<usize>().max(1));
    for (index, weight) in weights.iter().enumerate() {
        if roll < *weight {
            return index;
        }
        roll -= weight;
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn choice_is_proportional_to_weights() {
        let mut rng = SeededRng::new(9);
        let mut counts = [0; 3];
        for _ in 0..4_000 {
            counts[choose_weighted(&mut rng, &[30, 0, 10])] += 1;
        }
        assert!((2_800..3_200).contains(&counts[0]) && counts[1] == 0, "{counts:?}");
    }
}
