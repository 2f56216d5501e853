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
use kvorum_client::{Builder, PasswordFile};

use crate::args::{read_secret, read_text};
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
    /// A file containing the user's password, which is read again if the password is rejected
    #[arg(
        long,
        value_name = "FILE",
        env = "KVORUM_PASSWORD_FILE",
        value_parser = WithSource(OsStringValueParser::new())
    )]
    password_file: Option<Sourced<OsString>>,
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
    /// The password file, which all clients of a command share because a pipe can be read only once.
    #[arg(skip)]
    opened: OnceLock<PasswordFile>,
}

/// The authentication method that the options select.
#[derive(Debug, PartialEq, Eq)]
enum Login<'a> {
    Anonymous,
    Token(&'a Path),
    User { name: &'a str, password: Option<PasswordOption<'a>> },
}

/// A password as the options give it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PasswordOption<'a> {
    Text(&'a str),
    File(&'a Path),
}

/// A user's password.
#[derive(Clone)]
pub(crate) enum Password {
    /// One that stays the same for the whole command.
    Fixed(String),
    /// One that may be rotated while the command runs.
    File(PasswordFile),
}

impl Password {
    /// Returns the password, or for a file the one that was read last.
    pub(crate) fn text(&self) -> String {
        match self {
            Self::Fixed(password) => password.clone(),
            Self::File(file) => file.password(),
        }
    }
}

/// A client's credentials. They are secret, so there is no `Debug` or `Display`.
#[derive(Clone)]
pub(crate) enum Credentials {
    /// No credentials.
    Anonymous,
    /// An auth token.
    Token(String),
    /// A user name and password.
    User { name: String, password: Password },
}

impl Credentials {
    /// Adds the credentials to a client builder.
    pub(crate) fn apply_to(self, builder: Builder) -> Builder {
        match self {
            Self::Anonymous => builder,
            Self::Token(token) => builder.token(token),
            Self::User { name, password: Password::Fixed(password) } => builder.user(name, password),
            Self::User { name, password: Password::File(file) } => {
                builder.user_with_password_file(name, file)
            }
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
        Ok(match (user.value.split_once(':'), self.password_option()?) {
            (Some((name, _)), Some(password)) if password.is_flag && !user.is_flag => {
                Login::User { name, password: Some(password.value) }
            }
            (Some((name, password)), _) => {
                Login::User { name, password: Some(PasswordOption::Text(password)) }
            }
            (None, password) => {
                Login::User { name: &user.value, password: password.map(|password| password.value) }
            }
        })
    }

    /// Returns the password or its file. If both are given, a flag overrides a variable.
    fn password_option(&self) -> Result<Option<Sourced<PasswordOption<'_>>>, Failure> {
        let text = self.password.as_ref().filter(|text| !text.value.is_empty());
        let file = self.password_file.as_ref().filter(|file| !file.value.is_empty());
        let text = text.map(|it| Sourced { value: PasswordOption::Text(&it.value), is_flag: it.is_flag });
        let file =
            file.map(|it| Sourced { value: PasswordOption::File(Path::new(&it.value)), is_flag: it.is_flag });

        match (text, file) {
            (Some(text), Some(file)) if text.is_flag == file.is_flag => {
                let hint =
                    "omit --password or --password-file, or unset KVORUM_PASSWORD or KVORUM_PASSWORD_FILE";
                Err(Failure::usage("both a password and a password file were given").hint(hint))
            }
            (Some(text), Some(file)) => Ok(Some(if text.is_flag { text } else { file })),
            (text, file) => Ok(text.or(file)),
        }
    }

    /// Returns the password that `option` gives, and opens its file if that has not been done yet.
    fn read_password(&self, option: PasswordOption<'_>) -> Result<Password, Failure> {
        let path = match option {
            PasswordOption::Text(password) => return Ok(Password::Fixed(password.to_owned())),
            PasswordOption::File(path) => path,
        };
        if let Some(file) = self.opened.get() {
            return Ok(Password::File(file.clone()));
        }

        let file = PasswordFile::open(path).map_err(|error| {
            Failure::new(Exit::Usage, "password", error.to_string())
                .hint("pass the correct file with --password-file, or unset KVORUM_PASSWORD_FILE")
        })?;
        Ok(Password::File(self.opened.get_or_init(|| file).clone()))
    }

    /// Returns the password for a saved user, if it is given as a file.
    pub(crate) fn password_from_file(&self) -> Result<Option<Password>, Failure> {
        match self.password_option()?.map(|password| password.value) {
            Some(file @ PasswordOption::File(_)) => self.read_password(file).map(Some),
            Some(PasswordOption::Text(_)) | None => Ok(None),
        }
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
        match self.password_option()? {
            Some(password) => Ok(Some(self.read_password(password.value)?.text())),
            None => io.terminal.prompt_hidden(prompt),
        }
    }

    /// Returns whether the user comes from an environment variable.
    pub(crate) fn is_user_exported(&self) -> bool {
        self.user.as_ref().is_some_and(|user| !user.is_flag && !user.value.is_empty())
    }

    /// Returns whether the password or its file comes from an environment variable.
    pub(crate) fn is_password_exported(&self) -> bool {
        let is_inline = self.user.as_ref().is_some_and(|user| user.value.contains(':'));
        !is_inline && matches!(self.password_option(), Ok(Some(Sourced { is_flag: false, .. })))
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
                let password = password.or(self.typed.get().map(String::as_str).map(PasswordOption::Text));
                let password = self.read_password(password.ok_or_else(|| no_password(name))?)?;
                Ok(Credentials::User { name: name.to_owned(), password })
            }
        }
    }
}

/// Returns the error for a command that cannot prompt for the password of `user`.
pub(crate) fn no_password(user: &str) -> Failure {
    no_terminal(&format!("the password of {user}"))
        .hint("pass it with --password-file, KVORUM_PASSWORD or --password")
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
            (None, Some(path)) => PasswordFile::parse(&read_text(path, io)?).to_owned(),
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
mod tests;
