//! `check-cute`: compares our tensor-core layouts with NVIDIA's; see
//! `tests/emulator/cute_check.cc`.

use std::path::Path;
use std::process::Stdio;

use super::{TOOLKIT, emulator};
use crate::process::{Run, TempDir, cmd};
use crate::{Result, tools};

pub fn run(_: &[String]) -> Result {
    if !emulator::has_tools() || !tools::require(&["cutlass"]) {
        return Ok(());
    }
    let dir = TempDir::new()?;
    let program = dir.path().join("cute_check");
    let mut compile = cmd!("g++", "-std=c++17", "tests/emulator/cute_check.cc", "-o", &program);
    let cuda = Path::new(TOOLKIT).join("include");
    for headers in [tools::cutlass_headers(), cuda.join("cccl"), cuda] {
        compile.arg("-isystem").arg(headers);
    }
    compile.run()?;
    // Its results are on stderr. On stdout, CuTe complains that a host has no shared addresses.
    cmd!(program).stdout(Stdio::null()).run()
}
