//! The rules of the driver and of NCCL for lifetimes, threads and stream capture. The stand-in
//! checks them, so a case only has to provoke the situation.

use std::sync::Arc;
use std::time::Duration;
use std::{env, thread};

use neuroshard_collective as collective;
use neuroshard_collective::{
    DeviceRange, DeviceTransport, Partition, PartitionedTensor, SendRecv, nccl, single_rank,
};
use neuroshard_kernels::backend::cuda::device::{CudaDevice, DeviceAddress, Work};
use neuroshard_kernels::backend::cuda::driver::{Gpu, begin_transfer};
use neuroshard_kernels::backend::cuda::graphs::GraphDevice;
use neuroshard_kernels::backend::{self, DeviceKind};
use neuroshard_kernels::tensor::DType;

use super::{Host, TRAIN};

/// The command that runs the ignored tests whose names begin with `name`, one after the other.
fn child(name: &str) -> String {
    let program = env::current_exe().unwrap();
    format!("{program:?} --ignored --test-threads 1 standin::driver_rules::{name}")
}

fn open_gpu() -> Arc<dyn CudaDevice> {
    Arc::new(Gpu::open(0).unwrap())
}

/// Four bytes from a rank to itself, within the eight of `buffer`.
fn to_itself(buffer: DeviceAddress) -> [SendRecv; 1] {
    let sends = vec![DeviceRange { at: buffer, bytes: 4 }];
    let receives = vec![DeviceRange { at: buffer.plus(4), bytes: 4 }];
    [SendRecv { peer: 0, sends, receives }]
}

/// Without NCCL, the communication thread copies while the training thread captures graphs.
#[test]
fn ranks_train_through_the_host_and_close_their_gpus_under_random_delays() {
    let Some(host) = Host::new("a100", 2) else { return };
    let sets = "--ranks 2 --set parallel.device_link=host --set train.steps=10";
    for seed in 1..=3 {
        let train = format!("STANDIN_DRY=1 STANDIN_SEED={seed} {TRAIN} --out run{seed} {sets}");
        host.run(&train).expect(0, &["through host memory"]);
    }
}

/// A stage in the middle has five communicators, each with a thread of its own.
#[test]
fn pipeline_stages_launch_in_one_order_under_random_delays() {
    let Some(host) = Host::new("a100", 8) else { return };
    for (seed, (stages, replicas, zero)) in
        [(4, 1, 1), (3, 2, 0), (4, 2, 1), (3, 2, 2), (3, 2, 3)].into_iter().enumerate()
    {
        let layout = format!(
            "--ranks {} --set parallel.stages={stages} --set parallel.zero={zero}",
            stages * replicas
        );
        let sets = "--set model.layers=4 --set train.steps=2 --set train.micro_batch_sequences=1";
        let train = format!("STANDIN_DRY=1 STANDIN_SEED={seed}1 {TRAIN} --out run{seed} {sets}");
        host.run(&format!("{train} {layout}")).expect(0, &["from device to device"]);
    }
}

#[test]
fn nothing_is_used_after_its_end() {
    let Some(host) = Host::new("a100", 2) else { return };
    // Without a seed, queued work waits as long as it can.
    host.run(&format!("unset STANDIN_SEED; {}", child("lifetimes::"))).expect(0, &["5 passed"]);
}

#[test]
fn threads_share_a_gpu_under_random_delays() {
    let Some(host) = Host::new("a100", 2) else { return };
    host.run(&child("threads::")).expect(0, &["1 passed"]);
}

/// The negative control of all tests on the stand-in, which would fail on such a violation.
#[test]
fn the_standin_notices_violations() {
    let Some(host) = Host::new("a100", 1) else { return };
    let run = |name| {
        let child = child(&format!("violations::{name}"));
        host.run(&format!("unset STANDIN_SEED; {child} 2>&1 | sed s/violation:/refusal:/"))
    };
    let rule = |call| format!("{call}_v2 requires queued_nccl_groups == 0");
    run("allocate").expect(0, &["1 passed", &rule("cuMemAlloc"), &rule("cuMemFree")]);
    run("free").expect(0, &["freed while queued work uses it"]).without("passed");
    run("launch").expect(0, &["are not serialized"]).without("passed");
    run("close").expect(0, &["outlasts its context"]).without("passed");
}

mod lifetimes {
    use super::*;

    #[test]
    #[ignore = "child-process: a test above starts it"]
    fn an_event_outlives_its_gpu() {
        let gpu = open_gpu();
        let event = gpu.record_event().unwrap();
        drop(gpu);
        drop(event);
    }

    #[test]
    #[ignore = "child-process: a test above starts it"]
    fn memory_is_freed_right_after_its_last_use() {
        let gpu = open_gpu();
        let buffer = gpu.alloc(8).unwrap();
        gpu.clear(buffer, 8).unwrap();
        gpu.free(buffer);
    }

    #[test]
    #[ignore = "child-process: a test above starts it"]
    fn the_same_work_runs_on_a_new_allocation_at_the_same_address() {
        let gpu = GraphDevice::new(open_gpu());
        let mut addresses = Vec::new();
        for _ in 0..4 {
            // The C library maps so large a block by itself, and so reuses its address.
            let buffer = gpu.alloc(33 << 20).unwrap();
            for _ in 0..2 {
                (1..=8).for_each(|i| gpu.clear(buffer.plus(8 * i), 8).unwrap());
                gpu.synchronize().unwrap();
            }
            gpu.free(buffer);
            addresses.push(buffer);
        }
        assert!(addresses.windows(2).any(|pair| pair[0] == pair[1]), "{addresses:?}");
    }

    #[test]
    #[ignore = "child-process: a test above starts it"]
    fn tensors_are_freed_after_a_failed_collective() {
        thread::scope(|scope| {
            for comm in collective::thread_ranks(2) {
                scope.spawn(move || {
                    let rank = comm.rank();
                    let kind = DeviceKind::Cuda;
                    let config = backend::Config { kind, index: Some(rank), ..Default::default() };
                    let kernels = backend::select(&config).unwrap();
                    let nccl = DeviceTransport::Nccl;
                    let connected = collective::connect_devices(&*comm, &*kernels, nccl, rank);
                    let devices = connected.unwrap().group.unwrap();
                    // The ranks disagree on the lengths.
                    let parts = Partition::from_lengths([1 + rank; 2]);
                    let mut send = kernels.zeros(DType::F32, &[parts.len()]).unwrap();
                    let mut receive = kernels.zeros(DType::F32, &[parts.len()]).unwrap();
                    let split = |data| PartitionedTensor { data, parts: parts.clone() };
                    let after = devices.record_event().unwrap();
                    let (send, receive) = (split(send.view_mut()), split(receive.view_mut()));
                    assert!(devices.all_to_all(&after, send, receive).is_err());
                });
            }
        });
    }

    #[test]
    #[ignore = "child-process: a test above starts it"]
    fn a_communicator_ends_during_the_transfer_of_another() {
        let gpu = open_gpu();
        let connect = || nccl::connect(single_rank().as_ref(), &gpu, 0).unwrap();
        let [busy, idle] = [connect(), connect()];
        let buffer = gpu.alloc(8).unwrap();
        let transfer = begin_transfer();
        busy.exchange(gpu.as_ref(), &to_itself(buffer)).unwrap();
        let closing = thread::spawn(move || drop(idle));
        // Long enough for the other thread to go wrong. The test passes with any time.
        thread::sleep(Duration::from_millis(100));
        gpu.synchronize().unwrap();
        drop(transfer);
        closing.join().unwrap();
        gpu.free(buffer);
    }
}

mod threads {
    use super::*;

    #[test]
    #[ignore = "child-process: a test above starts it"]
    fn one_copies_while_another_captures() {
        let gpu = open_gpu();
        let buffer = gpu.alloc(8).unwrap();
        let work = vec![Work::Clear { to: buffer, bytes: 8 }; 200];
        thread::scope(|scope| {
            let capturing = scope.spawn(|| {
                for _ in 0..10 {
                    gpu.capture_graph(&work).unwrap();
                }
            });
            while !capturing.is_finished() {
                let mut bytes = [0; 8];
                gpu.write(buffer, &[7; 8]).unwrap();
                gpu.read(&mut bytes, buffer).unwrap();
                assert_eq!(bytes, [7; 8]);
            }
        });
        gpu.free(buffer);
    }
}

mod violations {
    use super::*;

    #[test]
    #[ignore = "child-process: a test above starts it"]
    fn allocate_during_an_unguarded_transfer() {
        let gpu = open_gpu();
        let link = nccl::connect(single_rank().as_ref(), &gpu, 0).unwrap();
        let stream = gpu.new_stream().unwrap();
        let buffer = gpu.alloc(8).unwrap();
        link.exchange(stream.as_ref(), &to_itself(buffer)).unwrap();
        assert!(gpu.alloc(8).is_err());
        gpu.free(buffer);
        stream.synchronize().unwrap();
        gpu.free(gpu.alloc(8).unwrap());
        gpu.free(buffer);
    }

    #[test]
    #[ignore = "child-process: a test above starts it"]
    fn launch_during_the_transfer_of_another_communicator() {
        let gpu = open_gpu();
        let links = [(); 2].map(|()| nccl::connect(single_rank().as_ref(), &gpu, 0).unwrap());
        let buffer = gpu.alloc(8).unwrap();
        for link in &links {
            link.exchange(gpu.as_ref(), &to_itself(buffer)).unwrap();
        }
    }

    #[test]
    #[ignore = "child-process: a test above starts it"]
    fn free_what_another_stream_uses() {
        let gpu = open_gpu();
        let stream = gpu.new_stream().unwrap();
        let buffer = gpu.alloc(8).unwrap();
        stream.clear(buffer, 8).unwrap();
        gpu.free(buffer);
    }

    #[test]
    #[ignore = "child-process: a test above starts it"]
    fn close_a_gpu_before_its_memory_is_freed() {
        open_gpu().alloc(8).unwrap();
    }
}
