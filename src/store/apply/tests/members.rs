//! The cards of members, which last until they are changed or the state is another cluster's.

use super::*;
use crate::command::{MemberCard, MemberChange, MemberMove};

fn card(name: &str) -> MemberCard {
    let url = format!("http://{name}:2380");
    MemberCard { name: name.to_owned(), peer_urls: vec![url], ..MemberCard::default() }
}

fn write(id: u64, name: &str) -> Command {
    Command::of(Write::Member(MemberChange::Write { id, attributes: card(name) }))
}

#[test]
fn cards_change_one_by_one_also_within_a_batch_and_take_no_revision() {
    let mut machine = Machine::new();
    let cards = |machine: &Machine| stored_cards(machine.store()).unwrap();
    assert!(cards(&machine).is_empty());
    let before = machine.store().state_hash();
    let remove = Command::of(Write::Member(MemberChange::Remove { id: 1 }));
    let changes = [write(1, "a"), write(2, "b"), write(2, "c"), remove, write(3, "d")];
    machine.batch(&changes.each_ref().map(Command::encode));
    machine.restart();
    assert_eq!(cards(&machine), MemberCards::from([(2, card("c")), (3, card("d"))]));
    assert_eq!(machine.store().state_hash(), before);

    let mut session = machine.store().begin();
    forget_cards(&mut session);
    session.commit().unwrap();
    assert!(cards(&machine).is_empty());
}

#[test]
fn of_two_moves_that_are_announced_at_once_the_first_counts() {
    let mut machine = Machine::new();
    let of = |id| Some(MemberMove { id, addr: "b:1".to_owned() });
    let change =
        |expected, next| Command::of(Write::Member(MemberChange::UpdateAddress { expected, next })).encode();
    machine.batch(&[change(None, of(1)), change(None, of(2)), change(of(2), None)]);
    machine.restart();
    assert_eq!(stored_move(machine.store()).unwrap(), of(1));
    machine.batch(&[change(of(1), None), change(None, of(2))]);
    assert_eq!(stored_move(machine.store()).unwrap(), of(2));

    let mut session = machine.store().begin();
    forget_cards(&mut session);
    session.commit().unwrap();
    assert_eq!(stored_move(machine.store()).unwrap(), None);
}
