//! The variables of Bitnami's image and chart, which their entry script reads instead of etcd.
//!
//! That script enables authentication with `ETCD_ROOT_PASSWORD`. Without the script, the node must do so, or a
//! cluster that was meant to have a password would be open. This module only finds the password. Whether the cluster
//! is empty, and so may get it, follows from the replicated state (`NodeContext::awaits_root`).

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use kvorum_config::Secret;
use kvorum_mvcc::OLDEST_REVISION;

use super::FlagError;
use super::data_dir::Inspection;
use super::values::Values;

const PASSWORD: &str = "ETCD_ROOT_PASSWORD";
const PASSWORD_FILE: &str = "ETCD_ROOT_PASSWORD_FILE";
/// Whether a node may start without a password. The chart always sets it, and a password applies with any value.
const ALLOW_NONE: &str = "ALLOW_NONE_AUTHENTICATION";
/// A variable that the entry script sets.
const DAEMON_USER: &str = "ETCD_DAEMON_USER";
/// Maximum password length; bcrypt ignores further bytes.
const MAX_PASSWORD_BYTES: usize = 72;

/// Those of Bitnami's variables that are set. It has no `Debug`, because it holds the password.
pub(super) struct Bitnami(BTreeMap<&'static str, OsString>);

impl Bitnami {
    /// Removes Bitnami's variables from `environment`. They apply even with a configuration file, as in the image.
    pub(super) fn take_from(environment: &mut Vec<(OsString, OsString)>) -> Self {
        let mut variables = BTreeMap::new();
        for name in [PASSWORD, PASSWORD_FILE, ALLOW_NONE, DAEMON_USER] {
            if let Some(index) = environment.iter().position(|(given, _)| given == name) {
                variables.insert(name, environment.remove(index).1);
            }
        }
        Self(variables)
    }

    /// Returns whether the entry script runs the node.
    pub(super) fn has_script(&self) -> bool {
        self.0.contains_key(DAEMON_USER)
    }

    /// Returns the root password for an empty cluster, and adds to `notes` why a given one has no effect.
    ///
    /// # Errors
    /// [`FlagError`] if the node may bootstrap a cluster, and lacks a usable password that the variables ask for.
    pub(super) fn root_password(
        &self,
        values: &Values<'_>,
        dir: &Inspection,
        notes: &mut Vec<String>,
    ) -> Result<Option<Secret>, FlagError> {
        if let Some(reason) = self.reason_to_ignore(values, dir) {
            if self.value(PASSWORD).or(self.value(PASSWORD_FILE)).is_some() {
                notes.push(format!("{PASSWORD} has no effect: {reason}"));
            }
            return Ok(None);
        }

        // A member that has data does not need the password, so it must start without it.
        let has_data = dir.has_cluster || dir.is_from_backup || dir.etcd_dir.is_some();
        match self.read_password() {
            Err(problem) if has_data => {
                notes.push(problem);
                Ok(None)
            }
            read => read.map_err(FlagError::failure),
        }
    }

    fn reason_to_ignore(&self, values: &Values<'_>, dir: &Inspection) -> Option<&'static str> {
        if !self.0.contains_key(ALLOW_NONE) {
            // Other scripts use the same name, and fail if `root` already exists.
            Some("set ALLOW_NONE_AUTHENTICATION=no too, unless a script of yours creates root")
        } else if self.has_script() {
            // So does this one, in its older versions.
            Some("ETCD_DAEMON_USER is set, so Bitnami's entry script creates root")
        } else if values.text("initial-cluster-state") == Some("existing") {
            Some("--initial-cluster-state is existing")
        } else if dir.etcd_dir.as_ref().is_some_and(|etcd_dir| etcd_dir.revision > OLDEST_REVISION) {
            Some("the takeover keeps etcd's users and its authentication setting")
        } else {
            None
        }
    }

    /// Reads the password. As in the image, the file takes precedence, and trailing line breaks do not count.
    ///
    /// # Errors
    /// A message that does not contain the password.
    fn read_password(&self) -> Result<Option<Secret>, String> {
        let (source, text) = if let Some(path) = self.value(PASSWORD_FILE).map(Path::new) {
            let source = format!("{PASSWORD_FILE}={}", path.display());
            let text =
                kvorum_text_file::read(path).map_err(|error| format!("cannot read {source}: {error}"))?;
            (source, text)
        } else {
            let text = self.value(PASSWORD).cloned().unwrap_or_default().into_string();
            (PASSWORD.to_owned(), text.map_err(|_| format!("{PASSWORD} must be valid UTF-8"))?)
        };

        let password = text.trim_end_matches(['\n', '\r']);
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(format!(
                "the password in {source} is too long; the limit is {MAX_PASSWORD_BYTES} bytes"
            ));
        }
        if password.is_empty() && !self.allows_no_password() {
            return Err(format!(
                "{source} is empty or not set; give a root password, or set {ALLOW_NONE}=yes to start without authentication"
            ));
        }
        Ok((!password.is_empty()).then(|| Secret::from(password.to_owned())))
    }

    fn allows_no_password(&self) -> bool {
        let is_yes =
            |value: &OsString| ["yes", "true", "1"].iter().any(|yes| value.eq_ignore_ascii_case(yes));
        self.value(ALLOW_NONE).is_some_and(is_yes)
    }

    /// Returns the value of the variable `name`, unless it is empty.
    fn value(&self, name: &str) -> Option<&OsString> {
        self.0.get(name).filter(|value| !value.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kvorum_config::ServeArgs;

    use super::*;
    use crate::etcd_flags::{Action, read};

    const NO: (&str, &str) = (ALLOW_NONE, "no");
    const GIVEN: (&str, &str) = (PASSWORD, "hunter2");

    /// Returns the password and the warnings of a node in `dir`, or the error.
    fn start(
        dir: &Path,
        flags: &[&str],
        variables: &[(&str, &str)],
    ) -> Result<(Option<String>, String), String> {
        let flags = ["--data-dir", dir.to_str().unwrap()].into_iter().chain(flags.iter().copied());
        let variables = variables.iter().map(|&(name, value)| (OsString::from(name), OsString::from(value)));
        let action = read(flags.map(OsString::from), variables, &ServeArgs::default());
        assert!(!format!("{action:?}").contains("hunter2"), "the password is never shown");
        let Action::Run(launch) = action.map_err(|error| error.message)? else { panic!("no node runs") };
        let password = launch.config.etcd.as_ref().unwrap().root_password.as_ref();
        Ok((password.map(|it| it.expose().to_owned()), launch.notes.join("\n")))
    }

    #[test]
    fn root_password_is_read_as_in_the_image() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let password = |flags: &[&str], variables: &[(&str, &str)]| start(&data, flags, variables).unwrap().0;
        for allows_none in ["no", "yes", ""] {
            let (found, notes) = start(&data, &[], &[(ALLOW_NONE, allows_none), GIVEN]).unwrap();
            assert_eq!(found.as_deref(), Some("hunter2"));
            assert!(!notes.contains(PASSWORD), "{notes}");
        }
        assert_eq!(password(&[], &[NO, GIVEN, (PASSWORD_FILE, "")]).as_deref(), Some("hunter2"));
        assert_eq!(password(&[], &[(ALLOW_NONE, "Yes"), (PASSWORD, "")]), None);

        let file = dir.path().join("file");
        let path = file.to_str().unwrap();
        fs::write(&file, "from file \n\n").unwrap();
        assert_eq!(password(&[], &[NO, GIVEN, (PASSWORD_FILE, path)]).as_deref(), Some("from file "));

        fs::write(&file, format!("data-dir: {}\n", data.display())).unwrap();
        assert_eq!(password(&["--config-file", path], &[NO, GIVEN]).as_deref(), Some("hunter2"));
    }

    #[test]
    fn root_password_is_left_to_scripts_and_existing_clusters() {
        let dir = tempfile::tempdir().unwrap();
        for started in [
            start(dir.path(), &[], &[GIVEN]),
            start(dir.path(), &[], &[(PASSWORD_FILE, "missing")]),
            start(dir.path(), &[], &[NO, GIVEN, (DAEMON_USER, "etcd")]),
            start(dir.path(), &["--initial-cluster-state=existing"], &[NO, GIVEN]),
        ] {
            let (password, notes) = started.unwrap();
            assert!(password.is_none() && notes.contains("ETCD_ROOT_PASSWORD has no effect"), "{notes}");
        }

        // The script unsets the password before it starts the node for good.
        assert_eq!(start(dir.path(), &[], &[NO, (DAEMON_USER, "etcd")]).unwrap().0, None);
    }

    #[test]
    fn unusable_root_password_stops_a_new_member() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("missing");
        let missing = missing.to_str().unwrap();
        let long = "hunter2".repeat(11);
        for (variable, expected) in [
            ((PASSWORD_FILE, missing), missing),
            ((PASSWORD, "\n"), "is empty or not set"),
            (("ETCD_NAME", "default"), "is empty or not set"),
            ((PASSWORD, long.as_str()), "72 bytes"),
        ] {
            let message = start(dir.path(), &[], &[NO, variable]).unwrap_err();
            assert!(message.contains(expected), "{message}");
        }
    }
}
