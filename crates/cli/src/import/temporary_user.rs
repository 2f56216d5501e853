//! The user as which an import continues once it has enabled authentication.
//!
//! A snapshot has only password hashes, so the import cannot log in as one of its users. It adds an administrator
//! whose random password is never shown or stored. If the import is killed, nobody can log in as that user, and
//! the next import deletes it.

use data_encoding::HEXLOWER;
use kvorum_client::{Client, DEFAULT_TIMEOUT};

use crate::args::{ClientArgs, LONG_TIMEOUT};
use crate::auth::ROOT;
use crate::failure::Failure;
use crate::output::Io;

/// The name is this prefix and random digits, so that no operator's user is mistaken for one.
const NAME_PREFIX: &str = "kvorum-import-";
const NAME_BYTES: usize = 8;
const PASSWORD_BYTES: usize = 24;

/// A user with the root role, which exists for the duration of one import.
pub(super) struct TemporaryUser {
    name: String,
    /// Sends this user's credentials. It also works while authentication is disabled.
    pub(super) client: Client,
}

impl TemporaryUser {
    /// Adds the user. As the import's first write, this also proves that the caller may change users.
    pub(super) async fn add(client: &Client, args: &ClientArgs) -> Result<Self, Failure> {
        let name = format!("{NAME_PREFIX}{}", random_hex(NAME_BYTES)?);
        let password = random_hex(PASSWORD_BYTES)?;
        let own_client = args.client_for_user(&name, &password)?.with_timeout(args.timeout_or(LONG_TIMEOUT));

        delete_leftovers(client).await?;
        client.user_add(&name, Some(&password)).await?;
        client.user_grant(&name, ROOT).await?;
        Ok(Self { name, client: own_client })
    }

    /// Deletes the user. A failure is only a warning, because nobody knows the password.
    pub(super) async fn delete(self, io: &mut Io<'_>) {
        let Self { name, client } = self;
        if let Err(error) = client.with_timeout(DEFAULT_TIMEOUT).user_delete(&name).await {
            io.notice(&format!(
                "warning: the import's temporary user may remain ({error}); the next import deletes it, as \
                 does `kvorum user delete {name}`"
            ));
        }
    }
}

/// Returns whether `name` is that of a temporary user.
pub(super) fn is_temporary(name: &str) -> bool {
    let Some(digits) = name.strip_prefix(NAME_PREFIX) else { return false };
    HEXLOWER.decode(digits.as_bytes()).is_ok_and(|bytes| bytes.len() == NAME_BYTES)
}

/// Deletes the temporary users of interrupted imports.
pub(super) async fn delete_leftovers(client: &Client) -> Result<(), Failure> {
    let mut leftovers = client.users().await?;
    leftovers.retain(|name| is_temporary(name));
    for name in &leftovers {
        client.user_delete(name).await?;
    }
    Ok(())
}

fn random_hex(bytes: usize) -> Result<String, Failure> {
    let mut random = vec![0_u8; bytes];
    getrandom::fill(&mut random)
        .map_err(|error| Failure::failed("input", format!("cannot generate a password: {error}")))?;
    Ok(HEXLOWER.encode(&random))
}
