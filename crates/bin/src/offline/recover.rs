//! `kvorum recover`: a cluster of one node, made of the folder of the best survivor.
//!
//! Raft commits what a majority has. Of several logs, the one whose last entry is the latest, by term,
//! leader and index, therefore has all that was committed of what any of them has, and it is the one that
//! is taken. A node that had lost its folder and was still catching up is no exception: its log is as
//! whole as others up to where it ends. Writes that only lost nodes had confirmed are gone, and nothing that
//! is left can tell how many there were; `loss.rs` tells whether there can be any.
//!
//! All that is said rests on what was read: log and state of each folder, to the last byte. Of the node that
//! is taken, a state that can't be read is made anew (`store/salvage.rs`), and gets what only damaged logs
//! still have, before its folder changes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kvorum::error::StorageError;
use kvorum::store::apply::stored_rules;
use kvorum::store::data_dir::{
    Belonging, DataDir, DataDirError, LogPosition, claim_restored, refound_at_start,
};
use kvorum::store::recovery::force_new_cluster::{forget_log, leap, note_former};
use kvorum::store::recovery::inspect::{Part, Survivor, finish_log};
use kvorum::store::recovery::marker::{Rebuilding, Stage};
use kvorum::store::recovery::salvage::{Laid, Way, beyond_log};
use kvorum::{Entry, NodeId};
use kvorum_cli::{Format, OutputArgs, counted};
use serde_json::{Value, json};

use super::OPTIONS;
use super::data_loss::{Risk, risk_of};
use super::report::{Failure, Report};
use super::restore::next_steps;
use super::revision_bump::unseen_revision;

/// The end of the command's help.
pub(crate) const HELP: &str = "Examples:
  kvorum recover --data-dir /var/lib/kvorum                  look, and change nothing
  kvorum recover --data-dir kv1 --data-dir kv2               which of two is to be taken
  kvorum recover --data-dir kv1 --data-dir kv2 --yes

For a cluster that has lost the folders of half its voters or more, for good. As long as
they may come back, wait: nothing is lost then. The nodes whose folders are given must be
stopped. All of each is read, which takes its time. With --yes the most advanced folder
becomes that of the only member of a new cluster; copy it before. The others stay as they are,
and are of no more use, but for a state or log that is damaged: then other copies help out.

Exit codes:
  0  done
  1  failed; repeat it as it was
  2  the command line is wrong
  141  whoever read the output has gone
";

/// Arguments of `recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct RecoverArgs {
    /// The data folder of a node that is left, and is stopped; repeat it for each
    #[arg(long = "data-dir", value_name = "DIR", required = true)]
    data_dirs: Vec<PathBuf>,
    /// Make the new cluster; without it nothing changes
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArgs,
}

impl RecoverArgs {
    pub(super) fn form(&self) -> Format {
        self.output.format
    }
}

/// The folder of a node that is left.
struct Left {
    data: DataDir,
    belonging: Belonging,
    holds: Survivor,
}

/// Looks at all folders, and makes a new cluster of the best one if that is wanted.
pub(super) fn recover(args: &RecoverArgs) -> Result<Report, Failure> {
    refuse_repeated(&args.data_dirs)?;
    let (mut all, mut lines) = (Vec::new(), Vec::new());
    for folder in &args.data_dirs {
        let data = DataDir::open_stopped(folder)?;
        if data.refounds() {
            return finish_again(&data, args.yes);
        }
        let Some(belonging) = data.belonging() else {
            lines.push(format!("the node of {} belongs to no cluster, and has nothing", folder.display()));
            continue;
        };
        let mut holds = Survivor::look(&data)?;
        holds.read_all(&data)?;
        holds.flip_back(&data)?;
        all.push(Left { data, belonging, holds });
    }
    if all.is_empty() {
        return Err(Failure::new("data_dir", lines.join("; ")).hint("give the folders of other nodes"));
    }
    let Plan { chosen, way, beyond } = Plan::best(&all)?;
    let root = chosen.data.root().to_owned();
    for left in all.iter_mut().filter(|left| left.data.root() == root) {
        left.holds.learn_members(&beyond);
    }
    let chosen = all.iter().find(|left| left.data.root() == root).expect("it is one of them");
    let directories: Vec<_> = all.iter().map(|left| (&left.data, &left.holds)).collect();
    let end = beyond.last().map(|last| last.log_id).or(chosen.holds.end);
    let risk = risk_of((&chosen.data, &chosen.holds), end, &directories)?;
    let sound = all.iter().filter(|left| left.is_sound()).map(|left| left.data.node_id());
    let is_majority = chosen.holds.is_majority(&sound.collect());
    let others = chosen.others_of(&all);
    let interrupted = all.iter().find(|left| left.data.is_half_recovered());

    let folder = chosen.data.root().display().to_string();
    lines.extend(all.iter().flat_map(Left::lines));
    lines.push(String::new());
    lines.push(match beyond.last().map(|last| last.log_id.index) {
        Some(last) => {
            format!("{folder} is taken, and all that can be read of the logs leads it on to entry {last}.")
        }
        None => format!("The most advanced is {folder}."),
    });
    lines.extend(way.as_ref().map(|way| told(way, &others)));
    lines.extend(chosen.warnings(risk, beyond.last()));
    // An operator who has begun, or insists, can't start them as they were.
    if is_majority && interrupted.is_none() && !args.yes {
        lines.push(instead(risk).to_owned());
    }
    let mut json = json!({
        "data_dirs": all.iter().map(Left::json).collect::<Vec<_>>(),
        "chosen": folder,
        "may_lack_writes": risk.is_some(),
        "has_quorum": is_majority,
        "is_interrupted": interrupted.is_some(),
        "state_from": way.as_ref().map(name_of),
        "last_log_id": beyond.last().map(|last| LogPosition::from(last.log_id)),
        "recovered": args.yes,
    });
    if !args.yes {
        lines.extend(way_on(interrupted));
        return Ok(Report { lines, json });
    }
    let laid = chosen.lay(way, &beyond).map_err(|error| {
        let unchanged = "nothing has changed. A folder that has less can be taken by naming it alone; `kvorum \
                         restore` takes a backup or an archive";
        Failure::from(error).hint(unchanged)
    })?;
    let Recovered { revision, bumped, asks_callers, proven } =
        chosen.recover(laid, &beyond).map_err(|failure| {
            failure
                .hint("the node does not start before this has ended: fix the cause, and repeat the command")
        })?;
    if let (Some(Laid { mended, .. }), Some(proven)) = (laid, proven) {
        let taken = if mended == 0 {
            String::new()
        } else {
            format!(", {} of it from other copies", counted(mended, "part"))
        };
        lines.push(format!("made anew: the state{taken}; the chain of hashes proves its {proven} changes"));
    }
    lines.push(format!("recovered: revision {revision}, which goes on at {bumped}"));
    lines.extend(chosen.farewell());
    lines.extend(next_steps(chosen.data.root(), chosen.data.node_id(), asks_callers, false));
    if let Some(told) = json.as_object_mut() {
        told.insert("revision".to_owned(), revision.into());
        told.insert("bumped_revision".to_owned(), bumped.into());
    }
    Ok(Report { lines, json })
}

/// Makes `folder`, which is that of node `id` if there is none yet, that of the only member of a new cluster.
/// Only notes that it was asked for if the node is alone already or belongs to none, and does nothing if it
/// was asked for before.
pub(super) fn make_alone(folder: &Path, id: NodeId) -> Result<(), Failure> {
    // Before the note, by which a folder that was restored would stay that of another node.
    claim_restored(folder, id)?;
    let data = match DataDir::open_stopped(folder) {
        Err(DataDirError::Missing(_)) => DataDir::open(folder, id)?,
        opened => opened?,
    };
    // The option may stay where the node is started from, and others may join before the next start.
    let Some(belonging) = data.belonging() else { return Ok(data.note_alone()?) };
    let mut holds = Survivor::look(&data)?;
    holds.flip_back(&data)?;
    if holds.members().len() < 2 && !data.is_half_recovered() {
        return Ok(data.note_alone()?);
    }
    // It would leave those behind that have joined since, also when the node starts again by itself.
    if data.was_recovered() {
        let advice = "remove --force-new-cluster; if it is to leave its cluster now, see `kvorum recover`";
        tracing::warn!("this node was told so at an earlier start, and stays with its members: {advice}");
        return Ok(());
    }
    let left = Left { data, belonging, holds };
    let Plan { way, beyond, .. } = Plan::best(std::slice::from_ref(&left))?;
    let laid = left.lay(way, &beyond)?;
    let Recovered { revision, bumped, .. } = left.recover(laid, &beyond)?;
    tracing::warn!(revision, bumped_revision = bumped, "this node left its cluster, and is a new one alone");
    for line in left.farewell() {
        tracing::warn!("{line}");
    }
    Ok(())
}

/// Returns the advice for directories that are a quorum.
fn instead(risk: Option<Risk>) -> &'static str {
    match risk {
        None => "This is a majority of the voters. Start the nodes instead: nothing is lost then.",
        Some(_) => "This is a majority of the voters, but starting the nodes instead may lose writes too.",
    }
}

/// The end of a look, with the folder whose recovery was interrupted if there is one.
fn way_on(interrupted: Option<&Left>) -> [String; 2] {
    let (known, advice) = if let Some(left) = interrupted {
        let folder = left.data.root().display();
        let known = format!("A recovery of {folder} has begun and not ended. Its node does not start");
        (known, "before that: run the command again with --yes.")
    } else {
        let known = "Nothing was changed. If the others never come back, copy that folder, and";
        (known.to_owned(), "repeat the command with --yes.")
    };
    [known, advice.to_owned()]
}

/// Refuses a folder that is named twice: it would seem to be in use by somebody else.
fn refuse_repeated(folders: &[PathBuf]) -> Result<(), Failure> {
    let mut places = BTreeSet::new();
    for folder in folders {
        // Several names may lead to one place. A folder that is not there is told of later.
        if !places.insert(folder.canonicalize().unwrap_or_else(|_| folder.clone())) {
            let message = format!("{} is given twice", folder.display());
            return Err(Failure::new("data_dir", message).hint("name each folder once"));
        }
    }
    Ok(())
}

/// Ends a recovery that was interrupted on its last steps, which the start of the node would take too.
fn finish_again(data: &DataDir, is_wanted: bool) -> Result<Report, Failure> {
    if is_wanted {
        forget_log(data)?;
    }
    let folder = data.root().display().to_string();
    let mut lines = vec![format!("{folder} is recovered or restored already.")];
    lines.extend(next_steps(data.root(), data.node_id(), false, false));
    Ok(Report { lines, json: json!({ "data_dirs": [], "chosen": folder, "recovered": true }) })
}

/// The folder that is taken, and how it comes by all that any folder has.
struct Plan<'a> {
    chosen: &'a Left,
    /// The way to its state, if its own can't be read.
    way: Option<Way>,
    /// The entries by which other logs lead further than its own.
    beyond: Vec<Entry>,
}

impl<'a> Plan<'a> {
    /// The plan for the folder that has the most. If no way leads to its state, that for one with a whole
    /// state from which the logs lead as far.
    fn best(all: &'a [Left]) -> Result<Self, Failure> {
        let most = choose(all)?;
        let others = most.others_of(all);
        let failure = match most.way(&others) {
            Ok(way) => {
                let has_remains = all.iter().any(|left| left.holds.log.damage().is_some());
                let beyond = if has_remains { most.beyond_log(&others)? } else { Vec::new() };
                return Ok(Self { chosen: most, way, beyond });
            }
            Err(failure) => failure,
        };
        for chosen in all.iter().filter(|left| left.holds.state == Part::Whole) {
            let beyond = chosen.beyond_log(&chosen.others_of(all))?;
            if beyond.last().map(|last| last.log_id) >= most.holds.end {
                return Ok(Self { chosen, way: None, beyond });
            }
        }
        Err(failure)
    }
}

/// The folder that has the most.
fn choose(all: &[Left]) -> Result<&Left, Failure> {
    // Of two that end alike, the one that an interrupted recovery has begun with.
    let most = |left: &&Left| (left.holds.end, left.holds.applied);
    let Some(chosen) = all.iter().max_by_key(most) else {
        return Err(Failure::new("data_dir", "no folder is given"));
    };
    let cluster = chosen.belonging.cluster_id;
    if let Some(other) = all.iter().find(|left| left.belonging.cluster_id != cluster) {
        let (one, other, theirs) = (chosen.data.root(), other.data.root(), other.belonging.cluster_id);
        let message =
            format!("{} is of cluster {cluster}, and {} of {theirs}", one.display(), other.display());
        return Err(Failure::new("data_dir", message).hint("give the folders of one cluster"));
    }
    if chosen.holds.members().is_empty() {
        let message = format!("{} knows no members yet", chosen.data.root().display());
        return Err(Failure::new("data_dir", message).hint("there is nothing to recover"));
    }
    Ok(chosen)
}

/// A folder that was recovered.
struct Recovered {
    revision: i64,
    bumped: i64,
    asks_callers: bool,
    /// How many changes were proven, if the state was made anew.
    proven: Option<u64>,
}

/// The source of a state that is made anew, for programs.
fn name_of(way: &Way) -> &'static str {
    match way {
        Way::Log => "log",
        Way::Copy(_) => "copy",
        Way::Mended(_) => "repaired_copy",
        Way::Together(_) => "merged_copies",
    }
}

/// Says how the state of the folder that is taken is made anew.
fn told(way: &Way, others: &[&Left]) -> String {
    match way {
        Way::Log => "Its state is rebuilt from its log.".to_owned(),
        Way::Copy(from) => match others.iter().find(|other| from.starts_with(other.data.root())) {
            Some(other) => {
                format!("Its state is rebuilt from the one in {} and its log.", other.data.root().display())
            }
            None => "Its state is rebuilt from its snapshot and its log.".to_owned(),
        },
        Way::Mended(_) => {
            "Its state is rebuilt from a copy in which single bits had flipped: the checksums tell which."
                .to_owned()
        }
        Way::Together(_) => {
            "All copies of the state are damaged. What one can't read is taken from the others; \
                             whether that is enough shows with --yes, and nothing changes if it is not."
                .to_owned()
        }
    }
}

impl Left {
    /// Whether it has all that its node ever confirmed.
    fn has_all(&self) -> bool {
        self.holds.log == Part::Whole && self.belonging.vote_after.is_none()
    }

    /// Whether its node can simply start.
    fn is_sound(&self) -> bool {
        let note = Rebuilding::last(&self.data);
        let is_noted = note.is_some_and(|note| note.stage != Stage::Repaired && note.concerns(&self.data));
        self.has_all() && self.holds.state.damage().is_none() && !is_noted
    }

    /// The way to a state, if its own can't be read.
    fn way(&self, others: &[&Self]) -> Result<Option<Way>, Failure> {
        let damage = match &self.holds.state {
            Part::Whole => return Ok(None),
            Part::Missing => "it is missing",
            Part::Damaged(reason) => reason,
        };
        let others: Vec<_> = others.iter().map(|other| &other.holds).collect();
        if let Some(way) = Way::find(&self.data, &self.holds, &others)? {
            return Ok(Some(way));
        }
        let folder = self.data.root().display();
        let message = format!(
            "{folder} has the most, but not its state ({damage}), and neither its log nor another folder that was given leads there"
        );
        Err(Failure::new("storage", message).hint(
            "give the folders of all nodes that are left, damaged ones too; or the one that is to be taken \
             alone, and what it lacks is lost; or restore a backup or an archive (`kvorum restore`). `kvorum \
             export` keeps what a running node can still read",
        ))
    }

    fn others_of<'a>(&self, all: &'a [Self]) -> Vec<&'a Self> {
        all.iter().filter(|left| !std::ptr::eq(*left, self)).collect()
    }

    /// The entries by which all that can be read of its log and those of `others` leads further than it has
    /// come.
    fn beyond_log(&self, others: &[&Self]) -> Result<Vec<Entry>, StorageError> {
        let others: Vec<_> = others.iter().map(|other| &other.data).collect();
        beyond_log(&self.data, &self.holds, &others)
    }

    /// Makes a state beside its own, if there is a `way` to one or there are entries `beyond` its log.
    fn lay(&self, way: Option<Way>, beyond: &[Entry]) -> Result<Option<Laid>, StorageError> {
        let way = way.or_else(|| Way::of_whole(&self.holds).filter(|_| !beyond.is_empty()));
        way.map(|way| way.lay(&self.data, beyond, &OPTIONS)).transpose()
    }

    /// Warnings about the members that are left behind.
    fn farewell(&self) -> Vec<String> {
        let (mine, cluster) = (self.data.node_id(), self.belonging.cluster_id);
        let others = self.holds.members().into_iter().filter(|(id, ..)| *id != mine);
        let others: Vec<_> = others.map(|(id, addr, _)| format!("{id} at {addr}")).collect();
        if others.is_empty() {
            return Vec::new();
        }
        vec![
            format!("The other members of cluster {cluster} must not start again: {}.", others.join(", ")),
            "Switch off what would start them, or remove their data folders: clients would find both clusters."
                .to_owned(),
        ]
    }

    /// Makes it the folder of the only member of a new cluster. It may be interrupted at any place and
    /// repeated.
    fn recover(&self, laid: Option<Laid>, beyond: &[Entry]) -> Result<Recovered, Failure> {
        let data = &self.data;
        data.begin_recovery()?;
        laid.map_or(Ok(()), |laid| laid.take(data))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Failure::new("storage", error))?;
        let store = runtime.block_on(finish_log(data, self.holds.log == Part::Whole, &OPTIONS))?;
        // The log goes below, so this is the last moment at which nothing is lost.
        let (reached, end) =
            (store.applied_log_id(), beyond.last().map(|last| last.log_id).or(self.holds.end));
        if let Some(end) = end.filter(|end| reached < Some(*end)) {
            return Err(Failure::new(
                "storage",
                format!("the state has not come to {}", LogPosition::from(end)),
            ));
        }
        let revision = store.store().revision();
        let proven = laid.map(|_| store.store().prove()).transpose()?;
        let bumped = leap(&store.store(), unseen_revision(revision), false)?;
        let asks_callers = stored_rules(&store.store())?.is_enabled();
        note_former(&store.store(), &self.belonging.cluster_id.to_string())?;
        store.flush()?;
        drop(store);
        // From here on the next start of the node does the rest, if need be.
        refound_at_start(data.root(), data.node_id())?;
        forget_log(data)?;
        Ok(Recovered { revision, bumped, asks_callers, proven })
    }

    fn lines(&self) -> Vec<String> {
        let Self { data, belonging, holds } = self;
        let (folder, id, cluster) = (data.root().display(), data.node_id(), belonging.cluster_id);
        let end = holds.end.map_or_else(|| "none".to_owned(), |end| LogPosition::from(end).to_string());
        let (applied, revision) = (holds.applied, holds.revision);
        let mut lines = vec![
            format!("{folder}: node {id} of cluster {cluster}"),
            format!("  last: {end}; applied: entry {applied}, revision {revision}"),
        ];
        let members = holds.members().into_iter().map(|(id, addr, votes)| {
            if votes { format!("{id} at {addr}") } else { format!("{id} at {addr} (learner)") }
        });
        lines.push(format!("  members: {}", members.collect::<Vec<_>>().join(", ")));
        if holds.log == Part::Missing {
            lines.push("  its log is missing: it has no more than what was applied".to_owned());
        }
        if let Some(damage) = holds.log.damage() {
            lines.push(format!("  its log is damaged ({damage})"));
            lines.push(
                "  the rest of it may hold writes that no other folder has, so do not leave it out"
                    .to_owned(),
            );
        }
        lines.extend(holds.state.damage().map(|damage| format!("  its state is damaged ({damage})")));
        if let Some(end) = belonging.vote_after {
            lines.push(format!("  it had lost its folder, and was to get everything back up to {end}"));
        }
        lines
    }

    /// Warnings before this folder is taken, with the last entry that the logs add together if they
    /// do.
    fn warnings(&self, risk: Option<Risk>, beyond: Option<&Entry>) -> Vec<String> {
        let end = beyond.map(|last| last.log_id).or(self.holds.end);
        let (last, committed) = (end.map_or(0, |end| end.index), self.holds.committed);
        let mut lines = match risk {
            Some(Risk::MissingQuorum) if self.holds.log != Part::Whole || beyond.is_some() => vec![
                "Writes that only missing nodes or damaged parts of logs had are lost. There is no way to tell whether there are any.".to_owned(),
            ],
            Some(Risk::MissingQuorum) => vec![
                "Writes that only missing nodes had confirmed are lost. There is no way to tell whether there are any.".to_owned(),
            ],
            Some(Risk::OlderCopies) => vec![
                "These directories are from different times. Writes that were acknowledged after they were copied may be lost.".to_owned(),
            ],
            Some(Risk::Diverged(node)) => vec![format!(
                "Node {node} has committed entries that this log contradicts. Those writes are lost; to keep them instead, name its directory alone."
            )],
            None => vec![
                "No acknowledged write is lost, provided that each directory is the one its node last ran with and not an older copy: the missing nodes could not commit a write alone.".to_owned(),
            ],
        };
        if last > committed {
            let range = format!("{} to {last}", committed + 1);
            lines.push(format!("Entries {range} may never have been committed, and count all the same."));
        }
        lines
    }

    fn json(&self) -> Value {
        let Self { data, belonging, holds } = self;
        let members = holds.members().into_iter().map(|(id, addr, votes)| {
            json!({ "id": id, "addr": addr, "role": if votes { "voter" } else { "learner" } })
        });
        json!({
            "data_dir": data.root().to_string_lossy(),
            "node_id": data.node_id(),
            "cluster_id": belonging.cluster_id.to_string(),
            "last": holds.end.map(LogPosition::from),
            "committed_index": holds.committed,
            "applied_index": holds.applied,
            "revision": holds.revision,
            "members": members.collect::<Vec<_>>(),
            "has_log": holds.log == Part::Whole,
            "log_corruption": holds.log.damage(),
            "state_corruption": holds.state.damage(),
            "vote_after": belonging.vote_after,
        })
    }
}
