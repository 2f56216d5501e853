//! Options for credentials and new passwords.
//!
//! A flag overrides an environment variable, even for a different kind of credential: with a user exported,
//! `--token-file` still lets an operator in.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use clap::Args;
use clap::builder::{OsStringValueParser, StringValueParser, TypedValueParser};
use clap::parser::ValueSource;
use kvorum_client::Builder;

use crate::args::{read_document, read_secret};
use crate::failure::{Exit, Failure};
use crate::output::Io;

/// A value and its source. `Debug` omits the value, which may be secret.
#[derive(Clone)]
struct Sourced<T> {
    value: T,
    is_flag: bool,
}

impl<T> fmt::Debug for Sourced<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Given").field("is_option", &self.is_flag).finish_non_exhaustive()
    }
}

/// Parses like `P`, and records whether the value came from the command line.
#[derive(Clone)]
struct WithSource<P>(P);

impl<P: TypedValueParser> TypedValueParser for WithSource<P> {
    type Value = Sourced<P::Value>;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Self::Value, clap::Error> {
        self.parse_ref_(command, arg, value, ValueSource::CommandLine)
    }

    fn parse_ref_(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
        source: ValueSource,
    ) -> Result<Self::Value, clap::Error> {
        let value = self.0.parse_ref(command, arg, value)?;
        Ok(Sourced { value, is_flag: source == ValueSource::CommandLine })
    }
}

/// Credentials, for clusters with authentication enabled.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct LoginArgs {
    /// The user to authenticate as; prompts for the password if none is given
    #[arg(
        long,
        value_name = "NAME[:PASSWORD]",
        env = "KVORUM_USER",
        hide_env_values = true,
        value_parser = WithSource(StringValueParser::new())
    )]
    user: Option<Sourced<String>>,
    /// The user's password
    #[arg(
        long,
        value_name = "PASSWORD",
        env = "KVORUM_PASSWORD",
        hide_env_values = true,
        value_parser = WithSource(StringValueParser::new())
    )]
    password: Option<Sourced<String>>,
    /// A file with a token to use instead of a user, such as operator-token in a node's data directory
    #[arg(
        long,
        value_name = "FILE",
        env = "KVORUM_TOKEN_FILE",
        value_parser = WithSource(OsStringValueParser::new())
    )]
    token_file: Option<Sourced<OsString>>,
    /// The password entered at the prompt.
    #[arg(skip)]
    typed: OnceLock<String>,
}

/// The authentication method that the options select.
#[derive(Debug, PartialEq, Eq)]
enum Login<'a> {
    Anonymous,
    Token(&'a Path),
    User { name: &'a str, password: Option<&'a str> },
}

/// A client's credentials. They are secret, so there is no `Debug` or `Display`.
#[derive(Clone)]
pub(crate) enum Credentials {
    /// No credentials.
    Anonymous,
    /// An auth token.
    Token(String),
    /// A user name and password.
    User { name: String, password: String },
}

impl Credentials {
    /// Adds the credentials to a client builder.
    pub(crate) fn apply_to(self, builder: Builder) -> Builder {
        match self {
            Self::Anonymous => builder,
            Self::Token(token) => builder.token(token),
            Self::User { name, password } => builder.user(name, password),
        }
    }
}

impl LoginArgs {
    fn login(&self) -> Result<Login<'_>, Failure> {
        // An empty variable unsets it for a single command.
        let user = self.user.as_ref().filter(|user| !user.value.is_empty());
        let token = self.token_file.as_ref().filter(|file| !file.value.is_empty());

        // If both a user and a token are given, a flag overrides a variable.
        let user = match (user, token) {
            (None, None) => return Ok(Login::Anonymous),
            (Some(user), Some(token)) if user.is_flag == token.is_flag => {
                let message =
                    "both a user and a token file were given, but a request can use only one of them";
                return Err(Failure::usage(message)
                    .hint("omit --user or --token-file, or unset KVORUM_USER or KVORUM_TOKEN_FILE"));
            }
            (Some(user), Some(_)) if user.is_flag => user,
            (_, Some(token)) => return Ok(Login::Token(Path::new(&token.value))),
            (Some(user), None) => user,
        };

        // The password in `NAME:PASSWORD` wins, unless it comes from a variable and the other from a flag.
        let password = self.password.as_ref().filter(|password| !password.value.is_empty());
        Ok(match (user.value.split_once(':'), password) {
            (Some((name, _)), Some(password)) if password.is_flag && !user.is_flag => {
                Login::User { name, password: Some(&password.value) }
            }
            (Some((name, password)), _) => Login::User { name, password: Some(password) },
            (None, password) => {
                Login::User { name: &user.value, password: password.map(|password| password.value.as_str()) }
            }
        })
    }

    /// Prompts for the password if it is missing, has not been entered yet, and there is a terminal.
    pub(crate) fn prompt_for_password(&self, io: &mut Io<'_>) -> Result<(), Failure> {
        if let Login::User { name, password: None } = self.login()?
            && self.typed.get().is_none()
            && let Some(typed) = io.terminal.prompt_hidden(&format!("Password for {name}: "))?
        {
            self.typed.get_or_init(|| typed);
        }
        Ok(())
    }

    /// Returns whether a user or a token file was given.
    pub(crate) fn is_given(&self) -> bool {
        !matches!(self.login(), Ok(Login::Anonymous))
    }

    /// Returns the password for a saved user: the one given, or else the one entered at `prompt`.
    pub(crate) fn password(&self, prompt: &str, io: &mut Io<'_>) -> Result<Option<String>, Failure> {
        match self.password.as_ref().filter(|password| !password.value.is_empty()) {
            Some(password) => Ok(Some(password.value.clone())),
            None => io.terminal.prompt_hidden(prompt),
        }
    }

    /// Returns whether the user comes from an environment variable.
    pub(crate) fn is_user_exported(&self) -> bool {
        self.user.as_ref().is_some_and(|user| !user.is_flag && !user.value.is_empty())
    }

    /// Returns whether the password comes from an environment variable.
    pub(crate) fn is_password_exported(&self) -> bool {
        let is_inline = self.user.as_ref().is_some_and(|user| user.value.contains(':'));
        !is_inline
            && self.password.as_ref().is_some_and(|password| !password.is_flag && !password.value.is_empty())
    }

    /// Returns the credentials that the options select.
    pub(crate) fn credentials(&self) -> Result<Credentials, Failure> {
        match self.login()? {
            Login::Anonymous => Ok(Credentials::Anonymous),
            Login::Token(path) => {
                let hint = "pass the correct file with --token-file, or unset KVORUM_TOKEN_FILE";
                read_secret(path, "the token", "token_file", hint).map(Credentials::Token)
            }
            Login::User { name, password } => {
                let password = password.or(self.typed.get().map(String::as_str));
                let password = password.ok_or_else(|| no_password(name))?;
                Ok(Credentials::User { name: name.to_owned(), password: password.to_owned() })
            }
        }
    }
}

/// Returns the error for a command that cannot prompt for the password of `user`.
pub(crate) fn no_password(user: &str) -> Failure {
    no_terminal(&format!("the password of {user}")).hint("pass it with KVORUM_PASSWORD or --password")
}

fn no_terminal(what: &str) -> Failure {
    let message = format!("{what} is missing, and there is no terminal to prompt for it");
    Failure::new(Exit::Usage, "password", message)
}

/// Options for a new password, which is prompted for if neither is given.
#[derive(Debug, Clone, Args)]
pub struct NewPasswordArgs {
    /// The new password [default: prompt on the terminal]
    #[arg(long, value_name = "PASSWORD", conflicts_with = "new_password_file")]
    new_password: Option<String>,
    /// A file containing the new password; `-` reads it from standard input
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
}

impl NewPasswordArgs {
    pub(crate) fn is_given(&self) -> bool {
        self.new_password.is_some() || self.new_password_file.is_some()
    }

    /// Reads the new password for `user`.
    pub(crate) fn read(&self, user: &str, io: &mut Io<'_>) -> Result<String, Failure> {
        let invalid = |message: &str| Failure::new(Exit::Usage, "password", message);
        let password = match (&self.new_password, &self.new_password_file) {
            (Some(password), _) => password.clone(),
            (None, Some(path)) => {
                let text = String::from_utf8(read_document(path, io)?);
                let text = text.map_err(|_| invalid("the new password is not UTF-8"))?;
                let line = text.strip_suffix('\n').unwrap_or(&text);
                line.strip_suffix('\r').unwrap_or(line).to_owned()
            }
            (None, None) => {
                let missing = || {
                    no_terminal(&format!("the new password of {user}"))
                        .hint("pass it with --new-password-file; `-` is standard input")
                };
                let first =
                    io.terminal.prompt_hidden(&format!("New password for {user}: "))?.ok_or_else(missing)?;
                let again = io.terminal.prompt_hidden("Repeat the password: ")?.ok_or_else(missing)?;
                if first != again {
                    return Err(invalid("the passwords do not match; nothing was changed"));
                }
                first
            }
        };

        if password.is_empty() {
            return Err(invalid("the new password is empty; nothing was changed"));
        }
        Ok(password)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use kvorum_mock_server::{MockServer, Step};

    use super::*;
    use crate::testing::Captured;

    fn given<T: From<&'static str>>(value: Option<(&'static str, bool)>) -> Option<Sourced<T>> {
        value.map(|(value, is_flag)| Sourced { value: value.into(), is_flag })
    }

    #[test]
    fn flags_override_variables_and_equal_sources_conflict() {
        let (option, variable) = (true, false);
        let bob = |password| Login::User { name: "bob", password };
        let token = || Login::Token(Path::new("t"));
        for (user, password, file, expected) in [
            (None, None, None, Some(Login::Anonymous)),
            (Some(("", variable)), None, Some(("", variable)), Some(Login::Anonymous)),
            (Some(("bob", variable)), None, None, Some(bob(None))),
            (Some(("bob", option)), Some(("p", variable)), None, Some(bob(Some("p")))),
            (Some(("bob:a:b", option)), Some(("p", option)), None, Some(bob(Some("a:b")))),
            (Some(("bob:a", variable)), Some(("p", option)), None, Some(bob(Some("p")))),
            (Some(("bob", variable)), None, Some(("t", option)), Some(token())),
            (Some(("bob", option)), None, Some(("t", variable)), Some(bob(None))),
            (None, Some(("p", variable)), Some(("t", variable)), Some(token())),
            (Some(("bob", option)), None, Some(("t", option)), None),
            (Some(("bob", variable)), None, Some(("t", variable)), None),
        ] {
            let args = LoginArgs {
                user: given(user),
                password: given(password),
                token_file: given(file),
                typed: OnceLock::new(),
            };
            assert_eq!(args.login().ok(), expected, "{user:?} {password:?} {file:?}");
            assert!(!format!("{args:?}").contains("bob"));
        }
    }

    async fn sent_authorization(captured: &mut Captured, line: &[&str]) -> (Exit, Option<String>) {
        let node = MockServer::steps([Step::reply(200, r#"{"revision":5,"leases":[]}"#)]).await;
        let exit = captured.run(&node, line).await;
        let requests = node.requests();
        (exit, requests.first().and_then(|request| request.header("authorization").map(str::to_owned)))
    }

    #[tokio::test]
    async fn missing_password_is_prompted_for() {
        let mut captured = Captured { typed: vec!["p"], ..Captured::default() };
        let sent = sent_authorization(&mut captured, &["lease", "list", "--user", "bob"]).await;
        assert_eq!(sent, (Exit::Done, Some("Basic Ym9iOnA=".to_owned())));
    }

    #[tokio::test]
    async fn password_is_never_read_from_stdin_without_terminal() {
        let mut captured = Captured { input: Cursor::new(b"p\n".to_vec()), ..Captured::default() };
        let sent = sent_authorization(&mut captured, &["lease", "list", "--user", "bob"]).await;
        assert_eq!((sent, captured.input.position()), ((Exit::Usage, None), 0));
        assert!(captured.err().contains("KVORUM_PASSWORD"), "{}", captured.err());
    }

    #[tokio::test]
    async fn token_is_read_from_file() {
        let path = std::env::temp_dir().join(format!("kvorum-token-{}", std::process::id()));
        let line = ["lease", "list", "--token-file", path.to_str().unwrap()];
        let missing = sent_authorization(&mut Captured::default(), &line).await;
        std::fs::write(&path, "t.0\n").unwrap();
        let sent = sent_authorization(&mut Captured::default(), &line).await;
        std::fs::remove_file(&path).unwrap();
        assert_eq!((missing, sent), ((Exit::Usage, None), (Exit::Done, Some("Bearer t.0".to_owned()))));
    }

    #[test]
    fn new_password_comes_from_flag_file_or_double_prompt() {
        let read = |password: Option<&str>, file: Option<&str>, typed: &[&'static str]| {
            let args = NewPasswordArgs {
                new_password: password.map(str::to_owned),
                new_password_file: file.map(PathBuf::from),
            };
            let input = Cursor::new(b" from input \r\n".to_vec());
            let mut captured = Captured { typed: typed.to_vec(), input, ..Captured::default() };
            args.read("bob", &mut captured.io()).ok()
        };
        assert_eq!(read(Some("given"), None, &[]).as_deref(), Some("given"));
        assert_eq!(read(None, Some("-"), &[]).as_deref(), Some(" from input "));
        assert_eq!(read(None, None, &["typed", "typed"]).as_deref(), Some("typed"));
        for typed in [&["one", "other"][..], &["", ""], &[]] {
            assert_eq!(read(None, None, typed), None, "{typed:?}");
        }
    }
}
