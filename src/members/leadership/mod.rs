//! Leadership transfer.

pub(crate) mod cert_expiry;
pub(crate) mod gray_failure;
pub(crate) mod priority;
pub(crate) mod slow_disk;
pub(crate) mod transfer;
