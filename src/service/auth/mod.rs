//! Authentication: credentials, passwords, tokens and the initial root user.

pub(super) mod authenticate;
pub(super) mod authenticator;
pub(super) mod bcrypt_pool;
pub(super) mod credentials;
pub(super) mod initial_root;
pub(super) mod jwt;
