//! The files with the certificates of a run.

use std::fs;

use kvorum_certs::{Facts, Purpose};
use kvorum_rig::links::CLIENTS;

use crate::cluster::certificates::Certificates;

#[test]
fn a_certificate_that_was_replaced_is_good_until_it_is_revoked() {
    let folder = tempfile::tempdir().unwrap();
    let read = |file: &str| fs::read_to_string(folder.path().join(file)).unwrap();
    let purpose = |file: &str| Facts::read(&read(file)).unwrap()[0].purpose;
    let mut certificates = Certificates::create(folder.path().to_owned()).unwrap();
    let flags = certificates.introduce(3).unwrap();
    assert!(flags.iter().all(|(_, file)| fs::exists(file).unwrap()), "{flags:?}");
    assert_eq!((purpose("node-3.pem"), purpose("clients.pem")), (Purpose::Server, Purpose::Client));

    let first = read("node-3.pem");
    certificates.replace(3).unwrap();
    certificates.replace(CLIENTS).unwrap();
    assert_ne!(read("node-3.pem"), first);
    assert_eq!(purpose("revoked.pem"), Purpose::Revocations(0));
    certificates.revoke_former().unwrap();
    assert_eq!(purpose("revoked.pem"), Purpose::Revocations(2));
}
