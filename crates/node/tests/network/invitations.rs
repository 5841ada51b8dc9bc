//! The invitations that the first release has written.

use neuroshard_node::invitation::{InvitationError, InvitationKind, PoolInvitation};
use neuroshard_node::{Invitation, JoinAddress};

/// An early build has written these. The first two are from one member.
const TEXTS: &str = include_str!("invitations.txt");

#[test]
fn each_kind_is_read_and_a_typo_is_detected() {
    let [member, volunteer, pool] = Vec::from_iter(TEXTS.lines())[..] else { panic!() };
    let wrapped = format!("Send this:\n  {}\n{}\n", &member[..70], &member[70..]);
    let (invitation, inviter) = Invitation::from_text(&wrapped).unwrap();
    let address: JoinAddress = volunteer.parse().unwrap();
    assert_eq!((address.host, &address.addresses), (inviter, &invitation.addresses));
    let leader = PoolInvitation::from_text(pool).unwrap().leader;
    assert_eq!(leader.addresses[0].to_string(), "127.0.0.1:4921");

    let with_typo = |text: &str| {
        let at = text.len() - 20;
        [&text[..at], if text[at..].starts_with('a') { "b" } else { "a" }, &text[at + 1..]].concat()
    };
    let damaged = Some(InvitationError::Damaged);
    assert_eq!(Invitation::from_text(&with_typo(member)).err(), damaged);
    assert_eq!(with_typo(volunteer).parse::<JoinAddress>().err(), damaged);
    assert_eq!(PoolInvitation::from_text(&with_typo(pool)).err(), damaged);
    let path = format!("runs/{}", "a".repeat(77));
    assert_eq!(InvitationKind::detect(&path), Err(InvitationError::NotFound));
}
