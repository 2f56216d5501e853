//! The certificates of a local cluster: new ones at each start, by an authority that stays.
//!
//! Clients are asked for none, so that a browser can open the console.

use std::ffi::OsString;
use std::path::PathBuf;

use kvorum_certs::Role;
use kvorum_client::Tls;

use super::plan::{NodePlan, Plan};
use crate::cert::{LOOPBACK, Owner, Signed, Store};
use crate::failure::Failure;

/// Longer than any of these clusters runs.
const DAYS: u32 = 365;
/// The folder of the certificates in the cluster's own.
const FOLDER: &str = "certs";

/// The options by which curl and etcdctl trust the nodes.
pub(super) const OPTIONS: &str = " --cacert $KVORUM_CACERT";

/// The files by which the nodes of a local cluster are known.
pub(super) struct Certificates {
    pub(super) authority: PathBuf,
    /// The nodes', in their order.
    nodes: Vec<Signed>,
}

impl Certificates {
    /// Makes them for all nodes of a plan.
    pub(super) fn make(plan: &Plan) -> Result<Self, Failure> {
        // Commands are run in other folders too.
        let mut store = Store::open(&std::path::absolute(&plan.folder)?.join(FOLDER))?;
        let hosts = LOOPBACK.map(str::to_owned).to_vec();
        let node = |node: &NodePlan| Owner {
            name: format!("node-{}", node.id),
            hosts: hosts.clone(),
            role: Role::Member,
        };
        let nodes = store.sign(plan.nodes.iter().map(node).collect(), DAYS, true)?;
        Ok(Self { authority: store.authority_file(), nodes })
    }

    /// The way in which clients speak to the nodes.
    pub(super) fn tls(&self) -> Tls {
        Tls::new().ca(&self.authority)
    }

    /// The arguments of each node's `serve`.
    pub(super) fn serve_args(&self) -> impl Iterator<Item = [OsString; 6]> {
        self.nodes.iter().map(|node| {
            [
                "--cert-file".into(),
                node.certificate.clone().into(),
                "--key-file".into(),
                node.key.clone().into(),
                "--peer-trusted-ca-file".into(),
                self.authority.clone().into(),
            ]
        })
    }
}
