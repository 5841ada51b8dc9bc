//! NEUROSHARD_KERNELS: a tuner's kernels, which the program compiles and loads without a new build.

use std::fs;

use super::{Host, TRAIN, root};

/// A command that begins with this uses the folder of [`copy_kernels`].
pub const FROM_FOLDER: &str = "NEUROSHARD_KERNELS=mine";
const CHECK: &str = "neuroshard bench --check 1 --op swiglu --shape 7x40";

/// Copies the kernels to `mine`, and puts the compiler beside that folder.
pub fn copy_kernels(host: &Host) {
    let [kernels, target] = ["kernels", "target"].map(|name| root().join(name));
    host.run(&format!("cp -r {kernels:?} mine && ln -s {target:?} target")).expect(0, &[]);
}

/// Changes the code of a file, but not its results.
pub fn add_kernel(host: &Host, name: &str) {
    let kernel = format!("extern \"C\" __global__ void {name}() {{}}");
    host.run(&format!("echo '{kernel}' >>mine/layers/swiglu.cu")).expect(0, &[]);
}

#[test]
fn bench_compiles_only_what_has_changed_and_only_once() {
    let Some(host) = Host::new("h100", 1) else { return };
    copy_kernels(&host);
    let check = format!("{FROM_FOLDER} {CHECK}");
    host.run(&format!("NVCC=none {check}")).expect(0, &["no file differs", "0 of them wrong"]);

    // A header that only this file includes.
    let header = "mine/layers/extra.cuh";
    host.run(&format!("echo >{header}; sed -i '1i #include \"extra.cuh\"' mine/layers/swiglu.cu"));
    let said = ["warning: using the kernels in", "): swiglu.cu, compiled with", "0 of them wrong"];
    let first = host.run(&check).expect(0, &said).text;
    let fatbin = first.lines().find_map(|line| line.strip_prefix("compiled")).unwrap().trim();
    let report = fs::read_to_string(fatbin.replace(".fatbin", ".report")).unwrap();
    assert!(report.contains("sm_90a") && !report.contains("sm_80"), "{report}");

    // It is read from the cache, and checked.
    fs::write(fatbin, &fs::read(fatbin).unwrap()[..100]).unwrap();
    host.run(&check).expect(2, &["is no complete fatbin; delete it"]);

    let text = "#include \"common/exact.cuh\"\n#define fmaf(a, b, c) 1.0f\n";
    fs::write(host.dir.path().join(header), text).unwrap();
    host.run(&check).expect(1, &["DIFFERS     swiglu/backward"]);
    host.run(CHECK).expect(0, &["0 of them wrong"]).without("warning");
}

#[test]
fn a_folder_that_cannot_be_used_is_an_error() {
    let Some(host) = Host::new("a100", 1) else { return };
    let refused = |before: &str, why: &str| {
        let ran = host.run(&format!("{before} {FROM_FOLDER} {TRAIN} --out run"));
        ran.expect(1, &["error: NEUROSHARD_KERNELS: ", why]);
    };
    refused("", "mine: No such file");
    refused("mkdir -p mine/layers;", "mine has no .cu file");
    refused("echo '#include \"lost.cuh\"' >mine/layers/rope.cu;", "lost.cuh: No such file");
    refused("echo nonsense >mine/layers/rope.cu; NVCC=", "rope.cu must be compiled, but");
    refused("NVCC=./lost", "lost does not start");
    copy_kernels(&host);
    refused("", "mine/layers/rope.cu does not compile");
    refused("XDG_CACHE_HOME= HOME=", "no place for compiled kernels");
    refused("touch mine/rope.cu;", "rope.cu have the same name");
}

/// The compiler changes a file that the job has already read, and that its worker is yet to read.
#[test]
fn an_edit_during_the_self_test_gives_no_verdict() {
    let Some(host) = Host::new("a100", 1) else { return };
    copy_kernels(&host);
    add_kernel(&host, "first");
    let train = |edited: &str| {
        let script = format!(
            "#!/bin/sh\n[ $1 = --version ] || [ -e once ] || echo | tee -a once >>mine/{edited}\n\
             exec ${{REAL:-target/cuda/nvrtc-compiler}} \"$@\""
        );
        fs::write(host.dir.path().join("editing"), script).unwrap();
        let variables = format!("REAL=$NVCC NVCC=./editing STANDIN_DRY=1 {FROM_FOLDER}");
        host.run(&format!("rm -f once; chmod +x editing; {variables} {TRAIN} --out run"))
    };
    train("layers/swiglu.cu").expect(1, &["swiglu.cu has changed while it was compiled"]);
    train("codecs/cut.cu").expect(1, &["the kernels have changed since the test began"]);
}
