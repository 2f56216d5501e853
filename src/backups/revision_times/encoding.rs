//! The file of revision times: [`MAGIC`] and the cluster ID, followed by records with a checksum each.

use std::collections::VecDeque;

use super::{Mark, Sample};

pub(super) const MAGIC: [u8; 8] = *b"KVMOMENT";
pub(super) const HEADER_BYTES: usize = MAGIC.len() + 8;
pub(super) const SAMPLE_BYTES: usize = 4 * 8 + 4;
/// Size of a record in the earlier layout of format 1, which holds a [`Mark`].
const MARK_BYTES: usize = 2 * 8 + 4;

/// The intact part of a file.
pub(super) struct Contents {
    pub(super) cluster: u64,
    /// Samples in strictly increasing order of [`state_of`].
    pub(super) entries: VecDeque<Sample>,
    /// Number of records in the file; `None` if it must be rewritten.
    pub(super) in_file: Option<usize>,
}

/// Decodes a file up to its first corrupt or truncated record. Returns `None` if it has no valid header.
pub(super) fn read(file: &[u8]) -> Option<Contents> {
    let (header, samples) = file.split_at_checked(HEADER_BYTES)?;
    let cluster = header.strip_prefix(&MAGIC).and_then(number)?;

    // Both layouts have the same header, so only the checksum of the first record tells them apart.
    let is_current_layout = samples.get(..SAMPLE_BYTES).and_then(decode).is_some();
    let record_bytes = if is_current_layout { SAMPLE_BYTES } else { MARK_BYTES };

    let mut entries: VecDeque<Sample> = VecDeque::new();
    let mut left = samples;
    while let Some((sample, rest)) = left.split_at_checked(record_bytes)
        && let Some(sample) = decode(sample)
        && entries.back().is_none_or(|last| state_of(last) <= state_of(&sample))
    {
        // A second record of the same state has a later `current_ms`.
        if entries.back().is_some_and(|last| state_of(last) == state_of(&sample)) {
            entries.pop_back();
        }
        entries.push_back(sample);
        left = rest;
    }

    // Appending after a corrupt record or to the earlier layout would be useless, so rewrite the file.
    let in_file = (is_current_layout && left.is_empty()).then_some(samples.len() / SAMPLE_BYTES);
    Some(Contents { cluster, entries, in_file })
}

/// Returns what orders the states of a cluster.
pub(super) fn state_of(sample: &Sample) -> (i64, u64) {
    (sample.revision, sample.auth_version)
}

/// Appends the record of `sample` to `out`.
pub(super) fn encode(out: &mut Vec<u8>, sample: &Sample) {
    let start = out.len();
    out.extend_from_slice(&sample.time_ms.to_le_bytes());
    out.extend_from_slice(&sample.revision.to_le_bytes());
    out.extend_from_slice(&sample.auth_version.to_le_bytes());
    out.extend_from_slice(&sample.current_ms.to_le_bytes());
    debug_assert!(start <= out.len());
    let sum = crc32c::crc32c(out.get(start..).unwrap_or_default());
    out.extend_from_slice(&sum.to_le_bytes());
}

fn decode(record: &[u8]) -> Option<Sample> {
    let (content, sum) = record.split_last_chunk::<4>()?;
    if crc32c::crc32c(content).to_le_bytes() != *sum {
        return None;
    }

    let ([time, revision, rest @ ..], []) = content.as_chunks::<8>() else { return None };
    let mark = Mark { time_ms: u64::from_le_bytes(*time), revision: i64::from_le_bytes(*revision) };
    // A record of the earlier layout ends here.
    let [auth_version, current] = rest else { return Some(mark.into()) };
    Some(Sample {
        auth_version: u64::from_le_bytes(*auth_version),
        current_ms: u64::from_le_bytes(*current),
        ..mark.into()
    })
}

fn number(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_le_bytes)
}
