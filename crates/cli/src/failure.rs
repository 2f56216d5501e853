//! Command errors: exit codes, messages and hints.

use std::fmt::Display;
use std::io::{self, Write};
use std::path::Path;

use kvorum_client::{Error, ErrorCode, TlsFault, UnavailableCause};
use serde_json::{Map, Value, json};

use crate::args::Format;
use crate::output::{Streams, escape_controls, escape_lines, shell_quote};

/// The default hint when no endpoint accepts a connection.
const NOT_RUNNING_HINT: &str = "is the cluster running? `kvorum local` starts one; specify other nodes with --endpoints or KVORUM_ENDPOINTS";

/// Error codes that map to [`Exit::NotFound`].
const NOT_FOUND: [ErrorCode; 7] = [
    ErrorCode::NotFound,
    ErrorCode::KeyNotFound,
    ErrorCode::LeaseNotFound,
    ErrorCode::UserNotFound,
    ErrorCode::RoleNotFound,
    ErrorCode::RoleNotGranted,
    ErrorCode::PermissionNotGranted,
];

/// The exit codes, which scripts rely on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Done,
    Failed,
    Usage,
    NotFound,
    ConditionFailed,
    Unavailable,
    LeaseLost,
    /// The output pipe was closed.
    BrokenPipe,
    /// The exit code of a child process.
    Command(u8),
}

impl Exit {
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Failed => 1,
            Self::Usage => 2,
            Self::NotFound => 3,
            Self::ConditionFailed => 4,
            Self::Unavailable => 5,
            Self::LeaseLost => 6,
            // What shells report for a process killed by SIGPIPE.
            Self::BrokenPipe => 141,
            Self::Command(code) => code,
        }
    }
}

/// The error of a command.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Only an exit code; nothing is printed.
    Quiet(Exit),
    /// An error to print.
    Report(Box<Report>),
}

/// A printable error.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) exit: Exit,
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
    pub(crate) hint: Option<String>,
    pub(crate) details: Map<String, Value>,
    /// Whether the line ends in the message are meant. Otherwise they are part of a name, and are escaped.
    is_multiline: bool,
    /// The same for the hint.
    is_hint_multiline: bool,
}

impl Failure {
    /// Returns an error with a code of the API, or with the name of one that only the CLI has.
    pub(crate) fn new(exit: Exit, code: impl Into<ErrorCode>, message: impl Into<String>) -> Self {
        Self::Report(Box::new(Report {
            exit,
            code: code.into(),
            message: message.into(),
            hint: None,
            details: Map::new(),
            is_multiline: false,
            is_hint_multiline: false,
        }))
    }

    /// Returns an error with exit code 1.
    pub(crate) fn failed(code: impl Into<ErrorCode>, message: impl Into<String>) -> Self {
        Self::new(Exit::Failed, code, message)
    }

    /// Returns a usage error, for arguments that parse but are invalid.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, ErrorCode::InvalidInput, message)
    }

    pub(crate) fn cannot_read(path: &Path, error: impl Display) -> Self {
        Self::failed("input", format!("cannot read {}: {error}", path.display()))
    }

    pub(crate) fn cannot_write(path: &Path, error: impl Display) -> Self {
        Self::failed("output", format!("cannot write {}: {error}", path.display()))
    }

    /// Converts a client error, replacing its default hint with `hint` if given.
    pub(crate) fn from_client_error(error: Error, hint: Option<impl Into<String>>) -> Self {
        let failure = Self::from(error);
        if let Some(hint) = hint { failure.hint(hint) } else { failure }
    }

    /// Sets the hint.
    #[must_use]
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        if let Self::Report(report) = &mut self {
            report.hint = Some(hint.into());
        }
        self
    }

    /// Sets a hint of several lines.
    #[must_use]
    pub(crate) fn multiline_hint(mut self, hint: impl Into<String>) -> Self {
        if let Self::Report(report) = &mut self {
            report.is_hint_multiline = true;
        }
        self.hint(hint)
    }

    /// Marks the message as one of several lines.
    #[must_use]
    pub(crate) fn multiline(mut self) -> Self {
        if let Self::Report(report) = &mut self {
            report.is_multiline = true;
        }
        self
    }

    /// Replaces the message.
    #[must_use]
    pub(crate) fn with_message(mut self, message: impl Into<String>) -> Self {
        if let Self::Report(report) = &mut self {
            report.message = message.into();
        }
        self
    }

    /// Adds the user's or role's name to a `user_not_found` or `role_not_found` error.
    #[must_use]
    pub(crate) fn with_subject(self, user: Option<&str>, role: Option<&str>) -> Self {
        match (self.code(), user, role) {
            (Some(ErrorCode::UserNotFound), Some(user), _) => {
                self.with_message(format!("user {user:?} does not exist"))
            }
            (Some(ErrorCode::RoleNotFound), _, Some(role)) => {
                self.with_message(format!("role {role:?} does not exist"))
            }
            _ => self,
        }
    }

    /// Returns the stable error code, unless the error is quiet.
    pub(crate) fn code(&self) -> Option<&ErrorCode> {
        if let Self::Report(report) = self { Some(&report.code) } else { None }
    }

    /// Returns whether the error has this code.
    pub(crate) fn has_code(&self, code: impl Into<ErrorCode>) -> bool {
        self.code() == Some(&code.into())
    }

    /// Returns whether the failure still has the default hint for a cluster that is not running.
    pub(crate) fn has_not_running_hint(&self) -> bool {
        matches!(self, Self::Report(report) if report.hint.as_deref() == Some(NOT_RUNNING_HINT))
    }

    /// Adds fields to the error's details.
    #[must_use]
    pub(crate) fn with_details(mut self, details: Value) -> Self {
        if let Self::Report(report) = &mut self {
            report.details.extend(fields(details));
        }
        self
    }

    /// Appends `context` to the message, such as how far a longer operation got.
    #[must_use]
    pub(crate) fn with_context(mut self, context: &str) -> Self {
        if let Self::Report(report) = &mut self {
            report.message = format!("{}; {context}", report.message);
        }
        self
    }

    /// Attributes the error to one of several endpoints.
    #[must_use]
    pub(crate) fn at_endpoint(mut self, endpoint: &str) -> Self {
        if let Self::Report(report) = &mut self {
            // Connection errors already name it.
            if !report.message.contains(endpoint) {
                report.message = format!("{endpoint}: {}", report.message);
            }
            report.details.insert("endpoint".to_owned(), endpoint.into());
        }
        self
    }

    /// Converts the error of a command that takes `--idempotency-key`.
    pub(crate) fn from_write_error(error: Error) -> Self {
        let Error::OutcomeUnknown { idempotency_key: Some(key), .. } = &error else { return error.into() };
        let hint = format!(
            "retry with --idempotency-key {}: the write is then applied exactly once, whatever the first outcome",
            shell_quote(key)
        );
        Self::from(error).hint(hint)
    }

    /// Returns whether this is the error of a write that may have been applied.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        self.has_code(ErrorCode::OutcomeUnknown)
    }

    /// Returns the process's exit code.
    pub(crate) fn exit(&self) -> Exit {
        match self {
            Self::Quiet(exit) => *exit,
            Self::Report(report) => report.exit,
        }
    }

    /// Prints the error in the chosen format.
    pub(crate) fn print(&self, err: &mut dyn Write, format: Format) -> io::Result<()> {
        let Self::Report(report) = self else { return Ok(()) };
        let Report { code, message, hint, details, .. } = report.as_ref();
        match format {
            Format::Json => {
                let mut error = fields(json!({ "code": code, "message": message, "details": details }));
                error.extend(hint.as_deref().map(|hint| ("hint".to_owned(), hint.into())));
                writeln!(err, "{}", json!({ "error": error }))
            }
            Format::Text | Format::Table => {
                let escape = |text: &str, is_multiline: bool| {
                    if is_multiline { escape_lines(text) } else { escape_controls(text).into_owned() }
                };
                writeln!(err, "error: {}", escape(message, report.is_multiline))?;
                if let Some(hint) = hint {
                    writeln!(err, "hint: {}", escape(hint, report.is_hint_multiline))?;
                }
                writeln!(err, "code: {}", escape_controls(code.as_str()))
            }
        }
    }
}

/// Prints an error on standard error, in the format that all commands share.
pub fn print_error(format: Format, code: &str, message: &str, hint: Option<&str>) {
    print_failure(format, Failure::failed(code, message), hint);
}

/// Like [`print_error`], but keeps the line ends in `message`.
pub fn print_multiline_error(format: Format, code: &str, message: &str, hint: Option<&str>) {
    print_failure(format, Failure::failed(code, message).multiline(), hint);
}

fn print_failure(format: Format, failure: Failure, hint: Option<&str>) {
    let failure = if let Some(hint) = hint { failure.hint(hint) } else { failure };
    let mut streams = Streams::from_process();
    let mut io = streams.io();
    io.format = format;
    io.report(&failure);
}

impl From<io::Error> for Failure {
    /// Converts an error writing to stdout; errors on other files name their path. A closed pipe needs no
    /// message, but is not a success, since output is missing.
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::Quiet(Exit::BrokenPipe);
        }
        Self::failed("output", format!("cannot write the output: {error}"))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        // The command itself reports how much of a batch was completed.
        let error = if let Error::BatchStopped { cause, .. } = error { *cause } else { error };
        let exit = exit_code_for(&error);
        let hint = hint_for(&error).map(str::to_owned);
        let code = error.code();
        let message = error.to_string();
        Self::Report(Box::new(Report {
            exit,
            code,
            message,
            hint,
            details: details(error),
            is_multiline: false,
            is_hint_multiline: false,
        }))
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "1 is the exit code of all other errors")]
pub(crate) fn exit_code_for(error: &Error) -> Exit {
    match error {
        Error::InvalidInput(_) => Exit::Usage,
        Error::ConditionFailed { .. } => Exit::ConditionFailed,
        Error::LeaseLost { .. } => Exit::LeaseLost,
        Error::Api { code, .. } if NOT_FOUND.contains(code) => Exit::NotFound,
        Error::Unavailable { .. }
        | Error::Transport { .. }
        | Error::Timeout { .. }
        | Error::OutcomeUnknown { .. } => Exit::Unavailable,
        _ => Exit::Failed,
    }
}

fn hint_for(error: &Error) -> Option<&'static str> {
    Some(match error {
        Error::ConditionFailed { mod_revision: 0, .. } => "the key does not exist",
        Error::ConditionFailed { .. } => "read the key again, and retry based on its current revision",
        // These messages already say what to do.
        Error::InvalidInput(_) | Error::Unavailable { cause: UnavailableCause::NeedsOperator, .. } => {
            return None;
        }
        Error::Unavailable { cause: UnavailableCause::Overloaded, .. } => {
            "the cluster is overloaded: retry later, or send fewer concurrent requests"
        }
        Error::Unavailable { .. } => {
            "see `kvorum status`; a quorum of members must be running, and --endpoints must include one of them"
        }
        Error::Transport { tls, .. } => tls.as_ref().map_or(NOT_RUNNING_HINT, TlsFault::hint),
        Error::Unauthenticated { code, .. } => auth_hint(code),
        Error::PermissionDenied { .. } => {
            "an administrator can grant permissions with `kvorum role grant`, and check them with `kvorum auth can`"
        }
        Error::Timeout { .. } => "increase --timeout",
        Error::OutcomeUnknown { .. } => "check whether the write was applied before retrying",
        Error::Api { code, .. } => hint_for_code(code)?,
        Error::LeaseLost { .. } => "another client may hold it by now",
        Error::LimitMismatch { .. } => {
            "all clients of a lock need the same --limit, which is 1 by default; change it only while the lock is unused"
        }
        Error::BatchStopped { .. } | Error::Protocol { .. } => {
            "check --endpoints: is another service or a proxy listening there?"
        }
        _ => return None,
    })
}

#[expect(clippy::wildcard_enum_match_arm, reason = "most codes need no hint")]
fn hint_for_code(code: &ErrorCode) -> Option<&'static str> {
    Some(match code {
        ErrorCode::UserNotFound => "`kvorum user list` shows all users",
        ErrorCode::RoleNotFound => "`kvorum role list` shows all roles",
        ErrorCode::PermissionNotGranted => {
            "`kvorum role get` shows its permissions; specify the keys exactly as they were granted"
        }
        ErrorCode::UnknownRoute => "the node may run an older release, or a proxy may have changed the path",
        ErrorCode::UserExists => "`kvorum user passwd` changes its password",
        ErrorCode::NoRootUser | ErrorCode::NoRootRole => {
            "`kvorum auth enable` creates the root user and grants it the root role"
        }
        ErrorCode::InvalidClusterSecret => {
            "pass the cluster secret with --cluster-secret-file or KVORUM_CLUSTER_SECRET, or pass the operator-token of the single node in --endpoints with --token-file"
        }
        ErrorCode::MembershipChangeInProgress => "wait for it to finish, then retry",
        ErrorCode::StorageCorrupt => {
            "`kvorum status` shows whether another node has an intact copy; `kvorum export` saves everything that is readable"
        }
        ErrorCode::IdempotencyMismatch => "use a new --idempotency-key for each write",
        ErrorCode::ResponseUnavailable => {
            "the write was executed, and only its response is unavailable: read the keys instead of retrying"
        }
        _ => return None,
    })
}

/// Returns the hint for an authentication error.
#[expect(clippy::wildcard_enum_match_arm, reason = "a login solves all other causes")]
fn auth_hint(code: &ErrorCode) -> &'static str {
    match code {
        ErrorCode::WrongPassword => {
            "check --user, and --password or --password-file; KVORUM_PASSWORD and KVORUM_PASSWORD_FILE apply to whichever user is specified"
        }
        ErrorCode::InvalidToken => {
            "check --token-file, or specify a user with --user; an operator-token is only valid on its \
             own node, which --endpoints must name"
        }
        ErrorCode::NoPassword => "specify another user with --user",
        _ => "log in with `kvorum login --user NAME`, or pass --user NAME or KVORUM_USER",
    }
}

fn details(error: Error) -> Map<String, Value> {
    if let Error::ConditionFailed { mod_revision, revision, .. } = error {
        return fields(json!({ "mod_revision": mod_revision, "revision": revision }));
    }
    if let Error::Api { details, .. } | Error::Timeout { details, .. } = error { details } else { Map::new() }
}

/// Returns the fields of an object built with `json!`.
pub(crate) fn fields(object: Value) -> Map<String, Value> {
    let Value::Object(fields) = object else { unreachable!("the argument is an object literal") };
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    fn api(code: &str) -> Error {
        Error::Api { status: 400, code: code.into(), message: "m".to_owned(), details: Map::new() }
    }

    fn message() -> String {
        "m".to_owned()
    }

    #[test]
    fn errors_map_to_documented_exit_codes() {
        let condition = Error::ConditionFailed { mod_revision: 4, revision: 9, message: message() };
        let cases = [
            (Error::InvalidInput(message()), Exit::Usage),
            (condition, Exit::ConditionFailed),
            (api("not_found"), Exit::NotFound),
            (api("lease_not_found"), Exit::NotFound),
            (api("unknown_route"), Exit::Failed),
            (api("invalid_cluster_secret"), Exit::Failed),
            (api("user_not_found"), Exit::NotFound),
            (api("permission_not_granted"), Exit::NotFound),
            (api("role_exists"), Exit::Failed),
            (Error::Unauthenticated { code: ErrorCode::Unauthenticated, message: message() }, Exit::Failed),
            (Error::PermissionDenied { message: message() }, Exit::Failed),
            (api("compacted"), Exit::Failed),
            (api("response_unavailable"), Exit::Failed),
            (Error::Unavailable { message: message(), cause: UnavailableCause::Other }, Exit::Unavailable),
            (Error::Transport { message: message(), tls: None }, Exit::Unavailable),
            (Error::Timeout { message: message(), details: Map::new() }, Exit::Unavailable),
            (Error::OutcomeUnknown { message: message(), idempotency_key: None }, Exit::Unavailable),
            (Error::LeaseLost { message: message() }, Exit::LeaseLost),
            (
                Error::BatchStopped {
                    completed: 4,
                    cause: Box::new(Error::OutcomeUnknown { message: message(), idempotency_key: None }),
                },
                Exit::Unavailable,
            ),
            (Error::Protocol { endpoint: message(), message: message() }, Exit::Failed),
        ];
        for (error, exit) in cases {
            let shown = format!("{error:?}");
            assert_eq!(Failure::from(error).exit(), exit, "{shown}");
        }
        let exits = [
            Exit::Done,
            Exit::Failed,
            Exit::Usage,
            Exit::NotFound,
            Exit::ConditionFailed,
            Exit::Unavailable,
            Exit::LeaseLost,
            Exit::BrokenPipe,
            Exit::Command(77),
        ];
        assert_eq!(exits.map(Exit::code), [0, 1, 2, 3, 4, 5, 6, 141, 77]);
    }

    #[test]
    fn errors_print_as_text_or_json() {
        let failure =
            || Failure::from(Error::ConditionFailed { mod_revision: 4, revision: 9, message: message() });
        let mut text = Vec::new();
        failure().print(&mut text, Format::Text).unwrap();
        let text = String::from_utf8(text).unwrap();
        assert!(text.starts_with("error: m\nhint: "), "{text}");
        let mut out = Vec::new();
        failure().print(&mut out, Format::Json).unwrap();
        let json: Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(json["error"]["code"], "condition_failed");
        assert_eq!(json["error"]["details"], json!({ "mod_revision": 4, "revision": 9 }));
    }

    #[test]
    fn lost_response_hint_says_write_was_executed() {
        let mut text = Vec::new();
        Failure::from(api("response_unavailable")).print(&mut text, Format::Text).unwrap();
        let text = String::from_utf8(text).unwrap();
        assert!(text.starts_with("error: m\nhint: the write was executed"), "{text}");
    }

    #[test]
    fn overload_hint_does_not_mention_quorum() {
        let hint = |cause| hint_for(&Error::Unavailable { message: String::new(), cause }).unwrap();
        assert!(hint(UnavailableCause::Overloaded).contains("overloaded"));
        assert!(hint(UnavailableCause::Other).contains("quorum"));
    }

    #[test]
    fn endpoint_is_named_once() {
        let cases = [("m", "error: a:1: m\n"), ("nothing from a:1", "error: nothing from a:1\n")];
        for (message, shown) in cases {
            let failure = || Failure::failed("c", message).at_endpoint("a:1");
            let mut text = Vec::new();
            failure().print(&mut text, Format::Text).unwrap();
            assert_eq!(String::from_utf8(text).unwrap(), format!("{shown}code: c\n"));
            let mut out = Vec::new();
            failure().print(&mut out, Format::Json).unwrap();
            let json: Value = serde_json::from_slice(&out).unwrap();
            assert_eq!(json["error"]["details"], json!({ "endpoint": "a:1" }));
        }
    }

    #[test]
    fn closed_pipe_exits_silently() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        let mut stderr = Vec::new();
        failure.print(&mut stderr, Format::Text).unwrap();
        assert_eq!((failure.exit(), stderr.len()), (Exit::BrokenPipe, 0));
    }
}
