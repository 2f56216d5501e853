//! Starts the renewal process, such that nothing that waits for the command also waits for that process.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, IsTerminal as _};
use std::os::fd::{AsFd as _, BorrowedFd, RawFd};
use std::path::Path;
use std::process::Stdio;

use rustix::io::{FdFlags, fcntl_setfd};
use serde::Serialize;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};

use super::job::{Job, JobLogin, READY};
use crate::credential_args::Credentials;
use crate::failure::Failure;
use crate::migrate::MigrateArgs;
use crate::migrate::endpoint::{MIGRATION, Side};
use crate::output::Io;

/// The variables that may hold a password. The process gets its credentials with its job.
const PASSWORD_VARS: [&str; 3] = ["KVORUM_USER", "KVORUM_PASSWORD", "KVORUM_FROM_PASSWORD"];

/// A renewal process that outlives the command. Its fields are part of the JSON summary.
#[derive(Clone, Serialize)]
pub(in crate::migrate) struct Renewals {
    pid: u32,
    /// `None` if no temporary file could be created.
    log: Option<String>,
}

impl Renewals {
    /// Tells the operator of the process.
    pub(in crate::migrate) fn notice(&self) -> String {
        let log = self.log.as_ref().map_or_default(|log| format!(" It reports its end in {log}"));
        format!(
            "Process {} on this machine renews in the new cluster the leases that the old one still renews.{log}",
            self.pid
        )
    }
}

/// A renewal process that awaits the grants. Dropping it ends the process, because the cutover has then failed.
pub(in crate::migrate) struct Launch {
    /// `None` once it is detached.
    child: Option<Child>,
    renewals: Renewals,
}

impl Launch {
    /// Starts the process for the leases in `ttls`, and waits until it has reached both clusters. `later` are the
    /// credentials that the new cluster will need after the cutover, if they change.
    ///
    /// # Errors
    /// A [`Failure`] if the process cannot be started, or cannot reach a cluster.
    pub(in crate::migrate) async fn start(
        args: &MigrateArgs,
        [old, new]: [&Side; 2],
        later: Option<Credentials>,
        ttls: Vec<(i64, i64)>,
        io: &mut Io<'_>,
    ) -> Result<Self, Failure> {
        let failure = |error: io::Error| {
            Failure::failed(MIGRATION, format!("cannot start the process that renews leases: {error}"))
        };
        let child = spawn(args).map_err(failure)?;
        let pid = child.id().expect("the process has not been awaited");
        let log = io.environment.temp_dir.as_deref().and_then(create_log);
        let mut launch = Self { child: Some(child), renewals: Renewals { pid, log: log.clone() } };

        let job = Job {
            old: JobLogin::new(old, old.credentials()),
            new: JobLogin::new(new, new.credentials()),
            later_new: later.map(|credentials| JobLogin::new(new, &credentials)),
            ttls,
            log,
        };
        launch.hand_over(&job).await.map_err(failure)?;
        Ok(launch)
    }

    async fn hand_over(&mut self, job: &Job) -> io::Result<()> {
        let child = self.child.as_mut().expect("the process is not detached yet");
        let line = serde_json::to_string(job).expect("plain fields always serialize") + "\n";
        child.stdin.as_mut().expect("the input is a pipe").write_all(line.as_bytes()).await?;

        let mut response = String::new();
        BufReader::new(child.stdout.take().expect("the output is a pipe")).read_line(&mut response).await?;
        match response.trim_end() {
            READY => Ok(()),
            "" => Err(io::Error::other("it has exited")),
            error => Err(io::Error::other(error.to_owned())),
        }
    }

    /// Closes the process's input, which tells it that all leases are granted, and leaves it running.
    pub(in crate::migrate) fn detach(mut self) -> Renewals {
        self.child = None;
        self.renewals.clone()
    }
}

impl Drop for Launch {
    fn drop(&mut self) {
        let Some(child) = &mut self.child else { return };
        let _ = child.start_kill();
        if let Some(log) = &self.renewals.log {
            let _ = fs::remove_file(log);
        }
    }
}

/// Creates an empty file in `dir`, and returns its path. The renewals matter more, so they do not depend on it.
fn create_log(dir: &Path) -> Option<String> {
    let file = tempfile::Builder::new().prefix("kvorum-migrate-").suffix(".log").tempfile_in(dir).ok()?;
    let path = file.path().to_str()?.to_owned();
    file.keep().ok().map(|_| path)
}

fn spawn(args: &MigrateArgs) -> io::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0("kvorum").args(arguments(args));
    for name in PASSWORD_VARS {
        command.env_remove(name);
    }

    // Whoever reads a pipe or a socket waits until all writers have closed it.
    let stderr = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    let is_unawaited = stderr.is_terminal() || stderr.metadata()?.is_file();
    let stderr = if is_unawaited { Stdio::inherit() } else { Stdio::null() };
    close_inherited_files_on_exec();
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(stderr).spawn()
}

/// Returns the process's command line, which has the addresses and TLS options, but no credentials.
fn arguments(args: &MigrateArgs) -> Vec<OsString> {
    let mut words: Vec<OsString> = vec![
        "migrate".into(),
        "--renew-leases".into(),
        format!("--from={}", args.from.join(",")).into(),
        format!("--to={}", args.to.join(",")).into(),
    ];
    let files: [(&str, Option<&OsStr>); 6] = [
        ("--from-cacert=", args.from_cacert.as_deref().map(Path::as_os_str)),
        ("--from-cert=", args.from_cert.as_deref().map(Path::as_os_str)),
        ("--from-key=", args.from_key.as_deref().map(Path::as_os_str)),
        ("--cacert=", args.tls.ca.as_deref()),
        ("--cert=", args.tls.certificate.as_deref()),
        ("--key=", args.tls.key.as_deref()),
    ];
    for (option, file) in files {
        let Some(file) = file else { continue };
        let mut word = OsString::from(option);
        word.push(file);
        words.push(word);
    }
    if args.tls.skip_verify {
        words.push("--insecure-skip-tls-verify".into());
    }
    words
}

/// Withholds from child processes what the caller has opened besides the standard streams, as with `3>&1`.
fn close_inherited_files_on_exec() {
    let Ok(entries) = fs::read_dir("/dev/fd") else { return };
    for entry in entries.flatten() {
        let number = entry.file_name().to_str().and_then(|name| name.parse::<RawFd>().ok());
        let Some(number @ 3..) = number else { continue };

        // SAFETY: Only this flag is set. Another thread can only have closed or reused a descriptor that the process
        // has opened itself. The call then fails, or finds the flag set already.
        #[expect(unsafe_code, reason = "no safe API refers to an inherited file descriptor")]
        let file = unsafe { BorrowedFd::borrow_raw(number) };
        let _ = fcntl_setfd(file, FdFlags::CLOEXEC);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::parse;

    fn migrate_args(words: &[&str]) -> Box<MigrateArgs> {
        let crate::Command::Migrate(args) = parse(words).unwrap() else { panic!("{words:?}") };
        args
    }

    #[test]
    fn command_line_has_the_tls_options_of_both_sides_and_no_password() {
        let line = "migrate --from a:1,b:1 --to https://c:1 --cutover --from-cacert d --from-cert e --from-key f \
                    --cacert g --cert h --key i --insecure-skip-tls-verify --from-user root:hidden --user root \
                    --password hidden";
        let given = migrate_args(&line.split(' ').collect::<Vec<_>>());
        let words: Vec<_> = arguments(&given).into_iter().map(|word| word.into_string().unwrap()).collect();
        assert!(!words.concat().contains("hidden"), "{words:?}");

        let passed = migrate_args(&words.iter().map(String::as_str).collect::<Vec<_>>());
        let connection = |args: &MigrateArgs| {
            format!(
                "{:?}",
                (&args.from, &args.to, &args.from_cacert, &args.from_cert, &args.from_key, &args.tls)
            )
        };
        assert!(passed.renew_leases);
        assert_eq!(connection(&passed), connection(&given));
    }
}
