//! Clients that renew their lease once and then fall silent, so that a lost renewal shows as an early expiry.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use kvorum::service::{Caller, Consistency};
use kvorum_core::NodeId;
use serde::Serialize;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, call};

const TTL_SECONDS: i64 = 10;
const TTL: Duration = Duration::from_secs(TTL_SECONDS as u64);
/// Interval between new clients. It is short, so that every tick has renewals of leases of all ages.
const INTERVAL: Duration = Duration::from_millis(20);
/// Each client waits this much longer than the previous one before it renews, modulo the TTL and the grace period.
const AGE_STEP_MS: u64 = 1_009;
const MAX_AGE_MS: u64 = 10_500;
/// Interval at which a client checks whether its lease has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The seconds by which a remaining TTL may be too low: one for rounding, and two while the lease clock stands still.
const TTL_TOLERANCE: i64 = 3;

/// What those clients have seen.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(crate) struct Lapsed {
    /// Number of leases that ended after an acknowledged renewal.
    lapsed_leases: usize,
    /// Number of those that ended less than their TTL after it was sent.
    early_expiries: usize,
    /// The longest time by which one outlived that.
    overrun_ms: u128,
    /// Number of acknowledged renewals that the remaining TTL did not show at once, on the next node.
    invisible_renewals: usize,
}

/// Starts such clients on all nodes in turn, until the run ends. Returns their running totals.
pub(crate) fn start(cluster: &Rc<Cluster>) -> Rc<RefCell<Lapsed>> {
    let lapsed = Rc::new(RefCell::new(Lapsed::default()));
    let (cluster, totals) = (Rc::clone(cluster), Rc::clone(&lapsed));
    spawn_local(async move {
        let mut nodes = cluster.all();
        for number in 0.. {
            let age = Duration::from_millis(number * AGE_STEP_MS % MAX_AGE_MS);
            nodes.rotate_left(1);
            spawn_local(lapse(Rc::clone(&cluster), nodes.clone(), age, Rc::clone(&totals)));
            sleep(INTERVAL).await;
        }
    });
    lapsed
}

/// Grants a lease on the first of `nodes`, renews it at `age`, and waits for its end.
async fn lapse(
    cluster: Rc<Cluster>,
    nodes: Vec<NodeId>,
    age: Duration,
    totals: Rc<RefCell<Lapsed>>,
) -> io::Result<()> {
    let node = nodes.first().copied().unwrap_or_default();
    let id = call(&cluster, node, async |caller| caller.lease_grant(0, TTL_SECONDS).await).await?.id;
    sleep(age).await;

    let sent = Instant::now();
    if call(&cluster, node, async move |caller| caller.lease_keep_alive(id).await).await?.ttl == 0 {
        return Ok(());
    }

    let mut others = nodes.into_iter().cycle().skip(1);
    let mut remaining = async || {
        let request =
            async move |caller: Caller| caller.lease_time_to_live(id, false, Consistency::Linearizable).await;
        call(&cluster, others.next()?, request).await.ok().map(|status| status.ttl)
    };
    if remaining()
        .await
        .is_some_and(|ttl| ttl + sent.elapsed().as_secs() as i64 + TTL_TOLERANCE < TTL_SECONDS)
    {
        totals.borrow_mut().invisible_renewals += 1;
    }

    // Polling from here on sees any expiry that is early by more than a poll and its response.
    tokio::time::sleep_until(sent + TTL - 3 * POLL_INTERVAL).await;
    while remaining().await != Some(-1) {
        sleep(POLL_INTERVAL).await;
    }

    let mut totals = totals.borrow_mut();
    totals.lapsed_leases += 1;
    totals.early_expiries += usize::from(sent.elapsed() < TTL);
    totals.overrun_ms = totals.overrun_ms.max(sent.elapsed().saturating_sub(TTL).as_millis());
    Ok(())
}
