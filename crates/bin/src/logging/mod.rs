//! Where log lines go: standard error, as text or as JSON, unless etcd's options name other places.
//!
//! Logging never stops the node: when nobody reads standard error any more, lines
//! are lost and nothing else happens.

mod json;

use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::PathBuf;

use kvorum::config::LogFormat;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt as _};
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};

use self::json::JsonLines;

/// A place for log lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Output {
    /// Standard error.
    Errors,
    /// Standard output.
    Standard,
    /// The end of a file.
    File(PathBuf),
}

/// Why logging could not be set up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TelemetryError {
    /// The filter does not parse.
    #[error("log_filter is {filter:?}: {source}")]
    Filter {
        /// The filter.
        filter: String,
        /// What is wrong with it.
        source: tracing_subscriber::filter::ParseError,
    },
    /// A file can't be written.
    #[error("log lines can't go to {path}: {source}", path = path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The system's answer.
        source: io::Error,
    },
    /// The process logs elsewhere already.
    #[error("logging is already set up: {0}")]
    AlreadySet(#[from] TryInitError),
}

/// Sends the process's log lines to standard error from here on.
///
/// Text is coloured on a terminal only, and not when `NO_COLOR` is set.
///
/// # Errors
/// If `filter` does not parse, or if logging is already set up.
pub(crate) fn init(format: LogFormat, filter: &str) -> Result<(), TelemetryError> {
    init_at(&[Output::Errors], format, filter)
}

/// Sends them to all of `outputs`.
///
/// # Errors
/// As [`init`], and if a file can't be written.
pub(crate) fn init_at(outputs: &[Output], format: LogFormat, filter: &str) -> Result<(), TelemetryError> {
    let parsed = EnvFilter::builder().parse(filter);
    let parsed = parsed.map_err(|source| TelemetryError::Filter { filter: filter.to_owned(), source })?;
    let colour = outputs == [Output::Errors]
        && io::stderr().is_terminal()
        && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let lines = tracing_subscriber::fmt()
        .with_env_filter(parsed)
        .with_writer(writer_to(outputs)?)
        .with_ansi(colour && format == LogFormat::Text)
        // It would report a failed write to standard error with `eprintln!`, which panics when that fails too.
        .log_internal_errors(false);
    match format {
        LogFormat::Text => lines.finish().try_init()?,
        LogFormat::Json => lines.json().event_format(JsonLines::Own).finish().try_init()?,
        LogFormat::Etcd => lines.json().event_format(JsonLines::Etcd).finish().try_init()?,
    }
    Ok(())
}

fn writer_to(outputs: &[Output]) -> Result<BoxMakeWriter, TelemetryError> {
    let mut all: Option<BoxMakeWriter> = None;
    for output in outputs {
        let one = match output {
            Output::Errors => BoxMakeWriter::new(io::stderr),
            Output::Standard => BoxMakeWriter::new(io::stdout),
            Output::File(path) => {
                let file = File::options().create(true).append(true).open(path);
                let failed = |source| TelemetryError::File { path: path.clone(), source };
                BoxMakeWriter::new(file.map_err(failed)?)
            }
        };
        all = Some(match all {
            Some(before) => BoxMakeWriter::new(before.and(one)),
            None => one,
        });
    }
    Ok(all.unwrap_or_else(|| BoxMakeWriter::new(io::stderr)))
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Child, Command, Stdio};

    use super::*;

    const FORMAT: &str = "TELEMETRY_TEST_FORMAT";

    /// Starts [`log_in_child`] alone in a process of its own, since a process sets logging up once.
    fn child(format: &str) -> Child {
        Command::new(std::env::current_exe().expect("the test binary has a path"))
            .args(["--exact", "--ignored", "--nocapture", "logging::tests::log_in_child"])
            .env(FORMAT, format)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the test binary starts")
    }

    fn logged(format: &str) -> String {
        let mut child = child(format);
        drop(child.stdin.take());
        let mut lines = String::new();
        child.stderr.take().expect("piped").read_to_string(&mut lines).expect("UTF-8");
        assert!(child.wait().expect("the child ends").success(), "{lines}");
        lines
    }

    #[test]
    #[ignore = "runs as the child of the other tests"]
    fn log_in_child() {
        let format = match std::env::var(FORMAT).as_deref() {
            Ok("json") => LogFormat::Json,
            Ok("etcd") => LogFormat::Etcd,
            _ => LogFormat::Text,
        };
        // The parent has closed its end of standard error once standard input ends.
        io::stdin().read_to_end(&mut Vec::new()).expect("standard input ends");
        init(format, "info").expect("logging is set up");
        for number in 0..100 {
            tracing::info!(number, "a \"quoted\" event");
        }
        tracing::debug!("filtered out");
    }

    #[test]
    fn closed_standard_error_loses_lines_and_nothing_else() {
        for format in ["text", "json"] {
            let mut child = child(format);
            drop(child.stderr.take());
            drop(child.stdin.take());
            assert!(child.wait().expect("the child ends").success(), "{format}");
        }
    }

    #[test]
    fn json_lines_are_objects() {
        let lines = logged("json");
        assert_eq!(lines.lines().count(), 100, "{lines}");
        for (number, line) in lines.lines().enumerate() {
            let event: serde_json::Value = serde_json::from_str(line).expect(line);
            assert_eq!(event["message"], "a \"quoted\" event");
            assert_eq!((&event["level"], &event["number"]), (&"INFO".into(), &number.into()));
        }
    }

    #[test]
    fn lines_of_etcds_form_have_its_names() {
        let lines = logged("etcd");
        assert_eq!(lines.lines().count(), 100, "{lines}");
        let event: serde_json::Value = serde_json::from_str(lines.lines().nth(7).unwrap()).expect(&lines);
        assert_eq!((&event["level"], &event["msg"]), (&"info".into(), &"a \"quoted\" event".into()));
        assert_eq!((&event["number"], event["ts"].is_string()), (&7.into(), true));
    }

    #[test]
    fn no_key_appears_twice_whatever_fields_are_called() {
        let line_of = |form: JsonLines| {
            let file = tempfile::NamedTempFile::new().unwrap();
            let lines = tracing_subscriber::fmt().with_writer(file.reopen().unwrap());
            tracing::subscriber::with_default(lines.json().event_format(form).finish(), || {
                let _span = tracing::info_span!("outer", name = 1, level = 2).entered();
                tracing::info!(
                    level = 3,
                    Level = 4,
                    ts = 5,
                    msg = 6,
                    caller = 7,
                    target = 8,
                    span = 9,
                    "said"
                );
            });
            std::fs::read_to_string(file.path()).unwrap()
        };
        let own = line_of(JsonLines::Own);
        let span = serde_json::json!({"name": "outer", "name_": 1, "level": 2});
        let fields = r#""level_":3,"Level__":4,"ts":5,"msg":6,"caller":7,"target_":8,"span_":9}"#;
        let begin = r#""level":"INFO","message":"said","target":"kvorum::logging::tests","span":"#;
        assert!(own.contains(begin) && own.trim_end().ends_with(fields), "{own}");
        let read: serde_json::Value = serde_json::from_str(&own).unwrap();
        assert_eq!((&read["span"], &read["spans"][0]), (&span, &span));
        let etcds = line_of(JsonLines::Etcd);
        let end = r#""msg":"said","level_":3,"Level__":4,"ts_":5,"msg_":6,"caller_":7,"target":8,"span":9}"#;
        assert!(etcds.starts_with(r#"{"level":"info","ts":""#) && etcds.trim_end().ends_with(end), "{etcds}");
    }

    #[test]
    fn lines_go_to_each_output() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let paths = ["a", "b"].map(|name| dir.path().join(name));
        let writer = writer_to(&paths.clone().map(Output::File)).expect("both can be written");
        let mut lines = tracing_subscriber::fmt::MakeWriter::make_writer(&writer);
        std::io::Write::write_all(&mut lines, b"line\n").expect("it is written");
        for path in paths {
            assert_eq!(std::fs::read(path).expect("it is there"), b"line\n");
        }
        let refusal = writer_to(&[Output::File(dir.path().to_owned())]).expect_err("it is a folder");
        assert!(refusal.to_string().starts_with("log lines can't go to "), "{refusal}");
    }

    #[test]
    fn text_off_a_terminal_has_no_colours() {
        let lines = logged("text");
        assert!(lines.contains("a \"quoted\" event number=7") && !lines.contains('\u{1b}'), "{lines}");
    }

    #[test]
    fn unknown_level_is_refused() {
        let error = init(LogFormat::Text, "kvorum=loud").expect_err("no such level");
        assert!(error.to_string().starts_with("log_filter is \"kvorum=loud\""), "{error}");
    }
}
