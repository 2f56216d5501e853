//! The options by which a user says who calls, and those for new passwords.
//!
//! An option of the command line wins over a variable of the environment, also where the two say
//! who calls in different ways: with a user exported, `--token-file`
//! still lets an operator in.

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

/// A value, and where it was given. Debug output leaves it out: it may be secret.
#[derive(Clone)]
struct Given<T> {
    value: T,
    is_option: bool,
}

impl<T> fmt::Debug for Given<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Given").field("is_option", &self.is_option).finish_non_exhaustive()
    }
}

/// Parses as `P` does, and notes where the value comes from.
#[derive(Clone)]
struct Noted<P>(P);

impl<P: TypedValueParser> TypedValueParser for Noted<P> {
    type Value = Given<P::Value>;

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
        Ok(Given { value, is_option: source == ValueSource::CommandLine })
    }
}

/// Who calls, for clusters that ask.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct LoginArgs {
    /// The user to act as; without a password it is asked for on the terminal
    #[arg(
        long,
        value_name = "NAME[:PASSWORD]",
        env = "KVORUM_USER",
        hide_env_values = true,
        value_parser = Noted(StringValueParser::new())
    )]
    user: Option<Given<String>>,
    /// The user's password
    #[arg(
        long,
        value_name = "PASSWORD",
        env = "KVORUM_PASSWORD",
        hide_env_values = true,
        value_parser = Noted(StringValueParser::new())
    )]
    password: Option<Given<String>>,
    /// A file with a token to show in place of a user, such as operator-token in a node's data folder
    #[arg(
        long,
        value_name = "FILE",
        env = "KVORUM_TOKEN_FILE",
        value_parser = Noted(OsStringValueParser::new())
    )]
    token_file: Option<Given<OsString>>,
    /// The password that was typed.
    #[arg(skip)]
    typed: OnceLock<String>,
}

/// The way in which a user says who calls.
#[derive(Debug, PartialEq, Eq)]
enum Login<'a> {
    Nobody,
    Token(&'a Path),
    User { name: &'a str, password: Option<&'a str> },
}

/// The things by which a caller is known. They are secrets, so that they have no text form.
#[derive(Clone)]
pub(crate) enum Credentials {
    /// Nobody in particular calls.
    Nobody,
    /// Somebody with a token.
    Token(String),
    /// A user, who has to log in first.
    User { name: String, password: String },
}

impl Credentials {
    /// Lets a client show them.
    pub(crate) fn show(self, builder: Builder) -> Builder {
        match self {
            Self::Nobody => builder,
            Self::Token(token) => builder.token(token),
            Self::User { name, password } => builder.user(name, password),
        }
    }
}

impl LoginArgs {
    fn login(&self) -> Result<Login<'_>, Failure> {
        // An empty variable is how one unsets it for a single command.
        let user = self.user.as_ref().filter(|user| !user.value.is_empty());
        let token = self.token_file.as_ref().filter(|file| !file.value.is_empty());
        let user = match (user, token) {
            (None, None) => return Ok(Login::Nobody),
            (Some(user), Some(token)) if user.is_option == token.is_option => {
                let message = "both a user and a token file are given, and a call can show one of them only";
                return Err(Failure::usage(message)
                    .hint("leave out --user or --token-file, or unset KVORUM_USER or KVORUM_TOKEN_FILE"));
            }
            (Some(user), Some(_)) if user.is_option => user,
            (_, Some(token)) => return Ok(Login::Token(Path::new(&token.value))),
            (Some(user), None) => user,
        };
        let password = self.password.as_ref().filter(|password| !password.value.is_empty());
        Ok(match (user.value.split_once(':'), password) {
            (Some((name, _)), Some(password)) if password.is_option && !user.is_option => {
                Login::User { name, password: Some(&password.value) }
            }
            (Some((name, password)), _) => Login::User { name, password: Some(password) },
            (None, password) => {
                Login::User { name: &user.value, password: password.map(|password| password.value.as_str()) }
            }
        })
    }

    /// Asks for the password if it is missing, nobody has typed it yet, and there is a terminal.
    pub(crate) fn ask(&self, io: &mut Io<'_>) -> Result<(), Failure> {
        if let Login::User { name, password: None } = self.login()?
            && self.typed.get().is_none()
            && let Some(typed) = io.terminal.ask(&format!("Password of {name}: "))?
        {
            self.typed.get_or_init(|| typed);
        }
        Ok(())
    }

    /// Whether a user or a token file is given.
    pub(crate) fn is_given(&self) -> bool {
        !matches!(self.login(), Ok(Login::Nobody))
    }

    /// The password of a saved user: the one that is given, or else the answer to `question`.
    pub(crate) fn password(&self, question: &str, io: &mut Io<'_>) -> Result<Option<String>, Failure> {
        match self.password.as_ref().filter(|password| !password.value.is_empty()) {
            Some(password) => Ok(Some(password.value.clone())),
            None => io.terminal.ask(question),
        }
    }

    /// Whether a variable names the user.
    pub(crate) fn is_user_exported(&self) -> bool {
        self.user.as_ref().is_some_and(|user| !user.is_option && !user.value.is_empty())
    }

    /// The things by which a caller is known.
    pub(crate) fn credentials(&self) -> Result<Credentials, Failure> {
        match self.login()? {
            Login::Nobody => Ok(Credentials::Nobody),
            Login::Token(path) => {
                let hint = "name the right one with --token-file, or unset KVORUM_TOKEN_FILE";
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

/// The failure of a command that can't ask for the password of `user`.
pub(crate) fn no_password(user: &str) -> Failure {
    no_terminal(&format!("the password of {user}")).hint("give it with KVORUM_PASSWORD or --password")
}

fn no_terminal(what: &str) -> Failure {
    let message = format!("{what} is missing, and there is no terminal to ask for it");
    Failure::new(Exit::Usage, "password", message)
}

/// A new password; it is asked for unless one of these is given.
#[derive(Debug, Clone, Args)]
pub struct NewPasswordArgs {
    /// The new password; it is asked for on the terminal unless given
    #[arg(long, value_name = "PASSWORD", conflicts_with = "new_password_file")]
    new_password: Option<String>,
    /// A file that holds the new password; `-` reads it from standard input
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
}

impl NewPasswordArgs {
    pub(crate) fn is_given(&self) -> bool {
        self.new_password.is_some() || self.new_password_file.is_some()
    }

    /// The new password of `user`.
    pub(crate) fn read(&self, user: &str, io: &mut Io<'_>) -> Result<String, Failure> {
        let refused = |message: &str| Failure::new(Exit::Usage, "password", message);
        let password = match (&self.new_password, &self.new_password_file) {
            (Some(password), _) => password.clone(),
            (None, Some(path)) => {
                let text = String::from_utf8(read_document(path, io)?);
                let text = text.map_err(|_| refused("the new password is not UTF-8"))?;
                let line = text.strip_suffix('\n').unwrap_or(&text);
                line.strip_suffix('\r').unwrap_or(line).to_owned()
            }
            (None, None) => {
                let missing = || {
                    no_terminal(&format!("the new password of {user}"))
                        .hint("give it with --new-password-file; `-` is standard input")
                };
                let first = io.terminal.ask(&format!("New password of {user}: "))?.ok_or_else(missing)?;
                let again = io.terminal.ask("Repeat the password: ")?.ok_or_else(missing)?;
                if first != again {
                    return Err(refused("the two passwords are not the same; nothing was changed"));
                }
                first
            }
        };
        if password.is_empty() {
            return Err(refused("the new password is empty; nothing was changed"));
        }
        Ok(password)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use kvorum_mock_server::{Scripted, Step};

    use super::*;
    use crate::testing::Captured;

    fn given<T: From<&'static str>>(value: Option<(&'static str, bool)>) -> Option<Given<T>> {
        value.map(|(value, is_option)| Given { value: value.into(), is_option })
    }

    #[test]
    fn options_win_over_variables_and_none_over_its_equal() {
        let (option, variable) = (true, false);
        let bob = |password| Login::User { name: "bob", password };
        let token = || Login::Token(Path::new("t"));
        for (user, password, file, expected) in [
            (None, None, None, Some(Login::Nobody)),
            (Some(("", variable)), None, Some(("", variable)), Some(Login::Nobody)),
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

    async fn shown(captured: &mut Captured, line: &[&str]) -> (Exit, Option<String>) {
        let node = Scripted::steps([Step::reply(200, r#"{"revision":5,"leases":[]}"#)]).await;
        let exit = captured.run(&node, line).await;
        let requests = node.requests();
        (exit, requests.first().and_then(|request| request.header("authorization").map(str::to_owned)))
    }

    #[tokio::test]
    async fn a_missing_password_is_asked_for_on_the_terminal() {
        let mut captured = Captured { typed: vec!["p"], ..Captured::default() };
        let shown = shown(&mut captured, &["lease", "list", "--user", "bob"]).await;
        assert_eq!(shown, (Exit::Done, Some("Basic Ym9iOnA=".to_owned())));
    }

    #[tokio::test]
    async fn without_a_terminal_no_password_is_taken_from_standard_input() {
        let mut captured = Captured { input: Cursor::new(b"p\n".to_vec()), ..Captured::default() };
        let shown = shown(&mut captured, &["lease", "list", "--user", "bob"]).await;
        assert_eq!((shown, captured.input.position()), ((Exit::Usage, None), 0));
        assert!(captured.err().contains("KVORUM_PASSWORD"), "{}", captured.err());
    }

    #[tokio::test]
    async fn a_token_comes_from_its_file() {
        let path = std::env::temp_dir().join(format!("kvorum-token-{}", std::process::id()));
        let line = ["lease", "list", "--token-file", path.to_str().unwrap()];
        let missing = shown(&mut Captured::default(), &line).await;
        std::fs::write(&path, "t.0\n").unwrap();
        let sent = shown(&mut Captured::default(), &line).await;
        std::fs::remove_file(&path).unwrap();
        assert_eq!((missing, sent), ((Exit::Usage, None), (Exit::Done, Some("Bearer t.0".to_owned()))));
    }

    #[test]
    fn a_new_password_is_typed_twice_or_comes_from_where_it_is_said_to_be() {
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
