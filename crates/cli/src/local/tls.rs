//! The certificates of a local cluster: reissued at each start by a persistent CA.
//!
//! Client certificates are not required, so that a browser can open the console.

use std::ffi::OsString;
use std::path::PathBuf;

use kvorum_certs::Role;
use kvorum_client::Tls;

use super::plan::{NodePlan, Plan};
use crate::cert::{CertDir, Issued, LOOPBACK, Owner};
use crate::failure::Failure;

/// Certificate validity, longer than any local cluster runs.
const DAYS: u32 = 365;
/// The certificate subdirectory of the cluster's directory.
const CERT_DIR: &str = "certs";

/// The options that make curl and etcdctl trust the nodes.
pub(super) const OPTIONS: &str = r#" --cacert "$KVORUM_CACERT""#;

/// The certificate files of a local cluster.
pub(super) struct Certificates {
    pub(super) ca: PathBuf,
    /// The nodes' certificates, in node order.
    nodes: Vec<Issued>,
}

impl Certificates {
    /// Issues certificates for all nodes of a plan.
    pub(super) fn issue(plan: &Plan) -> Result<Self, Failure> {
        // Use absolute paths, because commands may run in other directories.
        let mut store = CertDir::open(&std::path::absolute(&plan.dir)?.join(CERT_DIR))?;
        let hosts = LOOPBACK.map(str::to_owned).to_vec();
        let node = |node: &NodePlan| Owner {
            name: format!("node-{}", node.id),
            hosts: hosts.clone(),
            role: Role::Member,
        };
        let nodes = store.sign(plan.nodes.iter().map(node).collect(), DAYS, true)?;
        Ok(Self { ca: store.ca_file(), nodes })
    }

    /// Returns the TLS configuration for clients.
    pub(super) fn tls(&self) -> Tls {
        Tls::new().ca(&self.ca)
    }

    /// Returns the TLS arguments of each node's `serve`.
    pub(super) fn serve_args(&self) -> impl Iterator<Item = [OsString; 6]> {
        self.nodes.iter().map(|node| {
            [
                "--cert-file".into(),
                node.certificate.clone().into(),
                "--key-file".into(),
                node.key.clone().into(),
                "--peer-trusted-ca-file".into(),
                self.ca.clone().into(),
            ]
        })
    }
}
