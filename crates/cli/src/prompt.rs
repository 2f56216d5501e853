//! Questions on the terminal: for a yes or a no, and for passwords, which are not shown.
//!
//! The terminal is the one that controls the process: input and output may go elsewhere meanwhile,
//! so that a value can come through a pipe and a password from the keyboard.

#[cfg(test)]
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use crate::failure::{Exit, Failure};

/// The terminal on which a user is asked.
pub(crate) enum Terminal {
    /// That of this process, if it has one.
    OfProcess,
    /// A test says what is typed.
    #[cfg(test)]
    Script(VecDeque<String>),
}

/// The end of a question.
#[derive(Debug, PartialEq, Eq)]
enum Reply {
    Line(Vec<u8>),
    /// Ctrl-C, Ctrl-\, or Ctrl-D on an empty line.
    GivenUp,
}

impl Terminal {
    #[cfg(test)]
    pub(crate) fn scripted(lines: &[&str]) -> Self {
        Self::Script(lines.iter().map(|line| (*line).to_owned()).collect())
    }

    /// Asks for a yes or a no; `None` if there is no terminal.
    ///
    /// Blocks until the user has answered.
    pub(crate) fn confirm(&mut self, question: &str) -> Result<Option<bool>, Failure> {
        let reply = match self {
            Self::OfProcess => {
                let Ok(mut terminal) = OpenOptions::new().read(true).write(true).open("/dev/tty") else {
                    return Ok(None);
                };
                let asked = terminal.write_all(question.as_bytes());
                // No key ends the line but the usual one.
                asked.and_then(|()| read_line(&mut terminal, [0, 0])).map_err(|error| {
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
                let answer = line.trim_ascii().to_ascii_lowercase();
                answer == b"y" || answer == b"yes"
            }
            Reply::GivenUp => false,
        }))
    }

    /// Asks for a line, which is not shown; `None` if there is no terminal.
    ///
    /// Blocks until the user has answered.
    pub(crate) fn ask(&mut self, question: &str) -> Result<Option<String>, Failure> {
        match self {
            Self::OfProcess => {
                let Ok(mut terminal) = OpenOptions::new().read(true).write(true).open("/dev/tty") else {
                    return Ok(None);
                };
                let failed =
                    |why: &str| Failure::failed("input", format!("cannot read from the terminal: {why}"));
                match ask_on(&mut terminal, question).map_err(|error| failed(&error.to_string()))? {
                    Reply::Line(line) => {
                        String::from_utf8(line).map(Some).map_err(|_| failed("that is not UTF-8"))
                    }
                    // As shells tell of programs that Ctrl-C has ended.
                    Reply::GivenUp => Err(Failure::Quiet(Exit::Command(130))),
                }
            }
            #[cfg(test)]
            Self::Script(lines) => Ok(lines.pop_front()),
        }
    }
}

fn ask_on(terminal: &mut File, question: &str) -> io::Result<Reply> {
    let before = tcgetattr(&*terminal)?;
    let (interrupt, quit) =
        (before.special_codes[SpecialCodeIndex::VINTR], before.special_codes[SpecialCodeIndex::VQUIT]);
    let mut hidden = before.clone();
    // Keys that would end the process end the line, or the terminal would stay as it is now.
    hidden.local_modes.remove(LocalModes::ECHO | LocalModes::ECHONL | LocalModes::ISIG);
    hidden.local_modes.insert(LocalModes::ICANON | LocalModes::IEXTEN);
    hidden.special_codes[SpecialCodeIndex::VEOL] = interrupt;
    hidden.special_codes[SpecialCodeIndex::VEOL2] = quit;
    tcsetattr(&*terminal, OptionalActions::Flush, &hidden)?;
    let reply = terminal.write_all(question.as_bytes()).and_then(|()| read_line(terminal, [interrupt, quit]));
    tcsetattr(&*terminal, OptionalActions::Now, &before)?;
    terminal.write_all(b"\n")?;
    reply
}

fn read_line(terminal: &mut File, give_up: [u8; 2]) -> io::Result<Reply> {
    let mut line = Vec::new();
    let mut part = [0; 256];
    loop {
        let read = match terminal.read(&mut part) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        line.extend(part.iter().take(read));
        match line.last() {
            _ if read == 0 => return Ok(Reply::GivenUp),
            Some(b'\n') => {
                line.pop();
                return Ok(Reply::Line(line));
            }
            // Zero stands for a key that there is none of.
            Some(last) if *last != 0 && give_up.contains(last) => return Ok(Reply::GivenUp),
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

    /// A terminal, and the side of its user.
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

    /// Answers the question and returns the reply, and all that was to be seen.
    fn answered(typed: &[u8]) -> (Reply, String) {
        let (mut terminal, mut user) = terminal();
        let asking = std::thread::Builder::new().spawn(move || {
            let before = tcgetattr(&terminal).unwrap().local_modes;
            let reply = ask_on(&mut terminal, "Password: ").unwrap();
            assert_eq!(tcgetattr(&terminal).unwrap().local_modes, before);
            reply
        });
        let mut seen = Vec::new();
        let mut part = [0; 64];
        while !seen.ends_with(b"Password: ") {
            let read = user.read(&mut part).unwrap();
            seen.extend_from_slice(&part[..read]);
        }
        user.write_all(typed).unwrap();
        // Its other side is closed at the end, which is an error here.
        while let Ok(read @ 1..) = user.read(&mut part) {
            seen.extend_from_slice(&part[..read]);
        }
        (asking.unwrap().join().unwrap(), String::from_utf8(seen).unwrap())
    }

    #[test]
    fn a_password_is_read_and_not_shown() {
        let (reply, seen) = answered("p\u{e4}ss x\u{7f}word\nrest".as_bytes());
        assert_eq!(reply, Reply::Line("p\u{e4}ss word".as_bytes().to_vec()));
        assert_eq!(seen, "Password: \r\n");
    }

    #[test]
    fn keys_that_end_programs_end_the_question_and_leave_the_terminal_as_it_was() {
        for typed in [b"pass\x03", b"pass\x1c", b"\x04\x04\x04\x04\x04"] {
            assert_eq!(answered(typed).0, Reply::GivenUp, "{typed:?}");
        }
    }
}
