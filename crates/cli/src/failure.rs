//! How a command fails: its exit code and what it says.

use std::fmt::Display;
use std::io::{self, Write};
use std::path::Path;

use kvorum_client::{Error, UnavailableCause};
use serde_json::{Map, Value, json};

use crate::args::Format;

/// The default hint when no endpoint accepts a connection.
const NOT_RUNNING_HINT: &str = "is the cluster running? `kvorum local` starts one; name other nodes with --endpoints or KVORUM_ENDPOINTS";

/// The codes by which the cluster says that something is not there.
const NOT_FOUND: [&str; 7] = [
    "not_found",
    "key_not_found",
    "lease_not_found",
    "user_not_found",
    "role_not_found",
    "role_not_granted",
    "permission_not_granted",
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
    /// The reader of the output has gone.
    BrokenPipe,
    /// That of a command which was run.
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
            // As shells tell of programs that SIGPIPE has ended.
            Self::BrokenPipe => 141,
            Self::Command(code) => code,
        }
    }
}

/// Why a command did not do what was asked.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The exit code says it all.
    Quiet(Exit),
    /// Something to tell the user.
    Report(Box<Report>),
}

/// The error as it is told.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) exit: Exit,
    pub(crate) code: String,
    pub(crate) message: String,
    pub(crate) hint: Option<String>,
    pub(crate) details: Map<String, Value>,
}

impl Failure {
    pub(crate) fn new(exit: Exit, code: &str, message: impl Into<String>) -> Self {
        Self::Report(Box::new(Report {
            exit,
            code: code.to_owned(),
            message: message.into(),
            hint: None,
            details: Map::new(),
        }))
    }

    /// A failure with the exit code 1.
    pub(crate) fn failed(code: &str, message: impl Into<String>) -> Self {
        Self::new(Exit::Failed, code, message)
    }

    /// A command line that parses, and makes no sense.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, "invalid_input", message)
    }

    pub(crate) fn cannot_read(path: &Path, error: impl Display) -> Self {
        Self::failed("input", format!("cannot read {}: {error}", path.display()))
    }

    pub(crate) fn cannot_write(path: &Path, error: impl Display) -> Self {
        Self::failed("output", format!("cannot write {}: {error}", path.display()))
    }

    /// The client's error, with `hint` in place of the usual one if there is one.
    pub(crate) fn hinted(error: Error, hint: Option<impl Into<String>>) -> Self {
        let failure = Self::from(error);
        if let Some(hint) = hint { failure.hint(hint) } else { failure }
    }

    /// The same failure, with what to do about it.
    #[must_use]
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        if let Self::Report(report) = &mut self {
            report.hint = Some(hint.into());
        }
        self
    }

    /// The same failure in other words.
    #[must_use]
    pub(crate) fn saying(mut self, message: impl Into<String>) -> Self {
        if let Self::Report(report) = &mut self {
            report.message = message.into();
        }
        self
    }

    /// The same failure; if it is that there is no such user or role, with the name.
    #[must_use]
    pub(crate) fn naming(self, user: Option<&str>, role: Option<&str>) -> Self {
        match (self.code(), user, role) {
            ("user_not_found", Some(user), _) => self.saying(format!("there is no user {user:?}")),
            ("role_not_found", _, Some(role)) => self.saying(format!("there is no role {role:?}")),
            _ => self,
        }
    }

    /// Its stable code; empty if it says nothing.
    pub(crate) fn code(&self) -> &str {
        if let Self::Report(report) = self { &report.code } else { "" }
    }

    /// Returns whether the failure still has the default hint for a cluster that is not running.
    pub(crate) fn has_not_running_hint(&self) -> bool {
        matches!(self, Self::Report(report) if report.hint.as_deref() == Some(NOT_RUNNING_HINT))
    }

    /// The same failure, with values that belong to its code.
    #[must_use]
    pub(crate) fn with(mut self, details: Value) -> Self {
        if let Self::Report(report) = &mut self {
            report.details.extend(fields(details));
        }
        self
    }

    /// The same failure of a longer undertaking: how far that has come is told
    /// after its message.
    #[must_use]
    pub(crate) fn after(mut self, told: &str) -> Self {
        if let Self::Report(report) = &mut self {
            report.message = format!("{}; {told}", report.message);
        }
        self
    }

    /// The same failure, of one endpoint out of several.
    #[must_use]
    pub(crate) fn at(mut self, endpoint: &str) -> Self {
        if let Self::Report(report) = &mut self {
            // Messages about connections name it already.
            if !report.message.contains(endpoint) {
                report.message = format!("{endpoint}: {}", report.message);
            }
            report.details.insert("endpoint".to_owned(), endpoint.into());
        }
        self
    }

    /// The failure of a command that takes `--idempotency-key`.
    pub(crate) fn of_write(error: Error) -> Self {
        let Error::OutcomeUnknown { idempotency_key: Some(key), .. } = &error else { return error.into() };
        let hint =
            format!("repeat it with --idempotency-key {key}: it then happens once, whatever became of it");
        Self::from(error).hint(hint)
    }

    /// Whether it is that of a write which may have happened.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        self.code() == "outcome_unknown"
    }

    /// The process's exit code.
    pub(crate) fn exit(&self) -> Exit {
        match self {
            Self::Quiet(exit) => *exit,
            Self::Report(report) => report.exit,
        }
    }

    /// Says what went wrong, in the form that the user chose.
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
                writeln!(err, "error: {message}")?;
                hint.iter().try_for_each(|hint| writeln!(err, "hint: {hint}"))
            }
        }
    }
}

/// Prints an error on standard error, in the format that all commands share.
pub fn print_error(format: Format, code: &str, message: &str, hint: Option<&str>) {
    let failure = Failure::failed(code, message);
    let failure = if let Some(hint) = hint { failure.hint(hint) } else { failure };
    let mut text = Vec::new();
    // Writing to memory cannot fail.
    let _ = failure.print(&mut text, format);
    crate::tell(String::from_utf8_lossy(&text).trim_end());
}

impl From<io::Error> for Failure {
    /// For errors of writing the output; other files name themselves. That its reader
    /// has gone needs no words, but what has not been written is missing.
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::Quiet(Exit::BrokenPipe);
        }
        Self::failed("output", format!("cannot write the output: {error}"))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        // Of the part that a batch completed, the command itself tells.
        let error = if let Error::BatchStopped { cause, .. } = error { *cause } else { error };
        let (exit, hint) = (exit_of(&error), hint_for(&error).map(str::to_owned));
        let (code, message) = (error.code().to_owned(), error.to_string());
        Self::Report(Box::new(Report { exit, code, message, hint, details: details(error) }))
    }
}

pub(crate) fn exit_of(error: &Error) -> Exit {
    match error {
        Error::InvalidInput(_) => Exit::Usage,
        Error::ConditionFailed { .. } => Exit::ConditionFailed,
        Error::LeaseLost { .. } => Exit::LeaseLost,
        Error::Api { code, .. } if NOT_FOUND.contains(&code.as_str()) => Exit::NotFound,
        Error::Unavailable { .. }
        | Error::Transport { .. }
        | Error::Timeout { .. }
        | Error::OutcomeUnknown { .. } => Exit::Unavailable,
        Error::Api { .. }
        | Error::Unauthenticated { .. }
        | Error::PermissionDenied { .. }
        | Error::BatchStopped { .. }
        | Error::Protocol { .. } => Exit::Failed,
    }
}

fn hint_for(error: &Error) -> Option<&'static str> {
    Some(match error {
        Error::InvalidInput(_) => return None,
        Error::ConditionFailed { .. } => "read the key again and decide by its current revision",
        // The node has named the command that helps.
        Error::Unavailable { cause: UnavailableCause::NeedsOperator, .. } => return None,
        Error::Unavailable { cause: UnavailableCause::Overloaded, .. } => {
            "the cluster is busy: try again later, or send fewer requests at a time"
        }
        Error::Unavailable { .. } => {
            "see `kvorum status`; a majority of the members must be running, and --endpoints must name one"
        }
        Error::Transport { tls: Some(fault), .. } => fault.remedy(),
        Error::Transport { tls: None, .. } => NOT_RUNNING_HINT,
        Error::Unauthenticated { code, .. } => who_calls(code),
        Error::PermissionDenied { .. } => {
            "an administrator gives rights with `kvorum role grant` and looks at them with `kvorum auth can`"
        }
        Error::Timeout { .. } => "give it more time with --timeout",
        Error::OutcomeUnknown { .. } => "look before you repeat it",
        Error::Api { code, .. } => hint_for_refusal(code)?,
        Error::LeaseLost { .. } => {
            "someone else may hold it by now; see `kvorum status`, and give --ttl more time"
        }
        Error::BatchStopped { .. } | Error::Protocol { .. } => {
            "check --endpoints: is another service or a proxy listening there?"
        }
    })
}

fn hint_for_refusal(code: &str) -> Option<&'static str> {
    Some(match code {
        "user_not_found" => "`kvorum user list` shows all users",
        "role_not_found" => "`kvorum role list` shows all roles",
        "permission_not_granted" => "`kvorum role get` shows its rights; name the keys as it was given them",
        "unknown_route" => "the node may run an older release, or a proxy may have changed the path",
        "user_exists" => "`kvorum user passwd` gives it another password",
        "no_root_user" | "no_root_role" => "`kvorum auth enable` sets that up",
        "invalid_cluster_secret" => {
            "pass the cluster's secret with --cluster-secret-file or KVORUM_CLUSTER_SECRET, or with --token-file the operator-token of the one node that --endpoints names"
        }
        "membership_change_in_progress" => "wait until it has ended, then repeat",
        "storage_corrupt" => {
            "`kvorum status` tells whether another node has it; `kvorum export` keeps all that can be read"
        }
        "idempotency_mismatch" => "use a new --idempotency-key for each write",
        "response_unavailable" => {
            "it was carried out, only its answer is missing: read the keys, do not repeat it"
        }
        _ => return None,
    })
}

/// The way to be believed.
fn who_calls(code: &str) -> &'static str {
    match code {
        "wrong_password" => {
            "check --user and --password; KVORUM_PASSWORD is taken for whichever user is named"
        }
        "invalid_token" => {
            "check --token-file, or name a user with --user; an operator-token only works at its own node, \
             which --endpoints has to name"
        }
        "no_password" => "name another user with --user",
        _ => "log in first with `kvorum login --user NAME`, or pass --user NAME or KVORUM_USER",
    }
}

fn details(error: Error) -> Map<String, Value> {
    if let Error::ConditionFailed { mod_revision, revision, .. } = error {
        return fields(json!({ "mod_revision": mod_revision, "revision": revision }));
    }
    if let Error::Api { details, .. } | Error::Timeout { details, .. } = error { details } else { Map::new() }
}

/// The fields of an object that `json!` has made.
pub(crate) fn fields(object: Value) -> Map<String, Value> {
    let Value::Object(fields) = object else { unreachable!("it is written as an object") };
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    fn api(code: &str) -> Error {
        Error::Api { status: 400, code: code.to_owned(), message: "m".to_owned(), details: Map::new() }
    }

    fn message() -> String {
        "m".to_owned()
    }

    #[test]
    fn every_error_has_its_documented_exit_code() {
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
            (Error::Unauthenticated { code: message(), message: message() }, Exit::Failed),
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
    fn errors_are_text_or_json_as_chosen() {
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
    fn a_write_whose_answer_is_lost_is_said_to_be_carried_out() {
        let mut text = Vec::new();
        Failure::from(api("response_unavailable")).print(&mut text, Format::Text).unwrap();
        let text = String::from_utf8(text).unwrap();
        assert!(text.starts_with("error: m\nhint: it was carried out"), "{text}");
    }

    #[test]
    fn overload_is_not_blamed_on_a_majority() {
        let hint = |cause| hint_for(&Error::Unavailable { message: String::new(), cause }).unwrap();
        assert!(hint(UnavailableCause::Overloaded).contains("busy"));
        assert!(hint(UnavailableCause::Other).contains("majority"));
    }

    #[test]
    fn the_endpoint_of_a_failure_is_named_once() {
        let cases = [("m", "error: a:1: m\n"), ("nothing from a:1", "error: nothing from a:1\n")];
        for (said, shown) in cases {
            let failure = || Failure::failed("c", said).at("a:1");
            let mut text = Vec::new();
            failure().print(&mut text, Format::Text).unwrap();
            assert_eq!(String::from_utf8(text).unwrap(), shown);
            let mut out = Vec::new();
            failure().print(&mut out, Format::Json).unwrap();
            let json: Value = serde_json::from_slice(&out).unwrap();
            assert_eq!(json["error"]["details"], json!({ "endpoint": "a:1" }));
        }
    }

    #[test]
    fn a_closed_pipe_ends_a_command_without_a_word() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        let mut said = Vec::new();
        failure.print(&mut said, Format::Text).unwrap();
        assert_eq!((failure.exit(), said.len()), (Exit::BrokenPipe, 0));
    }
}
