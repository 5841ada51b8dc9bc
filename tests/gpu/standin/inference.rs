//! `chat`, `eval`, `serve` and `audit` on a GPU, and their fallback to the CPU.

use super::Host;

/// Runs each command on the model of `run`, which the GPU of `host` can compute.
pub fn assert_matches_cpu(host: &Host, run: &str) {
    let generate = format!("neuroshard chat {run} '' --tokens 3 --samples 2 --verbose");
    let eval = format!("neuroshard eval {run} --sequences 1 --json");
    host.run(&format!("{generate} >gpu.txt && {generate} --set device.kind=cpu | cmp - gpu.txt"))
        .expect(0, &["on cuda:0 stand-in", "on cpu"]);
    assert!(host.kernels("launched").contains("attention_decode_grid_64"));

    let [on_gpu, on_cpu] = ["cuda", "cpu"].map(|device| {
        let ran = host
            .run(&format!("{eval} --set device.kind={device} 2>/dev/null"))
            .expect(0, &[device]);
        serde_json::from_str::<serde_json::Value>(&ran.text).unwrap()["loss"].as_f64().unwrap()
    });
    assert_eq!(on_gpu, on_cpu);

    host.run(&format!("run={run}; {SERVE_ONE_REQUEST}")).expect(0, &["on cuda:0 stand-in"]);
    for (flag, uses_gpu) in [("", true), ("--set device.kind=cpu", false)] {
        let audit = format!("neuroshard audit answer.json --model {run} {flag}");
        host.run(&audit).expect(0, &["equal"]);
        assert_eq!(host.kernels("launched").contains("attention_decode_grid_64"), uses_gpu);
    }
}

#[test]
fn an_unsuitable_gpu_is_replaced_by_the_cpu_with_the_reason() {
    let Some(host) = Host::new("a100", 1) else { return };
    let short = "--set train.steps=1 --set train.batch_sequences=1 --set optim.kind=adamw";
    let generate = "neuroshard chat cpu '' --tokens 1 --verbose";
    let falls_back = |variable: &str, why: &str| {
        let ran = host.run(&format!("{variable} {generate}"));
        ran.expect(0, &["warning: running on the CPU", why, "on cpu"]);
    };
    host.cpu_hash(short);
    // The weights would fit, but not the scratch buffer of decoding.
    falls_back("STANDIN_MEMORY=2000000", "the model needs 257 MiB");
    for long in ["eval cpu --sequences 1 --seq-len 512", "chat cpu '' --tokens 2000"] {
        let ran = host.run(&format!("STANDIN_MEMORY={} neuroshard {long}", (256 << 20) + 200_000));
        ran.expect(0, &["running on the CPU", "the model needs"]);
    }
    falls_back("STANDIN_DRY=1", "does not reproduce the CPU's results");
    host.cpu_hash(&format!("{short} --set numerics.profile=f32"));
    falls_back("", "cannot compute the model's profile, f32");
    host.cpu_hash(&format!("{short} --set model.head_dim=256"));
    falls_back("", "no kernels for heads of 256");
    host.run(&format!("{generate} --set device.kind=cuda"))
        .expect(1, &["heads of 256", "--set device.kind=cpu"]);
    host.run(&format!("{generate} --set device.kind=gpu")).expect(1, &["device.kind", "cuda"]);
}

/// Serves `$run`, and saves one response as `answer.json`.
pub const SERVE_ONE_REQUEST: &str = r#"
neuroshard serve $run --address 127.0.0.1:0 >serve.log &
trap "kill $!" EXIT
until port=$(grep -soP 'serves.*:\K[0-9]+' serve.log); do kill -0 $! || exit 1; sleep 0.05; done
body='{"prompt": [1, 2], "max_tokens": 3}'
exec 3<>/dev/tcp/127.0.0.1/$port
printf '%s\r\n' 'POST /v1/completions HTTP/1.1' 'Host: 127.0.0.1' 'Connection: close' \
  "Content-Length: ${#body}" '' >&3
printf %s "$body" >&3
grep '^{' <&3 >answer.json && cat serve.log
"#;
