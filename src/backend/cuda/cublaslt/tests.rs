//! Tests plans with a fake cuBLASLt and a fake GPU. Also tests the real library, as far as this
//! works without a GPU.

use std::sync::Arc;

use half::bf16;

use super::choice::Plans;
use super::error::Error;
use super::fake::{CALLED, Kind, OFFERED, STARTS, alive, calls};
use super::host_gpu::{HostGpu, STREAM};
use super::library::{LIBRARY_VARIABLE, Library};
use super::plan::MatmulPlan;
use super::session::Session;
use super::shape::GemmShape;
use crate::backend::cpu::{Cpu, SimdLevel};
use crate::backend::cuda::Cuda;
use crate::backend::cuda::device::CudaDevice;
use crate::backend::cuda::graphs::GraphDevice;
use crate::backend::cuda::matmul::Layout;
use crate::backend::tuning::{GemmProvider, Launches};
use crate::ops::matmul::AccumulatorInit;
use crate::ops::{Kernels, Precision, TensorCore, elementwise, matmul};
use crate::tensor::{DType, Tensor, View, ViewMut};

/// The fake library, which offers `kinds`.
fn library(kinds: &[Kind]) -> Library {
    OFFERED.set(kinds.to_vec());
    CALLED.take();
    Library::from_calls(calls(), "a fake".into()).unwrap()
}

/// Kernels of `device` with the fake library.
fn cuda(device: Arc<dyn CudaDevice>, kinds: &[Kind], product: GemmProvider) -> Cuda {
    let plans = Arc::new(Plans::given(library(kinds)));
    let cuda = Cuda { plans, ..Cuda::new(device) };
    cuda.with_launches(Launches { product, ..Launches::default() })
}

/// The algorithms that were called since the last call of this function.
fn called() -> Vec<Kind> {
    CALLED.with_borrow(|called| called.iter().map(|(kind, _)| *kind).collect())
}

/// Bits of all matmuls for these numbers of rows, inputs and outputs: forward, input gradient, and
/// weight gradient (overwritten and added to).
fn matmuls(kernels: &dyn Kernels, [n, i, o]: [usize; 3]) -> Vec<Vec<u32>> {
    let precision = Precision::Tc(TensorCore::Hopper);
    let number = |j: usize| ((j * 7919 % 1009) as f32 - 504.0) * f32::exp2((j % 23) as f32 - 11.0);
    let factor = |rows: usize, columns: usize, from: usize| {
        let values: Vec<bf16> =
            (0..rows * columns).map(|j| bf16::from_f32(number(j + from))).collect();
        put(kernels, DType::Bf16, &[rows, columns], &View::from_slice(&values, &[rows, columns]))
    };
    let (inp, weight, dout) = (factor(n, i, 0), factor(o, i, 100), factor(n, o, 200));
    let mut out = kernels.zeros(DType::Bf16, &[n, o]).unwrap();
    let mut dinp = kernels.zeros(DType::Bf16, &[n, i]).unwrap();
    let there: Vec<f32> = (0..o * i).map(number).collect();
    let mut dweight = put(kernels, DType::F32, &[o, i], &View::from_slice(&there, &[o, i]));
    let args =
        matmul::Forward { out: out.view_mut(), inp: inp.view(), weight: weight.view(), precision };
    matmul::forward(kernels, args).unwrap();
    let args = matmul::BackwardInput {
        dinp: dinp.view_mut(),
        dout: dout.view(),
        weight: weight.view(),
        precision,
    };
    matmul::backward_input(kernels, args).unwrap();
    let mut all = vec![bits(kernels, &out), bits(kernels, &dinp)];
    for start in [AccumulatorInit::Zero, AccumulatorInit::Existing] {
        let args = matmul::BackwardWeight {
            dweight: dweight.view_mut(),
            dout: dout.view(),
            inp: inp.view(),
            precision,
            start,
        };
        matmul::backward_weight(kernels, args).unwrap();
        all.push(bits(kernels, &dweight));
    }
    all
}

fn put(kernels: &dyn Kernels, dtype: DType, shape: &[usize], values: &View<'_>) -> Tensor {
    let mut tensor = kernels.zeros(dtype, shape).unwrap();
    elementwise::copy(kernels, tensor.view_mut(), *values).unwrap();
    tensor
}

fn bits(kernels: &dyn Kernels, tensor: &Tensor) -> Vec<u32> {
    let (shape, len) = (tensor.shape(), tensor.shape().len());
    if tensor.dtype() == DType::Bf16 {
        let mut host = vec![bf16::ZERO; len];
        elementwise::copy(kernels, ViewMut::from_slice(&mut host, &shape), tensor.view()).unwrap();
        return host.iter().map(|x| x.to_bits().into()).collect();
    }
    let mut host = vec![0.0f32; len];
    elementwise::copy(kernels, ViewMut::from_slice(&mut host, &shape), tensor.view()).unwrap();
    host.iter().map(|x| x.to_bits()).collect()
}

/// Rows, inputs, outputs: all different, and whole runs of 16 bytes.
const SHAPE: [usize; 3] = [48, 64, 40];

/// The bits that a CPU computes.
fn right(shape: [usize; 3]) -> Vec<Vec<u32>> {
    matmuls(&Cpu::new(SimdLevel::PORTABLE, 1).unwrap(), shape)
}

#[test]
fn a_plan_that_gives_our_bits_serves_in_every_layout() {
    for shape in [SHAPE, [24, 128, 8]] {
        let device = cuda(Arc::new(HostGpu::new()), &[Kind::Exact], GemmProvider::Cublaslt);
        assert_eq!(matmuls(&device, shape), right(shape));
        let lines = device.decisions();
        assert_eq!(lines.len(), 4, "{lines:?}");
        for line in &lines {
            assert!(line.contains("cublaslt (cuBLASLt 13.0.2, algorithm 0, tile 20"), "{line}");
            assert!(line.contains("bits equal"), "{line}");
        }
        // The decision is cached.
        CALLED.take();
        assert_eq!(matmuls(&device, shape), right(shape));
        assert_eq!(called(), [Kind::Exact; 4]);
        CALLED.with_borrow(|called| assert!(called.iter().all(|(_, s)| *s == STREAM as usize)));
        drop(device);
        assert_eq!(alive(), 0, "all objects of the library are freed");
    }
}

#[test]
fn faulty_plans_are_rejected_whatever_they_do() {
    let faulty_kinds = [
        Kind::OneBit,
        Kind::Shared,
        Kind::Downward,
        Kind::Flushes,
        Kind::Idle,
        Kind::Otherwise,
        Kind::Fails,
    ];
    for faulty in faulty_kinds {
        let gpu = Arc::new(HostGpu::new());
        let device = cuda(gpu.clone(), &[faulty], GemmProvider::Cublaslt);
        assert_eq!(matmuls(&device, SHAPE), right(SHAPE), "{faulty:?}");
        let lines = device.decisions();
        assert!(lines.iter().all(|line| line.contains(": ours (")), "{faulty:?}: {lines:?}");
        gpu.log();
        CALLED.take();
        assert_eq!(matmuls(&device, SHAPE), right(SHAPE), "{faulty:?}");
        assert!(called().is_empty(), "{faulty:?}");
        let kernels = gpu.log();
        assert_eq!(kernels.len(), 4, "{kernels:?}");
        assert!(kernels.iter().all(|kernel| kernel.ends_with("_tc")), "{kernels:?}");
    }
}

#[test]
fn the_first_right_one_serves_and_the_others_are_not_even_called_if_they_tell() {
    let offered = [
        Kind::Splits,
        Kind::OneBit,
        Kind::Reduces,
        Kind::Fails,
        Kind::Large,
        Kind::Shared,
        Kind::Exact,
    ];
    let device = cuda(Arc::new(HostGpu::new()), &offered, GemmProvider::Cublaslt);
    assert_eq!(matmuls(&device, SHAPE), right(SHAPE));
    let lines = device.decisions();
    assert!(lines.iter().all(|line| line.contains("cublaslt (")), "{lines:?}");
    CALLED.take();
    matmuls(&device, SHAPE);
    assert_eq!(called(), [Kind::Exact; 4]);
}

#[test]
fn nothing_offered_no_handle_or_no_memory_leaves_the_matmul_to_us() {
    let device = cuda(Arc::new(HostGpu::new()), &[], GemmProvider::Cublaslt);
    assert_eq!(matmuls(&device, SHAPE), right(SHAPE));
    let lines = device.decisions();
    assert!(lines[0].contains("no algorithm for matmul backward_input 48 x 64 x 40"), "{lines:?}");
    let device = cuda(Arc::new(HostGpu::new()), &[Kind::Splits], GemmProvider::Cublaslt);
    matmuls(&device, SHAPE);
    assert!(device.decisions()[0].contains("1 split k or reduce"), "{:?}", device.decisions());
    STARTS.set(false);
    let device = cuda(Arc::new(HostGpu::new()), &[Kind::Exact], GemmProvider::Auto);
    assert_eq!(matmuls(&device, SHAPE), right(SHAPE));
    assert!(called().is_empty() && device.decisions().is_empty());
    STARTS.set(true);
    // There is not even memory for the workspace.
    let gpu = HostGpu::new().with_limits(4 << 20, true);
    let device = cuda(Arc::new(gpu), &[Kind::Exact], GemmProvider::Auto);
    assert_eq!(matmuls(&device, SHAPE), right(SHAPE));
    assert!(called().is_empty());
}

#[test]
fn who_asks_for_ours_gets_ours_and_rows_of_any_length_are_ours() {
    let device = cuda(Arc::new(HostGpu::new()), &[Kind::Exact], GemmProvider::Ours);
    assert_eq!(matmuls(&device, SHAPE), right(SHAPE));
    let odd = [7, 9, 5];
    let device =
        device.with_launches(Launches { product: GemmProvider::Cublaslt, ..Launches::default() });
    assert_eq!(matmuls(&device, odd), right(odd));
    assert!(called().is_empty());
    // The faster one is used; both are right.
    let device = device.with_launches(Launches::default());
    for _ in 0..3 {
        assert_eq!(matmuls(&device, SHAPE), right(SHAPE));
    }
    let lines = device.decisions();
    assert!(lines.iter().all(|line| line.contains("bits equal")), "{lines:?}");
}

#[test]
fn work_of_the_library_is_part_of_graphs() {
    let precision = Precision::Tc(TensorCore::Hopper);
    for captures in [true, false] {
        let gpu = Arc::new(HostGpu::new().with_limits(1 << 30, captures));
        let graphs = Arc::new(GraphDevice::new(gpu.clone()));
        let device = cuda(graphs, &[Kind::Exact], GemmProvider::Cublaslt);
        let values: Vec<bf16> = (0..64 * 64).map(|i| bf16::from_f32((i % 31) as f32)).collect();
        let a = put(&device, DType::Bf16, &[64, 64], &View::from_slice(&values, &[64, 64]));
        let mut out: Vec<_> =
            (0..9).map(|_| device.zeros(DType::Bf16, &[64, 64]).unwrap()).collect();
        let mut results = Vec::new();
        for round in 0..4 {
            for out in &mut out {
                let (out, inp, weight) = (out.view_mut(), a.view(), a.view());
                let args = matmul::Forward { out, inp, weight, precision };
                matmul::forward(&device, args).unwrap();
            }
            device.synchronize().unwrap();
            let log = gpu.log();
            let count = |what: &str| log.iter().filter(|line| *line == what).count();
            if round > 0 {
                assert_eq!(count("library"), 9, "{log:?}");
                assert_eq!(count("graph"), usize::from(captures), "{round}: {log:?}");
            }
            results.push(bits(&device, &out[8]));
        }
        assert!(results.iter().all(|bits| *bits == results[0]));
    }
}

/// The real library, if it is installed. The tests use only functions that need no driver.
fn real() -> Option<Library> {
    match Library::load() {
        Ok(library) => Some(library),
        Err(error) => {
            println!("SKIPPED LOUDLY: {error}");
            None
        }
    }
}

#[test]
fn the_real_library_tells_its_version_and_takes_our_descriptions() {
    let Some(lt) = real() else { return };
    println!("{lt:?}; {LIBRARY_VARIABLE} names another");
    assert!(lt.version().0 >= 12);
    for layout in [Layout::Forward, Layout::BackwardInput, Layout::BackwardWeight] {
        let shape = GemmShape { layout, extents: [256, 512, 1024], start: AccumulatorInit::Zero };
        super::session::MatmulDescription::new(&lt, &shape).unwrap();
    }
    super::session::preferences(&lt, 32 << 20).unwrap();
}

#[test]
fn the_real_library_rejects_a_handle_where_there_is_no_driver() {
    let Some(lt) = real() else { return };
    match Session::on_bound_device(lt) {
        Err(Error::Call { call: "cublasLtCreate", status, cause }) => {
            assert!(status != 0 && !cause.is_empty(), "{status}: {cause}");
            println!("refused: {cause} (status {status})");
        }
        Err(other) => panic!("another error: {other}"),
        // There is a GPU, so the heuristics can be tested too.
        Ok(session) => {
            let shape = GemmShape {
                layout: Layout::Forward,
                extents: [512; 3],
                start: AccumulatorInit::Zero,
            };
            let plans = MatmulPlan::candidates(&session, &shape, 32 << 20).unwrap();
            plans.iter().for_each(|plan| println!("{plan}"));
        }
    }
}
