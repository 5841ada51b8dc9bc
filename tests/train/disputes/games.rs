//! Whole games. The honest party has a real trainer, on any ranks.

use neuroshard_diloco::dispute::FraudProof;
use neuroshard_kernels::tensor::MemMut;

use super::*;
use crate::fake_device::FakeDevice;
use crate::sweep;

/// A flipped bit in the output of an operation.
#[derive(Clone, Copy, Debug)]
pub struct PlantedFault {
    at: OperationId,
    /// Taken modulo the number of bytes.
    byte: usize,
}

impl PlantedFault {
    pub fn random(program: &TraceProgram, random: &mut Random) -> Self {
        loop {
            let stage = random.below(program.stages());
            let cell = random.below(program.cells(stage));
            let operations = program.operations(stage, cell).len();
            if operations > 0 {
                let at = OperationId { stage, cell, operation: random.below(operations) };
                return Self { at, byte: random.below(1 << 30) };
            }
        }
    }

    /// In the first operation of `stage` whose name has `words`.
    pub fn named(program: &TraceProgram, stage: usize, words: &str) -> Self {
        let find = |cell| {
            let operation =
                program.operations(stage, cell).iter().position(|it| it.contains(words))?;
            Some(OperationId { stage, cell, operation })
        };
        Self { at: (0..program.cells(stage)).find_map(find).unwrap(), byte: 3 }
    }

    /// The same fault in another byte of the operation's output.
    pub fn in_byte(self, byte: usize) -> Self {
        Self { byte, ..self }
    }

    fn apply(&self, id: OperationId, output: &mut Tensor) {
        if let (true, MemMut::Host(bytes)) = (id == self.at, output.view_mut().into_mem()) {
            bytes[self.byte % bytes.len()] ^= 1;
        }
    }

    /// A new dispute about the receipt of a machine with this fault, or about a receipt with
    /// a false loss if the fault is rounded away. `None` if the machine would have failed.
    pub fn false_claim(&self, span: &Span) -> Option<Transcript> {
        let program = span.program();
        let mut last = Vec::new();
        let mut inspect = |id, output: &mut Tensor| {
            self.apply(id, output);
            last = output.view().host_bytes().unwrap().to_vec();
        };
        span.interpret(&program, program.stages(), &mut inspect, |_, _| Ok(())).ok()?;
        let mut result: WorkResult = borsh::BorshDeserialize::deserialize(&mut &last[..]).ok()?;
        if result == *program.claim() {
            result.losses[0] ^= 1;
        }
        let mut transcript = span.transcript.clone();
        transcript.rounds.last_mut().unwrap().receipt.result = result;
        TraceProgram::new(&span.genesis, &transcript).is_ok().then_some(transcript)
    }

    /// The answer of an author that has this fault.
    pub fn answer(&self, span: &Span, transcript: &Transcript) -> Vec<Hash> {
        let program = TraceProgram::new(&span.genesis, transcript).unwrap();
        let mut inspect = |id, output: &mut Tensor| {
            self.apply(id, output);
            program.substitute_claim(id, output);
        };
        match span.play_altered(&program, transcript, &mut inspect).unwrap() {
            NextMove::Answer(hashes) => hashes,
            other => panic!("{other:?}"),
        }
    }
}

/// Plays an honest challenger against `author`, and returns its proof.
pub fn convict(
    span: &Span,
    mut transcript: Transcript,
    ranks: Ranks,
    author: &mut dyn FnMut(&Transcript) -> Vec<Hash>,
) -> (FraudProof, String) {
    loop {
        let hashes = author(&transcript);
        span.answer(&mut transcript, hashes);
        assert!(transcript.answers.len() <= 7);
        match span.play(&transcript, ranks) {
            MoveOutcome::Played(Action::Select(index), _) => transcript.selections.push(index),
            MoveOutcome::Played(Action::Prove(_), bytes) => {
                let proof = FraudProof::from_bytes(&bytes).unwrap();
                let fraud = proof.verify(cpu()).unwrap();
                assert_eq!((fraud.signer, &proof.transcript), (span.key.public_key(), &transcript));
                assert!((bytes.len() as u64) < FraudProof::max_bytes(&span.genesis));
                return (proof, fraud.to_string());
            }
            other => panic!("the challenger has no move: {other:?}"),
        }
    }
}

/// An honest author's answers to the same selections, with the proof's witness.
fn against_honest_author(span: &Span, proof: &FraudProof, ranks: Ranks) -> FraudProof {
    let mut transcript = span.transcript.clone();
    for turn in 0..proof.transcript.answers.len() {
        let hashes = answered(span.play(&transcript, ranks));
        span.answer(&mut transcript, hashes);
        transcript.selections.extend(proof.transcript.selections.get(turn));
    }
    let mut forged = proof.clone();
    forged.transcript = transcript;
    forged
}

#[test]
fn a_fault_in_a_cut_is_proved() {
    let span = Span::small(CUTS, 0);
    let program = span.program();
    let stage = 1;
    for name in ["the cut of the stream", "the cut of the gradient"] {
        let find = |cell| {
            let operation = program.operations(stage, cell).iter().position(|it| it == name)?;
            Some(OperationId { stage, cell, operation })
        };
        // The exponent of an element in the second tile of a group.
        let at = (0..program.cells(stage)).find_map(find).unwrap();
        let fault = PlantedFault { at, byte: 4 * 20 + 3 };
        let claim = fault.false_claim(&span).unwrap();
        let (proof, sentence) =
            convict(&span, claim, LAYOUTS[2], &mut |it| fault.answer(&span, it));
        assert!(sentence.contains(name), "{sentence}");
        assert!(against_honest_author(&span, &proof, LAYOUTS[0]).verify(cpu()).is_err());
    }
}

#[test]
fn a_planted_fault_is_proved_and_an_honest_author_is_never_convicted() {
    let mut random = Random(sweep::seed() << 20);
    let games = sweep::cases(1000, 10);
    let mut played = 0;
    let mut located = 0;
    while played < games {
        let variant = VARIANTS[random.below(VARIANTS.len())];
        let span = Span::small(variant, random.below(2) as u64);
        let program = span.program();
        let ranks = LAYOUTS[random.below(LAYOUTS.len())];
        let fault = PlantedFault::random(&program, &mut random);
        let Some(transcript) = fault.false_claim(&span) else { continue };
        println!("{variant:?} {ranks:?} {fault:?}");
        let (proof, sentence) =
            convict(&span, transcript, ranks, &mut |it| fault.answer(&span, it));
        println!("{sentence}");
        // The bisection finds the fault, unless it is rounded away before the end of its stage.
        let OperationId { stage, cell, operation } = fault.at;
        let is_located = sentence.contains(&program.operations(stage, cell)[operation]);
        assert!(is_located || sentence.contains("of its receipt"));
        let error = against_honest_author(&span, &proof, ranks).verify(cpu()).unwrap_err();
        assert!(error.to_string().ends_with("the disputed result is correct"), "{error}");
        played += 1;
        located += usize::from(is_located);
    }
    println!("{played} games won by the honest party in each role; {located} named the operation");
}

#[test]
fn no_strategy_saves_a_dishonest_author() {
    let span = Span::small(VARIANTS[1], 1);
    let mut random = Random(7);
    // A fault in a weight gradient, which has several tiles.
    let fault = PlantedFault { at: OperationId { stage: 2, cell: 3, operation: 9 }, byte: 2002 };
    let claim = fault.false_claim(&span).unwrap();
    type Cheat = fn(&mut Vec<Hash>, &mut Random);
    let cheats: [Cheat; 5] = [
        |hashes, _| hashes[0].0[0] ^= 1,
        |hashes, _| hashes.last_mut().unwrap().0[0] ^= 1,
        |hashes, _| hashes.insert(0, hashes[0]),
        |hashes, _| _ = hashes.remove(0),
        |hashes, random| {
            let count = hashes.len() - 1;
            for hash in hashes[..count].iter_mut() {
                hash.0[random.below(32)] ^= 1;
            }
        },
    ];
    for (turn, cheat) in (0..4).flat_map(|turn| cheats.map(|cheat| (turn, cheat))) {
        // After cheating, it gives true hashes wherever it can, and ends them in the disputed one.
        let mut honest = span.transcript.clone();
        convict(&span, claim.clone(), LAYOUTS[0], &mut |transcript| {
            honest.selections.clone_from(&transcript.selections);
            let mut hashes = answered(span.play(&honest, LAYOUTS[0]));
            span.answer(&mut honest, hashes.clone());
            match transcript.selections.last().filter(|_| transcript.answers.len() > turn) {
                Some(index) => {
                    *hashes.last_mut().unwrap() =
                        transcript.answers.last().unwrap()[*index as usize];
                }
                None => hashes = fault.answer(&span, transcript),
            }
            if transcript.answers.len() == turn {
                cheat(&mut hashes, &mut random);
            }
            hashes
        });
    }
}

#[test]
fn the_true_hashes_of_another_job_are_convicted_by_the_public_inputs() {
    let span = Span::small(VARIANTS[0], 1);
    type Change = fn(&mut ClaimedRound);
    let changes: [(Change, &str); 2] = [
        (|it| it.data.slot = 0, "the tokens of its batch (the embedding of micro-batch 0, step 1"),
        (|it| it.plan.schedule.lr = Some(LearningRate::new(0.1)), "AdamW's update (embedding"),
    ];
    for (change, finding) in changes {
        let mut other = span.transcript.clone();
        other.rounds.iter_mut().for_each(change);
        let mut claim = span.transcript.clone();
        claim.rounds[1].receipt.result.update.size_bytes += 1;
        other.rounds[1].receipt.result = claim.rounds[1].receipt.result.clone();
        let (_, sentence) = convict(&span, claim, LAYOUTS[1], &mut |transcript| {
            let answers = transcript.answers.clone();
            let selections = transcript.selections.clone();
            span.bluff(&Transcript { answers, selections, ..other.clone() })
        });
        assert!(sentence.starts_with("anna (key ") && sentence.contains(finding), "{sentence}");
    }
}

const CONCESSION: MoveOutcome = MoveOutcome::Played(Action::Concede, Vec::new());

#[test]
fn an_honest_author_concedes_a_false_receipt_at_its_first_move() {
    let span = Span::small(VARIANTS[2], 1);
    type Change = fn(&mut Vec<ClaimedRound>);
    let changes: [Change; 4] = [
        |rounds| rounds[1].receipt.result.update.hash.0[0] ^= 1,
        |rounds| rounds[1].receipt.result.losses[0] ^= 1,
        |rounds| rounds[1].receipt.outer_state.0[0] ^= 1,
        // The replay diverges before the challenged round.
        |rounds| rounds[0].plan.schedule.lr = Some(LearningRate::new(1e38)),
    ];
    for (change, ranks) in changes.into_iter().zip(LAYOUTS) {
        let mut transcript = span.transcript.clone();
        change(&mut transcript.rounds);
        assert_eq!(span.play(&transcript, ranks), CONCESSION, "{ranks:?}");
    }
}

#[test]
fn a_party_whose_two_replays_differ_withholds_its_move() {
    let span = Span::small(VARIANTS[2], 0);
    let mut false_claim = span.transcript.clone();
    false_claim.rounds[1].receipt.result.losses[0] ^= 1;
    let mut challengers_turn = span.transcript.clone();
    span.answer(&mut challengers_turn, answered(span.play(&span.transcript, LAYOUTS[0])));
    for (transcript, job) in [
        (&span.transcript, 0),
        (&span.transcript, 1),
        (&false_claim, 1),
        (&challengers_turn, 0),
        (&challengers_turn, 1),
    ] {
        let outcome = span.play_as(transcript, Party { faulty_job: Some(job), ..HONEST });
        assert!(
            matches!(&outcome, MoveOutcome::Withheld(why) if why.contains("two replays differ"))
        );
    }
}

#[test]
fn a_challenger_may_select_anything_and_a_faulty_one_withholds_its_proof() {
    let span = Span::small(VARIANTS[2], 0);
    let mut random = Random(sweep::seed());
    let mut transcript = span.transcript.clone();
    for _ in 0..neuroshard_protocol::MAX_ANSWERS {
        let hashes = answered(span.play(&transcript, LAYOUTS[3]));
        let index = random.below(hashes.len()) as u32;
        span.answer(&mut transcript, hashes);
        // Past a leaf there is nothing to replay, and so nothing that could confirm a concession.
        let is_past_leaf = Turn::new(&span.program(), &transcript).unwrap().need() == Need::Nothing;
        match span.play(&transcript, LAYOUTS[0]) {
            MoveOutcome::Withheld(_) => assert!(is_past_leaf),
            outcome => assert_eq!(outcome, CONCESSION),
        }
        transcript.selections.push(index);
    }
    // An exponent in the result of the embedding lookup.
    let fault = PlantedFault { at: OperationId { stage: 1, cell: 0, operation: 2 }, byte: 3 };
    let program = span.program();
    let mut transcript = span.transcript.clone();
    let error = loop {
        let hashes = answered(span.play(&transcript, LAYOUTS[0]));
        span.answer(&mut transcript, hashes);
        match span.play_altered(&program, &transcript, &mut |id, output| fault.apply(id, output)) {
            Ok(NextMove::Select(index)) => transcript.selections.push(index),
            reply => break reply.unwrap_err(),
        }
    };
    assert!(matches!(error, dispute::Error::Inconsistent), "{error}");
    assert_eq!(transcript.answers.len(), 4);
}

/// More than 2,048 cells and tiles need two answers each. The embedding has several codec blocks,
/// and is kept on disk.
#[test]
fn long_steps_and_large_tensors_take_more_answers() {
    let large = ["model.vocab=17000", "outer.inner_steps=1", "train.batch_sequences=4"];
    let long = ["train.batch_sequences=600", "outer.inner_steps=1"];
    for (sets, stage, cell, operation) in [(&large[..], 2, 0, 3), (&long, 1, 2053, 2)] {
        let span = Span::new(&[RAGGED, sets].concat(), 0, 1);
        let fault = PlantedFault { at: OperationId { stage, cell, operation }, byte: 1_500_002 };
        let claim = fault.false_claim(&span).unwrap();
        let (proof, sentence) =
            convict(&span, claim, LAYOUTS[0], &mut |it| fault.answer(&span, it));
        assert!(
            sentence.contains(&span.program().operations(stage, cell)[operation]),
            "{sentence}"
        );
        assert_eq!(proof.transcript.answers.len(), 5, "{sentence}");
    }
}

#[test]
fn gpu_and_cpu_give_the_same_answers() {
    let span = Span::small(VARIANTS[0], 0);
    let mut random = Random(3);
    let mut transcript = span.transcript.clone();
    let gpu = || Arc::new(FakeDevice::new(Cpu::new(SimdLevel::best(), 1).unwrap())) as _;
    for turn in 0..4 {
        let hashes = answered(span.play_as(&transcript, Party { kernels: gpu, ..HONEST }));
        assert_eq!(hashes, answered(span.play(&transcript, LAYOUTS[0])));
        transcript.selections.push(if turn == 0 { 1 } else { random.below(hashes.len()) as u32 });
        transcript.answers.push(hashes);
    }
}
