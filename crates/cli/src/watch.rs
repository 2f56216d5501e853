//! `watch`: streams changes to keys.

mod command;

use std::ffi::OsString;

use clap::{Args, ValueEnum};
use kvorum_client::{Error, ErrorCode, Event, EventKind, Range, Watch, WatchMessage, WatchOptions};
use serde_json::{Value, json};

use self::command::Runner;
use crate::args::{ClientArgs, LONG_TIMEOUT, bytes, help};
use crate::failure::Failure;
use crate::outage::Outages;
use crate::output::{Io, escape, item_object, key_json};
use crate::prefix::{self, PrefixOption};

pub(crate) const HELP: &str = help!(
    "  kvorum watch config/app
  kvorum watch user/ --prefix --previous
  kvorum watch --from-revision 41
  kvorum watch --prefix jobs/ --only put -o json | while read -r change; do …; done
  kvorum watch --prefix web/ -- ./render-and-reload

Text output has one line per event: revision, `put` or `delete`, key, value and, with
--previous, the previous value, separated by tabs and escaped as in `scan`. JSON
output has one line per revision: {\"revision\":7,\"events\":[…]}.

The watch runs until Ctrl-C. If the connection breaks, it resumes on another endpoint
without missing or repeating events. Once connected, it outlasts any outage, unless
--timeout limits that. A saved login can expire during one, whereas --user cannot.
Compacted revisions cannot be watched: list the keys with `kvorum scan -o json`, and
resume after the revision that it reports.

With a command, runs it at the start and after each change. Its standard input has all
watched keys at one revision, as `kvorum scan -o json` prints them. One command runs at a
time, and changes meanwhile cause one more run. After a compaction or a restore, the keys
are listed again. A failed command is reported, and runs again after the next change. One
that cannot be started the first time ends the watch.

SIGINT, SIGTERM, SIGHUP and SIGQUIT end the watch. A running command gets them as under
`kvorum lock`, and is waited for. It inherits the environment, and is killed if this
process dies.",
    "  *  if a signal arrives while the command runs, the command's exit code\n"
);

/// Arguments of `watch`.
#[derive(Debug, Args)]
#[command(mut_arg(prefix::OPTION, |option| option.hide(false)))]
pub struct WatchArgs {
    /// The key to watch; all keys if no key or range is given
    #[arg(conflicts_with_all = ["start", "end"])]
    key: Option<OsString>,
    /// The command to run at the start and after each change, and its arguments
    #[arg(last = true, value_name = "COMMAND", conflicts_with_all = ["from_revision", "previous", "only"])]
    command: Vec<OsString>,
    #[command(flatten)]
    prefix_option: PrefixOption,
    /// Start of the range (inclusive)
    #[arg(long, value_name = "KEY", conflicts_with = prefix::OPTION)]
    start: Option<OsString>,
    /// End of the range (exclusive)
    #[arg(long, value_name = "KEY", conflicts_with = prefix::OPTION)]
    end: Option<OsString>,
    /// Revision to start watching from, at most the current revision plus one [default: only new changes]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    from_revision: Option<i64>,
    /// Also print previous values
    #[arg(long)]
    previous: bool,
    /// Print only events of this type
    #[arg(long, value_enum, value_name = "EVENT")]
    only: Option<OnlyArg>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// An event type.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum OnlyArg {
    /// A key was written.
    Put,
    /// A key was deleted.
    Delete,
}

impl WatchArgs {
    /// Resolves `watch -- WORD`, since `--` also protects a key that starts with a dash.
    fn resolve_lone_word(&mut self) -> Result<(), Failure> {
        let [word] = self.command.as_slice() else { return Ok(()) };
        if self.key.is_some() || self.prefix_option.has_value() || self.start.is_some() || self.end.is_some()
        {
            return Ok(());
        }

        // A script that means a key must not execute it.
        if !word.as_encoded_bytes().starts_with(b"-") {
            return Err(Failure::usage("the word after -- could be a key or a command")
                .hint("write the key before --, or --prefix '' to run a command for all keys"));
        }
        self.key = self.command.pop();
        Ok(())
    }
}

pub(crate) async fn watch(mut args: WatchArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    args.resolve_lone_word()?;
    let client = args.client.client_with_timeout(LONG_TIMEOUT)?;
    let mut outages = Outages::new(!args.client.has_timeout());
    let is_prefix = args.prefix_option.is_given();
    let range = match (args.prefix_option.or_argument(args.key)?, args.start, args.end) {
        (Some(key), ..) => prefix::select(key, is_prefix, io),
        (None, None, None) => Range::All,
        (None, start, end) => Range::Between { start: start.map(bytes), end: end.map(bytes) },
    };
    if let Some((program, arguments)) = args.command.split_first() {
        return Box::pin(Runner { client, range, program, arguments, outages }.run(io)).await;
    }

    let only = args.only.map(|only| match only {
        OnlyArg::Put => EventKind::Put,
        OnlyArg::Delete => EventKind::Delete,
    });
    let options = WatchOptions { range, from_revision: args.from_revision, previous: args.previous, only };

    // Flush after each revision, so that a pipe's reader sees it immediately.
    let mut watch = client.watch(options);
    loop {
        match watch.message().await {
            Ok(WatchMessage::Created { revision }) if !io.is_json() => {
                io.notice(&format!("watching changes after revision {revision}"));
            }
            Ok(WatchMessage::Change { revision, events }) => {
                if io.is_json() {
                    io.json(&change_json(revision, &events))?;
                } else {
                    for event in &events {
                        line(revision, event, args.previous, io)?;
                    }
                }
                io.out.flush()?;
            }
            Ok(_) => {}
            // Until the watch has connected, the endpoints may be mistyped.
            Err(error) if watch.revision().is_none() => return Err(watch_failure(&watch, error)),
            Err(error) => {
                let failure = watch_failure(&watch, error);
                outages.back_off(failure, io).await?;
                watch.resume();
            }
        }
    }
}

fn line(revision: i64, event: &Event, previous: bool, io: &mut Io<'_>) -> Result<(), Failure> {
    let key = escape(event.key());
    let mut line = match event {
        Event::Put { item, .. } => {
            format!("{revision}\tput\t{key}\t{}", item.value.as_deref().map_or_default(escape))
        }
        Event::Delete { .. } if previous => format!("{revision}\tdelete\t{key}\t"),
        Event::Delete { .. } => format!("{revision}\tdelete\t{key}"),
        _ => format!("{revision}\tunknown\t{key}"),
    };
    if previous {
        line.push('\t');
        let before = event.previous().and_then(|item| item.value.as_deref());
        line.push_str(&before.map_or_default(escape));
    }
    io.raw_line(&line)
}

fn change_json(revision: i64, events: &[Event]) -> Value {
    let event_json = |event: &Event| {
        let fields = match event {
            Event::Put { item, .. } => item_object(item).with("type", "put"),
            Event::Delete { key, .. } => key_json(key).with("mod_revision", revision).with("type", "delete"),
            _ => key_json(event.key()).with("mod_revision", revision).with("type", "unknown"),
        };
        fields.some("previous", event.previous().map(item_object))
    };
    json!({ "revision": revision, "events": events.iter().map(event_json).collect::<Vec<_>>() })
}

/// Converts the error that stopped a watch into a failure, with a hint on how to resume.
fn watch_failure(watch: &Watch, error: Error) -> Failure {
    let compacted = error.code() == ErrorCode::Compacted;
    let failure = Failure::from(error);
    match watch.revision() {
        _ if compacted => failure.hint(
            "list the keys with `kvorum scan -o json`, and watch with --from-revision set to its revision plus one",
        ),
        Some(revision) => failure.hint(format!(
            "all events up to revision {revision} were delivered; resume with --from-revision {}",
            revision + 1
        )),
        None => failure,
    }
}

#[cfg(test)]
mod tests;
