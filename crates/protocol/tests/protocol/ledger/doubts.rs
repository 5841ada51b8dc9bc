//! What puts work in doubt, and what ends that.

use neuroshard_protocol::{Amendment, DisputeId, Ledger, Offence, Rules, Seat};

use super::{SIX, amendment, audited, drawn, drawn_with, rollback};
use crate::federation::{Federation, rules};

type Ending = fn(&mut Federation, &DisputeId);

fn with_history(mut rules: Rules) -> Rules {
    rules.flags.keeps_model_history = true;
    rules
}

/// Member 0 has challenged member 5, whose span has the `variant`.
fn challenged(variant: u8) -> (Federation, DisputeId) {
    let (mut f, span) = drawn_with(&with_history(audited(6)), variant, &[0]);
    let id = f.challenge(0, span, 1 - variant);
    (f, id)
}

impl Federation {
    /// The seats with work in doubt in the newest weights, each with the first round of that.
    fn doubted(&self) -> Vec<(u32, u64)> {
        let work = self.ledger.model_history().unwrap().doubted_work(self.open());
        Vec::from_iter(work.iter().map(|work| (work.doubt.seat.0, work.first_round)))
    }

    fn keeping(&self, seat: u32) -> Amendment {
        let end = self.ledger.doubted_until(Seat(seat)).unwrap();
        amendment(|it| it.keep = [(Seat(seat), end)].into())
    }
}

#[test]
fn all_work_of_an_author_that_loses_is_in_doubt_until_it_is_undone_kept_or_excused() {
    let (before, id) = challenged(1);
    let endings: [(Ending, _); 4] = [
        (|f, id| _ = f.concede(5, id), false),
        (|f, id| _ = f.play_out(id), false),
        (|f, id| f.time_out(id), true),
        // A cheater gains nothing by getting itself slashed before the proof.
        (|f, _| _ = f.equivocate(5), true),
    ];
    for (end, is_excused) in endings {
        let mut f = before.clone();
        end(&mut f, &id);
        assert_eq!(f.doubted(), [(5, 0)]);
        let after = |amendment: &Amendment| {
            let mut f = f.clone();
            f.amend(amendment);
            let restored = Ledger::from_snapshot(&f.ledger.to_snapshot(), f.ledger.root());
            assert_eq!(restored.as_ref(), Ok(&f.ledger));
            f.doubted().is_empty()
        };
        assert_eq!(after(&Amendment::reinstatement(Seat(5))), is_excused);
        assert!(!after(&Amendment::removal(Seat(5))) && !after(&rollback(8)));
        assert!(after(&rollback(0)) && after(&f.keeping(5)));
    }
}

#[test]
fn a_challenger_a_double_voter_and_a_member_that_leaves_cause_no_doubt() {
    let (mut before, id) = challenged(0);
    before.block(before.next_move(&id));
    let endings: [Ending; 5] = [
        |f, id| _ = f.concede(0, id),
        |f, id| f.time_out(id),
        |f, id| _ = f.play_out(id),
        |f, _| _ = f.equivocate(3),
        |f, _| _ = f.amend(&Amendment::removal(Seat(5))),
    ];
    for end in endings {
        let mut f = before.clone();
        end(&mut f, &id);
        assert_eq!(f.doubted(), [], "{:?}", f.convictions());
    }
}

#[test]
fn a_vote_keeps_only_the_work_whose_conviction_it_names() {
    let (mut f, id) = challenged(1);
    f.concede(5, &id);
    let first = f.keeping(5);
    let bytes = borsh::to_vec(&Amendment { rollback: Some(4), ..first.clone() }).unwrap();
    assert_eq!(borsh::from_slice::<Amendment>(&bytes).unwrap().keep, first.keep);
    f.amend(&Amendment { reinstate: [Seat(5)].into(), ..first.clone() });
    assert!(f.objection(&first).contains("not in doubt"));

    f.variants[5] = 1;
    let mut auditors = Vec::new();
    while auditors.is_empty() {
        f.round(&SIX);
        let own = Vec::from_iter(f.ledger.spans().by_author(Seat(5)).map(|(id, _)| *id));
        let draws = own.into_iter().flat_map(|span| (0..5).map(move |auditor| (auditor, span)));
        auditors.extend(draws.filter(|(auditor, span)| f.lottery_draw(*auditor, *span).is_some()));
    }
    let (auditor, span) = auditors[0];
    f.block([f.draw(auditor, span)]);
    f.prove_fraud(auditor, span);
    assert_eq!(f.convictions(), [(5, Offence::Conceded), (5, Offence::FalseTraining)]);
    assert_eq!(f.doubted(), [(5, 0)], "the work that was kept is in doubt again");
    assert!(f.objection(&first).contains("convicted again"));
}

#[test]
fn without_the_setting_the_state_has_no_history_and_no_work_can_be_kept() {
    let (mut f, span) = drawn(1, &[0]);
    f.prove_fraud(0, span);
    assert!(f.ledger.model_history().is_none());
    assert!(f.objection(&amendment(|it| it.keep = [(Seat(5), 10)].into())).contains("not in"));

    let mut follower = Federation::new(&rules(4));
    follower.ledger.follow_model_history();
    let mut plain = Federation::new(&rules(4));
    follower.run_to(3);
    plain.run_to(3);
    assert_eq!(follower.ledger.to_snapshot(), plain.ledger.to_snapshot());
    assert_eq!(follower.ledger.root(), plain.ledger.root());
    assert!(!follower.ledger.model_history().unwrap().is_untrained(3));
}
