//! `build.rs` under the real cargo: which CUDA compiler it uses, and where it keeps the fatbins.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A workspace with our `build.rs`, one empty kernel and an empty crate.
struct Workspace(tempfile::TempDir);

impl Workspace {
    fn new() -> Self {
        let workspace = Self(tempfile::tempdir().unwrap());
        let compiler = "crates/kernels/src/backend/cuda/compiler.rs";
        for file in ["build.rs", compiler, "scripts/requirements.sh", "scripts/setup-cuda.sh"] {
            let original = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
            workspace.write(file, &fs::read_to_string(original).unwrap());
        }
        workspace.write("Cargo.toml", "workspace = { members = ['crates/*'], resolver = '3' }");
        let package = "package = { name = 'kernels', edition = '2024', build = '../../build.rs' }";
        workspace.write("crates/kernels/Cargo.toml", package);
        for file in
            ["kernels/layers/rope.cu", "crates/kernels/src/lib.rs", "crates/kernels/tests/a.rs"]
        {
            workspace.write(file, "");
        }
        workspace
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }

    fn write(&self, file: &str, text: &str) {
        fs::create_dir_all(self.path(file).parent().unwrap()).unwrap();
        fs::write(self.path(file), text).unwrap();
        fs::set_permissions(self.path(file), fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// Runs a shell script, with `bin` first on the PATH. Returns what it has printed.
    #[track_caller]
    fn run(&self, script: &str, code: i32) -> String {
        let mut shell = Command::new("bash");
        shell.args(["-c", &format!("PATH=$PWD/bin:$PATH; {script}")]).current_dir(&self.0);
        for variable in ["NVCC", "CARGO_TARGET_DIR", "RUSTC_WRAPPER", "NEUROSHARD_TESTS"] {
            shell.env_remove(variable);
        }
        let output = shell.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{text}");
        text
    }

    fn compilations(&self) -> usize {
        fs::read_to_string(self.path("compiled")).unwrap_or_default().lines().count()
    }
}

const COMPILER: &str = r#"#!/bin/sh
echo "NVRTC, V12.8.93"
for word; do [ "$last" != -o ] || echo "$word" | tee -a compiled >"$word"; last=$word; done
"#;
const NO_KERNELS: &str = "built without kernels";

#[test]
fn an_old_nvcc_is_used_only_if_it_is_named_and_profiles_share_their_fatbins() {
    let workspace = Workspace::new();
    workspace.write("scripts/setup-cuda.sh", "# There is no driver.");
    workspace.write("bin/nvcc", "#!/bin/sh\necho 'Unsupported gpu architecture' >&2; exit 1");
    assert!(workspace.run("cargo build", 0).contains(NO_KERNELS));

    workspace.write("target/cuda/nvrtc-compiler", COMPILER);
    let text =
        workspace.run("touch kernels/layers/rope.cu; cargo build && cargo build --release", 0);
    assert!(!text.contains("warning"), "{text}");
    assert_eq!(workspace.compilations(), 1);
    workspace.run("ls target/fatbins/rope-*.fatbin", 0);

    let text = workspace.run("NVCC=nvcc cargo build", 101);
    assert!(text.contains("kernels/layers/rope.cu does not compile"), "{text}");
    assert!(text.contains("Unsupported gpu architecture"), "{text}");

    // The scripts also depend on the layout of cargo's target folder.
    workspace.run(". scripts/requirements.sh; \"$(test_program a)\" --list", 0);
}

#[test]
fn a_build_installs_the_compiler_where_there_is_a_driver() {
    let workspace = Workspace::new();
    workspace.write("scripts/cuda/nvrtc-compiler.cc", "");
    workspace.write("bin/nvidia-smi", "");
    workspace.write("bin/python3", "#!/bin/sh\nexit 1");
    workspace.write("bin/apt-get", "#!/bin/sh\ntouch asked-apt");
    // As `cargo install --git` does, it builds outside of the checkout.
    let build = "cargo build --target-dir elsewhere";
    let text = workspace.run(build, 0);
    assert!(text.contains("pip is missing") && text.contains(NO_KERNELS), "{text}");
    assert!(!workspace.path("asked-apt").exists());

    workspace.write("compiler", COMPILER);
    workspace.write("bin/python3", "#!/bin/sh\nmkdir -p elsewhere/cuda.new");
    workspace.write("bin/g++", "#!/bin/sh\ncp compiler elsewhere/cuda.new/nvrtc-compiler");
    let text = workspace.run(&format!("NVCC=none {build}"), 0);
    assert!(text.contains(NO_KERNELS) && !workspace.path("elsewhere/cuda").exists(), "{text}");

    assert!(!workspace.run(build, 0).contains("warning"));
    assert_eq!(workspace.compilations(), 1);
    let again = workspace.run(build, 0);
    assert!(!again.contains("Compiling"), "{again}");
}
