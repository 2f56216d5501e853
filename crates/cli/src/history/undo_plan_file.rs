//! Undo plan: every change with its old value, saved to disk before the first write.
//!
//! The writes read only the plan, so a compaction cannot stop them. The plan is removed after the last write.
//! If the process fails or is killed before that, rerunning the command finds the plan and resumes.
//!
//! The file has a header ([`MAGIC`], [`Plan::revision`], and the [`Rank`] of the last written change),
//! followed by one record per change: its order, the body length, and the body, which is the JSON array
//! `[current item without value, past item]`. Numbers are 8 bytes, big-endian.

use std::collections::BinaryHeap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, BufWriter, Cursor, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use kvorum_client::Item;
use kvorum_json::Fields;
use kvorum_undo::Difference;
use rustix::process::geteuid;
use tempfile::NamedTempFile;

use super::undo_writer::TxnSize;
use crate::atomic_file::{private, remove_abandoned, suffixed, sync_parent_dir, temporary};
use crate::failure::Failure;
use crate::output::{Environment, item_json};

const MAGIC: [u8; 8] = *b"kvundo1\n";
const PROGRESS_OFFSET: u64 = 8;
const HEADER_BYTES: u64 = 32;
const RECORD_HEADER_BYTES: u64 = 16;
/// Size of each read and write of the file.
const BUFFER_BYTES: usize = 64 << 10;
/// Number of changes sorted per pass over the file. Each takes 16 bytes of memory.
const SORT_WINDOW: usize = if cfg!(test) { 2 } else { 1 << 19 };

/// Position of a change in the write order: the original create revision of a leased key (zero for other
/// keys), then the offset of its record.
pub(super) type Rank = (u64, u64);

trait Storage: Read + Write + Seek {}

impl<T: Read + Write + Seek> Storage for T {}

/// Returns the candidate directories for plans, in order of preference.
fn directories(environment: &Environment) -> impl Iterator<Item = PathBuf> {
    let state = environment.state_home.as_ref().map(|home| home.join("kvorum/undo"));
    let temp = environment.temp_dir.as_ref().map(|temp| temp.join(format!("kvorum-{}", geteuid().as_raw())));
    state.into_iter().chain(temp)
}

/// Returns whether `directory` is safe from plans planted by other users.
fn is_private(directory: &Path) -> bool {
    let metadata = fs::symlink_metadata(directory);
    metadata.is_ok_and(|it| it.is_dir() && it.uid() == geteuid().as_raw() && it.mode() & 0o022 == 0)
}

/// Creates a temporary file next to `path`, which is removed unless it is renamed.
fn create_beside(path: &Path) -> io::Result<NamedTempFile> {
    let path = suffixed(path, &format!("{}.new", std::process::id()));
    let file = private().read(true).truncate(true).open(&path)?;
    // Stops other processes from removing the file as abandoned. Not every file system supports locks.
    let _ = file.try_lock();
    temporary(file, &path)
}

/// A plan that is being previewed. Its file is unlinked, so Ctrl-C at the prompt leaves no values on disk.
pub(super) struct Draft {
    out: BufWriter<Box<dyn Storage>>,
    /// Where the plan will be saved. `None` if no directory is writable, in which case the draft is in
    /// memory.
    path: Option<PathBuf>,
    size: TxnSize,
}

impl Draft {
    /// Starts the plan `name` for changes computed at `revision`.
    pub(super) fn new(environment: &Environment, name: &str, revision: i64) -> Result<Self, Failure> {
        let create = |directory: PathBuf| {
            DirBuilder::new().recursive(true).mode(0o700).create(&directory).ok()?;
            is_private(&directory).then_some(())?;
            remove_abandoned(&directory, |name| Path::new(name).extension().is_some_and(|it| it == "new"));
            let path = directory.join(name);
            let file = create_beside(&path).ok()?.into_file();
            Some((file, path))
        };
        let (storage, path): (Box<dyn Storage>, _) = match directories(environment).find_map(create) {
            Some((file, path)) => (Box::new(file), Some(path)),
            None => (Box::new(Cursor::new(Vec::new())), None),
        };
        let mut draft =
            Self { out: BufWriter::with_capacity(BUFFER_BYTES, storage), path, size: TxnSize::default() };
        draft.append(&[MAGIC, revision.to_be_bytes(), [0; 8], [0; 8]].concat())?;
        Ok(draft)
    }

    /// Returns whether the changes need more than one transaction.
    pub(super) fn needs_multiple_txns(&self) -> bool {
        self.size.exceeds_transaction()
    }

    /// Fails if the plan cannot be saved.
    pub(super) fn ensure_resumable(&self) -> Result<(), Failure> {
        if self.path.is_some() {
            return Ok(());
        }
        let message = "this undo needs several transactions, but there is no writable directory for its plan";
        Err(Failure::failed("output", message).with_context("nothing was changed").hint(DIRECTORY_HINT))
    }

    /// Adds a change.
    ///
    /// # Errors
    /// [`Failure`] on an I/O error, or if an in-memory draft outgrows one transaction. Only a single
    /// transaction is atomic without a saved plan.
    pub(super) fn add(&mut self, difference: &Difference) -> Result<(), Failure> {
        self.size.add(difference);
        if self.needs_multiple_txns() {
            self.ensure_resumable()?;
        }
        let body = encode(difference);
        let order = difference.queue_position().map_or(0, |revision| revision.unsigned_abs().max(1));
        self.append(&[order.to_be_bytes(), (body.len() as u64).to_be_bytes()].concat())?;
        self.append(&body)
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.out.write_all(bytes).map_err(|error| unwritable(self.path.as_deref(), &error))
    }

    /// Durably saves the plan under its name, replacing any earlier one.
    pub(super) fn save(self) -> Result<Plan, Failure> {
        let Self { out, path, .. } = self;
        let save = || {
            let mut storage = out.into_inner().map_err(io::IntoInnerError::into_error)?;
            if let Some(path) = &path {
                let mut named = create_beside(path)?;
                storage.rewind()?;
                io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, &mut storage), named.as_file_mut())?;
                named.as_file().sync_all()?;
                storage = Box::new(named.persist(path)?);
                sync_parent_dir(path)?;
            }
            Plan::read(storage, path.clone())
        };
        save().map_err(|error| unwritable(path.as_deref(), &error))
    }
}

/// Returns the body of the record for `difference`.
fn encode(Difference { from, to, .. }: &Difference) -> Vec<u8> {
    let json = |item: Option<Fields>| item.map_or_else(|| b"null".to_vec(), |item| item.to_vec());
    let from = json(from.as_ref().map(|item| item_json(item).without(&["value"])));
    let to = json(to.as_ref().map(item_json));
    [b"[", &*from, b",", &*to, b"]"].concat()
}

const DIRECTORY_HINT: &str = "set XDG_STATE_HOME to a writable directory with space for the old values";

fn unwritable(path: Option<&Path>, error: &io::Error) -> Failure {
    Failure::cannot_write(path.unwrap_or(Path::new("the plan")), error).hint(DIRECTORY_HINT)
}

fn unreadable(path: Option<&Path>, error: &io::Error) -> Failure {
    Failure::cannot_read(path.unwrap_or(Path::new("the plan")), error)
        .hint("remove the file to compute the undo again from the cluster's history")
}

/// A confirmed plan, which yields its remaining changes in write order.
pub(super) struct Plan {
    input: BufReader<Box<dyn Storage>>,
    /// The offset at which `input` reads next.
    offset: u64,
    length: u64,
    /// The file; `None` if the plan is in memory.
    pub(super) path: Option<PathBuf>,
    /// The revision up to which the plan accounts for deletions by other clients.
    pub(super) revision: i64,
    /// The last change that was yielded.
    last: Rank,
    /// The next changes, in reverse order.
    window: Vec<Rank>,
    /// Whether changes may remain beyond the window.
    has_more: bool,
}

impl Plan {
    /// Opens the plan `name` left by an unfinished undo, if there is one.
    pub(super) fn find(environment: &Environment, name: &str) -> Result<Option<Self>, Failure> {
        let mut paths = directories(environment).filter(|it| is_private(it)).map(|it| it.join(name));
        let Some(path) = paths.find(|path| path.exists()) else { return Ok(None) };
        let plan = File::open(&path).and_then(|file| Self::read(Box::new(file), Some(path.clone())));
        plan.map(Some).map_err(|error| unreadable(Some(&path), &error))
    }

    fn read(mut storage: Box<dyn Storage>, path: Option<PathBuf>) -> io::Result<Self> {
        let length = storage.seek(SeekFrom::End(0))?;
        storage.rewind()?;
        let mut input = BufReader::with_capacity(BUFFER_BYTES, storage);
        if read_word(&mut input)? != MAGIC {
            return Err(io::Error::other("not an undo plan of this release"));
        }
        let revision = i64::from_be_bytes(read_word(&mut input)?);
        let last = read_pair(&mut input)?;
        Ok(Self {
            input,
            offset: HEADER_BYTES,
            length,
            path,
            revision,
            last,
            window: Vec::new(),
            has_more: true,
        })
    }

    /// Returns the next change and its rank, or `None` at the end. The current item has no value.
    pub(super) fn next(&mut self) -> Result<Option<(Rank, Difference)>, Failure> {
        self.read_next().map_err(|error| unreadable(self.path.as_deref(), &error))
    }

    fn read_next(&mut self) -> io::Result<Option<(Rank, Difference)>> {
        if self.window.is_empty() && self.has_more {
            self.sort_window()?;
        }
        let Some(rank) = self.window.pop() else { return Ok(None) };
        let (_, length) = self.record_header(rank.1)?;
        // The length may be corrupt, so it does not decide the allocation alone.
        let mut body = Vec::with_capacity(length.min(BUFFER_BYTES as u64) as usize);
        self.offset += self.input.by_ref().take(length).read_to_end(&mut body)? as u64;
        let (from, to): (Option<Item>, Option<Item>) = serde_json::from_slice(&body)?;
        let key = from.as_ref().or(to.as_ref()).map(|item| item.key.clone());
        let key = key.ok_or_else(|| io::Error::other("a record has no key"))?;
        self.last = rank;
        Ok(Some((rank, Difference { key, from, to })))
    }

    /// Finds the lowest ranks after the last one, in one pass and in bounded memory.
    fn sort_window(&mut self) -> io::Result<()> {
        let mut lowest = BinaryHeap::new();
        let mut offset = HEADER_BYTES;
        while offset < self.length {
            let (order, length) = self.record_header(offset)?;
            if (order, offset) > self.last {
                lowest.push((order, offset));
            }
            if lowest.len() > SORT_WINDOW {
                lowest.pop();
            }
            offset = self.offset.saturating_add(length);
        }
        self.has_more = lowest.len() == SORT_WINDOW;
        self.window = lowest.into_sorted_vec();
        self.window.reverse();
        Ok(())
    }

    /// Reads the order and the length of the record at `offset`.
    fn record_header(&mut self, offset: u64) -> io::Result<(u64, u64)> {
        self.input.seek_relative(offset.cast_signed() - self.offset.cast_signed())?;
        self.offset = offset + RECORD_HEADER_BYTES;
        read_pair(&mut self.input)
    }

    /// Records that all changes up to a rank are written, so that a resumed undo does not restore a key that
    /// a client has deleted again. Not fsynced: if the record is lost, the keys are still compared. `checked`
    /// is the plan's new revision, if any.
    pub(super) fn record_progress(
        &mut self,
        (order, offset): Rank,
        checked: Option<i64>,
    ) -> Result<(), Failure> {
        self.revision = checked.unwrap_or(self.revision);
        let progress = [self.revision.to_be_bytes(), order.to_be_bytes(), offset.to_be_bytes()].concat();
        let mut record = || {
            self.input.seek(SeekFrom::Start(PROGRESS_OFFSET))?;
            self.offset = HEADER_BYTES;
            self.input.get_mut().write_all(&progress)
        };
        record().map_err(|error| unwritable(self.path.as_deref(), &error))
    }

    /// Removes the file of a plan that is finished or replaced.
    pub(super) fn remove(self) -> Result<(), Failure> {
        let Some(path) = self.path else { return Ok(()) };
        match fs::remove_file(&path) {
            // A concurrent run of the same command may have finished first.
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Failure::cannot_write(&path, error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

fn read_word(input: &mut impl Read) -> io::Result<[u8; 8]> {
    let mut word = [0; 8];
    input.read_exact(&mut word)?;
    Ok(word)
}

fn read_pair(input: &mut impl Read) -> io::Result<(u64, u64)> {
    Ok((u64::from_be_bytes(read_word(input)?), u64::from_be_bytes(read_word(input)?)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use kvorum_test_support::assert_encoding;

    use super::*;

    fn deleted(key: &'static str, create_revision: i64, lease: Option<i64>) -> Difference {
        let value = Some(vec![0xff, 0].into());
        let item = Item::new(key.into(), value, create_revision, 20, 1).with_lease(lease);
        Difference { key: key.into(), from: None, to: Some(item) }
    }

    fn rest(plan: &mut Plan) -> Vec<Difference> {
        std::iter::from_fn(|| plan.next().unwrap()).map(|(_, difference)| difference).collect()
    }

    #[test]
    fn plan_orders_leased_keys_last_and_resumes_from_progress() {
        let home = tempfile::tempdir().unwrap();
        let environment = Environment { state_home: Some(home.path().into()), ..Environment::default() };
        let [leased_9, plain_8, leased_3, plain_2, leased_5] =
            [("a", 9, Some(1)), ("b", 8, None), ("c", 3, Some(2)), ("d", 2, None), ("e", 5, Some(3))]
                .map(|(key, created, lease)| deleted(key, created, lease));
        let mut draft = Draft::new(&environment, "p", 21).unwrap();
        for difference in [&leased_9, &plain_8, &leased_3, &plain_2, &leased_5] {
            draft.add(difference).unwrap();
        }
        assert_eq!(fs::read_dir(home.path().join("kvorum/undo")).unwrap().count(), 0);
        let mut plan = draft.save().unwrap();
        let (rank, first) = plan.next().unwrap().unwrap();
        plan.record_progress(rank, Some(22)).unwrap();
        let expected = [plain_2, leased_3, leased_5, leased_9];
        assert_eq!((first, rest(&mut plan)), (plain_8, expected.to_vec()));

        let mut found = Plan::find(&environment, "p").unwrap().unwrap();
        assert_eq!((found.revision, rest(&mut found)), (22, expected.to_vec()));
        found.remove().unwrap();
        assert!(Plan::find(&environment, "p").unwrap().is_none());
    }

    #[test]
    fn plan_keeps_its_encoding() {
        let home = tempfile::tempdir().unwrap();
        let environment = Environment { state_home: Some(home.path().into()), ..Environment::default() };
        let mut draft = Draft::new(&environment, "p", 21).unwrap();
        draft.add(&deleted("a", 9, Some(4))).unwrap();
        let path = draft.save().unwrap().path.unwrap();
        assert_encoding("undo-plan", MAGIC.trim_ascii().escape_ascii(), [fs::read(path).unwrap()]);
    }

    #[test]
    fn plan_in_world_writable_directory_is_ignored() {
        let temp = tempfile::tempdir().unwrap();
        let environment = Environment { temp_dir: Some(temp.path().into()), ..Environment::default() };
        let path = Draft::new(&environment, "p", 1).unwrap().save().unwrap().path.unwrap();
        assert!(Plan::find(&environment, "p").unwrap().is_some());
        fs::set_permissions(path.parent().unwrap(), fs::Permissions::from_mode(0o777)).unwrap();
        assert!(Plan::find(&environment, "p").unwrap().is_none());
    }

    #[test]
    fn in_memory_draft_is_limited_to_one_txn() {
        let mut draft = Draft::new(&Environment::default(), "p", 1).unwrap();
        draft.add(&deleted("a", 2, None)).unwrap();
        draft.add(&deleted("b", 3, None)).unwrap();
        assert!(draft.add(&deleted("c", 4, Some(1))).unwrap_err().has_code("output"));
    }
}
