//! Tests member attributes, which persist until they are changed or the state moves to another cluster.

use std::collections::BTreeMap;

use kvorum_core::command::{AddressUpdate, MemberAttributes, MemberChange};

use super::*;
use crate::Member;

fn attributes(name: &str) -> MemberAttributes {
    let url = format!("http://{name}:2380");
    MemberAttributes { name: name.to_owned(), peer_urls: vec![url], ..MemberAttributes::default() }
}

fn add(id: u64, name: &str) -> MemberChange {
    MemberChange::Add {
        id,
        attributes: MemberAttributes { will_vote: Some(true), ..attributes(name) }.into(),
    }
}

fn publish(id: u64, name: &str) -> MemberChange {
    MemberChange::Publish { id, attributes: attributes(name).into() }
}

fn set_urls(id: u64, name: &str) -> MemberChange {
    MemberChange::SetPeerUrls { id, urls: attributes(name).peer_urls }
}

/// A state machine and its applied membership, in which node N has the host name `nN`.
struct Replica {
    machine: Machine,
    membership: Membership,
}

impl Replica {
    fn new(voters: &[u64]) -> Self {
        let mut replica = Self { machine: Machine::new(), membership: Membership::default() };
        replica.reconfigure(&[voters], &[]);
        replica
    }

    fn reconfigure(&mut self, configs: &[&[u64]], learners: &[u64]) {
        let ids = configs.iter().copied().flatten().chain(learners);
        let nodes: BTreeMap<_, _> = ids.map(|id| (*id, Member { addr: format!("n{id}:2380") })).collect();
        let configs = configs.iter().map(|voters| voters.iter().copied().collect()).collect();
        let old = std::mem::replace(&mut self.membership, Membership::new(configs, nodes).unwrap());
        let mut session = self.machine.mvcc().begin();
        change_membership(&mut session, &old, &self.membership).unwrap();
        session.commit().unwrap();
    }

    fn apply(&self, change: MemberChange) -> Result<(), Rejection> {
        let command = Command::new(Write::Member(change));
        let (proposal, membership) = (&command.encode(), &self.membership);
        let context = Context { proposal, term: TERM, index: 1, membership, max_response_bytes: None };
        let mut session = self.machine.mvcc().begin();
        let outcome = apply(&mut session, &mut AuthBatch::default(), &command, context).unwrap();
        session.commit().unwrap();
        if let OutcomeResult::Rejected(rejection) = outcome.result { Err(rejection) } else { Ok(()) }
    }

    fn intend(&self, id: u64, votes: bool) {
        self.apply(MemberChange::SetIntent { id, votes, term: TERM }).unwrap();
    }

    fn intents(&self) -> Vec<u64> {
        Vec::from_iter(stored_intents(self.machine.mvcc()).unwrap())
    }

    fn stored(&self) -> AttributesByMember {
        stored_attributes(self.machine.mvcc()).unwrap()
    }
}

#[test]
fn attributes_change_per_member_without_revision() {
    let mut replica = Replica::new(&[1, 2, 3]);
    let before = replica.machine.mvcc().state_hash();
    for change in [publish(1, "a"), publish(2, "b"), MemberChange::Unpublish { id: 1 }, publish(3, "c")] {
        replica.apply(change).unwrap();
    }
    replica.machine.restart();
    assert_eq!(replica.stored(), AttributesByMember::from([(2, attributes("b")), (3, attributes("c"))]));
    assert_eq!(replica.machine.mvcc().state_hash(), before);

    let mut session = replica.machine.mvcc().begin();
    clear_member_attributes(&mut session);
    session.commit().unwrap();
    assert!(replica.stored().is_empty());
}

#[test]
fn late_changes_of_a_removed_member_neither_revive_it_nor_erase_its_replacement() {
    let mut replica = Replica::new(&[1, 2]);
    replica.apply(publish(2, "n2")).unwrap();
    replica.reconfigure(&[&[1]], &[]);
    replica.apply(publish(2, "n2")).unwrap();
    assert_eq!(replica.apply(set_urls(2, "b")), Err(Rejection::MemberNotFound { id: 2 }));
    assert!(replica.stored().is_empty());

    replica.apply(add(2, "n2")).unwrap();
    replica.apply(publish(2, "n2")).unwrap();
    replica.apply(MemberChange::Unpublish { id: 2 }).unwrap();
    replica.reconfigure(&[&[1]], &[3]);
    assert_eq!(replica.stored()[&2].will_vote, Some(true));
}

#[test]
fn no_two_members_share_an_id_or_an_address() {
    let replica = Replica::new(&[1]);
    replica.apply(add(2, "b")).unwrap();
    for (change, id) in [
        (add(1, "c"), 1),
        (add(2, "c"), 2),
        (add(3, "n1"), 1),
        (add(3, "b"), 2),
        (set_urls(1, "b"), 2),
        (set_urls(2, "n1"), 1),
    ] {
        assert_eq!(replica.apply(change), Err(Rejection::MemberExists { id }));
    }
}

#[test]
fn member_is_pending_until_a_node_joins_at_its_address() {
    let mut replica = Replica::new(&[1]);
    for change in [add(2, "n2"), add(77, "typo"), set_urls(77, "n3"), add(4, "n4")] {
        replica.apply(change).unwrap();
    }
    assert!(replica.stored()[&77].former_peer_urls.is_empty());
    replica.reconfigure(&[&[1]], &[2, 3]);
    replica.apply(MemberChange::Remove { id: 4, term: TERM - 1 }).unwrap();
    let removals = [2, 77, 4].map(|id| replica.apply(MemberChange::Remove { id, term: TERM }));
    assert_eq!(
        removals,
        [Err(Rejection::MemberExists { id: 2 }), Err(Rejection::MemberNotFound { id: 77 }), Ok(())]
    );
}

#[test]
fn removal_of_earlier_layout_applies_without_a_term() {
    let replica = Replica::new(&[1]);
    replica.apply(add(4, "d")).unwrap();
    let written = [[1, 0, 0, 0, 15, 2].as_slice(), &4_u64.to_le_bytes()].concat();
    replica.machine.batch(&[Proposal::from_bytes(written.into())]);
    assert!(replica.stored().is_empty());
}

#[test]
fn updated_peer_urls_survive_publishing_and_keep_former_ones_until_confirmed() {
    let replica = Replica::new(&[1]);
    let urls = |name| attributes(name).peer_urls;
    let apply = |change| {
        replica.apply(change).unwrap();
        let stored = replica.stored().remove(&1).unwrap();
        (stored.name, stored.peer_urls, stored.former_peer_urls)
    };
    assert_eq!(apply(publish(1, "a")).1, urls("a"));
    apply(set_urls(1, "typo"));
    apply(set_urls(1, "b"));
    let pending = ("c".to_owned(), urls("b"), [urls("a"), urls("typo")].concat());
    assert_eq!(apply(publish(1, "c")), pending);
    assert_eq!(apply(MemberChange::ConfirmPeerUrls { id: 1, urls: urls("typo") }), pending);
    assert!(apply(MemberChange::ConfirmPeerUrls { id: 1, urls: urls("b") }).2.is_empty());
}

#[test]
fn only_a_promotion_a_removal_or_a_switchover_ends_the_intent_to_vote() {
    let mut replica = Replica::new(&[1]);
    for id in 1..=4 {
        replica.intend(id, true);
    }
    replica.apply(add(6, "n6")).unwrap();
    replica.reconfigure(&[&[1]], &[2]);
    replica.reconfigure(&[&[1], &[1, 2]], &[3, 4, 5]);
    replica.intend(3, false);
    replica.machine.restart();
    assert_eq!(replica.intents(), [2, 3, 4], "a joint configuration still needs the old quorum");
    replica.reconfigure(&[&[1, 2]], &[3, 4, 5]);
    assert_eq!(replica.intents(), [3, 4]);
    replica.reconfigure(&[&[2]], &[4, 5]);
    assert_eq!(replica.intents(), [4], "it outlasts the voters that were there first");
    replica.reconfigure(&[&[2], &[5]], &[4]);
    replica.reconfigure(&[&[5]], &[2, 4]);
    assert_eq!((replica.intents(), replica.stored()[&6].will_vote), (vec![], Some(false)));
}

#[test]
fn intent_of_a_failed_addition_a_deposed_leader_or_another_cluster_has_no_effect() {
    let replica = Replica::new(&[1]);
    replica.intend(2, true);
    replica.intend(2, false);
    replica.apply(MemberChange::SetIntent { id: 3, votes: true, term: TERM - 1 }).unwrap();
    replica.intend(4, true);
    assert_eq!(replica.intents(), [4]);
    let mut session = replica.machine.mvcc().begin();
    clear_member_attributes(&mut session);
    session.commit().unwrap();
    assert!(replica.intents().is_empty());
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
