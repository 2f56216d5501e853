//! Tests of a run's certificate files.

use std::fs;

use kvorum_certs::{CertInfo, Purpose};
use kvorum_harness::links::CLIENTS;

use crate::cluster::certificates::Certificates;

#[test]
fn replaced_certificate_stays_valid_until_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let read = |file: &str| fs::read_to_string(dir.path().join(file)).unwrap();
    let purpose = |file: &str| CertInfo::read(&read(file)).unwrap()[0].purpose;
    let mut certificates = Certificates::create(dir.path().to_owned()).unwrap();
    let flags = certificates.issue_for_node(3).unwrap();
    assert!(flags.iter().all(|(_, file)| fs::exists(file).unwrap()), "{flags:?}");
    assert_eq!((purpose("node-3.pem"), purpose("clients.pem")), (Purpose::Server, Purpose::Client));

    let first = read("node-3.pem");
    certificates.replace(3).unwrap();
    certificates.replace(CLIENTS).unwrap();
    assert_ne!(read("node-3.pem"), first);
    assert_eq!(purpose("revoked.pem"), Purpose::Revocations(0));
    certificates.revoke_replaced().unwrap();
    assert_eq!(purpose("revoked.pem"), Purpose::Revocations(2));
}
