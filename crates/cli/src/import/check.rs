//! Checks a whole file of JSON lines before the first key is written.
//!
//! The cluster does not report its size limits. So it is shown the file's extreme records, each in a branch of a
//! transaction that it validates and authorizes but never executes.

use std::cmp::Reverse;
use std::fs::File;
use std::io::{BufReader, Seek as _, SeekFrom};
use std::path::Path;

use kvorum_client::{Client, Operation, Put, Txn};

use super::json_lines::LineSource;
use super::{Record, Source as _, at_line};
use crate::failure::Failure;

/// Checks `file` from its current position, and returns to that position. Returns the size of its text in bytes.
pub(super) async fn check_file(
    client: &Client,
    mut file: &File,
    name: &Path,
    from_line: u64,
) -> Result<u64, Failure> {
    let cannot_seek = |error: std::io::Error| Failure::cannot_read(name, error);
    let start = file.stream_position().map_err(cannot_seek)?;
    let mut source = LineSource::new(BufReader::new(file), name, from_line, 0);
    for Record { key, value, line, .. } in extremes(&mut source)? {
        // Without compares, the other branch is taken.
        let put = Operation::Put(Put { key, value: Some(value), ..Put::default() });
        client.txn(&Txn::new().otherwise(put)).await.map_err(|error| at_line(error, "line", line))?;
    }
    file.seek(SeekFrom::Start(start)).map_err(cannot_seek)?;
    Ok(source.bytes_read())
}

/// Reads all of `source`, and returns the records that a cluster is most likely to reject, in the order of their lines.
fn extremes(source: &mut LineSource<'_>) -> Result<Vec<Record>, Failure> {
    let mut longest_key = None;
    let mut longest_value = None;
    let mut longest_line = None;
    // An empty key sorts first. A user who may write only one range needs it to contain both of these.
    let mut first_key = None;
    let mut last_key = None;

    let mut offset = 0;
    while let Some(record) = source.next()? {
        keep_greatest(&mut longest_key, record.key.len(), &record);
        keep_greatest(&mut longest_value, record.value.len(), &record);
        keep_greatest(&mut longest_line, source.bytes_read() - offset, &record);
        keep_greatest(&mut first_key, Reverse(record.key.clone()), &record);
        keep_greatest(&mut last_key, record.key.clone(), &record);
        offset = source.bytes_read();
    }

    let kept = [
        longest_key.map(|(_, record)| record),
        longest_value.map(|(_, record)| record),
        longest_line.map(|(_, record)| record),
        first_key.map(|(_, record)| record),
        last_key.map(|(_, record)| record),
    ];
    let mut records: Vec<Record> = kept.into_iter().flatten().collect();
    records.sort_by_key(|record| record.line);
    records.dedup_by_key(|record| record.line);
    Ok(records)
}

/// Keeps the first record with the greatest `rank`.
fn keep_greatest<R: Ord>(kept: &mut Option<(R, Record)>, rank: R, record: &Record) {
    if kept.as_ref().is_none_or(|(greatest, _)| rank > *greatest) {
        *kept = Some((rank, record.clone()));
    }
}
