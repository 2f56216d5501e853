//! Passwords in files, which can be rotated while a client runs.
//!
//! The client sends the password that it read last, and reads the file again whenever a node rejects that one.
//! So a file that is missing for a while does no harm as long as the last password is valid.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kvorum_api::ErrorCode;

use crate::endpoint::Endpoint;
use crate::request::{ApiRequest, Attempt, FromResponse};
use crate::{Client, Error};

/// Far more than any password, so that the wrong file cannot fill the memory.
const MAX_BYTES: u64 = 64 * 1024;

/// A file that contains a password, for [`crate::Builder::user_with_password_file`]. One trailing newline is
/// ignored. Clones share the password that was read last.
#[derive(Clone)]
pub struct PasswordFile {
    path: Arc<Path>,
    /// False for a pipe or a terminal, where a second read could block forever.
    is_rereadable: bool,
    password: Arc<Mutex<String>>,
}

impl fmt::Debug for PasswordFile {
    /// Omits the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PasswordFile").field("path", &self.path).finish_non_exhaustive()
    }
}

impl PasswordFile {
    /// Reads the password from `path`, or from standard input for `-`. Only a regular file is ever read again.
    ///
    /// # Errors
    /// `InvalidInput` if the file is unreadable, empty, too large, or neither UTF-8 nor UTF-16 with a byte order mark.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        let is_stdin = path == Path::new("-");
        let password =
            if is_stdin { read_password(io::stdin()) } else { File::open(path).and_then(read_password) };
        let password = password.map_err(|error| cannot_read(path, &error))?;
        let is_rereadable = !is_stdin && path.is_file();
        Ok(Self { path: path.into(), is_rereadable, password: Arc::new(Mutex::new(password)) })
    }

    /// Returns the password in the `content` of a file: all of it, except for one trailing LF or CRLF.
    pub fn parse(content: &str) -> &str {
        let line = content.strip_suffix('\n').unwrap_or(content);
        line.strip_suffix('\r').unwrap_or(line)
    }

    /// Returns the password that was read last.
    pub fn password(&self) -> String {
        self.lock().clone()
    }

    /// Reads the file again if it is a regular file, and returns the password.
    ///
    /// # Errors
    /// Same as [`Self::open`]. The previous password is then kept.
    pub fn reload(&self) -> Result<String, Error> {
        if !self.is_rereadable {
            return Ok(self.password());
        }
        let password = File::open(&self.path).and_then(read_password);
        let password = password.map_err(|error| cannot_read(&self.path, &error))?;
        self.lock().clone_from(&password);
        Ok(password)
    }

    fn lock(&self) -> MutexGuard<'_, String> {
        // The value is only ever replaced whole, so poisoning is harmless.
        self.password.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn read_password(source: impl Read) -> io::Result<String> {
    let content = kvorum_text_file::read_from(source, MAX_BYTES)?;
    match PasswordFile::parse(&content) {
        "" => Err(io::Error::other("it is empty")),
        password => Ok(password.to_owned()),
    }
}

fn cannot_read(path: &Path, error: &io::Error) -> Error {
    Error::InvalidInput(format!("cannot read the password from {}: {error}", path.display()))
}

/// A user whose password is in a file.
pub(crate) struct FileLogin {
    pub(crate) name: String,
    pub(crate) file: PasswordFile,
}

/// Returns whether a node no longer accepts the password, and has executed nothing. It reports an invalid token
/// if the password was withdrawn after it had verified it, as during a watch.
pub(crate) fn is_password_rejected(error: &Error) -> bool {
    matches!(error, Error::Unauthenticated { code: ErrorCode::WrongPassword | ErrorCode::InvalidToken, .. })
}

impl Client {
    /// Sends the request with the last password, and again if it is rejected and the file has a different one.
    pub(crate) async fn attempt_with_file<T: FromResponse>(
        &self,
        login: &FileLogin,
        request: &ApiRequest,
        endpoint: &Endpoint,
        limit: Duration,
    ) -> Attempt<T> {
        let started = Instant::now();
        let remaining = || limit.saturating_sub(started.elapsed());
        let try_later = |message| Attempt::Rejected {
            error: Error::Unauthenticated { code: ErrorCode::WrongPassword, message },
            retry_after: None,
        };

        let mut sent = login.file.password();
        loop {
            let credentials = match self.credentials.with_user(&login.name, &sent) {
                Ok(credentials) => credentials,
                Err(error) => return Attempt::Final(error),
            };
            let attempt = self.attempt_with::<T>(&credentials, request, endpoint, remaining()).await;
            let Attempt::Final(rejection) = &attempt else { return attempt };
            if !is_password_rejected(rejection) {
                return attempt;
            }

            // Compare with what was sent, because a concurrent request may already have read the new password.
            match login.file.reload() {
                Ok(latest) if latest == sent => return attempt,
                Ok(latest) => sent = latest,
                // The file may be in the middle of its replacement.
                Err(cause) => return try_later(format!("{rejection}; {cause}")),
            }
            if remaining() <= request.effect.min_attempt_time() {
                return try_later(rejection.to_string());
            }
        }
    }
}

#[cfg(test)]
mod tests;
