//! Tests member attributes, which persist until they are changed or the state moves to another cluster.

use super::*;
use crate::command::{AddressUpdate, MemberAttributes, MemberChange};

fn attributes(name: &str) -> MemberAttributes {
    let url = format!("http://{name}:2380");
    MemberAttributes { name: name.to_owned(), peer_urls: vec![url], ..MemberAttributes::default() }
}

fn write(id: u64, name: &str) -> Command {
    Command::new(Write::Member(MemberChange::Write { id, attributes: attributes(name).into() }))
}

#[test]
fn attributes_change_per_member_without_revision() {
    let mut machine = Machine::new();
    let stored = |machine: &Machine| stored_attributes(machine.mvcc()).unwrap();
    assert!(stored(&machine).is_empty());
    let before = machine.mvcc().state_hash();
    let remove = Command::new(Write::Member(MemberChange::Remove { id: 1 }));
    let changes = [write(1, "a"), write(2, "b"), write(2, "c"), remove, write(3, "d")];
    machine.batch(&changes.each_ref().map(Command::encode));
    machine.restart();
    assert_eq!(stored(&machine), AttributesByMember::from([(2, attributes("c")), (3, attributes("d"))]));
    assert_eq!(machine.mvcc().state_hash(), before);

    let mut session = machine.mvcc().begin();
    clear_member_attributes(&mut session);
    session.commit().unwrap();
    assert!(stored(&machine).is_empty());
}

#[test]
fn updated_peer_urls_survive_publishing_and_keep_former_ones_until_confirmed() {
    let machine = Machine::new();
    let urls = |name| attributes(name).peer_urls;
    let apply = |change| {
        machine.batch(&[Command::new(Write::Member(change)).encode()]);
        let stored = stored_attributes(machine.mvcc()).unwrap().remove(&1).unwrap();
        (stored.name, stored.peer_urls, stored.former_peer_urls)
    };
    assert_eq!(apply(MemberChange::Publish { id: 1, attributes: attributes("a").into() }).1, urls("a"));
    apply(MemberChange::SetPeerUrls { id: 1, urls: urls("typo") });
    apply(MemberChange::SetPeerUrls { id: 1, urls: urls("b") });
    let pending = ("c".to_owned(), urls("b"), [urls("a"), urls("typo")].concat());
    assert_eq!(apply(MemberChange::Publish { id: 1, attributes: attributes("c").into() }), pending);
    assert_eq!(apply(MemberChange::ConfirmPeerUrls { id: 1, urls: urls("typo") }), pending);
    assert!(apply(MemberChange::ConfirmPeerUrls { id: 1, urls: urls("b") }).2.is_empty());
}

#[test]
fn first_of_concurrent_address_updates_wins() {
    let mut machine = Machine::new();
    let update = |id| Some(AddressUpdate { id, addr: "b:1".to_owned() });
    let change =
        |expected, next| Command::new(Write::Member(MemberChange::UpdateAddress { expected, next })).encode();
    machine.batch(&[change(None, update(1)), change(None, update(2)), change(update(2), None)]);
    machine.restart();
    assert_eq!(stored_address_update(machine.mvcc()).unwrap(), update(1));
    machine.batch(&[change(update(1), None), change(None, update(2))]);
    assert_eq!(stored_address_update(machine.mvcc()).unwrap(), update(2));

    let mut session = machine.mvcc().begin();
    clear_member_attributes(&mut session);
    session.commit().unwrap();
    assert_eq!(stored_address_update(machine.mvcc()).unwrap(), None);
}
