//! The wrapper against a fake with the same functions as the library.

use std::sync::Arc;
use std::time::Duration;

use neuroshard_kernels::backend::cuda::device::{CudaDevice, DeviceAddress};

use super::communicator::NcclCommunicator;
use super::fake::{BEHAVIOR, FakeBehavior, calls, fake_gpu, was_called};
use super::library::Library;
use super::{Error, link_with_loader};
use crate::device::{DeviceLink, DeviceRange, SendRecv};
use crate::{Communicator, thread_ranks};

type Connected = Result<Arc<dyn DeviceLink>, Error>;

fn library() -> Result<Library, Error> {
    Library::from_calls("fake".as_ref(), calls())
}

fn span(at: u64, bytes: usize) -> DeviceRange {
    DeviceRange { at: DeviceAddress(at), bytes }
}

/// A single rank with the given behavior.
fn alone(behavior: FakeBehavior) -> Result<NcclCommunicator, Error> {
    BEHAVIOR.set(behavior);
    let gpu = fake_gpu(vec![0; 64], "0");
    let id = NcclCommunicator::new_id(&library()?)?;
    // Only the never-ready case waits out its timeout; the others need slack on a busy machine.
    let timeout = match behavior {
        FakeBehavior::NeverReady => Duration::from_millis(50),
        _ => Duration::from_secs(30),
    };
    NcclCommunicator::start(&library()?, gpu, id, 0, 1, 1, timeout)
}

/// Runs `body` on ranks with a GPU each, whose 16 bytes are their rank's number.
fn on_ranks(
    bus_id: impl Fn(usize) -> String + Sync,
    body: impl Fn(&dyn Communicator, &Arc<dyn CudaDevice>, Connected) + Sync,
) {
    std::thread::scope(|scope| {
        for comm in thread_ranks(2) {
            let bus_id = &bus_id;
            let body = &body;
            scope.spawn(move || {
                let gpu = fake_gpu(vec![comm.rank() as u8; 16], &bus_id(comm.rank()));
                let name = 10 + comm.rank();
                body(comm.as_ref(), &gpu, link_with_loader(comm.as_ref(), &gpu, name, library));
            });
        }
    });
}

#[test]
fn device_to_device_transfer_works() {
    on_ranks(
        |rank| rank.to_string(),
        |comm, gpu, link| {
            let link = link.unwrap();
            assert_eq!((link.rank(), link.size()), (comm.rank(), 2));
            assert_eq!(link.describe(), "NCCL 2.30.3");
            let sends = [span(0, 1), span(2, 3)];
            let receives = [span(8, 1), span(10, 3)];
            let exchange =
                SendRecv { peer: 1 - comm.rank(), sends: sends.into(), receives: receives.into() };
            link.exchange(gpu.as_ref(), &[exchange]).unwrap();
            link.check().unwrap();
            let mut bytes = [0; 16];
            gpu.read(&mut bytes, DeviceAddress(0)).unwrap();
            let me = comm.rank() as u8;
            let other = 1 - comm.rank() as u8;
            let came = |i| i == 8 || (10..13).contains(&i);
            let want = std::array::from_fn(|i| if came(i) { other } else { me });
            assert_eq!(bytes, want);
            drop(link);
            assert!(was_called("finalize") && was_called("destroy") && !was_called("abort"));
        },
    );
}

#[test]
fn init_times_out() {
    let error = alone(FakeBehavior::NeverReady).unwrap_err();
    assert!(matches!(error, Error::TimedOut { call: "ncclCommInitRankConfig", .. }), "{error}");
    assert!(was_called("abort") && !was_called("finalize"));
}

#[test]
fn a_rejected_send_ends_its_group_and_reports_why() {
    let communicator = alone(FakeBehavior::SendFails).unwrap();
    let gpu = fake_gpu(vec![0; 64], "0");
    let exchange = SendRecv { peer: 0, sends: vec![span(0, 4)], receives: vec![] };
    let error =
        communicator.exchange(gpu.as_ref(), &[exchange], Duration::from_secs(1)).unwrap_err();
    let want = "ncclSend: invalid argument (code 4): net.cc:12 the other end has closed";
    assert_eq!(error.to_string(), want);
    assert!(was_called("end"));
}

#[test]
fn async_error_is_reported_and_aborts() {
    let communicator = alone(FakeBehavior::FailsLater).unwrap();
    let gpu = fake_gpu(vec![0; 64], "0");
    let exchange = SendRecv { peer: 0, sends: vec![span(0, 4)], receives: vec![] };
    let error =
        communicator.exchange(gpu.as_ref(), &[exchange], Duration::from_secs(1)).unwrap_err();
    assert!(error.to_string().contains("remote process exited"), "{error}");
    assert!(communicator.check().is_err());
    communicator.abort();
    let after = communicator.check().unwrap_err();
    assert!(after.to_string().contains("has ended after a failure"), "{after}");
    drop(communicator);
    assert!(was_called("abort") && !was_called("finalize"));
}

#[test]
fn failed_finalize_aborts() {
    drop(alone(FakeBehavior::FinalizeFails).unwrap());
    assert!(was_called("finalize") && was_called("abort") && !was_called("destroy"));
}

#[test]
fn load_failure_on_one_rank_reaches_all() {
    std::thread::scope(|scope| {
        for comm in thread_ranks(2) {
            scope.spawn(move || {
                let gpu = fake_gpu(vec![0; 16], &comm.rank().to_string());
                let load = || match comm.rank() {
                    0 => library(),
                    _ => Err(Error::NotFound { cause: "no such file".into() }),
                };
                let error =
                    link_with_loader(comm.as_ref(), &gpu, 10 + comm.rank(), load).unwrap_err();
                let text = error.to_string();
                let alone = comm.rank() == 1;
                assert_eq!(text.starts_with("rank 11 on "), !alone, "{text}");
            });
        }
    });
}

#[test]
fn shared_gpu_error_names_the_settings() {
    on_ranks(
        |_| "0000:1b:00.0".into(),
        |_, _, link| {
            let error = link.unwrap_err().to_string();
            assert!(error.contains("ranks 10, 11 share GPU 0000:1b:00.0"), "{error}");
            assert!(error.contains("NCCL_MULTI_RANK_GPU_ENABLE=1"), "{error}");
        },
    );
}

/// If a real NCCL is installed, its symbols resolve and behave as expected.
#[test]
fn the_installed_library_responds() {
    let library = match super::probe() {
        Ok(library) => library,
        Err(why) => return println!("SKIPPED nccl: the real library was not loaded. {why}"),
    };
    let id = NcclCommunicator::new_id(&library).unwrap();
    assert!(id.internal.iter().any(|byte| *byte != 0));
    // Without a GPU this fails with NCCL's message; with one it creates a single-rank group.
    let gpu = fake_gpu(vec![0; 64], "0");
    let started = NcclCommunicator::start(&library, gpu, id, 0, 1, 1, Duration::from_secs(60));
    match started {
        Ok(communicator) => communicator.check().unwrap(),
        Err(Error::Call { cause, .. }) => {
            assert!(cause.contains("(code "), "{cause}");
            println!("{cause}");
        }
        Err(error) => panic!("{error}"),
    }
}
