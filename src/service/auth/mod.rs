//! What authentication relies on: credentials, passwords, logins, tokens and the initial root user.

pub(super) mod bcrypt_pool;
pub(super) mod credentials;
mod deleted_users;
pub(super) mod initial_root;
pub(super) mod jwt;
pub(super) mod login;
pub(super) mod passwords;
pub(super) mod token_activity;
