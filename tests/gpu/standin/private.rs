//! Private training on several GPUs. `tests/train/diloco/gpu.rs` counts the transfers of one.

use super::{Host, TRAIN};

/// ZeRO-2 takes two passes over the sequences, and each rank adds the noise of its partition.
#[test]
fn a_private_run_on_two_gpus_matches_the_cpu_hash() {
    let Some(host) = Host::new("a100", 2) else { return };
    let sets = "--set privacy.noise=1 --set train.steps=1 --set train.batch_sequences=2 \
                --set optim.kind=adamw --set parallel.shards=2 --set numerics.profile=grid";
    let on_gpus = host.run(&format!("{TRAIN} --out gpu {sets} --ranks 2 --set parallel.zero=2"));
    let hash = on_gpus.expect(0, &["from device to device"]).state_hash();
    // Without its checkpoints, the run starts again with the same secret.
    let again =
        "rm -r gpu/checkpoints; neuroshard train --out gpu --resume-or-start --set device.kind=cpu";
    assert_eq!(host.run(again).expect(0, &["device      cpu"]).state_hash(), hash);
}
