//! An NCCL or MPI library that cannot be used gives an error with a remedy, and no panic.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::process::{Ran, shell};
#[cfg(not(feature = "mpi"))]
use crate::process::{latest_checkpoint, small_run, state_hash, train};
use crate::transcript::{self, Transcript};

/// Compiles `dir/file`, which has the C code in `source` and an empty function for each of `stubs`.
fn build_library(dir: &Path, file: &str, source: &str, stubs: &str) {
    let stubs = stubs.split_whitespace().map(|name| format!("int {name}() {{ return 0; }}\n"));
    let source_file = dir.join("library.c");
    fs::write(&source_file, stubs.collect::<String>() + source).unwrap();
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o"]).arg(dir.join(file)).arg(source_file);
    assert!(cc.status().unwrap().success());
}

/// Runs the program with the libraries in `dir`, and with these `NAME=value` settings.
fn run_with(dir: &Path, variables: &str, args: &[&str]) -> Ran {
    shell(&format!("LD_LIBRARY_PATH={dir:?} {variables} $PROGRAM \"$@\""), args)
}

/// The line of `neuroshard doctor` about `component`.
fn doctor_line(dir: &Path, variables: &str, component: &str) -> String {
    let ran = run_with(dir, variables, &["doctor"]).ok();
    ran.stdout.lines().find(|line| line.starts_with(component)).unwrap().to_owned()
}

/// Compiles `dir/libnccl.so.2`, which reports the version `code`.
fn build_nccl(dir: &Path, code: u32) {
    const STUBS: &str = "ncclGetUniqueId ncclCommInitRankConfig ncclCommGetAsyncError \
                         ncclCommFinalize ncclCommDestroy ncclCommAbort ncclGetErrorString \
                         ncclGetLastError ncclGroupStart ncclGroupEnd ncclSend ncclRecv";
    let source = format!("int ncclGetVersion(int* code) {{ *code = {code}; return 0; }}");
    build_library(dir, "libnccl.so.2", &source, STUBS);
}

#[test]
fn doctor_finds_nccl_by_its_soname_or_in_a_wheel_or_says_why_not() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let path = format!("PATH={:?}", dir.join("venv/bin"));
    let record_line = || transcript::record(doctor_line(dir, &path, "NCCL "));
    // The loader stops at this file, so an NCCL that the machine may have is not found.
    fs::write(dir.join("libnccl.so.2"), "").unwrap();
    record_line();
    build_library(dir, "libnccl.so.2", "", "ncclGetVersion ncclGetUniqueId");
    record_line();
    build_nccl(dir, 21_701);
    record_line();
    // A wheel is used only if the system has no usable NCCL.
    let wheel = dir.join("venv/lib/python3.12/site-packages/nvidia/nccl/lib");
    fs::create_dir_all(&wheel).unwrap();
    build_nccl(&wheel, 22_709);
    record_line();
    build_nccl(dir, 21_800);
    record_line();
}

#[test]
fn versions_of_nccl_that_can_crash_at_the_end_are_passed_over() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let wheel = dir.join("venv/lib/python3.12/site-packages/nvidia/nccl/lib");
    fs::create_dir_all(&wheel).unwrap();
    build_nccl(&wheel, 22_709);
    let in_venv = format!("PATH={:?}", dir.join("venv/bin"));
    for (code, used) in
        [(22_203, "2.22.3"), (22_602, "2.26.2"), (22_300, "2.27.9"), (22_501, "2.27.9")]
    {
        build_nccl(dir, code);
        assert!(doctor_line(dir, &in_venv, "NCCL ").ends_with(used), "{code}");
    }
    let later = format!("PATH= LD_LIBRARY_PATH={dir:?}:{wheel:?}");
    assert!(doctor_line(dir, &later, "NCCL ").ends_with("2.27.9"));
    let alone = doctor_line(dir, "PATH=", "NCCL ");
    assert!(alone.contains("version 2.25.1, which can crash"), "{alone}");
}

/// Compiles a CUDA 12.8 driver without GPUs, all of whose functions return `code`.
fn build_driver(dir: &Path, file: &str, code: u32) {
    let source = format!(
        "int cuDriverGetVersion(int* version) {{ *version = 12080; return {code}; }}
         int cuInit(unsigned flags) {{ return {code}; }}
         int cuDeviceGetCount(int* count) {{ *count = 0; return {code}; }}"
    );
    fs::create_dir_all(dir).unwrap();
    build_library(dir, file, &source, "");
}

#[test]
fn the_stub_of_the_cuda_toolkit_does_not_hide_the_driver() {
    const STUB_LIBRARY: u32 = 34;
    let temp = tempfile::tempdir().unwrap();
    let [driver, stubs] = ["driver", "stubs"].map(|name| temp.path().join(name));
    build_driver(&driver, "libcuda.so.1", 0);
    // Containers often give the stub the driver's name too.
    for name in ["libcuda.so", "libcuda.so.1"] {
        build_driver(&stubs, name, STUB_LIBRARY);
        let line = doctor_line(&stubs, &format!("LD_LIBRARY_PATH={stubs:?}:{driver:?}"), "driver ");
        assert!(line.contains("12.8") && !line.contains("missing"), "{name}: {line}");
        // A machine with a driver of its own uses that one.
        let report = run_with(&stubs, "", &["doctor"]).ok().stdout;
        let plain = run_with(temp.path(), "", &["doctor"]).stdout;
        let has_driver = !plain.contains("no NVIDIA driver");
        assert_eq!(report.contains("only the CUDA toolkit's stub"), !has_driver, "{report}");
    }
}

#[test]
#[cfg(not(feature = "mpi"))]
fn an_mpi_with_an_unknown_abi_needs_the_cargo_feature() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    build_mpi(dir, "Exotic MPI 1.0", "");
    transcript::record(doctor_line(dir, "NEUROSHARD_MPI_LIB=libmock.so", "MPI "));
}

/// Compiles `dir/libmock.so`, an MPI that always starts with one rank, after it has run `init`.
#[cfg(not(feature = "mpi"))]
fn build_mpi(dir: &Path, name: &str, init: &str) {
    const STUBS: &str = "MPI_Initialized MPI_Finalize MPI_Abort MPI_Comm_rank MPI_Comm_get_attr \
                         MPI_Comm_set_errhandler MPI_Error_string MPI_Isend MPI_Irecv MPI_Test \
                         MPI_Get_count";
    let source = format!(
        r#"#include <string.h>
        #include <unistd.h>
        int MPI_Get_library_version(char* text, int* len) {{
            *len = strlen(strcpy(text, "{name}"));
            return 0;
        }}
        int MPI_Init_thread(void* a, void* b, int want, int* got) {{
            {init}
            *got = want;
            return 0;
        }}
        int MPI_Comm_size(long comm, int* size) {{ *size = 1; return 0; }}"#
    );
    build_library(dir, "libmock.so", &source, STUBS);
}

/// Trains in `dir/run` on two ranks with that library. `launcher` has the variables of rank `R`.
#[cfg(not(feature = "mpi"))]
fn run_two_ranks(dir: &Path, launcher: &str) -> [Ran; 2] {
    let args = small_run(&dir.join("run"), &["parallel.oversubscribe=true"]);
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    let marker = dir.join("marker");
    let run = |rank: &str| {
        let mpi = format!("NEUROSHARD_MPI_LIB=libmock.so NEUROSHARD_MPI_MARKER={marker:?}");
        run_with(dir, &format!("{mpi} {}", launcher.replace("=R", rank)), &args)
    };
    std::thread::scope(|scope| {
        ["=0", "=1"].map(|rank| scope.spawn(move || run(rank))).map(|it| it.join().unwrap())
    })
}

#[test]
#[cfg(not(feature = "mpi"))]
fn ranks_whose_mpi_is_unusable_train_over_sockets() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    train(&dir.join("alone"), &[]).ok();
    let hash = |run: &str| state_hash(latest_checkpoint(&dir.join(run)).as_ref());
    // The first shows before MPI_Init, and the others after it.
    let cases = [
        ("Exotic MPI 1.0", "PMI_RANK=R PMI_SIZE=2"),
        ("MPICH 9", "PMI_RANK=R PMI_SIZE=2"),
        ("MPICH 9", "PALS_RANKID=R NEUROSHARD_RANKS=2"),
    ];
    for (name, launcher) in cases {
        build_mpi(dir, name, "");
        let [first, second] = run_two_ranks(dir, launcher).map(Ran::ok);
        let warning = first.stderr.lines().skip_while(|line| !line.contains("do not use MPI"));
        transcript::record(warning.take(2).collect::<Vec<_>>().join("\n"));
        assert!(!second.stderr.contains("MPI"), "{}", second.stderr);
        assert_eq!(hash("run"), hash("alone"));
        assert!(!dir.join("marker").exists());
        fs::remove_dir_all(dir.join("run")).unwrap();
    }
    let [first, _] = run_two_ranks(dir, "PALS_RANKID=R PALS_LOCAL_SIZE=2").map(|it| it.exited(1));
    transcript::record(&first.stderr[first.stderr.find("error: ").unwrap()..]);
}

#[test]
#[cfg(not(feature = "mpi"))]
fn an_mpi_that_ends_the_process_leaves_the_marker() {
    let temp = tempfile::tempdir().unwrap();
    build_mpi(temp.path(), "MPICH 9", "_exit(15);");
    for ran in run_two_ranks(temp.path(), "PMI_RANK=R PMI_SIZE=2") {
        ran.exited(15);
    }
    assert!(temp.path().join("marker").exists());
}
