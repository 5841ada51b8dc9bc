//! Coded outer steps: a host writes them, and a volunteer follows them to the same weights.

use std::fs;
use std::path::PathBuf;

use neuroshard_base::crypto::Hash;
use neuroshard_diloco::codec::{SLAB, step};
use neuroshard_diloco::genesis::{Genesis, VolunteerForecast};
use neuroshard_diloco::history::{
    Error, History, Locator, OuterSource, ReplayInputs, RoundFiles, StreamedStates,
};
use neuroshard_diloco::outer::{OuterRates, OuterState, RankPlace};
use neuroshard_protocol::{Amount, BlobRef, Charter};

use crate::federation::{Federation, rules, with_charter};
use crate::snapshot::Run;

/// A federation with places, and the files of a host and of its volunteer.
struct Hosted {
    run: Run,
    volunteer: History,
    /// The host's hash of the state after each round.
    hashes: Vec<Hash>,
}

impl Hosted {
    fn new(vocab: usize, change: impl FnOnce(&mut Genesis)) -> Self {
        let mut run = Run::new(vocab, change);
        run.is_step_coded = true;
        let volunteer = History::create(&run.temp.path().join("volunteer")).unwrap();
        volunteer.set_source(OuterSource::Steps).unwrap();
        Self { run, volunteer, hashes: Vec::new() }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.run.temp.path().join(name)
    }

    /// The host applies the new rounds to its one working state, and the volunteer gets the steps.
    fn serve(&mut self) {
        let Run { setup, history, rounds, .. } = &self.run;
        let [state, step] = &["working", "step"].map(|name| self.file(name));
        let locate = &|blob: BlobRef| history.update_path(blob.hash);
        for closed in &rounds[self.hashes.len()..] {
            let files = RoundFiles { state, closed, locate, step, next_state: state };
            self.hashes.extend(setup.apply_round(files).unwrap().hashes);
            assert_eq!(step.exists(), closed.has_step());
            if closed.has_step() {
                let bytes = setup.format().step_bytes(closed.plan.size.into());
                assert_eq!(fs::metadata(step).unwrap().len(), bytes);
                setup.check_step(step, &closed.plan).unwrap();
            }
            self.volunteer.add_round_with_step(closed, Some(step)).unwrap();
            _ = fs::remove_file(step);
        }
    }

    /// The volunteer's node streams its own snapshot before `end` from the one before `first`.
    fn follow(&self, first: u64, end: u64) -> Result<StreamedStates, Error> {
        let locate = &|round| self.volunteer.step_path(round);
        let rounds = &self.run.rounds[first as usize..end as usize];
        let [snapshot, out] = &[first, end].map(|round| self.volunteer.snapshot_path(round));
        self.run.setup.stream(
            ReplayInputs { first, snapshot, rounds, locator: Locator::Steps(locate) },
            Some(out),
        )
    }

    /// Checks the host's working state, and a volunteer that joins before round 1: its node, and a
    /// trainer of three ranks that follows the rounds one by one.
    fn check(&mut self) {
        self.serve();
        let Self { run, volunteer, hashes } = &*self;
        let end = run.rounds.len() as u64;
        run.check();
        assert!(fs::read(self.file("working")).unwrap() == fs::read(run.snapshot(end)).unwrap());

        volunteer.add_snapshot(1, &run.snapshot(1)).unwrap();
        assert_eq!(self.follow(1, end).unwrap().hashes, hashes[1..]);
        let own = fs::metadata(volunteer.snapshot_path(end)).unwrap().len();
        assert_eq!(own, run.setup.format().weights_snapshot_bytes(run.size));
        let loaded = volunteer.load(&run.setup, end..end).unwrap();
        assert!(loaded.slice().weights == run.expected.weights);
        let mut slots = [None, None, None];
        for (next, expected) in (1..).zip(hashes) {
            let catch_up = |(rank, slot): (usize, &mut Option<_>)| {
                let place = RankPlace { rank, ranks: 3 };
                volunteer.catch_up(&run.setup, slot, place, 1..next, &|| true).unwrap();
                let model = slot.as_ref().unwrap();
                assert!(model.slice().momentum.is_empty() && model.is_intact());
                model.hashes().clone()
            };
            let all = slots.iter_mut().enumerate().map(catch_up).reduce(|a, b| a.followed_by(b));
            assert_eq!(all.unwrap().state(&run.setup), *expected, "before {next}");
        }
    }
}

#[test]
fn only_the_weights_take_the_rounding_and_its_error_is_not_carried_over() {
    let aggregate = Vec::from_iter((0..100).map(|i| (i * i % 17) as f32 - 8.0));
    let plain = OuterRates { lr: 0.7, momentum: 0.9, is_coded: false };
    let mut coded = OuterState { weights: vec![1.0; 103], momentum: vec![0.5; 103] };
    for _ in 0..2 {
        let mut exact = OuterState { weights: vec![0.0; 103], ..coded.clone() };
        assert_eq!(exact.step(plain, 3, &aggregate), None);
        let code = step::encode(&Vec::from_iter(exact.weights[3..].iter().map(|it| -it)));
        let mut weights = coded.weights.clone();
        step::subtract(&code, &mut weights[3..]);
        assert_eq!(coded.step(OuterRates { is_coded: true, ..plain }, 3, &aggregate), Some(code));
        assert_eq!(coded, OuterState { weights, ..exact });
    }
}

#[test]
fn a_volunteer_follows_through_growth_and_empty_rounds() {
    let mut hosted = Hosted::new(SLAB / 96 + 50, |it| it.federation.max_growths = Some(1));
    hosted.run.close();
    hosted.run.close_empty(false);
    hosted.run.close();
    hosted.run.close_empty(true);
    hosted.run.close();
    hosted.check();
}

#[test]
fn a_volunteer_follows_without_momentum_with_lora_and_past_a_skipped_aggregation() {
    let changes: [fn(&mut Genesis); 2] = [
        |it| it.outer.momentum = Some(0.0),
        |it| {
            it.model.lora_rank = Some(3);
            it.federation.initial_weights = Some(BlobRef { hash: Hash([2; 32]), size_bytes: 9 });
        },
    ];
    for change in changes {
        let mut hosted = Hosted::new(67, change);
        let run = &mut hosted.run;
        run.close();
        let before = run.expected.clone();
        run.close();
        // Its two updates weigh 3 together, which is not more than twice this.
        run.rounds[1].byzantine_weight = 2;
        run.rewrite(1);
        run.expected = before;
        run.close_with(3);
        hosted.check();
        assert!(!hosted.volunteer.step_path(1).exists() && hosted.hashes[0] == hosted.hashes[1]);
    }
}

#[test]
fn a_volunteer_follows_a_rollback_but_no_step_that_is_not_coded() {
    let mut hosted = Hosted::new(64, |_| ());
    hosted.run.close();
    hosted.run.close();
    hosted.check();
    let Hosted { run, volunteer, hashes } = &hosted;
    // Round 2 is cancelled, and the state before round 1 is restored.
    let mut slot = Some(volunteer.load(&run.setup, 1..2).unwrap());
    volunteer.add_snapshot(3, &run.snapshot(1)).unwrap();
    volunteer.catch_up(&run.setup, &mut slot, RankPlace::SINGLE, 3..3, &|| true).unwrap();
    assert_eq!(slot.as_ref().unwrap().hash(), hashes[0]);

    let mut uncoded = run.rounds[1].clone();
    uncoded.plan.is_step_coded = false;
    volunteer.add_round_with_step(&uncoded, None).unwrap();
    assert!(matches!(volunteer.load(&run.setup, 1..2), Err(Error::Uncoded { round: 1 })));

    // Once invited, it needs a momentum, which neither its memory nor its own snapshot has.
    fs::copy(volunteer.snapshot_path(2), hosted.file("own")).unwrap();
    volunteer.set_source(OuterSource::Updates).unwrap();
    assert!(volunteer.rounds().unwrap().is_empty() && !volunteer.step_path(0).exists());
    volunteer.add_snapshot(3, &hosted.file("own")).unwrap();
    let outcome = volunteer.catch_up(&run.setup, &mut slot, RankPlace::SINGLE, 3..3, &|| true);
    assert!(matches!(outcome, Err(Error::Damaged { .. })), "{outcome:?}");
}

#[test]
fn a_damaged_or_misplaced_step_is_reported_with_its_file() {
    let mut hosted = Hosted::new(64, |_| ());
    hosted.run.close();
    hosted.run.close();
    hosted.serve();
    let Hosted { run, volunteer, .. } = &hosted;
    let path = volunteer.step_path(1);
    let bytes = fs::read(&path).unwrap();
    let is_refused = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        let errors = [
            run.setup.check_step(&path, &run.rounds[1].plan).err(),
            hosted.follow(0, 2).err(),
            volunteer.load(&run.setup, 0..2).err(),
        ];
        assert!(volunteer.snapshots().unwrap().is_empty());
        errors.iter().all(|it| it.as_ref().and_then(Error::lost_file) == Some(&path))
    };
    // The format, federation, round, size, first exponent, and last checksum.
    for at in [0, 4, 36, 44, 48, bytes.len() / 2, bytes.len() - 1] {
        let mut changed = bytes.clone();
        changed[at] ^= 2;
        assert!(is_refused(&changed) && is_refused(&bytes[..at]), "byte {at}");
    }
    assert!(is_refused(&[&bytes[..], &[0]].concat()));
    assert!(is_refused(&fs::read(volunteer.step_path(0)).unwrap()));
    // A host can compute the checksum of an exponent that is out of range.
    let mut forged = bytes.clone();
    forged[48] = 127;
    let end = 48 + step::encoded_bytes(run.setup.format().layout(0).slabs()[0].range.len());
    let checksum = crc32fast::hash(&[&48u64.to_le_bytes(), &forged[48..end]].concat());
    forged[end..end + 4].copy_from_slice(&checksum.to_le_bytes());
    assert!(is_refused(&forged));
    fs::write(&path, bytes).unwrap();
    hosted.follow(0, 2).unwrap();
}

#[test]
fn a_volunteers_newest_model_is_one_that_the_members_have_named() {
    let mut hosted = Hosted::new(64, |_| ());
    for _ in 0..3 {
        hosted.run.close();
    }
    hosted.run.close_empty(false);
    hosted.serve();
    let Hosted { run, volunteer, hashes } = &hosted;
    // The receipts of these rounds name arbitrary states.
    assert!(matches!(volunteer.open_newest(&run.setup), Err(Error::NotAgreed { round: 2 })));
    let mut closed = run.rounds[2].clone();
    closed.updates.iter_mut().for_each(|it| it.receipt.outer_state = hashes[1]);
    volunteer.add_round_with_step(&closed, Some(&volunteer.step_path(2))).unwrap();
    assert_eq!(volunteer.open_newest(&run.setup).unwrap().next(), 2);
    hosted.follow(0, 3).unwrap();
    assert_eq!(volunteer.open_newest(&run.setup).unwrap().hash().unwrap(), hashes[2]);
}

#[test]
fn the_ledger_codes_steps_while_there_are_places_and_begins_them_with_a_snapshot() {
    let all = [0, 1, 2, 3];
    for trained in [0, 1] {
        let mut f = Federation::new(&rules(4));
        f.train_to(trained, &all);
        f.amend(&f.change(0, |it| it.places = Some(2)));
        let first = f.open();
        assert!(!f.plan(first - 1).is_step_coded && f.plan(first).is_step_coded);
        let is_due = [first, first + 1].map(|round| f.ledger.rounds().is_snapshot_due(round));
        assert_eq!(is_due, [trained > 0, false]);
        f.round(&all);
        assert!(f.ledger.rounds().closed(first).unwrap().has_step());
        f.amend(&f.change(0, |it| it.places = Some(0)));
        assert!(!f.ledger.rounds().closed(first + 1).unwrap().has_step());
        assert!(!f.plan(f.open()).is_step_coded);
    }
}

#[test]
fn the_snapshot_before_the_first_coded_step_earns_no_extra_uptime_pay() {
    let all = [0, 1, 2, 3];
    let minted = |places| {
        let economy = |it: &mut Charter| it.economy.uptime_pay = Amount(400);
        let mut f = Federation::new(&with_charter(rules(4), economy));
        f.round(&all);
        f.amend(&f.change(0, |it| (it.places, it.votes) = (Some(places), Some(2))));
        let before = f.ledger.supply().minted;
        f.offer(all.map(|member| f.snapshot(member, 2)));
        assert_eq!(f.ledger.rounds().agreed_snapshot(2).is_some(), places > 0);
        f.ledger.supply().minted - before
    };
    assert_eq!(minted(2), minted(0));
}

#[test]
fn a_volunteers_forecast_has_the_sizes_of_its_files_and_no_momentum() {
    let Run { genesis, setup, .. } = &Run::new(9000, |it| it.federation.max_growths = Some(1));
    let format = setup.format();
    for size in [0, 1] {
        let forecast = VolunteerForecast::new(genesis, size as u8, 8, 60_000).unwrap();
        let sizes = [
            (forecast.step_bytes, format.step_bytes(size)),
            (forecast.update_bytes, format.max_update_bytes()[size]),
            (forecast.join_bytes, format.snapshot_bytes(size)),
        ];
        assert!(sizes.iter().all(|(it, real)| it.abs_diff(*real) < real / 100), "{sizes:?}");
        assert_eq!(forecast.trainer.on_host(), 8 * format.dims(size).parameters());
    }
}
