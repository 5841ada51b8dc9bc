//! The tests of the run-time loader, over the linked library. `scripts/lab/mpi.sh linked` starts
//! this program with `mpirun`.

#[path = "../../train/tests/support/communicator_cases.rs"]
mod cases;
#[path = "../../train/tests/support/link_cases.rs"]
mod link_cases;
#[path = "../../train/tests/collective/mpi.rs"]
mod ranks;

fn main() {
    ranks::main(neuroshard_mpi::LINKED);
}
