//! Snapshots and the ranks' slices, against whole vectors in memory.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::rng::{Address, Purpose, fill_normal};
use neuroshard_diloco::aggregate::{Aggregator, RoundLimits};
use neuroshard_diloco::codec::{self, CodecKind, SLAB};
use neuroshard_diloco::genesis::{Genesis, GenesisMember};
use neuroshard_diloco::history::{
    Bundle, Error, History, Locator, OuterOpening, OuterReader, OuterSetup, ReplayInputs,
    StreamedStates, WEIGHTS_FILE, verify_blob, write_initial_weights,
};
use neuroshard_diloco::outer::{OuterState, RankPlace, Received, aggregate_round, weights_layout};
use neuroshard_model as model;
use neuroshard_model::{GrownState, Growth};
use neuroshard_protocol::{
    AcceptedUpdate, BlobRef, ClosedRound, DataShare, RoundPlan, SchedulePosition, Seat,
    SnapshotRef, UpdateReceipt, UpdateScale, WorkResult,
};

use crate::mutations::assert_binding;

/// A history of random updates, and the outer state that plain loops compute from them.
pub struct Run {
    pub temp: tempfile::TempDir,
    pub genesis: Genesis,
    pub setup: OuterSetup,
    pub history: History,
    pub rounds: Vec<ClosedRound>,
    pub expected: OuterState,
    pub size: usize,
    /// Whether the next rounds have coded steps.
    pub is_step_coded: bool,
    /// Whether their first update is private and exempt, and f is above 0.
    pub has_exemption: bool,
}

impl Run {
    pub fn new(vocab: usize, change: impl FnOnce(&mut Genesis)) -> Self {
        let mut genesis = Genesis { members: vec![GenesisMember::default()], ..Genesis::default() };
        let dims = genesis.model.dims().unwrap();
        // Rows of this width straddle the end of a slab.
        let dims = model::Dims { layers: 2, width: 96, ffn: 64, vocab, tied: true, ..dims };
        genesis.model = model::Config::of_dims(&dims);
        change(&mut genesis);
        let setup = OuterSetup::new(&genesis, &genesis.plan(Hash([1; 32])).unwrap()).unwrap();
        let temp = tempfile::tempdir().unwrap();
        let history = History::create(temp.path()).unwrap();
        let expected = history.load(&setup, 0..0).unwrap().slice().clone();
        Self {
            temp,
            genesis,
            setup,
            history,
            rounds: Vec::new(),
            expected,
            size: 0,
            is_step_coded: false,
            has_exemption: false,
        }
    }

    /// Closes a round with two updates.
    pub fn close(&mut self) {
        self.close_with(2);
    }

    /// Closes a round as an amendment does.
    pub fn close_empty(&mut self, grows: bool) {
        let plan = self.plan(self.rounds.len() as u64);
        let closed = ClosedRound::empty(plan, grows);
        self.history.add_round(&closed, |_| None).unwrap();
        self.rounds.push(closed);
        if grows {
            self.grow();
        }
    }

    /// Closes a round with `updates` updates, at most six. Returns its outer momentum.
    pub fn close_with(&mut self, updates: u64) -> f32 {
        let round = self.rounds.len() as u64;
        let format = self.setup.format().clone();
        let codec = self.genesis.codec.codec();
        let id = format.id(round, PeerId([0; 32]));
        let layout = format.layout(self.size);
        let mut noise = vec![0.0; 10_007];
        let update = |index: u64| {
            fill_normal(
                Address { seed: index, purpose: Purpose::Test, step: round, index },
                1e-6,
                &mut noise,
            );
            let peer = PeerId::from_index(index);
            let is_exempt = self.has_exemption && index == 0;
            // The others then agree, so that the filter would drop it.
            if self.has_exemption && !is_exempt {
                let address = Address { seed: 99, purpose: Purpose::Test, step: round, index: 0 };
                fill_normal(address, 1e-6, &mut noise);
            }
            let mut values = noise.repeat(layout.elements() / noise.len() + 1);
            let bytes = codec::encode(
                codec.as_ref(),
                layout,
                &id.with_author(peer),
                &mut values[..layout.elements()],
            );
            Received {
                peer,
                weight: 1 + index,
                scale: UpdateScale(255 - 50 * index as u8),
                is_exempt,
                bytes: bytes.unwrap().into(),
            }
        };
        let received: Vec<_> = (0..updates).map(update).collect();
        let plan = self.plan(round);
        let accepted = received.iter().map(|it| self.store(round, it)).collect();
        let byzantine_weight = self.has_exemption.into();
        let exempts_private = self.has_exemption;
        let closed = ClosedRound {
            plan,
            grows: false,
            byzantine_weight,
            updates: accepted,
            exempts_private,
        };
        self.rounds.push(closed);
        self.rewrite(round as usize);
        let rule = Aggregator::new(&self.genesis.aggregate);
        let limits = RoundLimits { byzantine_weight, ..RoundLimits::default() };
        let aggregated =
            aggregate_round(&rule, limits, &id, codec.as_ref(), layout, &received).unwrap();
        let settings = self.genesis.outer_settings().unwrap();
        let rates = settings.round_rates(&self.rounds[self.rounds.len() - 1]);
        for slab in layout.slabs() {
            self.expected.step(rates, slab.range.start, &aggregated[slab.range.clone()]);
        }
        rates.momentum
    }

    /// Writes a round to the history.
    pub fn rewrite(&self, round: usize) {
        let locate = |hash: Hash| Some(self.temp.path().join(hash.to_string()));
        self.history.add_round(&self.rounds[round], locate).unwrap();
    }

    fn plan(&self, round: u64) -> RoundPlan {
        let schedule = SchedulePosition {
            batches_before: 9,
            batches_per_step: 1,
            total_batches: 99,
            lr: None,
        };
        let size = self.size as u8;
        RoundPlan {
            round,
            first_step: 0,
            steps: 9,
            size,
            schedule,
            sources: Vec::new(),
            is_step_coded: self.is_step_coded,
        }
    }

    fn store(&self, round: u64, received: &Received) -> AcceptedUpdate {
        let hash = Hash(blake3::hash(&received.bytes).into());
        fs::write(self.temp.path().join(hash.to_string()), &received.bytes).unwrap();
        let update = BlobRef { hash, size_bytes: received.bytes.len() as u64 };
        let receipt = UpdateReceipt {
            round,
            span_start: 0,
            outer_state: hash,
            batches: 1,
            requested_batches: 1,
            largest_size: 0,
            result: WorkResult {
                update,
                losses: vec![],
                execution_key: (!received.is_exempt).then_some(received.peer),
                epsilon_millionths: None,
            },
        };
        let data = DataShare { slot: 0, batches: 1, slots: 1, first: 0 };
        AcceptedUpdate {
            place: None,
            code: None,
            pay: Default::default(),
            member: received.peer,
            seat: Seat(0),
            weight: received.weight,
            scale: received.scale,
            data,
            receipt,
        }
    }

    fn grow(&mut self) {
        let format = self.setup.format();
        let old = format.layout(self.size);
        let from = *format.dims(self.size);
        let to = *format.dims(self.size + 1);
        let seed = self.genesis.plan(Hash([1; 32])).unwrap().seed;
        let growth = Growth::at_step(from, to, seed, 9).unwrap();
        self.size += 1;
        let new = format.layout(self.size);
        let OuterState { weights, momentum } = &mut self.expected;
        for (state, values) in [(GrownState::Weights, weights), (GrownState::Moments, momentum)] {
            let mut grown = vec![f32::NAN; new.elements()];
            for tensor in new.tensors() {
                let source = old.tensors().iter().find(|it| it.name == growth.source(&tensor.name));
                let source = &values[source.unwrap().range.clone()];
                growth.fill(state, &tensor.name, source, &mut grown[tensor.range.clone()]);
            }
            *values = grown;
        }
    }

    /// Streams the snapshot before `end` from the one before `first`.
    fn stream(&self, first: u64, end: u64) -> Result<StreamedStates, Error> {
        let locate = &|blob: BlobRef| self.history.update_path(blob.hash);
        let rounds = &self.rounds[first as usize..end as usize];
        let inputs = ReplayInputs {
            first,
            snapshot: &self.snapshot(first),
            rounds,
            locator: Locator::Updates(locate),
        };
        self.setup.stream(inputs, Some(&self.snapshot(end)))
    }

    pub fn snapshot(&self, round: u64) -> PathBuf {
        self.history.snapshot_path(round)
    }

    /// Checks a node, and three ranks that follow the rounds one by one. Those with many threads
    /// take several slabs at a time.
    pub fn check(&self) {
        let end = self.rounds.len() as u64;
        let hashes =
            [self.stream(0, 1).unwrap().hashes, self.stream(1, end).unwrap().hashes].concat();
        let size = fs::metadata(self.snapshot(end)).unwrap().len();
        assert_eq!(size, self.setup.format().snapshot_bytes(self.size));
        let loaded = self.history.load(&self.setup, end..end).unwrap();
        assert!(*loaded.slice() == self.expected && hashes.last() == Some(&loaded.hash()));
        let mut slots = [None, None, None];
        let pool = |threads| rayon::ThreadPoolBuilder::new().num_threads(threads).build().unwrap();
        let pools = [2, 9, 16].map(pool);
        for (next, expected) in (1..).zip(hashes) {
            let catch_up = |(rank, slot): (usize, &mut Option<_>)| {
                let place = RankPlace { rank, ranks: 3 };
                let advance = || self.history.catch_up(&self.setup, slot, place, 1..next, &|| true);
                assert!(pools[rank].install(advance).unwrap());
                let model = slot.as_ref().unwrap();
                assert!(model.is_intact(), "the checksum follows every slab");
                model.hashes().clone()
            };
            let all = slots.iter_mut().enumerate().map(catch_up).reduce(|a, b| a.followed_by(b));
            assert_eq!(all.unwrap().state(&self.setup), expected, "before {next}");
        }
    }
}

#[test]
fn a_node_and_any_ranks_reach_the_reference_state() {
    let mut run = Run::new(64, |it| it.train.steps = 10 * it.outer.inner_steps);
    let momenta = [2, 4, 1, 4, 2].map(|updates| run.close_with(updates));
    // The momentum warms up, and falls again with fewer updates.
    assert!(momenta[2] < momenta[1] && momenta[4] < momenta[3], "{momenta:?}");
    run.check();
}

#[test]
fn a_tensor_of_several_slabs_grows_in_the_middle_of_a_pass() {
    let mut run = Run::new(SLAB / 96 + 50, |it| it.federation.max_growths = Some(2));
    run.close();
    run.close_empty(true);
    run.close_empty(true);
    run.close();
    run.check();
}

#[test]
fn an_empty_round_keeps_the_weights_and_the_momentum() {
    let mut run = Run::new(64, |it| it.outer.momentum = Some(0.5));
    run.close_empty(false);
    run.close();
    run.close_empty(false);
    run.close();
    run.close_empty(false);
    run.check();
    let StreamedStates { hashes, steps } = run.stream(0, 5).unwrap();
    assert!(hashes[0] != hashes[1] && hashes[1] == hashes[2] && hashes[3] == hashes[4]);
    assert!(steps.iter().all(|step| step.skipped.is_none()), "{steps:?}");
    for rounds in [0..1, 1..3] {
        check_openings(&run.setup, &run.history, rounds, &[(8, 255..258)]);
    }
}

#[test]
fn a_rank_loads_the_snapshot_if_the_updates_before_it_were_pruned() {
    let mut run = Run::new(64, |_| ());
    run.close();
    run.close();
    run.stream(0, 2).unwrap();
    let mut slot = Some(run.history.load(&run.setup, 0..1).unwrap());
    fs::remove_dir_all(run.history.update_path(Hash([0; 32])).parent().unwrap()).unwrap();
    run.history.catch_up(&run.setup, &mut slot, RankPlace::SINGLE, 2..2, &|| true).unwrap();
    assert!(slot.is_some_and(|model| *model.slice() == run.expected));
}

#[test]
fn a_rollback_restores_a_smaller_model() {
    let mut run = Run::new(64, |it| it.federation.max_growths = Some(1));
    run.close();
    let small = run.expected.clone();
    run.stream(0, 1).unwrap();
    run.close_empty(true);
    run.close();
    // Round 3 is cancelled. The rank may have got up to it, or be one round behind.
    run.history.add_snapshot(4, &run.snapshot(1)).unwrap();
    for next in [2, 3] {
        let mut slot = Some(run.history.load(&run.setup, 1..next).unwrap());
        assert_eq!(slot.as_ref().unwrap().size(), 1);
        run.history.catch_up(&run.setup, &mut slot, RankPlace::SINGLE, 4..4, &|| true).unwrap();
        assert!(slot.is_some_and(|model| model.size() == 0 && *model.slice() == small));
    }
}

#[test]
fn any_range_of_a_grown_weight_matches_the_whole_tensor() {
    let from = model::Dims {
        layers: 1,
        width: 8,
        ffn: 6,
        vocab: 5,
        ..model::Config::default().dims().unwrap()
    };
    let norm_eps = Growth::norm_eps(&from, 12);
    let to = model::Dims { layers: 2, width: 12, ffn: 9, vocab: 8, norm_eps, ..from };
    let growth = Growth::new(from, to, 1).unwrap();
    let old = weights_layout(&from);
    for tensor in weights_layout(&to).tensors() {
        let source = old.tensors().iter().find(|it| it.name == growth.source(&tensor.name));
        let values: Vec<f32> = source.unwrap().range.clone().map(|i| i as f32).collect();
        let [mut whole, mut parts] = [(); 2].map(|()| vec![f32::NAN; tensor.range.len()]);
        growth.fill(GrownState::Weights, &tensor.name, &values, &mut whole);
        for (part, first) in parts.chunks_mut(29).zip((0..).step_by(29)) {
            let read = |range: Range<usize>, out: &mut [f32]| {
                values.get(range).map(|old| out.copy_from_slice(old)).ok_or(())
            };
            growth.fill_range(GrownState::Weights, &tensor.name, first, part, read).unwrap();
        }
        assert!(parts == whole, "{}", tensor.name);
    }
}

#[test]
fn corruption_is_reported_with_its_file_and_leaves_no_snapshot() {
    let mut run = Run::new(64, |_| ());
    for _ in 0..2 {
        run.close();
    }
    run.stream(0, 1).unwrap();
    let update = run.history.update_path(run.rounds[1].updates[1].receipt.result.update.hash);
    for path in [run.snapshot(1), update] {
        let bytes = fs::read(&path).unwrap();
        let is_refused = |bytes: &[u8]| {
            fs::write(&path, bytes).unwrap();
            let errors = [run.stream(1, 2).err(), run.history.load(&run.setup, 1..2).err()];
            assert_eq!(fs::read_dir(run.snapshot(1).parent().unwrap()).unwrap().count(), 1);
            errors.iter().all(|it| it.as_ref().and_then(Error::lost_file) == Some(&path))
        };
        // In a snapshot: format, federation, round, size, first value, and last checksum.
        for at in [0, 4, 36, 44, 48, bytes.len() / 2, bytes.len() - 1] {
            let mut changed = bytes.clone();
            // Makes the round a later one: after a rollback, an earlier one is valid.
            changed[at] ^= 2;
            assert!(is_refused(&changed) && is_refused(&bytes[..at]), "byte {at} of {path:?}");
        }
        assert!(is_refused(&[&bytes[..], &[0]].concat()));
        fs::write(&path, bytes).unwrap();
    }
    run.stream(1, 2).unwrap();
}

/// Reads and opens ranges in any order, and compares them with the whole outer model.
/// Also mutates the opening of the first range.
fn check_openings(
    setup: &OuterSetup,
    history: &History,
    rounds: Range<u64>,
    ranges: &[(usize, Range<usize>)],
) {
    let model = history.load(setup, rounds.clone()).unwrap();
    let round = rounds.end;
    let mut reader = OuterReader::new(setup, history, rounds.start, round).unwrap();
    let size = model.size() as u8;
    let state = model.hash();
    for (number, (tensor, range)) in ranges.iter().cloned().enumerate() {
        let whole = &model.partition().layout.tensors()[tensor];
        let expected = &model.slice().weights[whole.range.clone()][range.clone()];
        assert_eq!(reader.read(tensor, range.clone()).unwrap(), expected);
        let opening = reader.open(tensor, range.clone()).unwrap();
        let verify =
            |it: &OuterOpening| it.verify(setup, round, size, state, tensor, range.clone());
        assert_eq!(verify(&opening).as_deref(), Some(expected));
        if number == 0 {
            assert!(assert_binding(&opening, verify) < 5000);
        }
        let beyond = 0..whole.range.len() + 1;
        assert!(reader.read(tensor, beyond.clone()).is_err());
        for (size, state, tensor, range) in [
            (size, Hash([0; 32]), tensor, 0..1),
            (200, state, tensor, range.clone()),
            (size, state, usize::MAX, range.clone()),
            (size, state, tensor, beyond),
            (size, state, tensor, Range { start: 2, end: 1 }),
        ] {
            assert_eq!(opening.verify(setup, round, size, state, tensor, range), None);
        }
    }
}

#[test]
fn outer_weights_are_opened_from_any_snapshot_and_after_a_rollback() {
    let mut run = Run::new(67, |it| it.codec.kind = CodecKind::Int2);
    for _ in 0..3 {
        run.close();
    }
    run.stream(0, 1).unwrap();
    // A rollback names an old file as a later snapshot.
    run.history.add_snapshot(7, &run.snapshot(1)).unwrap();
    let ranges = [(8, 255..258), (0, 0..67 * 96), (1, 95..96), (2, 1001..3000), (8, 7..7)];
    fs::write(run.snapshot(9), SnapshotRef::INITIAL_FILE).unwrap();
    for rounds in [0..0, 0..3, 1..3, 7..7, 9..9] {
        check_openings(&run.setup, &run.history, rounds, &ranges);
    }
    assert!(OuterReader::new(&run.setup, &run.history, 1, 0).is_err());
}

#[test]
fn rounds_after_a_rollback_to_the_initial_state_start_without_momentum() {
    let mut run = Run::new(67, |_| ());
    let initial = run.expected.clone();
    run.close();
    run.close_empty(false);
    fs::write(run.snapshot(2), SnapshotRef::INITIAL_FILE).unwrap();
    verify_blob(&run.snapshot(2), SnapshotRef::initial_blob()).unwrap();
    run.expected = initial;
    run.close();
    let mut slot = Some(run.history.load(&run.setup, 2..2).unwrap());
    assert_eq!(slot.as_ref().unwrap().hash(), run.setup.format().initial_state());
    run.history.catch_up(&run.setup, &mut slot, RankPlace::SINGLE, 2..3, &|| true).unwrap();
    let model = slot.unwrap();
    assert!(model.slice().weights == run.expected.weights);
    assert_eq!(run.stream(2, 3).unwrap().hashes, [model.hash()]);
    // A truncated snapshot must not pass for the initial state.
    fs::write(run.snapshot(2), b"NSO6").unwrap();
    assert!(run.history.load(&run.setup, 2..2).is_err());
}

#[test]
fn outer_weights_are_opened_across_slabs_and_a_growth() {
    let mut run = Run::new(SLAB / 96 + 50, |it| it.federation.max_growths = Some(1));
    run.close();
    run.close_empty(true);
    let ranges = [(0, SLAB - 3..SLAB + 2), (14, 5..90), (0, SLAB + 9..SLAB + 700)];
    check_openings(&run.setup, &run.history, 0..2, &ranges);
}

#[test]
fn initial_weights_are_opened_against_their_bundle() {
    let mut run = Run::new(1400, |_| ());
    let dir = run.temp.path();
    let dims = *run.setup.format().dims(0);
    let fill = |name: &str, values: &mut [f32]| {
        values.iter_mut().enumerate().for_each(|(i, it)| *it = (name.len() + i) as f32);
        Ok::<_, Error>(())
    };
    write_initial_weights(&dir.join(WEIGHTS_FILE), &dims, fill).unwrap();
    let bundle = Bundle::from_files(dir, vec![WEIGHTS_FILE.into()]).unwrap();
    let added = run.history.add_bundle(&bundle, |it| dir.join(&it.name), |_| Ok::<_, Error>(()));
    run.genesis.federation.initial_weights = Some(added.unwrap());
    let plan = run.genesis.member_plan(0).unwrap();
    let setup = OuterSetup::new(&run.genesis, &plan).unwrap();
    // A checksum follows every 65,536 elements.
    let ranges = [(0, 65_535..65_537), (0, 65_536..131_072), (0, 3..134_400), (13, 0..96)];
    check_openings(&setup, &run.history, 0..0, &ranges);
    fs::write(run.snapshot(9), SnapshotRef::INITIAL_FILE).unwrap();
    check_openings(&setup, &run.history, 9..9, &ranges);
    let [first, restored] = [0, 9].map(|n| run.history.load(&setup, n..n).unwrap());
    assert!(first.hash() == restored.hash() && first.slice().weights == restored.slice().weights);
    let random = OuterReader::new(&run.setup, &run.history, 0, 0).unwrap().open(0, 0..1).unwrap();
    assert_eq!(random.verify(&setup, 0, 0, setup.format().initial_state(), 0, 0..1), None);
}

#[test]
fn a_stored_round_exempts_the_updates_that_its_record_names() {
    let mut run = Run::new(64, |_| ());
    run.has_exemption = true;
    run.close_with(4);
    let replayed = |run: &Run| run.history.load(&run.setup, 0..1).unwrap().slice().clone();
    assert!(replayed(&run) == run.expected);
    let filtered = Run::new(64, |_| ());
    let closed = ClosedRound { exempts_private: false, ..run.rounds[0].clone() };
    filtered
        .history
        .add_round(&closed, |hash| Some(run.temp.path().join(hash.to_string())))
        .unwrap();
    assert!(replayed(&filtered) != run.expected);
}
