//! Moves on a GPU are those of a CPU, and their values stay on the device while they fit.

use neuroshard_diloco::dispute::FraudProof;

use super::*;
use crate::counted_gpu::{CountedGpu, Counts};
use crate::fake_device::FakeDevice;

/// One step of two micro-batches.
fn short_span(sets: &str) -> Span {
    let model = ["model.layers=1", "model.heads=1", "model.head_dim=32", "model.vocab=64"];
    let others = ["outer.inner_steps=1", "optim.newton_schulz_steps=2"];
    let sets: Vec<_> = sets.split(' ').collect();
    Span::new(&[RAGGED, FEW_HEADS, &model, &others, &sets].concat(), 0, 1)
}

/// The hashes of all stages on `kernels`. `inspect` is called after each operation.
fn stage_hashes(
    span: &Span,
    kernels: Arc<dyn Kernels>,
    inspect: &mut dyn FnMut(OperationId, &Tensor),
) -> Vec<Hash> {
    let program = &span.program();
    let inspect = &mut |id, output: &mut Tensor| {
        inspect(id, output);
        Ok(())
    };
    let Span { loader, history, .. } = span;
    let setup = InterpreterSetup { program, kernels, loader, history, snapshot: 0, inspect };
    let state = TraceState::new(program, Some(span._temp.path().to_owned())).unwrap();
    let mut interpreter = Interpreter::new(setup, state);
    (0..program.stages()).map(|stage| interpreter.run_stage(stage).unwrap()).collect()
}

#[test]
fn every_operation_runs_in_device_memory() {
    // The last has weights that go to the scratch directory.
    for variant in [VARIANTS[0], VARIANTS[1], CUTS, &["model.vocab=11000", "outer.inner_steps=1"]] {
        let span = Span::small(variant, 0);
        let device = Arc::new(FakeDevice::new(Cpu::new(SimdLevel::best(), 1).unwrap()));
        let hashes = stage_hashes(&span, device, &mut |_, _| ());
        assert_eq!(hashes, answered(span.play(&span.transcript, LAYOUTS[0])), "{variant:?}");
    }
}

#[test]
#[ignore = "needs the stand-in driver: cargo xtask check-emulator"]
fn a_step_uploads_its_weights_once_and_downloads_no_tensor() {
    let span = short_span("optim.kind=muon");
    let (gpu, kernels) = CountedGpu::open(0);
    let mut step = Counts::default();
    let mut output_bytes = 0;
    let hashes = stage_hashes(&span, kernels, &mut |id, output| {
        let counts = gpu.take_counts();
        // The first operation's counts include the hash of the stage before.
        if id.stage == 1 && (id.cell, id.operation) != (0, 0) {
            step.uploaded_bytes += counts.uploaded_bytes;
            step.downloaded_bytes += counts.downloaded_bytes;
            output_bytes += output.size_bytes();
        }
    });
    assert_eq!(hashes, stage_hashes(&span, cpu(), &mut |_, _| ()));
    let weight_bytes = 4 * span.genesis.model.dims().unwrap().parameters() as usize;
    println!("{weight_bytes} bytes of weights, {output_bytes} of outputs: {step:?}");
    // Tokens and rotary tables go up too. Losses and sums of squares come down.
    assert!(step.uploaded_bytes < weight_bytes * 3 / 2 && step.downloaded_bytes < 256);
}

#[test]
#[ignore = "needs the stand-in driver: cargo xtask check-emulator"]
fn a_full_gpu_offloads_values_to_the_host() {
    let span = short_span("optim.kind=adamw model.vocab=512");
    let (gpu, kernels) = CountedGpu::open(0);
    // Little more than the four operands of AdamW for the largest weight, and the scratch buffer in
    // which `grid` rounds that weight.
    let table_bytes = 4 * 512 * span.genesis.model.dims().unwrap().width;
    gpu.leave_free(table_bytes * 5);
    let hashes = stage_hashes(&span, kernels, &mut |_, _| ());
    assert_eq!(hashes, stage_hashes(&span, cpu(), &mut |_, _| ()));
    assert!(gpu.take_counts().failed_allocations > 0);
}

#[test]
#[ignore = "needs the stand-in driver: cargo xtask check-emulator"]
fn a_challenger_makes_the_moves_and_the_proof_of_a_cpu() {
    let span = short_span("optim.kind=adamw");
    let mut transcript = span.transcript.clone();
    transcript.rounds[0].receipt.result.losses[0] ^= 1;
    let program = TraceProgram::new(&span.genesis, &transcript).unwrap();
    let operation = program.operations(1, 1).iter().position(|it| it == "attention").unwrap();
    let mut cheat = |id, output: &mut Tensor| {
        if id == (OperationId { stage: 1, cell: 1, operation }) {
            *output = Tensor::zeros(output.dtype(), &output.shape());
        }
        program.substitute_claim(id, output);
    };
    loop {
        let Ok(NextMove::Answer(hashes)) = span.play_altered(&program, &transcript, &mut cheat)
        else {
            panic!("the author does not answer")
        };
        span.answer(&mut transcript, hashes);
        let played =
            span.play_as(&transcript, Party { kernels: || CountedGpu::open(0).1, ..HONEST });
        assert_eq!(played, span.play(&transcript, LAYOUTS[0]));
        match played {
            MoveOutcome::Played(Action::Select(part), _) => transcript.selections.push(part),
            MoveOutcome::Played(_, proof) => {
                return assert!(FraudProof::from_bytes(&proof).is_ok());
            }
            other => panic!("the challenger does not move: {other:?}"),
        }
    }
}
