//! The access log: one JSON object per request, one per line.
//!
//! Each request formats its own line when it finishes, as cheaply as possible, because it shares a CPU with
//! work that the cluster depends on. A dedicated thread writes the lines in batches, so that appending one
//! normally wakes no thread. Lines that do not fit in the buffer are dropped, and the next line written
//! reports how many.
//!
//! The file is reopened after it has been moved or deleted, so log rotation needs no signal.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use jiff::Timestamp;
use kvorum_core::auth::{Principal, Request, RequiredPermission};
use kvorum_core::command::{Command, Write as WriteKind};
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeyRange;
use parking_lot::{Condvar, Mutex};
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};
use sha2::{Digest as _, Sha256};

/// Maximum bytes of buffered lines.
const MAX_BUFFERED_BYTES: usize = 8 << 20;
/// How long lines are buffered, unless the buffer is half full. On a busy machine, waking the writer costs
/// more than writing the lines.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);
/// How long shutdown waits for the last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of key ranges in one line.
const MAX_KEY_RANGES: usize = 16;
/// Keys, names and paths are truncated to this length.
const MAX_TEXT_BYTES: usize = 256;

/// Buffers lines for a background writer thread.
#[derive(Debug)]
pub(crate) struct AccessLog(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    pending: Mutex<PendingLines>,
    /// Signalled when there are lines to write, or when writing becomes urgent.
    wake_writer: Condvar,
    written: Condvar,
    lost: AtomicU64,
}

/// Lines waiting to be written.
#[derive(Debug, Default)]
struct PendingLines {
    text: Vec<u8>,
    lines: u64,
    /// Total lines accepted into the buffer, and how many of those were written or lost.
    accepted: u64,
    done: u64,
    /// Number of lost lines already reported.
    lost_reported: u64,
    /// Whether a flush is waiting.
    flush_requested: bool,
    /// Whether the log was dropped, so no more lines will arrive.
    is_closed: bool,
}

impl PendingLines {
    /// Returns whether the lines should be written immediately.
    fn is_urgent(&self) -> bool {
        self.flush_requested || self.is_closed || self.text.len() >= MAX_BUFFERED_BYTES / 2
    }
}

thread_local! {
    static LINE_BUFFER: RefCell<LineBuffer> =
        const { RefCell::new(LineBuffer { text: Vec::new(), second: 0, date: String::new() }) };
}

impl AccessLog {
    /// Opens the file at `path` for appending. `-` means standard error.
    ///
    /// # Errors
    /// [`StorageError::File`] if the file cannot be opened or the writer thread cannot be started.
    pub(crate) fn open(path: &Path) -> Result<Self, StorageError> {
        let failed = |error: io::Error| StorageError::file("opening the access log", path, &error);
        let output = Output::open(path).map_err(failed)?;
        let log = Self::without_writer();
        let writer = Writer { output, shared: Arc::clone(&log.0), has_failed: false };
        let thread = thread::Builder::new().name("kvorum-access-log".to_owned());
        thread.spawn(move || writer.run()).map_err(failed)?;
        Ok(log)
    }

    fn without_writer() -> Self {
        let pending = Mutex::default();
        let lost = AtomicU64::new(0);
        Self(Arc::new(Shared { pending, wake_writer: Condvar::new(), written: Condvar::new(), lost }))
    }

    /// Buffers the line for a request with this `outcome`, or drops it if the buffer is full.
    pub(crate) fn write(&self, entry: &LogEntry, outcome: &str, took: Duration) {
        LINE_BUFFER.with_borrow_mut(|buffer| {
            buffer.write(entry, outcome, took);
            let mut pending = self.0.pending.lock();
            if pending.text.len() >= MAX_BUFFERED_BYTES {
                self.0.lost.fetch_add(1, Ordering::Relaxed);
                return;
            }
            pending.text.extend_from_slice(&buffer.text);
            let lost = self.lost().saturating_sub(pending.lost_reported);
            if lost > 0 {
                pending.lost_reported += lost;
                write_field(&mut pending.text, ",\"lost_before\":", &lost);
            }
            pending.text.extend_from_slice(b"}\n");
            pending.lines += 1;
            pending.accepted += 1;
            if pending.lines == 1 || pending.is_urgent() {
                self.0.wake_writer.notify_one();
            }
        });
    }

    /// Returns the number of lines lost.
    pub(crate) fn lost(&self) -> u64 {
        self.0.lost.load(Ordering::Relaxed)
    }

    /// Waits briefly for all buffered lines to be written.
    pub(crate) fn flush(&self) {
        let mut pending = self.0.pending.lock();
        let accepted = pending.accepted;
        pending.flush_requested = true;
        self.0.wake_writer.notify_one();
        // A slow disk must not prevent shutdown.
        self.0.written.wait_while_for(&mut pending, |pending| pending.done < accepted, FLUSH_TIMEOUT);
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        self.0.pending.lock().is_closed = true;
        self.0.wake_writer.notify_one();
    }
}

/// The destination of the log.
enum Output {
    Stderr,
    File { path: PathBuf, file: File, id: (u64, u64) },
}

fn file_id(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

impl Output {
    fn open(path: &Path) -> io::Result<Self> {
        if path == Path::new("-") {
            return Ok(Self::Stderr);
        }
        // Keys and user names are sensitive.
        let file = File::options().append(true).create(true).mode(0o600).open(path)?;
        let id = file_id(&file.metadata()?);
        Ok(Self::File { path: path.to_owned(), file, id })
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        if let Self::File { path, id, .. } = self
            && !std::fs::metadata(&*path).is_ok_and(|now| file_id(&now) == *id)
        {
            let path = path.clone();
            *self = Self::open(&path)?;
        }
        match self {
            Self::Stderr => io::stderr().lock().write_all(lines),
            Self::File { file, .. } => file.write_all(lines),
        }
    }
}

struct Writer {
    output: Output,
    shared: Arc<Shared>,
    has_failed: bool,
}

impl Writer {
    fn run(mut self) {
        let mut text = Vec::new();
        loop {
            // Wait for a first line, and then for more to join its batch, unless it is urgent.
            let mut pending = self.shared.pending.lock();
            self.shared
                .wake_writer
                .wait_while(&mut pending, |pending| pending.lines == 0 && !pending.is_closed);
            if pending.lines == 0 {
                return;
            }
            self.shared.wake_writer.wait_while_for(
                &mut pending,
                |pending| !pending.is_urgent(),
                BATCH_INTERVAL,
            );

            // Swap the buffers, so that requests can add lines while the batch is written.
            pending.flush_requested = false;
            text.clear();
            std::mem::swap(&mut text, &mut pending.text);
            let lines = std::mem::take(&mut pending.lines);
            drop(pending);

            self.write(&text, lines);
            self.shared.pending.lock().done += lines;
            self.shared.written.notify_all();
        }
    }

    fn write(&mut self, text: &[u8], lines: u64) {
        match self.output.write(text) {
            Ok(()) => self.has_failed = false,
            Err(error) => {
                self.shared.lost.fetch_add(lines, Ordering::Relaxed);
                if !std::mem::replace(&mut self.has_failed, true) {
                    tracing::warn!(
                        code = "access_log_failed",
                        %error,
                        "failed to write the access log; dropping lines until a write succeeds"
                    );
                }
            }
        }
    }
}

/// Per-thread scratch space for formatting lines.
struct LineBuffer {
    /// The current line, without its closing brace.
    text: Vec<u8>,
    /// The Unix time in seconds of the previous line, and its formatted date.
    second: u64,
    date: String,
}

/// Appends `name`, which includes its JSON punctuation, followed by `value`.
fn write_field(text: &mut Vec<u8>, name: &str, value: &(impl Serialize + ?Sized)) {
    text.extend_from_slice(name.as_bytes());
    serde_json::to_writer(text, value).expect("serializing strings and numbers to memory cannot fail");
}

impl LineBuffer {
    fn write(&mut self, entry: &LogEntry, outcome: &str, took: Duration) {
        self.text.clear();
        self.write_time(entry.time.unwrap_or(UNIX_EPOCH));
        let text = &mut self.text;
        write_field(text, ",\"user\":", &entry.user);
        if entry.is_operator {
            write_field(text, ",\"is_operator\":", &true);
        }
        if let Some(login) = &entry.login {
            write_field(text, ",\"login\":", login);
        }
        write_field(text, ",\"from\":", &entry.from);

        write_field(text, ",\"api\":", entry.front);
        write_field(text, ",\"method\":", &entry.call);
        write_field(text, ",\"keys\":", &entry.accesses);
        if entry.has_more_keys {
            write_field(text, ",\"has_more_keys\":", &true);
        }
        if entry.is_open {
            write_field(text, ",\"is_open\":", &true);
        }
        if let Some(change) = &entry.change {
            write_field(text, ",\"change\":", change);
        }

        write_field(text, ",\"outcome\":", outcome);
        if let Some(error) = entry.error {
            write_field(text, ",\"error\":", error);
        }
        if let Some(revision) = &entry.revision {
            write_field(text, ",\"revision\":", revision);
        }
        if let Some(traceparent) = &entry.traceparent {
            write_field(text, ",\"traceparent\":", traceparent);
        }
        write_field(text, ",\"duration_us\":", &u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }

    /// Writes `time` in RFC 3339 format with microseconds. The date is formatted only once per second.
    fn write_time(&mut self, time: SystemTime) {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        if self.date.is_empty() || self.second != since.as_secs() {
            self.second = since.as_secs();
            self.date = Timestamp::from_second(self.second as i64).unwrap_or_default().to_string();
        }
        let date = self.date.trim_end_matches('Z');
        write!(self.text, "{{\"time\":\"{date}.{:06}Z\"", since.subsec_micros())
            .expect("writing to a Vec cannot fail");
    }
}

/// The fields of a log line that are known before the request finishes.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogEntry {
    /// When the request arrived.
    pub(crate) time: Option<SystemTime>,
    /// The authenticated user, if any.
    pub(crate) user: Option<String>,
    /// Whether the caller presented the cluster secret.
    pub(crate) is_operator: bool,
    /// The user name of a login attempt.
    pub(crate) login: Option<String>,
    pub(crate) from: Option<SocketAddr>,
    pub(crate) front: &'static str,
    pub(crate) call: Cow<'static, str>,
    /// The keys that the request accesses.
    pub(crate) accesses: Vec<KeyAccess>,
    /// Whether the list of keys was truncated.
    pub(crate) has_more_keys: bool,
    /// Whether the line records a request on a stream that is still open, rather than its end.
    pub(crate) is_open: bool,
    /// The requested change to users, roles or voters, without secrets.
    pub(crate) change: Option<String>,
    /// The stable code of the request's error, if it is known to have failed.
    pub(crate) error: Option<&'static str>,
    /// The store's revision after the request's last write.
    pub(crate) revision: Option<i64>,
    /// The client's `traceparent` header, if it is well formed.
    pub(crate) traceparent: Option<String>,
}

/// Returns the version, trace ID, parent ID and flags of a `traceparent` header (W3C Trace Context, section 3.2), or
/// `None` if it is malformed. Later versions may append fields.
pub(crate) fn parse_traceparent(header: &[u8]) -> Option<&str> {
    const FORM: &[u8] = b"xx-xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx-xxxxxxxxxxxxxxxx-xx";
    let (known, rest) = header.split_at_checked(FORM.len())?;
    let fits = |(byte, form): (&u8, &u8)| {
        if *form == b'x' { matches!(byte, b'0'..=b'9' | b'a'..=b'f') } else { byte == form }
    };
    let is_valid = known.iter().zip(FORM).all(fits) && matches!(rest, [] | [b'-', ..]);
    if is_valid { str::from_utf8(known).ok() } else { None }
}

/// Truncates `text` to at most `MAX_TEXT_BYTES`, at a character boundary, and marks that with an ellipsis.
pub(crate) fn truncate(text: Cow<'_, str>) -> Cow<'_, str> {
    if text.len() <= MAX_TEXT_BYTES {
        return text;
    }
    [text.split_at(text.floor_char_boundary(MAX_TEXT_BYTES - "…".len())).0, "…"].concat().into()
}

/// Keys that a request reads or writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyAccess {
    permission: &'static str,
    keys: Keys,
    /// The SHA-256 hash of the whole key or start of the range, if a bound is truncated.
    digest: Option<[u8; 32]>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Keys {
    Lease(i64),
    /// A key range in etcd's notation, where an end of one zero byte means unbounded. The keys are copied so
    /// that the line does not keep the request in memory.
    Range(Box<[u8]>, Option<Box<[u8]>>),
}

impl KeyAccess {
    fn from_permission(required: &RequiredPermission<'_>) -> Option<Self> {
        let (permission, keys) = match required {
            RequiredPermission::Read(keys) => ("read", Keys::from_range(keys)),
            RequiredPermission::Write(keys) => ("write", Keys::from_range(keys)),
            RequiredPermission::ReadLeaseKeys(lease) => ("read", Keys::Lease(*lease)),
            RequiredPermission::WriteLeaseKeys(lease) => ("write", Keys::Lease(*lease)),
            RequiredPermission::Authenticated
            | RequiredPermission::IsUser(_)
            | RequiredPermission::HasRole(_)
            | RequiredPermission::Monitoring
            | RequiredPermission::Root => return None,
        };
        let mut digest = None;
        if let RequiredPermission::Read(keys) | RequiredPermission::Write(keys) = required
            && Keys::end_of(keys).map_or(0, <[u8]>::len).max(keys.start().len()) > MAX_TEXT_BYTES
        {
            digest = Some(Sha256::digest(keys.start()).into());
        }
        Some(Self { permission, keys, digest })
    }
}

impl Keys {
    fn end_of(keys: &KeyRange) -> Option<&[u8]> {
        match keys {
            KeyRange::One(_) => None,
            KeyRange::From(_) => Some(&b"\0"[..]),
            KeyRange::Between { start: _, end } => Some(end.as_ref()),
        }
    }

    fn from_range(keys: &KeyRange) -> Self {
        let truncate = |bytes: &[u8]| -> Box<[u8]> { bytes.get(..MAX_TEXT_BYTES).unwrap_or(bytes).into() };
        Self::Range(truncate(keys.start()), Self::end_of(keys).map(truncate))
    }
}

impl Serialize for KeyAccess {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_map(None)?;
        fields.serialize_entry("permission", self.permission)?;

        match &self.keys {
            Keys::Lease(lease) => fields.serialize_entry("lease", lease)?,
            Keys::Range(start, end) => {
                let texts = (str::from_utf8(start), end.as_deref().map(str::from_utf8).transpose());
                if let (Ok(key), Ok(range_end)) = texts {
                    fields.serialize_entry("key", key)?;
                    if let Some(range_end) = range_end {
                        fields.serialize_entry("range_end", range_end)?;
                    }
                } else {
                    // At least one bound is not valid UTF-8.
                    fields.serialize_entry("key_base64", &STANDARD.encode(start))?;
                    if let Some(end) = end {
                        fields.serialize_entry("range_end_base64", &STANDARD.encode(end))?;
                    }
                }
            }
        }

        if let Some(digest) = self.digest {
            fields.serialize_entry("is_truncated", &true)?;
            fields.serialize_entry("key_sha256", &HEXLOWER.encode(&digest))?;
        }
        fields.end()
    }
}

impl LogEntry {
    /// Records the principal and the keys of `request`.
    pub(crate) fn record_request(&mut self, principal: Option<&Principal>, request: Request<'_>) {
        self.record_principal(principal);
        if let Request::Write(Command { write: WriteKind::Auth(change), .. }) = request {
            self.change = Some(format!("{change:?}").chars().take(4 * MAX_TEXT_BYTES).collect());
        }
        let mut record = |required: RequiredPermission<'_>| {
            let Some(access) = KeyAccess::from_permission(&required) else { return Ok(()) };
            if self.accesses.contains(&access) {
                return Ok(());
            }
            if self.accesses.len() >= MAX_KEY_RANGES {
                self.has_more_keys = true;
                return Err(());
            }
            self.accesses.push(access);
            Ok(())
        };
        // An error only means that the list of keys is full.
        let _ = request.required_permissions(&mut record);
    }

    /// Returns the keys in access log format, for use in the node's own log, or `None` if there are none.
    pub(crate) fn keys(&self) -> Option<String> {
        if self.accesses.is_empty() {
            return None;
        }
        serde_json::to_string(&self.accesses).ok()
    }

    /// Records the principal.
    pub(crate) fn record_principal(&mut self, principal: Option<&Principal>) {
        match principal {
            Some(Principal::User { name, .. }) if self.user.as_ref() != Some(name) => {
                self.user = Some(name.clone());
            }
            Some(Principal::Operator) => self.is_operator = true,
            Some(Principal::User { .. } | Principal::Anonymous) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_lines_are_reported_once_in_next_line() {
        let log = AccessLog::without_writer();
        for count in [0, 3, 0, 2] {
            log.0.lost.fetch_add(count, Ordering::Relaxed);
            log.0.pending.lock().text.clear();
            log.write(&LogEntry::default(), "OK", Duration::ZERO);
            let entry: serde_json::Value = serde_json::from_slice(&log.0.pending.lock().text).unwrap();
            assert_eq!(entry.get("lost_before").map_or(Some(0), serde_json::Value::as_u64), Some(count));
        }
    }

    #[test]
    fn lines_are_dropped_when_buffer_is_full() {
        let log = AccessLog::without_writer();
        for (pending, lost) in [(MAX_BUFFERED_BYTES - 1, 0), (MAX_BUFFERED_BYTES, 1), (MAX_BUFFERED_BYTES, 2)]
        {
            log.0.pending.lock().text.resize(pending, b' ');
            log.write(&LogEntry::default(), "OK", Duration::ZERO);
            assert_eq!((log.lost(), log.0.pending.lock().accepted), (lost, 1));
        }
    }

    #[test]
    fn timestamps_have_microseconds_and_correct_second() {
        let log = AccessLog::without_writer();
        for (since, time) in [
            (Duration::from_micros(5), "1970-01-01T00:00:00.000005Z"),
            (Duration::new(1_900_000_007, 120_831_999), "2030-03-17T17:46:47.120831Z"),
            (Duration::new(1_900_000_007, 999_999_999), "2030-03-17T17:46:47.999999Z"),
            (Duration::from_secs(1_900_000_008), "2030-03-17T17:46:48.000000Z"),
        ] {
            log.0.pending.lock().text.clear();
            log.write(
                &LogEntry { time: Some(UNIX_EPOCH + since), ..LogEntry::default() },
                "OK",
                Duration::ZERO,
            );
            let entry: serde_json::Value = serde_json::from_slice(&log.0.pending.lock().text).unwrap();
            assert_eq!(entry["time"], time);
        }
    }
}
