//! The leases in an etcd snapshot.
//!
//! None has a remaining TTL. etcd would renew such a lease only to that value, while it reports the full TTL, unless
//! lease checkpoints are enabled (`Renew` in `server/lease/lessor.go`, 3.4 to 3.7). So they restart with their full TTL, as
//! after etcd's own restore.
//!
//! etcd cannot express a lease that has ended and still has keys. A renewal would revive the lease, and without the lease
//! its keys would never expire. Such keys therefore go to a substitute lease of the minimum TTL, which no client knows.

use std::collections::BTreeSet;
use std::io::Write;
use std::ops::RangeInclusive;

use kvorum_etcd_snapshot as etcd;
use kvorum_mvcc::Dump;

use super::ExportError;

/// The substitute's ID, unless that is in use. Kvorum generates only lower ones.
const FIRST_SUBSTITUTE_ID: i64 = 1 << 62;

/// The leases that have ended, but whose keys are still being deleted.
pub(super) struct EndedLeases {
    ids: BTreeSet<i64>,
    substitute_id: i64,
}

impl EndedLeases {
    fn find(dump: &Dump<'_>) -> Result<Self, ExportError> {
        let mut ids = BTreeSet::new();
        let mut substitute_id = FIRST_SUBSTITUTE_ID;
        dump.leases(|lease| {
            if lease.ending {
                ids.insert(lease.id);
            }
            // The IDs ascend, so this ends at an unused one.
            if lease.id == substitute_id {
                substitute_id += 1;
            }
            Ok::<_, ExportError>(())
        })?;
        Ok(Self { ids, substitute_id })
    }

    /// Returns the lease that a key of the lease `id` has in the snapshot.
    pub(super) fn id_in_snapshot(&self, id: i64) -> i64 {
        if self.ids.contains(&id) { self.substitute_id } else { id }
    }
}

/// Pushes the leases of `dump` to `writer`, and returns those that it has replaced.
pub(super) fn write(
    dump: &Dump<'_>,
    writer: &mut etcd::Writer<impl Write>,
) -> Result<EndedLeases, ExportError> {
    let ended = EndedLeases::find(dump)?;

    // A snapshot orders the IDs as unsigned numbers.
    write_live(dump, 1..=ended.substitute_id, writer)?;
    if !ended.ids.is_empty() {
        writer.lease(&etcd::Lease { id: ended.substitute_id, ttl: 1, remaining_ttl: 0 })?;
    }
    write_live(dump, ended.substitute_id..=i64::MAX, writer)?;
    write_live(dump, i64::MIN..=-1, writer)?;
    Ok(ended)
}

/// Pushes those of the leases `ids` that have not ended.
fn write_live(
    dump: &Dump<'_>,
    ids: RangeInclusive<i64>,
    writer: &mut etcd::Writer<impl Write>,
) -> Result<(), ExportError> {
    dump.leases(|lease| {
        if ids.contains(&lease.id) && !lease.ending {
            writer.lease(&etcd::Lease { id: lease.id, ttl: lease.ttl.max(1), remaining_ttl: 0 })?;
        }
        Ok(())
    })
}
