//! Lines: the archives that clusters with one id have in a target, and the one that is this cluster's.
//!
//! A data folder that was copied and started elsewhere makes two clusters with one id, and so does an older
//! copy that takes the place of a folder. Each then has entries that the other never had. So nobody goes on
//! behind entries that its own log lacks: it begins another line with a copy of the state. Which of them is
//! the cluster and which one the copy, only people know. So the trouble stays until somebody has confirmed
//! one of them (`kvorum backup confirm`), and who restores is asked until then.

use std::time::Instant;

use kvorum_archive::{Archive, ArchiveError, Stored};

use super::error::Trouble;
use super::log_reader::read;
use super::log_shipping::{Chain, Link};
use super::{Archivist, Parts};
use crate::codec::Reader;
use crate::error::StorageError;
use crate::store::log::codec::read_entry;

/// The end of a line, as a leader finds it.
enum LineEnd {
    /// This cluster's log leads on from there.
    Whole(Link),
    /// Nothing can follow it, and a copy of the state has to begin another chain.
    Spoiled,
    /// Somebody else's log leads there, or nothing tells whose.
    Foreign,
    /// There is nothing yet.
    Empty,
}

/// How far this node's log reaches against which one is held.
#[derive(Clone, Copy)]
enum Known {
    /// This node leads: what it does not have, its cluster does not.
    All,
    /// It has the entries up to here, and can't tell of later ones.
    UpTo(u64),
}

impl Archivist {
    /// Finds the line of this cluster and its end, where another leader has left it. The cluster's first
    /// archive is `main`.
    pub(super) async fn find_line(&mut self, main: &Archive) -> Result<(), Trouble> {
        let all = main.lines().await?;
        let (mut whole, mut spoiled, mut is_foreign): (Option<(&Archive, Link)>, _, _) = (None, None, false);
        for line in &all {
            match self.find_end(line, all.len() > 1).await? {
                LineEnd::Whole(found) => {
                    if whole.as_ref().is_none_or(|(_, best)| best.end.position < found.end.position) {
                        whole = Some((line, found));
                    }
                }
                LineEnd::Spoiled => spoiled = Some(line),
                LineEnd::Foreign => is_foreign = true,
                LineEnd::Empty => {}
            }
        }
        let (line, chain) = match (whole, spoiled) {
            (Some((line, found)), _) => (line.clone(), Chain::Whole(found)),
            (None, Some(line)) => (line.clone(), Chain::Broken),
            (None, None) if is_foreign => (begin_line(main), Chain::Broken),
            (None, None) if self.home.is_some() && self.home != self.place() => {
                return Err(Trouble::Moved { cluster: main.cluster_id().to_owned() });
            }
            (None, None) => (main.clone(), Chain::Broken),
        };
        (self.line, self.chain) = (Some(line), chain);
        self.note_rivals(&all).await
    }

    /// The end of a line. One that has nothing but a copy of the state tells too little where there are
    /// others.
    async fn find_end(&self, line: &Archive, has_others: bool) -> Result<LineEnd, Trouble> {
        let end = match line.end().await {
            // Nothing tells whose it is, and another cluster may be going on with it.
            Err(ArchiveError::Unsealed { .. }) if has_others => return Ok(LineEnd::Foreign),
            Err(error) if is_spoiled(&error) => return Ok(spoiled_by(&error)),
            end => end?,
        };
        let (Some(end), Some(base)) = (end, line.bases().await?.pop()) else { return Ok(LineEnd::Empty) };
        let segments = line.segments(&base.begin).await?;
        // Later ones hold nothing: they tell that nothing has changed.
        let last = segments.iter().rfind(|segment| segment.begin.index < end.position.index);
        let is_own = match last {
            Some(last) => self.shares(line, last, Known::All).await,
            None if has_others => Ok(false),
            None => Ok(end.position.index <= self.committed().await? + 1),
        };
        match is_own {
            Ok(true) => {}
            Ok(false) => return Ok(LineEnd::Foreign),
            Err(Trouble::Target(error)) if is_spoiled(&error) => return Ok(spoiled_by(&error)),
            Err(trouble) => return Err(trouble),
        }
        let log_bytes = segments.iter().map(|segment| segment.bytes).sum();
        Ok(LineEnd::Whole(Link::new(end, base, log_bytes)))
    }

    /// The last committed entry. Whatever this cluster had archived before the call is not behind it.
    async fn committed(&self) -> Result<u64, Trouble> {
        let Parts { read_index, .. } = self.parts()?;
        read_index.get_as_leader().await.map(|read| read.index).map_err(|_| Trouble::NotLeading)
    }

    /// Whether this node's log has the last entry of a segment too, of those that it can know, and so all
    /// before it. One that has purged it is believed.
    async fn shares(&self, line: &Archive, segment: &Stored, known: Known) -> Result<bool, Trouble> {
        let mut entries = Reader::new(line.read_segment(segment).await?.entries);
        let up_to = match known {
            Known::All => u64::MAX,
            Known::UpTo(index) => index,
        };
        let mut last = None;
        while entries.remaining() > 0 {
            let entry = read_entry(&mut entries);
            let corrupt = |source| StorageError::Corrupt { what: "the end of the archive", source };
            last = Some(entry.map_err(corrupt)?).filter(|entry| entry.log_id.index <= up_to).or(last);
        }
        let Some(last) = last else { return Ok(true) };
        let index = last.log_id.index;
        if matches!(known, Known::All) && index > self.committed().await? {
            return Ok(false);
        }
        let own = read(&self.parts()?, index, index + 1).await?;
        Ok(own.first().is_none_or(|own| *own == last))
    }

    /// Makes sure that the copy of the state is there on which the chain rests, for somebody may have emptied
    /// the target; and that nobody else goes on with the line.
    pub(super) async fn look_around(&mut self, main: &Archive) -> Result<(), Trouble> {
        self.looked = Some(Instant::now());
        let (Chain::Whole(link), Some(archive)) = (&mut self.chain, self.line.clone()) else { return Ok(()) };
        if !archive.bases().await?.iter().any(|base| base.begin == link.base.begin) {
            tracing::warn!(
                cluster = archive.cluster_id(),
                "the last copy of the state has gone from the archive, which starts over with another one"
            );
            self.chain = Chain::Broken;
            return Ok(());
        }
        let seen = std::mem::replace(&mut link.seen, link.end.position);
        if let Some(stray) = archive.stray(&seen, &link.end).await? {
            // A leader that was deposed may have written it, with the entries that this one has.
            match self.shares(&archive, &stray, Known::All).await {
                Ok(true) => {}
                Err(Trouble::Target(error)) if is_spoiled(&error) => {}
                Ok(false) => (self.line, self.chain) = (Some(begin_line(main)), Chain::Broken),
                Err(trouble) => return Err(trouble),
            }
        }
        self.note_rivals(&main.lines().await?).await
    }

    /// The line of this cluster, as a node finds it that does not lead.
    pub(super) async fn line_of_leader(&mut self, main: &Archive) -> Result<Archive, Trouble> {
        let all = main.lines().await?;
        let mut found = None;
        if all.len() > 1 {
            let Parts { store, .. } = self.parts()?;
            let applied = store.applied_index().load(std::sync::atomic::Ordering::Acquire);
            for line in &all {
                let Some(base) = line.own_bases().await?.pop() else { continue };
                let segments = line.segments(&base.begin).await?;
                let Some(last) = segments.iter().rfind(|it| it.begin.index <= applied) else { continue };
                if found.is_none_or(|(begin, _)| begin < last.begin)
                    && self.shares(line, last, Known::UpTo(applied)).await?
                {
                    found = Some((last.begin, line));
                }
            }
        }
        let line = found.map(|(_, line)| line).or(all.first()).unwrap_or(main).clone();
        self.line = Some(line.clone());
        self.note_rivals(&all).await?;
        Ok(line)
    }

    /// Takes note of a line beside this cluster's, unless somebody has confirmed that this one is the right
    /// one.
    async fn note_rivals(&mut self, lines: &[Archive]) -> Result<(), Trouble> {
        let Some(line) = &self.line else { return Ok(()) };
        let mut rivals: Vec<_> = lines.iter().map(Archive::cluster_id).collect();
        rivals.retain(|rival| *rival != line.cluster_id());
        if !rivals.is_empty() {
            let confirmed = line.formers().await?;
            rivals.retain(|rival| confirmed.iter().all(|former| former != rival));
        }
        let (own, target) = (line.cluster_id(), self.desk.options.redacted_target());
        self.rivals = (!rivals.is_empty()).then(|| {
            format!(
                "another cluster with the same id is archived here too, as {}: one is a copy of the other's data folder, or an older copy was put back; stop the copy or give it another target, and say which one is right. If it is this cluster: kvorum backup confirm {own} --from {target}",
                rivals.join(", ")
            )
        });
        Ok(())
    }
}

/// Another line for this cluster.
fn begin_line(main: &Archive) -> Archive {
    let line = main.beside();
    tracing::warn!(
        cluster = main.cluster_id(),
        timeline = line.cluster_id(),
        "the archive has a log that this cluster never had, as when a copy of a data folder was started elsewhere, or an older one was put back; this cluster begins another archive beside it"
    );
    line
}

/// Whether an object is there and of no use. So are those from before the nodes had a key.
fn is_spoiled(error: &ArchiveError) -> bool {
    matches!(error, ArchiveError::Damaged { .. } | ArchiveError::Unsealed { .. })
}

/// Takes note of an object that can't be gone on from.
fn spoiled_by(error: &ArchiveError) -> LineEnd {
    tracing::warn!(%error, "the archive can't be continued; it starts over with a copy of the state");
    LineEnd::Spoiled
}
