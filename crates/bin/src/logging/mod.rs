//! Logging setup: text or JSON on standard error, unless etcd's flags name other outputs.
//!
//! Logging never stops the node: if standard error is closed, lines are dropped and nothing else happens.

mod json;
mod rotation;
mod text;

use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::sync::Mutex;

use kvorum_config::LogFormat;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt as _};
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};

use self::json::JsonLines;
use self::rotation::RotatingFile;
pub(crate) use self::rotation::Rotation;
use self::text::EscapedFields;

/// A log destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Output {
    /// Standard error.
    Stderr,
    /// Standard output.
    Stdout,
    /// A file, opened for appending.
    File(PathBuf),
    /// A file that is rotated.
    Rotated(PathBuf, Rotation),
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
    /// A log file cannot be opened.
    #[error("cannot open log file {path}: {source}", path = path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// A global subscriber is already installed.
    #[error("logging is already set up: {0}")]
    AlreadySet(#[from] TryInitError),
}

/// Initializes logging to standard error.
///
/// Text is colored only on a terminal, and only if `NO_COLOR` is not set.
///
/// # Errors
/// [`TelemetryError::Filter`] if `filter` does not parse, [`TelemetryError::AlreadySet`] if logging is
/// already initialized.
pub(crate) fn init(format: LogFormat, filter: &str) -> Result<(), TelemetryError> {
    init_with_outputs(&[Output::Stderr], format, filter)
}

/// Initializes logging to all of `outputs`.
///
/// # Errors
/// [`TelemetryError::File`] if a file cannot be opened, or any error of [`init`].
pub(crate) fn init_with_outputs(
    outputs: &[Output],
    format: LogFormat,
    filter: &str,
) -> Result<(), TelemetryError> {
    let parsed = EnvFilter::builder().parse(filter);
    let parsed = parsed.map_err(|source| TelemetryError::Filter { filter: filter.to_owned(), source })?;
    let colour = outputs == [Output::Stderr]
        && io::stderr().is_terminal()
        && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let lines = tracing_subscriber::fmt()
        .with_env_filter(parsed)
        .with_writer(writer_to(outputs)?)
        .with_ansi(colour && format == LogFormat::Text)
        // Otherwise a failed write is reported with `eprintln!`, which panics if standard error fails too.
        .log_internal_errors(false);
    match format {
        LogFormat::Text => lines.fmt_fields(EscapedFields).finish().try_init()?,
        LogFormat::Json => lines.json().event_format(JsonLines::Own).finish().try_init()?,
        LogFormat::Etcd => lines.json().event_format(JsonLines::Etcd).finish().try_init()?,
    }
    Ok(())
}

fn writer_to(outputs: &[Output]) -> Result<BoxMakeWriter, TelemetryError> {
    let mut all: Option<BoxMakeWriter> = None;
    for output in outputs {
        let one = match output {
            Output::Stderr => BoxMakeWriter::new(io::stderr),
            Output::Stdout => BoxMakeWriter::new(io::stdout),
            Output::File(path) => {
                let file = File::options().create(true).append(true).open(path);
                let failed = |source| TelemetryError::File { path: path.clone(), source };
                BoxMakeWriter::new(file.map_err(failed)?)
            }
            Output::Rotated(path, rotation) => {
                let failed = |source| TelemetryError::File { path: path.clone(), source };
                BoxMakeWriter::new(Mutex::new(RotatingFile::open(path, *rotation).map_err(failed)?))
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

    /// Runs [`log_in_child`] in its own process, because logging can only be initialized once per process.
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
        // Wait for EOF on standard input, by which time the parent has closed standard error.
        io::stdin().read_to_end(&mut Vec::new()).expect("standard input ends");
        init(format, "info").expect("logging is set up");
        for number in 0..100 {
            tracing::info!(number, "a \"quoted\" event");
        }
        tracing::debug!("filtered out");
    }

    #[test]
    fn closed_stderr_does_not_crash_process() {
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
    fn etcd_format_uses_etcd_field_names() {
        let lines = logged("etcd");
        assert_eq!(lines.lines().count(), 100, "{lines}");
        let event: serde_json::Value = serde_json::from_str(lines.lines().nth(7).unwrap()).expect(&lines);
        assert_eq!((&event["level"], &event["msg"]), (&"info".into(), &"a \"quoted\" event".into()));
        assert_eq!((&event["number"], event["ts"].is_string()), (&7.into(), true));
    }

    #[test]
    fn json_keys_are_unique_despite_field_name_clashes() {
        let line_of = |format: JsonLines| {
            let file = tempfile::NamedTempFile::new().unwrap();
            let lines = tracing_subscriber::fmt().with_writer(file.reopen().unwrap());
            tracing::subscriber::with_default(lines.json().event_format(format).finish(), || {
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
        let etcd_line = line_of(JsonLines::Etcd);
        let end = r#""msg":"said","level_":3,"Level__":4,"ts_":5,"msg_":6,"caller_":7,"target":8,"span":9}"#;
        assert!(
            etcd_line.starts_with(r#"{"level":"info","ts":""#) && etcd_line.trim_end().ends_with(end),
            "{etcd_line}"
        );
    }

    #[test]
    fn lines_go_to_each_output() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let paths = ["a", "b"].map(|name| dir.path().join(name));
        let writer = writer_to(&paths.clone().map(Output::File)).expect("both can be written");
        let mut lines = tracing_subscriber::fmt::MakeWriter::make_writer(&writer);
        std::io::Write::write_all(&mut lines, b"line\n").expect("it is written");
        for path in paths {
            assert_eq!(std::fs::read(path).expect("it is there"), b"line\n");
        }
        let error = writer_to(&[Output::File(dir.path().to_owned())])
            .expect_err("a directory cannot be opened for writing");
        assert!(error.to_string().starts_with("cannot open log file "), "{error}");
    }

    #[test]
    fn text_is_uncolored_off_terminal() {
        let lines = logged("text");
        assert!(lines.contains("a \"quoted\" event number=7") && !lines.contains('\u{1b}'), "{lines}");
    }

    #[test]
    fn unknown_level_is_rejected() {
        let error = init(LogFormat::Text, "kvorum=loud").expect_err("no such level");
        assert!(error.to_string().starts_with("log_filter is \"kvorum=loud\""), "{error}");
    }
}
