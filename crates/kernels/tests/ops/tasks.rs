//! Counts the tasks into which operations are split for many threads. Nothing here is timed.

use std::sync::{Arc, Mutex};

use neuroshard_kernels::ops::attention::{self, Extents, document_rows};
use neuroshard_kernels::ops::matmul::{self, AccumulatorInit};
use neuroshard_kernels::ops::{Profile, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor, View};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use crate::attention::extents;
use crate::*;

const PROFILES: [Profile; 2] = [Profile::Grid, Profile::F32];

/// The number of tasks in each parallel loop of `work`, if it is split for `threads` threads.
fn task_counts(threads: usize, work: impl FnOnce(&Cpu)) -> Vec<usize> {
    let counter = Arc::new(TaskCounter::default());
    let cpu = Cpu::serial(SimdLevel::best(), threads);
    tracing::subscriber::with_default(counter.clone(), || work(&cpu));
    std::mem::take(&mut counter.0.lock().unwrap().loops)
}

#[derive(Default)]
struct TaskCounter(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    loops: Vec<usize>,
    /// The number of open spans. Loops within a task are not counted.
    depth: usize,
}

impl Subscriber for TaskCounter {
    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let Counts { loops, depth } = &mut *self.0.lock().unwrap();
        if *depth == 0 {
            span.record(&mut |_: &Field, count: &dyn std::fmt::Debug| {
                loops.push(format!("{count:?}").parse().unwrap());
            });
        }
        Id::from_u64(1)
    }
    fn enter(&self, _: &Id) {
        self.0.lock().unwrap().depth += 1;
    }
    fn exit(&self, _: &Id) {
        self.0.lock().unwrap().depth -= 1;
    }
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn event(&self, _: &Event<'_>) {}
}

/// A matrix of activations.
fn matrix(cpu: &Cpu, precision: Profile, shape: [usize; 2]) -> Tensor {
    let mut matrix = Tensor::zeros(precision.activation_dtype(), &shape);
    let values = paint(shape[0] * shape[1], 1009);
    elementwise::convert(cpu, matrix.view_mut(), View::from_slice(&values, &shape)).unwrap();
    matrix
}

/// `out`, `lse` and `dqkv` of the documents with these `lengths`.
fn attend(
    cpu: &Cpu,
    precision: Profile,
    extents: Extents,
    lengths: &[usize],
    [qkv, dout]: [View<'_>; 2],
) -> [Tensor; 3] {
    let mut out = Tensor::zeros(dout.dtype(), &dout.shape());
    let mut dqkv = Tensor::zeros(qkv.dtype(), &qkv.shape());
    let mut lse = Tensor::zeros(DType::F32, &[extents.sequences, extents.heads, extents.seq_len]);
    let args =
        attention::Forward { out: out.view_mut(), lse: lse.view_mut(), qkv, extents, precision };
    attention::forward_varlen(cpu, args, lengths).unwrap();
    let args = attention::Backward {
        dqkv: dqkv.view_mut(),
        dout,
        out: out.view(),
        lse: lse.view(),
        qkv,
        extents,
        precision,
    };
    attention::backward_varlen(cpu, args, lengths).unwrap();
    [out, lse, dqkv]
}

/// `qkv` and `dout`.
fn attention_inputs(cpu: &Cpu, precision: Profile, e: Extents) -> [Tensor; 2] {
    [e.qkv_width(), e.heads * e.head_dim].map(|width| matrix(cpu, precision, [e.rows(), width]))
}

fn attention_tasks(
    threads: usize,
    precision: Profile,
    e: Extents,
    lengths: &[usize],
) -> Vec<usize> {
    let inputs = attention_inputs(&Cpu::serial(SimdLevel::best(), 1), precision, e);
    task_counts(threads, |cpu| {
        attend(cpu, precision, e, lengths, inputs.each_ref().map(Tensor::view));
    })
}

/// The heads are those of `125m`, but narrower, and the sequence is a quarter of its default.
#[test]
fn attention_of_one_sequence_has_a_task_for_each_of_64_threads() {
    let e = extents([1, 512, 12, 4, 4]);
    for precision in PROFILES {
        for lengths in [&[512][..], &[400, 3, 109]] {
            let loops = attention_tasks(64, precision, e, lengths);
            assert_eq!(loops.len(), 4, "two loops forward, and two backward: {loops:?}");
            for pass in loops.chunks(2) {
                let [packing, queries] = [pass[0], pass[1]];
                assert!(packing >= 16 && queries >= 64, "{precision:?}, {lengths:?}: {loops:?}");
            }
        }
    }
}

#[test]
fn attention_is_not_split_further_if_its_groups_keep_all_threads_busy() {
    for threads in [1, 2, 4] {
        let tasks = attention_tasks(threads, Profile::Grid, extents([1, 200, 12, 4, 4]), &[200]);
        assert_eq!(tasks, [4, 4], "{threads} threads");
    }
}

/// With three threads, the many short documents of the second case fill more than one batch.
#[test]
fn packed_documents_match_separate_sequences_on_any_number_of_threads() {
    let many = [vec![700], vec![9; 620]].concat();
    let alone = Cpu::new(SimdLevel::best(), 1).unwrap();
    for (lengths, heads, kv_heads) in [(vec![70, 1, 290, 33, 128], 6, 2), (many, 2, 1)] {
        let e = extents([1, lengths.iter().sum(), heads, kv_heads, 6]);
        for precision in PROFILES {
            let inputs = attention_inputs(&alone, precision, e);
            let bytes = |tensor: Tensor| tensor.view().host_bytes().unwrap().to_vec();
            let mut want = [const { Vec::new() }; 3];
            for rows in document_rows(&lengths) {
                let own = inputs.each_ref().map(|all| all.view().rows(rows.clone()));
                let results = attend(&alone, precision, e.single(rows.len()), &[rows.len()], own);
                want.iter_mut().zip(results).for_each(|(all, own)| all.extend(bytes(own)));
            }
            for threads in [1, 3, 16] {
                let cpu = Cpu::new(SimdLevel::best(), threads).unwrap();
                let got = attend(&cpu, precision, e, &lengths, inputs.each_ref().map(Tensor::view));
                assert!(got.map(bytes) == want, "{precision:?}, {threads} threads");
            }
        }
    }
}

/// The smallest output of a `125m` step is a weight gradient of 768 by 768.
#[test]
fn matmuls_have_a_task_for_nearly_every_thread() {
    for precision in PROFILES {
        for threads in [16, 64] {
            let tasks = task_counts(threads, |cpu| {
                let [dout, inp] = [(); 2].map(|()| matrix(cpu, precision, [4, 768]));
                let mut dweight = Tensor::zeros(DType::F32, &[768, 768]);
                let args = matmul::BackwardWeight {
                    dweight: dweight.view_mut(),
                    dout: dout.view(),
                    inp: inp.view(),
                    precision,
                    start: AccumulatorInit::Zero,
                };
                matmul::backward_weight(cpu, args).unwrap();
            });
            assert!(tasks.last() >= Some(&(threads * 7 / 8)), "{precision:?}: {tasks:?}");
        }
    }
}

/// A matmul of each kind, and Muon's two symmetric products, whose operands are large enough to be
/// packed by all threads together. No extent is a multiple of a panel or of a group.
#[test]
fn operands_that_are_packed_together_give_the_same_bits() {
    let precision = Profile::Grid;
    let [n, i, o] = [301, 275, 290];
    let products = |cpu: &Cpu| {
        let tensors = [[n, i], [o, i], [n, o]].map(|shape| matrix(cpu, precision, shape));
        let [inp, weight, dout] = tensors.each_ref().map(Tensor::view);
        let mut results = [[n, o], [n, n], [n, i]].map(|it| Tensor::zeros(DType::Bf16, &it));
        let [out, gram, dinp] = results.each_mut().map(Tensor::view_mut);
        matmul::forward(cpu, matmul::Forward { out, inp, weight, precision }).unwrap();
        matmul::forward(cpu, matmul::Forward { out: gram, inp, weight: inp, precision }).unwrap();
        let args = matmul::BackwardInput { dinp, dout, weight, precision };
        matmul::backward_input(cpu, args).unwrap();
        let gradients = [dout, inp].map(|dout| {
            let mut sums = Tensor::zeros(DType::F32, &[dout.shape()[1], i]);
            let start = AccumulatorInit::Zero;
            let dweight = sums.view_mut();
            let args = matmul::BackwardWeight { dweight, dout, inp, precision, start };
            matmul::backward_weight(cpu, args).unwrap();
            sums
        });
        let bytes = |tensor: &Tensor| tensor.view().host_bytes().unwrap().to_vec();
        results.iter().chain(&gradients).map(bytes).collect::<Vec<_>>()
    };
    let want = products(&Cpu::new(SimdLevel::best(), 1).unwrap());
    let loops = |threads| task_counts(threads, |cpu| assert!(products(cpu) == want)).len();
    // Two threads pack nothing together. With more, each of the five products has a loop for that.
    assert_eq!([loops(16), loops(64)], [loops(2) + 5; 2]);
    for level in SimdLevel::available() {
        assert!(products(&Cpu::new(level, 16).unwrap()) == want, "{level}");
    }
}
