//! Development tasks, run as `cargo xtask COMMAND`.
//!
//! Every command runs in the root of the repository. This crate depends on no other crate of the
//! workspace, so it builds in seconds.

mod cuda;
mod docs;
mod process;
mod simulate;
mod skips;
mod test;
mod tools;
mod workspace;
mod wrapper;

use std::process::ExitCode;

/// Errors are only ever printed, so any message will do: `Err(format!(..).into())`.
type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A subcommand. `run` gets the arguments after its name.
struct Task {
    name: &'static str,
    help: &'static str,
    run: fn(&[String]) -> Result,
}

const TASKS: &[Task] = &[
    Task { name: "help", help: "list these commands", run: help },
    Task { name: "test", help: "run the checks; see `cargo xtask test --help`", run: test::run },
    Task {
        name: "step",
        help: "run one step of `test` as is, without its prerequisites",
        run: test::run_step,
    },
    Task { name: "require", help: "install the named tools if they are missing", run: tools::run },
    Task { name: "path", help: "print this program's path, for RUSTC_WRAPPER", run: path },
    // Checks that are steps of `test`.
    Task { name: "check-docs", help: "run every documented command", run: docs::commands::run },
    Task { name: "check-guide", help: "follow the tutorials", run: docs::guide::run },
    Task {
        name: "check-kernels",
        help: "inspect the machine code of the CUDA kernels",
        run: cuda::machine_code::run,
    },
    Task {
        name: "check-emulator",
        help: "run the kernels' machine code on the emulator, also with planted bugs",
        run: cuda::emulator::run,
    },
    Task {
        name: "check-cute",
        help: "compare tensor-core layouts with NVIDIA's CuTe",
        run: cuda::cute::run,
    },
    Task {
        name: "check-triton",
        help: "run kernels that Triton has compiled on the emulator",
        run: cuda::triton::run,
    },
    // Other tasks.
    Task {
        name: "write-commands",
        help: "generate the reference of commands",
        run: docs::reference::run,
    },
    Task { name: "simulate", help: "search for protocol bugs by simulation", run: simulate::run },
];

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match dispatch(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn dispatch(arguments: &[String]) -> Result {
    let Some((name, arguments)) = arguments.split_first() else {
        return help(&[]);
    };
    if wrapper::is_compiler(name) {
        return wrapper::run(name, arguments);
    }
    let Some(task) = TASKS.iter().find(|task| task.name == name) else {
        return Err(format!("unknown command `{name}`; see `cargo xtask help`").into());
    };
    std::env::set_current_dir(workspace::root())?;
    (task.run)(arguments)
}

fn help(_: &[String]) -> Result {
    println!("Usage: cargo xtask COMMAND [ARGUMENTS]\n");
    for task in TASKS {
        println!("  {:<16} {}", task.name, task.help);
    }
    Ok(())
}

fn path(_: &[String]) -> Result {
    println!("{}", std::env::current_exe()?.display());
    Ok(())
}
