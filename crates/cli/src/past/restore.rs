//! `restore --prefix`: keys put back into the running cluster as they were.
//!
//! The keys are compared at two fixed revisions, once to show what differs and once more to write it, so
//! that nothing has to be held and exactly what was shown is written. Keys that are back do not differ
//! any more: a run that was broken off is repeated as it was, and goes on with the rest.

use std::ffi::OsString;

use bytes::Bytes;
use futures_util::FutureExt as _;
use serde_json::json;

use super::Stored;
use super::compare::Comparison;
use super::shown::Printer;
use super::state::State;
use super::write::{Part, Writer};
use crate::args::{ClientArgs, ConnectionArgs, Format, bytes};
use crate::failure::{Exit, Failure};
use crate::moment::Moment;
use crate::output::{Io, Object, Streams, counted, escape, key_json};
use crate::signals::StopSignals;

/// Keys that were left alone and are named in a text.
const NAMED_IN_TEXT: usize = 20;

/// Puts keys back into the running cluster. The command line is another part's of the binary, whose
/// `restore` makes data folders too.
#[derive(Debug)]
pub struct PutBackArgs {
    prefix: Bytes,
    past: Wanted,
    dry_run: bool,
    yes: bool,
    pub(crate) client: ClientArgs,
}

/// The state from which the keys come back.
#[derive(Debug)]
enum Wanted {
    /// The state of the running cluster at this moment.
    Running(Moment),
    Stored(Stored),
}

impl PutBackArgs {
    /// The keys that begin with `prefix` come back as the running cluster had them at `moment`.
    pub fn of_cluster(prefix: OsString, moment: Moment, connection: ConnectionArgs) -> Self {
        Self::new(prefix, Wanted::Running(moment), connection)
    }

    /// The keys that begin with `prefix` come back as they are in a stored state.
    pub fn of_stored(prefix: OsString, past: Stored, connection: ConnectionArgs) -> Self {
        Self::new(prefix, Wanted::Stored(past), connection)
    }

    fn new(prefix: OsString, past: Wanted, connection: ConnectionArgs) -> Self {
        let client = ClientArgs::new(connection, false);
        Self { prefix: bytes(prefix), past, dry_run: false, yes: false, client }
    }

    /// Only tells what would be written.
    #[must_use]
    pub fn dry_run(self, dry_run: bool) -> Self {
        Self { dry_run, ..self }
    }

    /// Writes without asking.
    #[must_use]
    pub fn yes(self, yes: bool) -> Self {
        Self { yes, ..self }
    }

    /// Prints for programs.
    #[must_use]
    pub fn json(self, json: bool) -> Self {
        Self { client: ClientArgs::new(self.client.connection, json), ..self }
    }
}

/// The id of the running cluster, 16 hexadecimal digits; `None` if the node that answers belongs to none.
/// Blocks, and must not be called by an asynchronous task.
///
/// # Errors
/// The exit code, when no node answers; the reason is printed.
pub fn running_cluster(connection: &ConnectionArgs, json: bool) -> Result<Option<String>, u8> {
    let mut streams = Streams::of_process();
    let mut io = streams.io();
    let runtime = tokio::runtime::Runtime::new().map_err(Failure::from);
    let asked = runtime.and_then(|runtime| runtime.block_on(cluster_id(connection, &mut io)));
    asked.map_err(|failure| {
        // There is nowhere left to say that standard error is gone.
        let _ = failure.print(io.err, if json { Format::Json } else { Format::Text });
        failure.exit().code()
    })
}

async fn cluster_id(connection: &ConnectionArgs, io: &mut Io<'_>) -> Result<Option<String>, Failure> {
    connection.login.ask(io)?;
    let client = ClientArgs::new(connection.clone(), false).client()?;
    Ok(client.status().await?.cluster_id)
}

pub(crate) async fn put_back(args: PutBackArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let now = State::now(&client, &args.prefix).await?;
    let past = match args.past {
        Wanted::Running(moment) => State::at(&client, moment).await?,
        Wanted::Stored(past) => State::Stored(past),
    };
    // A state that can't be read fails before anything is printed.
    let mut comparison = Comparison::open(&now, &past, &args.prefix, false).await?;
    let mut printer = Printer::new(false);
    Printer::begin(io, &now, &past)?;
    while let Some(found) = comparison.next().await? {
        printer.print(io, &found)?;
    }
    let count = printer.count();
    if !io.is_json() {
        io.line(&printer.summary())?;
    }
    let goes_on = count > 0 && !args.dry_run && (args.yes || confirm(io, count, &past)?);
    let mut writer = Writer::new(&client);
    if goes_on {
        let mut stop = StopSignals::new()?;
        let states = (&now, &past);
        let end = write(&mut writer, states, &args.prefix, count, &mut stop, io).await;
        io.clear_progress();
        end.map_err(|failure| broken_off(failure, &writer, count, &past))?;
    }
    printer.end(io, told(&writer, args.dry_run))?;
    if !io.is_json() {
        if goes_on {
            io.line(&outcome(&writer))?;
        } else if count > 0 {
            io.line("nothing was changed")?;
        }
    }
    if writer.without_lease > 0 && !io.is_json() {
        io.out.flush()?;
        let lost = writer.without_lease;
        io.note(&format!("warning: {lost} of the keys had a lease that has ended, and came back without it"));
    }
    if writer.left_alone == 0 { Ok(()) } else { Err(left_alone(&writer)) }
}

/// Asks whether to write.
fn confirm(io: &mut Io<'_>, count: u64, past: &State) -> Result<bool, Failure> {
    io.out.flush()?;
    let keys = if count == 1 { "this key" } else { "these keys" };
    let question = format!("Put {keys} back as of revision {}? [y/N] ", past.revision());
    io.terminal.confirm(&question)?.ok_or_else(|| {
        Failure::new(Exit::Usage, "input", "nothing was changed, for there is no terminal to ask on")
            .hint("add --yes to write without a question, or --dry-run to see what would be written")
    })
}

/// Writes all that differs between the two states, until it is told to stop.
async fn write(
    writer: &mut Writer<'_>,
    (now, past): (&State, &State),
    prefix: &Bytes,
    count: u64,
    stop: &mut StopSignals,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    io.stage_on_terminal("putting back");
    let mut comparison = Comparison::open(now, past, prefix, false).await?;
    while let Some(found) = comparison.next().await? {
        for difference in found {
            writer.add(difference).await?;
            if writer.is_full() {
                writer.write().await?;
                io.detail(&format!("{} of {count} keys", writer.written()));
            }
        }
        // Between two writes, so that the fate of each is known.
        if stop.next().now_or_never().is_some() {
            return Err(Failure::failed("interrupted", "interrupted"));
        }
    }
    writer.write().await
}

/// The failure of a run that has written a part, with the way to the rest.
fn broken_off(failure: Failure, writer: &Writer<'_>, count: u64, past: &State) -> Failure {
    let written = writer.written();
    let is_unknown = failure.is_outcome_unknown();
    if written == 0 && !is_unknown {
        return failure.after("nothing was changed");
    }
    let told = format!("{written} of {count} keys are back");
    let told = if is_unknown { format!("{told}, and some of the others may be") } else { told };
    let details = json!({ "written": written, "left": count.saturating_sub(written) });
    // A time that was counted from now means another revision by then.
    let revision = past.revision();
    failure.after(&told).with(details).hint(format!(
        "run the command again with --to-revision {revision} in place of --at: it goes on with what is left"
    ))
}

/// The written keys, for people.
fn outcome(writer: &Writer<'_>) -> String {
    let keys = |keys| counted(keys, "key");
    match writer.parts.as_slice() {
        [] => "nothing was changed".to_owned(),
        [part] => format!("put back {} at revision {}", keys(part.keys), part.revision),
        parts => {
            let mut lines = vec![format!("put back {} in parts:", keys(writer.written()))];
            let line = |part: &Part| format!("  revision {}: {}", part.revision, keys(part.keys));
            lines.extend(parts.iter().map(line));
            lines.join("\n")
        }
    }
}

/// The written keys, for programs.
fn told(writer: &Writer<'_>, dry_run: bool) -> Object {
    let parts = writer.parts.iter().map(|part| json!({ "revision": part.revision, "keys": part.keys }));
    Object::new(
        json!({ "written": writer.written(), "without_lease": writer.without_lease, "dry_run": dry_run }),
    )
    .with("parts", parts.collect::<Vec<_>>())
    .with("left_alone", writer.named.iter().map(key_json).collect::<Vec<_>>())
}

/// The failure to put back keys that somebody has written meanwhile.
fn left_alone(writer: &Writer<'_>) -> Failure {
    let count = writer.left_alone;
    let mut named: Vec<_> = writer.named.iter().take(NAMED_IN_TEXT).map(|key| escape(key)).collect();
    let more = count.saturating_sub(named.len() as u64);
    if more > 0 {
        named.push(format!("and {more} more"));
    }
    let named = named.join(", ");
    let message = format!("somebody has written these meanwhile, and they are left alone: {named}");
    Failure::new(Exit::ConditionFailed, "condition_failed", message)
        .hint("see `kvorum history KEY`; the same command again would put them back too")
}
