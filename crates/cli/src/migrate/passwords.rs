//! Reads the password hashes of a cluster, which etcd's API exposes only in a snapshot.
//!
//! A snapshot is as large as the database, so its hashes are kept until the auth revision changes. It is
//! downloaded to a file without a name, of which not even a killed process leaves anything behind.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_snapshot::{Auth, User};
use tonic::{Code, Status};

use super::download::{invalid_snapshot, open_snapshot, receive};
use super::endpoint::{MIGRATION, Side};
use crate::failure::Failure;
use crate::output::Io;

/// Maximum number of snapshots that one read downloads.
const MAX_SNAPSHOTS: u32 = 3;

/// The password of a user.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Password {
    /// The bcrypt hash; empty if no password is accepted.
    pub(super) hash: Bytes,
    /// Whether the user was created with `--no-password`, and so can never get one.
    pub(super) no_password: bool,
}

impl Password {
    fn of(user: &User) -> Self {
        let no_password = user.options.is_some_and(|options| options.no_password);
        // A hash can be stored for such a user, but is never used. The copy frees the page that holds it.
        let hash = if no_password { Bytes::new() } else { Bytes::copy_from_slice(&user.password) };
        Self { hash, no_password }
    }

    /// Returns the hash in the form of the field `hashedPassword`.
    pub(super) fn encoded(&self) -> String {
        STANDARD.encode(&self.hash)
    }
}

/// The password of each user.
pub(super) type Passwords = BTreeMap<String, Password>;

/// Reads the passwords of one cluster, and keeps the last result.
#[derive(Default)]
pub(super) struct PasswordReader {
    /// The auth revision of the last snapshot, and its passwords.
    last: Option<(u64, Passwords)>,
}

impl PasswordReader {
    /// Returns the passwords, with every change that was acknowledged before the call.
    ///
    /// # Errors
    /// A [`Failure`] if a request fails, or no current snapshot can be downloaded.
    pub(super) async fn read(&mut self, side: &Side, io: &mut Io<'_>) -> Result<Passwords, Failure> {
        let side_error = |status: Status| side.failure(&status);
        for _ in 0..MAX_SNAPSHOTS {
            // Unlike a snapshot, this request is linearizable, so the node that responds is up to date.
            if side.user_list(pb::AuthUserListRequest {}).await.map_err(side_error)?.users.is_empty() {
                return Ok(Passwords::new());
            }
            let failovers = side.failovers();
            let revision = auth_revision(side).await.map_err(side_error)?;
            if let Some((read_at, passwords)) = &self.last
                && revision == Some(*read_at)
            {
                return Ok(passwords.clone());
            }

            io.stage(&format!("reading the passwords of {}", side.name));
            let auth = Box::pin(download_auth(side, io)).await?;

            // Another node may lag, and have a password that was replaced since.
            let is_same_node = side.failovers() == failovers;
            if is_same_node && revision.is_none_or(|revision| auth.revision >= revision) {
                let entry =
                    |user: &User| (String::from_utf8_lossy(&user.name).into_owned(), Password::of(user));
                let passwords: Passwords = auth.users.iter().map(entry).collect();
                self.last = Some((auth.revision, passwords.clone()));
                return Ok(passwords);
            }
        }
        let message = format!("{} sent no snapshot that is known to have its current passwords", side.name);
        Err(Failure::failed(MIGRATION, message)
            .hint("pass only the address of a healthy member, and run this again"))
    }
}

/// Returns the auth revision, or `None` for etcd 3.4, which does not report it.
pub(super) async fn auth_revision(side: &Side) -> Result<Option<u64>, Status> {
    match side.auth_status(pb::AuthStatusRequest {}).await {
        Ok(response) => Ok(Some(response.auth_revision)),
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        Err(status) => Err(status),
    }
}

/// Downloads a snapshot, and returns its users and roles.
async fn download_auth(side: &Side, io: &mut Io<'_>) -> Result<Auth, Failure> {
    let context = "while downloading a snapshot to TMPDIR, for its passwords";
    let dir = std::env::temp_dir();
    let file = tempfile::tempfile_in(&dir)
        .map_err(|error| Failure::cannot_write(&dir, error).with_context(context))?;
    receive(side, &file, &dir, io).await.map_err(|failure| failure.with_context(context))?;
    open_snapshot(side.name, file)?.auth().map_err(|error| invalid_snapshot(side.name, &error))
}
