//! Kills the command if this process dies, even by SIGKILL.
//!
//! The guardian is a shell that reads a pipe whose other end only this process holds. The kernel closes that end
//! however this process dies, and the guardian then kills the command or its group. Linux's parent-death signal is the
//! fallback for a system without a shell. It is not enough by itself, because it spares the command's children.

use std::io::{self, PipeWriter, Write as _};
use std::process::Stdio;

use tokio::process::{Child, Command};

const SHELL: &str = "/bin/sh";
/// Reads the command's PID, waits for the end of the pipe, and kills. `$1` is `-` to kill the process group. A service
/// manager may send its stop signal to every process, so the script ignores those.
const SCRIPT: &str = r#"trap '' HUP INT QUIT TERM; read -r pid || exit; read -r rest; kill -9 "$1$pid""#;

/// A running guardian. Dropping it kills the command.
pub(super) struct Guardian {
    /// The shell and its pipe, unless the system has no shell.
    shell: Option<(Child, PipeWriter)>,
}

impl Guardian {
    /// Starts a guardian for the process that `command` spawns next, and for its process group if `own_group` is set.
    /// Spawn it on a thread that outlives it, because the parent-death signal follows the thread.
    pub(super) fn start(command: &mut Command, own_group: bool) -> io::Result<Self> {
        let (reader, pipe) = io::pipe()?;
        let spawned = Command::new(SHELL)
            .args(["-c", SCRIPT, "guardian", if own_group { "-" } else { "" }])
            .env_clear()
            .stdin(reader)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // A signal to this process's group must not reach the guardian.
            .process_group(0)
            .spawn();

        let shell = match spawned {
            Ok(shell) => Some((shell, pipe)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let pipe = shell.as_ref().map(|(_, pipe)| pipe.try_clone()).transpose()?;
        register_before_exec(command, pipe);
        Ok(Self { shell })
    }

    /// Stops the guardian without killing anything. Call it once the command has exited, since its PID may be reused.
    pub(super) async fn dismiss(mut self) {
        if let Some((shell, _)) = &mut self.shell {
            // It fails only if the shell has already exited.
            let _ = shell.kill().await;
        }
    }
}

/// Makes the new process send its own PID to `pipe`, so that there is no instant at which it runs unguarded.
#[expect(unsafe_code, reason = "no safe API runs code between fork and exec")]
fn register_before_exec(command: &mut Command, mut pipe: Option<PipeWriter>) {
    let register = move || -> io::Result<()> {
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
        match &mut pipe {
            Some(pipe) => writeln!(pipe, "{}", std::process::id()),
            None => Ok(()),
        }
    };
    // SAFETY: the closure only makes system calls. It neither allocates nor takes a lock.
    unsafe {
        command.pre_exec(register);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    /// Starts `cat`, which runs until its standard input is closed, and returns it with its guardian.
    fn guarded(own_group: bool) -> (Child, Guardian) {
        let mut command = Command::new("cat");
        command.stdin(Stdio::piped()).kill_on_drop(true);
        if own_group {
            command.process_group(0);
        }
        let guardian = Guardian::start(&mut command, own_group).unwrap();
        (command.spawn().unwrap(), guardian)
    }

    #[tokio::test]
    async fn guardian_kills_command_when_its_pipe_closes() {
        for own_group in [false, true] {
            let (mut child, guardian) = guarded(own_group);
            let _input = child.stdin.take();
            drop(guardian);
            assert_eq!(child.wait().await.unwrap().signal(), Some(9), "{own_group}");
        }
    }

    #[tokio::test]
    async fn dismissed_guardian_kills_nothing() {
        let (mut child, guardian) = guarded(true);
        guardian.dismiss().await;
        assert!(child.wait().await.unwrap().success());
    }
}
