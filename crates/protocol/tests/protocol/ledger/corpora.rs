//! Named corpora: who can offer and change one, and when private members are exempt.

use neuroshard_protocol::{
    Amendment, ByzantineFraction, ClosedRound, Corpora, CorpusSize, CorpusWeight, DataChange,
    Grant, Ledger, MAX_BACKINGS, PublicCorpus, RefusalReason, Rules, Seat, Visibility, Window,
};

use super::{amendment, source, with_f};
use crate::federation::{Federation, grant, rules, rules_with, with_charter};

const VOTERS: [usize; 3] = [0, 1, 2];
/// These two have no votes.
const JENA: usize = 3;
const PISA: usize = 4;

/// The text with this `number`, as a corpus of `owner`.
fn corpus(owner: usize, name: &str, number: u32) -> PublicCorpus {
    PublicCorpus {
        name: name.to_owned(),
        owner: Seat(owner as u32),
        weight: CorpusWeight::ONE,
        bundle: source(number, 1).bundle,
        size: CorpusSize { tokens: 100, text_bytes: 400 },
        license: None,
    }
}

/// Three voters and two members without votes. Member 0 owns the text 0.
fn consortium() -> Federation {
    let rules = rules_with(&[1, 1, 1, 0, 0].map(|votes| grant(votes, 1)));
    let named = Corpora::Named(vec![corpus(0, "novels", 0)]);
    let rules = with_charter(rules, |charter| charter.corpora = named);
    Federation::new(&Rules { data: Some(source(0, 1)), span_rounds: 8, ..rules })
}

fn offer(corpus: PublicCorpus) -> Amendment {
    Amendment::from_data(DataChange::Offer(corpus))
}

fn weight(number: u32, weight: f64) -> Amendment {
    let bundle = source(number, 1).bundle;
    let weight = weight.try_into().unwrap();
    Amendment::from_data(DataChange::Weight { bundle, weight })
}

fn labels(number: u32, name: &str) -> Amendment {
    let bundle = source(number, 1).bundle;
    let license = Some("MIT".to_owned());
    Amendment::from_data(DataChange::Labels { bundle, name: name.to_owned(), license })
}

impl Federation {
    #[track_caller]
    fn accept_corpus(&mut self, corpus: PublicCorpus) {
        let owner = corpus.owner.0 as usize;
        let offer = offer(corpus);
        self.block([self.back(owner, &offer)]);
        self.amend(&offer);
    }

    /// The owner, the name and the weight of each corpus.
    fn listed(&self) -> Vec<String> {
        let corpora = self.ledger.corpora().into_iter();
        corpora.map(|it| format!("{}/{}={}", it.owner.0, it.name, it.weight)).collect()
    }
}

#[test]
fn the_totals_follow_a_new_name() {
    let mut f =
        Federation::new(&Rules { keeps_credits: true, ..consortium().ledger.rules().clone() });
    f.train_to(2, &[0, 1, 2, JENA, PISA]);
    f.block([f.back(0, &labels(0, "sagas"))]);
    f.amend(&labels(0, "sagas"));
    f.round(&[0, 1, 2, JENA, PISA]);
    let totals = f.ledger.credits().unwrap().before_round(f.open()).unwrap();
    assert_eq!(Vec::from_iter(totals.datasets.iter().map(|it| &it.name)), ["sagas"]);
}

#[test]
fn a_member_without_votes_offers_a_corpus_and_is_paid_for_it() {
    let mut f = consortium();
    assert_eq!(f.plan(0).sources, []);
    let code = offer(PublicCorpus { weight: CorpusWeight(3_000_000), ..corpus(JENA, "code", 1) });
    f.block([f.back(JENA, &code)]);
    f.each(&[0, 1], |f, m| f.back(m, &code));
    assert_eq!(f.listed(), ["0/novels=1"], "an offer adds no vote");
    f.amend(&code);
    assert_eq!(f.listed(), ["0/novels=1", "3/code=3"]);
    let sources = f.plan(f.open()).sources;
    let planned = Vec::from_iter(sources.iter().map(|it| (it.contributor.0, it.weight)));
    assert_eq!(planned, [(0, 1), (3, 3)]);
    f.train_to(9, &[0, 1, 2, JENA, PISA]);
    f.pass(Window::Draw);
    // Three quarters of a tenth of what five members have earned in eight rounds.
    assert_eq!(f.total(JENA) - f.total(PISA), 3000);
    let stored = Ledger::from_snapshot(&f.ledger.to_snapshot(), f.ledger.root());
    assert_eq!(stored.as_ref(), Ok(&f.ledger));
}

#[test]
fn proposals_about_different_corpora_pass_in_any_order() {
    let proposals =
        [offer(corpus(JENA, "data", 1)), offer(corpus(PISA, "data", 2)), weight(0, 0.5)];
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let mut f = consortium();
        f.block(
            [JENA, PISA, 0]
                .into_iter()
                .zip(&proposals)
                .map(|(m, it)| f.back(m, it))
                .collect::<Vec<_>>(),
        );
        for index in order {
            f.amend(&proposals[index]);
        }
        let mut listed = f.listed();
        listed.sort();
        assert_eq!(listed, ["0/novels=0.5", "3/data=1", "4/data=1"], "{order:?}");
    }
}

#[test]
fn an_older_proposal_neither_restores_a_removed_corpus_nor_removes_the_last() {
    let mut f = consortium();
    f.accept_corpus(corpus(JENA, "code", 1));
    f.block([f.back(JENA, &weight(1, 2.0)), f.back(1, &weight(0, 0.0))]);
    f.amend(&weight(1, 0.0));
    assert_eq!((f.listed(), f.proposal_count()), (vec!["0/novels=1".to_owned()], 0));
    assert!(f.objection(&weight(0, 0.0)).contains("the last public corpus"));
}

#[test]
fn a_member_without_votes_can_touch_nothing_but_its_own_corpora() {
    let mut f = consortium();
    f.accept_corpus(corpus(PISA, "plays", 2));
    let with_more = Amendment { inner_steps: Some(9), ..offer(corpus(JENA, "code", 1)) };
    let for_another = offer(corpus(PISA, "more", 1));
    for other in [weight(0, 2.0), weight(2, 0.0), labels(2, "junk"), for_another, with_more] {
        assert_eq!(f.examine(&f.back(JENA, &other)), Err(RefusalReason::NoVotes), "{other:?}");
    }
    let stolen = f.examine(&f.back(JENA, &offer(corpus(JENA, "mine", 2))));
    assert!(stolen.unwrap_err().to_string().contains("has this text already"));
    for own in [weight(2, 0.0), labels(2, "dramas")] {
        assert_eq!(f.examine(&f.back(PISA, &own)), Ok(()));
    }
}

#[test]
fn nobody_is_named_as_an_owner_against_its_will() {
    let mut f = consortium();
    f.accept_corpus(corpus(JENA, "code", 1));
    for statement in [offer(corpus(JENA, "junk", 2)), labels(1, "junk")] {
        assert_eq!(f.examine(&f.back(0, &statement)), Err(RefusalReason::NotOffered));
        f.block([f.back(JENA, &statement)]);
        f.block([f.back(0, &statement)]);
        f.block([f.withdraw(JENA, &statement)]);
        assert_eq!(f.proposal_count(), 0);
    }
}

#[test]
fn offers_are_bounded_hold_up_nothing_and_go_with_their_member() {
    let mut f = consortium();
    f.accept_corpus(corpus(JENA, "code", 1));
    let numbered = |number: u32| offer(corpus(JENA, &format!("junk{number}"), 10 + number));
    f.block([f.back(JENA, &weight(1, 9.0))]);
    let open = f.open();
    for number in 1..MAX_BACKINGS as u32 {
        f.block([f.back(JENA, &numbered(number))]);
    }
    assert_eq!(f.examine(&f.back(JENA, &numbered(99))), Err(RefusalReason::TooManyBackings));
    assert_eq!((f.open(), f.ledger.datasets_in_use().len()), (open, 2));
    assert!(VOTERS.iter().all(|m| f.ledger.proposals().backed_by(f.seat(*m)).count() == 0));
    f.amend(&Amendment::removal(Seat(JENA as u32)));
    assert_eq!((f.proposal_count(), f.listed().len()), (0, 2));
}

#[test]
fn invalid_corpora_are_refused_with_their_reason() {
    let f = consortium();
    let valid = corpus(0, "code", 1);
    let licensed =
        |license: &str| offer(PublicCorpus { license: Some(license.into()), ..valid.clone() });
    for (invalid, words) in [
        (offer(corpus(0, "novels", 1)), "different names"),
        (offer(corpus(0, "jena/code", 1)), "the name of a corpus"),
        (offer(corpus(0, "n\u{43e}vels", 1)), "the name of a corpus"),
        (offer(corpus(0, "private-3", 1)), "the name of a corpus"),
        (offer(corpus(0, &"a".repeat(65), 1)), "the name of a corpus"),
        (licensed("MIT\nfrom bern"), "a license"),
        (licensed(&"a".repeat(201)), "a license"),
        (offer(PublicCorpus { weight: CorpusWeight::ZERO, ..valid.clone() }), "a weight above 0"),
        (weight(7, 1.0), "no such corpus"),
        (weight(0, 1.0), "changes nothing"),
        (Amendment::from_data(DataChange::Mixture(vec![source(1, 1)])), "cannot replace"),
    ] {
        let objection = f.objection(&invalid);
        assert!(objection.contains(words), "no {words} in {objection}");
    }
}

#[test]
fn a_federation_without_names_takes_no_offer_and_keeps_its_bytes() {
    let grants = [grant(1, 1), grant(0, 1)];
    let f = Federation::new(&Rules { data: Some(source(0, 1)), ..rules_with(&grants) });
    for member in [0, 1] {
        assert!(f.examine(&f.back(member, &offer(corpus(member, "code", 1)))).is_err());
    }
    assert!(f.listed()[0].starts_with("0/dataset-"));
    let sources = vec![source(0, 1), source(1, 3)];
    let stored = borsh::to_vec(&sources).unwrap();
    assert_eq!(borsh::from_slice(&stored).ok(), Some(Corpora::Unnamed(sources.clone())));
    assert_eq!(borsh::to_vec(&Corpora::Unnamed(sources.clone())).unwrap(), stored);
    let change = borsh::to_vec(&DataChange::Mixture(sources.clone())).unwrap();
    assert_eq!(change, borsh::to_vec(&Some(sources)).unwrap());
}

/// A federation with the rule, of `members` of which the last ones are `private`.
fn with_private(members: usize, private: usize) -> Rules {
    let grants = (0..members).map(|m| Grant { is_private: m + private >= members, ..grant(1, 1) });
    let mut rules = with_f(ByzantineFraction::THIRD.0, rules_with(&Vec::from_iter(grants)));
    rules.flags.exempts_private = true;
    rules
}

/// The seats whose updates skip the filter, if the members `present` train a round.
fn exempt(f: &mut Federation, present: &[usize]) -> Vec<u32> {
    let round = f.open();
    f.round(present);
    let closed = f.ledger.rounds().closed(round).unwrap();
    let stored: ClosedRound = borsh::from_slice(&borsh::to_vec(closed).unwrap()).unwrap();
    let json = serde_json::to_string(closed).unwrap();
    assert_eq!([&stored, &serde_json::from_str(&json).unwrap()], [closed; 2]);
    assert_eq!(json.contains("exempts_private"), closed.exempts_private);
    let mut seats =
        Vec::from_iter(closed.updates.iter().filter(|it| closed.exempts(it)).map(|it| it.seat.0));
    seats.sort_unstable();
    seats
}

#[test]
fn private_members_are_exempt_while_their_granted_shares_are_at_most_f() {
    let of = |rules: Rules, present: &[usize]| exempt(&mut Federation::new(&rules), present);
    assert_eq!(of(with_private(4, 1), &[0, 1, 2, 3]), [3]);
    assert_eq!(of(with_private(6, 2), &[0, 1, 2, 3, 4, 5]), [4, 5], "exactly a third");
    assert_eq!(of(with_private(5, 2), &[0, 1, 2, 3, 4]), [0; 0]);
    assert_eq!(of(with_private(5, 2), &[0, 1, 2, 3]), [0; 0], "an absent one counts");
    assert_eq!(of(with_f(500, with_private(4, 1)), &[0, 1, 2, 3]), [0; 0]);
    let without_rule = Rules { flags: rules(4).flags, ..with_private(4, 1) };
    assert_eq!(of(without_rule, &[0, 1, 2, 3]), [0; 0]);
}

#[test]
fn the_exemption_and_the_private_corpora_follow_the_grants() {
    let mut f = Federation::new(&with_private(4, 1));
    let visibilities = |f: &Federation| {
        Vec::from_iter(f.ledger.corpora().iter().map(|it| (it.visibility, it.bundle, it.size)))
    };
    assert_eq!(visibilities(&f), [(Visibility::Private, None, None)]);
    f.amend(&f.change(3, |it| it.shares = Some(2)));
    assert_eq!(f.listed(), ["3/private-3=2"]);
    assert_eq!(exempt(&mut f, &[0, 1, 2, 3]), [0; 0]);
    f.amend(&f.change(0, |it| it.shares = Some(2)));
    assert_eq!(exempt(&mut f, &[0, 1, 2, 3]), [3]);
    f.amend(&amendment(|it| it.remove = [Seat(3)].into()));
    assert_eq!(f.listed(), [""; 0]);
}
