//! The access log: a JSON object for each request, on a line of its own.
//!
//! A request makes the text of its line when it ends, and of few parts: it shares its core with what the
//! cluster lives from. Lines are written by a thread of their own. It gathers them for a moment, so that
//! a request hands its line over without waking anybody. Lines that find no room are counted, and the
//! next line that is written says how many there were.
//!
//! The file is opened anew once it was moved or removed, so that tools that rotate logs need to tell
//! nobody.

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
use jiff::Timestamp;
use parking_lot::{Condvar, Mutex};
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};

use crate::auth::{Author, Need, Request};
use crate::error::StorageError;
use crate::keyspace::KeyRange;

/// Bytes of lines that may wait to be written.
const MAX_WAITING: usize = 8 << 20;
/// How long lines are gathered, unless half of their room is taken: on a busy machine, a thread that
/// wakes up costs the others more than the lines do.
const GATHERED: Duration = Duration::from_millis(250);
/// How long the end of a node waits for its last lines.
const LAST_LINES: Duration = Duration::from_secs(1);
/// Ranges of keys that one line names.
const MAX_TOUCHED: usize = 16;
/// Longest key, name or path in a line.
const MAX_TEXT_BYTES: usize = 256;

/// Takes lines, which a thread of its own writes.
#[derive(Debug)]
pub(crate) struct AccessLog(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    waiting: Mutex<Waiting>,
    /// There is something to write, or it is urgent.
    arrived: Condvar,
    written: Condvar,
    lost: AtomicU64,
}

/// Lines that wait to be written.
#[derive(Debug, Default)]
struct Waiting {
    text: Vec<u8>,
    lines: u64,
    /// Lines so far that found room, and those of them that are written or lost.
    taken: u64,
    done: u64,
    /// How many lost lines were told.
    told: u64,
    /// Somebody waits until they are written.
    is_wanted: bool,
    /// Nothing will come any more.
    is_over: bool,
}

impl Waiting {
    /// Whether they are to be written at once.
    fn is_urgent(&self) -> bool {
        self.is_wanted || self.is_over || self.text.len() >= MAX_WAITING / 2
    }
}

thread_local! {
    static DESK: RefCell<Desk> =
        const { RefCell::new(Desk { text: Vec::new(), second: 0, date: String::new() }) };
}

impl AccessLog {
    /// Appends to the file at `path`; `-` is standard error.
    ///
    /// # Errors
    /// When it can't be opened.
    pub(crate) fn open(path: &Path) -> Result<Self, StorageError> {
        let failed = |error: io::Error| StorageError::file("opening the access log", path, &error);
        let output = Output::open(path).map_err(failed)?;
        let log = Self::unwritten();
        let writer = Writer { output, of: Arc::clone(&log.0), has_failed: false };
        let thread = thread::Builder::new().name("kvorum-access-log".to_owned());
        thread.spawn(move || writer.run()).map_err(failed)?;
        Ok(log)
    }

    fn unwritten() -> Self {
        let (waiting, lost) = (Mutex::default(), AtomicU64::new(0));
        Self(Arc::new(Shared { waiting, arrived: Condvar::new(), written: Condvar::new(), lost }))
    }

    /// Hands over the line of a request that ended this way, if there is room for it.
    pub(crate) fn write(&self, line: &Line, outcome: &str, took: Duration) {
        DESK.with_borrow_mut(|desk| {
            desk.write(line, outcome, took);
            let mut waiting = self.0.waiting.lock();
            if waiting.text.len() >= MAX_WAITING {
                self.0.lost.fetch_add(1, Ordering::Relaxed);
                return;
            }
            waiting.text.extend_from_slice(&desk.text);
            let lost = self.lost().saturating_sub(waiting.told);
            if lost > 0 {
                waiting.told += lost;
                put(&mut waiting.text, ",\"lost_before\":", &lost);
            }
            waiting.text.extend_from_slice(b"}\n");
            waiting.lines += 1;
            waiting.taken += 1;
            if waiting.lines == 1 || waiting.is_urgent() {
                self.0.arrived.notify_one();
            }
        });
    }

    /// Lines that were lost.
    pub(crate) fn lost(&self) -> u64 {
        self.0.lost.load(Ordering::Relaxed)
    }

    /// Waits until all lines so far are written, but not for long.
    pub(crate) fn flush(&self) {
        let mut waiting = self.0.waiting.lock();
        let taken = waiting.taken;
        waiting.is_wanted = true;
        self.0.arrived.notify_one();
        // If it takes longer the disk is too slow, and a node must end all the same.
        self.0.written.wait_while_for(&mut waiting, |waiting| waiting.done < taken, LAST_LINES);
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        self.0.waiting.lock().is_over = true;
        self.0.arrived.notify_one();
    }
}

/// The place that lines go to.
enum Output {
    Stderr,
    File { path: PathBuf, file: File, id: (u64, u64) },
}

fn id_of(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

impl Output {
    fn open(path: &Path) -> io::Result<Self> {
        if path == Path::new("-") {
            return Ok(Self::Stderr);
        }
        // Keys and names are nobody else's business.
        let file = File::options().append(true).create(true).mode(0o600).open(path)?;
        let id = id_of(&file.metadata()?);
        Ok(Self::File { path: path.to_owned(), file, id })
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        if let Self::File { path, id, .. } = self
            && !std::fs::metadata(&*path).is_ok_and(|now| id_of(&now) == *id)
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
    of: Arc<Shared>,
    has_failed: bool,
}

impl Writer {
    fn run(mut self) {
        let mut text = Vec::new();
        loop {
            let mut waiting = self.of.waiting.lock();
            self.of.arrived.wait_while(&mut waiting, |waiting| waiting.lines == 0 && !waiting.is_over);
            if waiting.lines == 0 {
                return;
            }
            self.of.arrived.wait_while_for(&mut waiting, |waiting| !waiting.is_urgent(), GATHERED);
            waiting.is_wanted = false;
            text.clear();
            std::mem::swap(&mut text, &mut waiting.text);
            let lines = std::mem::take(&mut waiting.lines);
            drop(waiting);
            self.write(&text, lines);
            self.of.waiting.lock().done += lines;
            self.of.written.notify_all();
        }
    }

    fn write(&mut self, text: &[u8], lines: u64) {
        match self.output.write(text) {
            Ok(()) => self.has_failed = false,
            Err(error) => {
                self.of.lost.fetch_add(lines, Ordering::Relaxed);
                if !std::mem::replace(&mut self.has_failed, true) {
                    tracing::warn!(%error, "the access log can't be written; its lines are lost until it can");
                }
            }
        }
    }
}

/// The place where a thread makes the text of its lines.
struct Desk {
    /// A line, but for its end.
    text: Vec<u8>,
    /// The second of the line before, since 1970, and its text.
    second: u64,
    date: String,
}

/// Appends `name`, with all that belongs around it, and the value.
fn put(text: &mut Vec<u8>, name: &str, value: &(impl Serialize + ?Sized)) {
    text.extend_from_slice(name.as_bytes());
    serde_json::to_writer(text, value).expect("texts and numbers can be written to memory");
}

impl Desk {
    fn write(&mut self, line: &Line, outcome: &str, took: Duration) {
        self.text.clear();
        self.write_time(line.time.unwrap_or(UNIX_EPOCH));
        let text = &mut self.text;
        put(text, ",\"user\":", &line.user);
        if line.is_operator {
            put(text, ",\"is_operator\":", &true);
        }
        if let Some(login) = &line.login {
            put(text, ",\"login\":", login);
        }
        put(text, ",\"from\":", &line.from);
        put(text, ",\"api\":", line.front);
        put(text, ",\"method\":", &line.call);
        put(text, ",\"keys\":", &line.touched);
        if line.has_more_keys {
            put(text, ",\"has_more_keys\":", &true);
        }
        if line.is_open {
            put(text, ",\"is_open\":", &true);
        }
        put(text, ",\"outcome\":", outcome);
        put(text, ",\"duration_us\":", &u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }

    /// Writes a time as RFC 3339 has it, to the microsecond. All lines of a second share its text.
    fn write_time(&mut self, time: SystemTime) {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        if self.date.is_empty() || self.second != since.as_secs() {
            self.second = since.as_secs();
            self.date = Timestamp::from_second(self.second as i64).unwrap_or_default().to_string();
        }
        let date = self.date.trim_end_matches('Z');
        write!(self.text, "{{\"time\":\"{date}.{:06}Z\"", since.subsec_micros())
            .expect("texts and numbers can be written to memory");
    }
}

/// A line of the log, as far as it is known before the request ends.
#[derive(Debug, Clone, Default)]
pub(crate) struct Line {
    /// When the request came.
    pub(crate) time: Option<SystemTime>,
    /// The user, if it was one.
    pub(crate) user: Option<String>,
    /// True for somebody with the cluster's secret.
    pub(crate) is_operator: bool,
    /// The name in a login.
    pub(crate) login: Option<String>,
    pub(crate) from: Option<SocketAddr>,
    pub(crate) front: &'static str,
    pub(crate) call: Cow<'static, str>,
    /// The keys that it is for.
    pub(crate) touched: Vec<Touched>,
    /// True if there are more.
    pub(crate) has_more_keys: bool,
    /// True if it goes on: this is what a stream has asked for, and not its end.
    pub(crate) is_open: bool,
}

/// The beginning of a long text.
pub(crate) fn cut(text: &str) -> &str {
    let mut end = text.len().min(MAX_TEXT_BYTES);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text.split_at(end).0
}

/// Keys that a request is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Touched {
    right: &'static str,
    keys: Keys,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Keys {
    OfLease(i64),
    /// A range as etcd writes it: up to the end, or to the end of all if that is a zero byte. They are
    /// copies, for the request is not to stay in memory as long as its line.
    Range(Box<[u8]>, Option<Box<[u8]>>),
}

impl Touched {
    fn of(need: &Need<'_>) -> Option<Self> {
        let (right, keys) = match need {
            Need::Read(keys) => ("read", Keys::of(keys)),
            Need::Write(keys) => ("write", Keys::of(keys)),
            Need::ReadOfLease(lease) => ("read", Keys::OfLease(*lease)),
            Need::WriteOfLease(lease) => ("write", Keys::OfLease(*lease)),
            Need::Known | Need::Oneself(_) | Need::Holder(_) | Need::Monitoring | Need::Root => return None,
        };
        Some(Self { right, keys })
    }
}

impl Keys {
    fn of(keys: &KeyRange) -> Self {
        let end = match keys {
            KeyRange::One(_) => None,
            KeyRange::From(_) => Some(&b"\0"[..]),
            KeyRange::Between { start: _, end } => Some(end.as_ref()),
        };
        let cut = |bytes: &[u8]| -> Box<[u8]> { bytes.get(..MAX_TEXT_BYTES).unwrap_or(bytes).into() };
        Self::Range(cut(keys.start()), end.map(cut))
    }
}

impl Serialize for Touched {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_map(None)?;
        fields.serialize_entry("permission", self.right)?;
        match &self.keys {
            Keys::OfLease(lease) => fields.serialize_entry("lease", lease)?,
            Keys::Range(start, end) => {
                let texts = (str::from_utf8(start), end.as_deref().map(str::from_utf8).transpose());
                if let (Ok(key), Ok(range_end)) = texts {
                    fields.serialize_entry("key", key)?;
                    if let Some(range_end) = range_end {
                        fields.serialize_entry("range_end", range_end)?;
                    }
                } else {
                    // Not all of it is text.
                    fields.serialize_entry("key_base64", &STANDARD.encode(start))?;
                    if let Some(end) = end {
                        fields.serialize_entry("range_end_base64", &STANDARD.encode(end))?;
                    }
                }
            }
        }
        fields.end()
    }
}

impl Line {
    /// Adds who asks for what.
    pub(crate) fn touch(&mut self, author: Option<&Author>, request: Request<'_>) {
        self.name(author);
        let mut note = |need: Need<'_>| {
            let Some(touched) = Touched::of(&need) else { return Ok(()) };
            if self.touched.contains(&touched) {
                return Ok(());
            }
            if self.touched.len() >= MAX_TOUCHED {
                self.has_more_keys = true;
                return Err(());
            }
            self.touched.push(touched);
            Ok(())
        };
        // It ends early if there are too many.
        let _ = request.ask(&mut note);
    }

    /// The keys as the access log has them, for a line of the node's own log; `None` if there are none.
    pub(crate) fn keys(&self) -> Option<String> {
        serde_json::to_string(&self.touched).ok().filter(|_| !self.touched.is_empty())
    }

    /// Takes note of who asks.
    pub(crate) fn name(&mut self, author: Option<&Author>) {
        match author {
            Some(Author::User { name, at: _ }) if self.user.as_ref() != Some(name) => {
                self.user = Some(name.clone());
            }
            Some(Author::Operator) => self.is_operator = true,
            Some(Author::User { .. } | Author::Anonymous) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_were_lost_are_told_once_by_the_next_one() {
        let log = AccessLog::unwritten();
        for count in [0, 3, 0, 2] {
            log.0.lost.fetch_add(count, Ordering::Relaxed);
            log.0.waiting.lock().text.clear();
            log.write(&Line::default(), "OK", Duration::ZERO);
            let line: serde_json::Value = serde_json::from_slice(&log.0.waiting.lock().text).unwrap();
            assert_eq!(line.get("lost_before").map_or(Some(0), serde_json::Value::as_u64), Some(count));
        }
    }

    #[test]
    fn lines_beyond_those_that_may_wait_are_lost() {
        let log = AccessLog::unwritten();
        for (waiting, lost) in [(MAX_WAITING - 1, 0), (MAX_WAITING, 1), (MAX_WAITING, 2)] {
            log.0.waiting.lock().text.resize(waiting, b' ');
            log.write(&Line::default(), "OK", Duration::ZERO);
            assert_eq!((log.lost(), log.0.waiting.lock().taken), (lost, 1));
        }
    }

    #[test]
    fn times_are_told_to_the_microsecond_and_in_the_second_that_they_are_of() {
        let log = AccessLog::unwritten();
        for (since, time) in [
            (Duration::from_micros(5), "1970-01-01T00:00:00.000005Z"),
            (Duration::new(1_900_000_007, 120_831_999), "2030-03-17T17:46:47.120831Z"),
            (Duration::new(1_900_000_007, 999_999_999), "2030-03-17T17:46:47.999999Z"),
            (Duration::from_secs(1_900_000_008), "2030-03-17T17:46:48.000000Z"),
        ] {
            log.0.waiting.lock().text.clear();
            log.write(&Line { time: Some(UNIX_EPOCH + since), ..Line::default() }, "OK", Duration::ZERO);
            let line: serde_json::Value = serde_json::from_slice(&log.0.waiting.lock().text).unwrap();
            assert_eq!(line["time"], time);
        }
    }
}
