//! Machines that pool their memory.

use std::fs;

use neuroshard::job::DirectoryKind;

use crate::workspace::Workspace;

/// A model that does not fit into the [`MEMORY`] of one machine, or of two.
const CONFIG: &str = "
model = { width = 64, layers = 6, heads = 2, kv_heads = 1, ffn = 192, vocab = 300, cut_every = 1 }
train = { steps = 5, seq_len = 16, batch_sequences = 8, eval_sequences = 2 }
device = { kind = 'cpu', threads = 1 }
";
const MEMORY: &str = "--memory 60.6MiB";

#[test]
fn a_pool_equals_one_large_machine() {
    let dir = Workspace::new();
    fs::write(dir.path("pool.toml"), CONFIG).unwrap();
    let lead =
        format!("pool start --listen 127.0.0.1:0 {MEMORY} train --out pooled --config pool.toml");
    let leader = dir.start("leader.log", &lead);
    dir.wait_for("leader.log", "do not fit on 1 machine");
    let _machines = ["a", "b"].map(|name| {
        let join = format!("join pooled.pool/invitation --name {name} --threads 1 {MEMORY}");
        dir.start(&format!("{name}.log"), &join)
    });
    dir.wait_for_success("leader.log", leader);

    dir.assert_is_listed("pooled", DirectoryKind::Run);
    dir.assert_is_listed("pooled.pool", DirectoryKind::Pool);

    dir.run("train --out alone --config pool.toml");
    assert_eq!(dir.state_hash("pooled"), dir.state_hash("alone"));
}
