//! Lends a takeover the ports and the certificates of a node that is starting.

use kvorum_config::Config;

use super::{StartError, startup_probes, tls};
use crate::openraft_network::PeerHttpClient;
use crate::takeover::{Host, TakeoverError};

/// A node that is starting.
pub struct Startup;

impl Host for Startup {
    fn with_liveness<T>(&self, config: &Config, activity: &'static str, work: impl FnOnce() -> T) -> T {
        startup_probes::with_liveness(config, activity, work)
    }

    fn certificate_refusals(&self, config: &Config) -> Vec<String> {
        tls::check_certificates(config)
    }

    fn etcd_peer_client(&self, config: &Config) -> Result<PeerHttpClient, String> {
        tls::etcd_peer_client(config)
    }
}

impl From<TakeoverError> for StartError {
    fn from(error: TakeoverError) -> Self {
        match error {
            TakeoverError::DataDir(error) => error.into(),
            TakeoverError::Refused(_) => Self::Takeover(error.to_string()),
        }
    }
}
