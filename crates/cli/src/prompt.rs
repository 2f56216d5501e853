//! Terminal prompts for confirmations and for passwords, which are not echoed.
//!
//! Prompts use the controlling terminal, so stdin and stdout can be redirected: a value can come from a pipe
//! while the password comes from the keyboard.

#[cfg(test)]
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use crate::failure::{Exit, Failure};
use crate::output::escape_controls;

/// The terminal used for prompts.
pub(crate) enum Terminal {
    /// The process's controlling terminal, if it has one.
    Controlling,
    /// Input scripted by a test.
    #[cfg(test)]
    Script(VecDeque<String>),
}

/// The result of a prompt.
#[derive(Debug, PartialEq, Eq)]
enum Reply {
    Line(Vec<u8>),
    /// Ctrl-C, Ctrl-\, or Ctrl-D on an empty line.
    Canceled,
}

impl Terminal {
    #[cfg(test)]
    pub(crate) fn scripted(lines: &[&str]) -> Self {
        Self::Script(lines.iter().map(|line| (*line).to_owned()).collect())
    }

    /// Returns whether there is a terminal to prompt on.
    pub(crate) fn is_available(&self) -> bool {
        match self {
            Self::Controlling => File::open("/dev/tty").is_ok(),
            #[cfg(test)]
            Self::Script(lines) => !lines.is_empty(),
        }
    }

    /// Prompts for yes or no. Returns `None` if there is no terminal.
    ///
    /// Blocks until the user replies.
    pub(crate) fn confirm(&mut self, prompt: &str) -> Result<Option<bool>, Failure> {
        let reply = match self {
            Self::Controlling => {
                let Ok(mut terminal) = OpenOptions::new().read(true).write(true).open("/dev/tty") else {
                    return Ok(None);
                };
                let written = terminal.write_all(escape_controls(prompt).as_bytes());
                // Only a newline ends the input; there are no cancel keys.
                written.and_then(|()| read_line(&mut terminal, [0, 0])).map_err(|error| {
                    Failure::failed("input", format!("cannot read from the terminal: {error}"))
                })?
            }
            #[cfg(test)]
            Self::Script(lines) => {
                let Some(line) = lines.pop_front() else { return Ok(None) };
                Reply::Line(line.into_bytes())
            }
        };

        Ok(Some(match reply {
            Reply::Line(line) => {
                let input = line.trim_ascii().to_ascii_lowercase();
                input == b"y" || input == b"yes"
            }
            Reply::Canceled => false,
        }))
    }

    /// Prompts for a line without echoing it. Returns `None` if there is no terminal.
    ///
    /// Blocks until the user replies.
    pub(crate) fn prompt_hidden(&mut self, prompt: &str) -> Result<Option<String>, Failure> {
        match self {
            Self::Controlling => {
                let Ok(mut terminal) = OpenOptions::new().read(true).write(true).open("/dev/tty") else {
                    return Ok(None);
                };
                let failed = |reason: &str| {
                    Failure::failed("input", format!("cannot read from the terminal: {reason}"))
                };
                match prompt_hidden_on(&mut terminal, prompt).map_err(|error| failed(&error.to_string()))? {
                    Reply::Line(line) => {
                        String::from_utf8(line).map(Some).map_err(|_| failed("the input is not UTF-8"))
                    }
                    // The exit code that shells report for a program killed by Ctrl-C.
                    Reply::Canceled => Err(Failure::Quiet(Exit::Command(130))),
                }
            }
            #[cfg(test)]
            Self::Script(lines) => Ok(lines.pop_front()),
        }
    }
}

fn prompt_hidden_on(terminal: &mut File, prompt: &str) -> io::Result<Reply> {
    let before = tcgetattr(&*terminal)?;
    let interrupt = before.special_codes[SpecialCodeIndex::VINTR];
    let quit = before.special_codes[SpecialCodeIndex::VQUIT];
    let mut hidden = before.clone();
    // Make the signal keys end the line. Killing the process would leave the terminal with echo off.
    hidden.local_modes.remove(LocalModes::ECHO | LocalModes::ECHONL | LocalModes::ISIG);
    hidden.local_modes.insert(LocalModes::ICANON | LocalModes::IEXTEN);
    hidden.special_codes[SpecialCodeIndex::VEOL] = interrupt;
    hidden.special_codes[SpecialCodeIndex::VEOL2] = quit;
    tcsetattr(&*terminal, OptionalActions::Flush, &hidden)?;
    let reply = terminal
        .write_all(escape_controls(prompt).as_bytes())
        .and_then(|()| read_line(terminal, [interrupt, quit]));
    tcsetattr(&*terminal, OptionalActions::Now, &before)?;
    terminal.write_all(b"\n")?;
    reply
}

fn read_line(terminal: &mut File, cancel_keys: [u8; 2]) -> io::Result<Reply> {
    let mut line = Vec::new();
    let mut chunk = [0; 256];
    loop {
        let read = match terminal.read(&mut chunk) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        line.extend(chunk.iter().take(read));
        match line.last() {
            _ if read == 0 => return Ok(Reply::Canceled),
            Some(b'\n') => {
                line.pop();
                return Ok(Reply::Line(line));
            }
            // Zero means that the key is disabled.
            Some(last) if *last != 0 && cancel_keys.contains(last) => return Ok(Reply::Canceled),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::ffi::OsStrExt as _;
    use std::os::unix::fs::OpenOptionsExt as _;

    use rustix::fs::OFlags;
    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

    use super::*;

    /// Opens a pseudoterminal and returns its program side and its user side.
    fn terminal() -> (File, File) {
        let user: OwnedFd = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&user).unwrap();
        unlockpt(&user).unwrap();
        let path = ptsname(&user, Vec::new()).unwrap();
        let path = std::ffi::OsStr::from_bytes(path.as_bytes());
        let no_control = OFlags::NOCTTY.bits().cast_signed();
        let terminal = OpenOptions::new().read(true).write(true).custom_flags(no_control).open(path).unwrap();
        (terminal, user.into())
    }

    /// Types `typed` at the prompt, and returns the reply and everything that was displayed.
    fn type_reply(typed: &[u8]) -> (Reply, String) {
        let (mut terminal, mut user) = terminal();
        let prompter = std::thread::Builder::new().spawn(move || {
            let before = tcgetattr(&terminal).unwrap().local_modes;
            let reply = prompt_hidden_on(&mut terminal, "Password: ").unwrap();
            assert_eq!(tcgetattr(&terminal).unwrap().local_modes, before);
            reply
        });
        let mut seen = Vec::new();
        let mut chunk = [0; 64];
        while !seen.ends_with(b"Password: ") {
            let read = user.read(&mut chunk).unwrap();
            seen.extend_from_slice(&chunk[..read]);
        }
        user.write_all(typed).unwrap();
        // Reading fails once the other side is closed.
        while let Ok(read @ 1..) = user.read(&mut chunk) {
            seen.extend_from_slice(&chunk[..read]);
        }
        (prompter.unwrap().join().unwrap(), String::from_utf8(seen).unwrap())
    }

    #[test]
    fn password_is_not_echoed() {
        let (reply, seen) = type_reply("p\u{e4}ss x\u{7f}word\nrest".as_bytes());
        assert_eq!(reply, Reply::Line("p\u{e4}ss word".as_bytes().to_vec()));
        assert_eq!(seen, "Password: \r\n");
    }

    #[test]
    fn signal_keys_cancel_prompt_and_restore_terminal() {
        for typed in [b"pass\x03", b"pass\x1c", b"\x04\x04\x04\x04\x04"] {
            assert_eq!(type_reply(typed).0, Reply::Canceled, "{typed:?}");
        }
    }
}
