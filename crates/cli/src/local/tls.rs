//! The certificates of a local cluster: new ones at each start, by an authority that stays.

use std::ffi::OsString;
use std::path::PathBuf;

use kvorum_certs::Role;
use kvorum_client::Tls;

use super::plan::{NodePlan, Plan};
use crate::cert::{LOOPBACK, Owner, Signed, Store, exports};
use crate::failure::Failure;

/// Longer than any of these clusters runs.
const DAYS: u32 = 365;
/// The folder of the certificates in the cluster's own.
const FOLDER: &str = "certs";

/// The options by which curl and etcdctl show what the variables of [`Certificates::exports`] name.
pub(super) const OPTIONS: &str = " --cacert $KVORUM_CACERT --cert $KVORUM_CERT --key $KVORUM_KEY";

/// The files by which nodes and clients of a local cluster know each other.
pub(super) struct Certificates {
    authority: PathBuf,
    /// The certificates that it has taken back.
    revoked: PathBuf,
    /// The nodes', in their order.
    nodes: Vec<Signed>,
    client: Signed,
}

impl Certificates {
    /// Makes them for all nodes of a plan, and one for clients.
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
        let client = Owner { name: "client".to_owned(), hosts: Vec::new(), role: Role::Client };
        let client = store.sign(vec![client], DAYS, true)?.pop().expect("one was asked for");
        Ok(Self { authority: store.authority_file(), revoked: store.list_file(), nodes, client })
    }

    /// The way in which clients speak to the nodes.
    pub(super) fn tls(&self) -> Tls {
        Tls::new().ca(&self.authority).certificate(&self.client.certificate, &self.client.key)
    }

    /// The arguments of each node's `serve`.
    pub(super) fn serve_args(&self) -> impl Iterator<Item = [OsString; 8]> {
        self.nodes.iter().map(|node| {
            [
                "--cert-file".into(),
                node.certificate.clone().into(),
                "--key-file".into(),
                node.key.clone().into(),
                "--trusted-ca-file".into(),
                self.authority.clone().into(),
                "--client-crl-file".into(),
                self.revoked.clone().into(),
            ]
        })
    }

    /// The lines by which commands show the clients' certificate.
    pub(super) fn exports(&self) -> String {
        exports(&self.authority, &self.client)
    }
}
