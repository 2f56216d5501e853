//! A histogram of lease TTLs, with etcd's buckets.

/// Number of bounded buckets. Their upper bounds are the powers of two from one second to about three months.
const BOUNDED: usize = 24;

/// The number of TTLs in each bucket, and their sum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TtlBuckets {
    counts: [u64; BOUNDED + 1],
    seconds: u64,
}

impl TtlBuckets {
    /// Records one TTL.
    pub fn observe(&mut self, seconds: u64) {
        let bucket = (0..BOUNDED).position(|power| seconds <= 1 << power).unwrap_or(BOUNDED);
        if let Some(count) = self.counts.get_mut(bucket) {
            *count += 1;
        }
        self.seconds = self.seconds.saturating_add(seconds);
    }

    /// Adds the observations of `other`.
    pub fn merge(&mut self, other: &Self) {
        for (count, more) in self.counts.iter_mut().zip(other.counts) {
            *count += more;
        }
        self.seconds = self.seconds.saturating_add(other.seconds);
    }

    /// Returns the number of observations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of all observations in seconds.
    pub(super) fn sum(&self) -> f64 {
        self.seconds as f64
    }

    /// Returns each bucket's upper bound in seconds and its non-cumulative count.
    pub(super) fn in_seconds(&self) -> [(f64, u64); BOUNDED + 1] {
        let mut bounds = (0..BOUNDED).map(|power| f64::from(1_u32 << power));
        self.counts.map(|count| (bounds.next().unwrap_or(f64::INFINITY), count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_buckets_are_inclusive_powers_of_two() {
        let mut total = TtlBuckets::default();
        for seconds in [2, 3, 4, 1 << 23, (1 << 23) + 1, u64::MAX] {
            let mut batch = TtlBuckets::default();
            batch.observe(seconds);
            total.merge(&batch);
        }
        let filled: Vec<_> = total.in_seconds().into_iter().filter(|(_, count)| *count > 0).collect();
        assert_eq!(filled, [(2.0, 1), (4.0, 2), (8_388_608.0, 1), (f64::INFINITY, 2)]);
        assert_eq!((total.count(), total.seconds), (6, u64::MAX));
    }
}
