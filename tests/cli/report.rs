//! `neuroshard status --out`: pages from synthetic run directories, and how a browser shows them.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use neuroshard::report;

const EVIL: &str = "</script><script>alert(1)</script>&\"'<b>";

/// A run of `train` with a line for each of `steps`.
fn training(dir: &Path, name: &str, steps: usize) {
    let run = dir.join(name);
    fs::create_dir_all(&run).unwrap();
    fs::write(run.join("config.toml"), format!("[run]\nseed = {}\n", name.len())).unwrap();
    let mut lines = String::with_capacity(200 * steps);
    for i in 1..=steps {
        let loss = 4.0 + 6.0 / (1.0 + i as f64 / 50.0) + 0.05 * ((i * 37) % 11) as f64;
        let loss = if i % 977 == 500 { "null".to_owned() } else { format!("{loss:.4}") };
        let _ = writeln!(
            lines,
            "{{\"kind\":\"step\",\"step\":{i},\"loss\":{loss},\"lr\":{:e},\"grad_norm\":{},\
             \"skipped\":false,\
             \"tokens\":{},\"step_ms\":12.5,\"exchange_ms\":0.0,\"tokens_per_s\":{},\
             \"gflops\":1.0,\"mfu\":null}}",
            1e-3 * (i.min(100) as f64 / 100.0),
            1.0 + (i % 7) as f64,
            8192 * i,
            655_360.0 + (i % 13) as f64
        );
        if i % (steps / 10).max(1) == 0 {
            let _ =
                writeln!(lines, "{{\"kind\":\"eval\",\"step\":{i},\"loss\":4.5,\"eval_ms\":5.0}}");
        }
    }
    fs::write(run.join("metrics.jsonl"), lines).unwrap();
}

fn page(paths: &[PathBuf]) -> String {
    report::render_html(paths, "title").expect("a page")
}

/// The diagnosis of a 200-step run whose loss, learning rate and `"key":value,` are functions of
/// its progress. Every 20 steps there is an evaluation with the loss `held_out`.
fn diagnosis(
    sets: &str,
    step: impl Fn(f64) -> (f64, f64, &'static str),
    held_out: impl Fn(f64) -> f64,
) -> String {
    let dir = tempfile::tempdir().unwrap();
    let run = dir.path().join("run");
    fs::create_dir(&run).unwrap();
    fs::write(run.join("config.toml"), sets).unwrap();
    let mut lines = String::new();
    for i in 1..=200 {
        let done = f64::from(i) / 200.0;
        let (loss, lr, more) = step(done);
        // Losses of single steps differ by up to 2%.
        let loss = loss * (0.99 + 0.002 * f64::from(i * 37 % 11));
        let _ = writeln!(
            lines,
            "{{\"kind\":\"step\",\"step\":{i},\"loss\":{loss},\"lr\":{lr},{more}\"step_ms\":10.0}}"
        );
        if i % 20 == 0 {
            let loss = held_out(done);
            let _ = writeln!(lines, "{{\"kind\":\"eval\",\"step\":{i},\"loss\":{loss}}}");
        }
    }
    fs::write(run.join("metrics.jsonl"), lines).unwrap();
    let all = report::diagnose(std::slice::from_ref(&run)).unwrap();
    let html = page(&[run]);
    assert!(all.iter().all(|what| html.contains(&what.replace('"', "&quot;"))), "{all:?}");
    all.join("\n")
}

#[test]
fn anomalies_in_a_curve_are_reported_with_a_reason() {
    let falling = |done: f64| 2.0 + 4.0 / (1.0 + 10.0 * done);
    let decayed = |done: f64| 1e-3 * (1.0 - done);
    let usual = move |done: f64| (falling(done), decayed(done), "");
    assert_eq!(diagnosis("[train]\nsteps = 200", usual, falling), "");
    let diverged = |done: f64| (falling(done) + 9.0 * (done - 0.5).max(0.0), 1e-3, "");
    let rate = "[optim]\nlr = 0.5";
    let found = diagnosis(rate, diverged, falling);
    assert!(found.contains("since step 81") || found.contains("since step 101"), "{found}");
    assert!(found.contains("optim.lr = 0.5 is probably too high"), "{found}");
    for (found, words) in [
        (diagnosis("", usual, |done| 3.0 + (done - 0.5).abs()), "lowest after step 100 (3)"),
        (diagnosis(rate, |_| (8.0, 1e-9, ""), |_| 8.0), "optim.lr = 0.5 is probably too low"),
        (diagnosis("", |done| (falling(done.min(0.4)), decayed(done), ""), |_| 3.0), "grow"),
        (diagnosis("[train]\nsteps = 200", |done| (falling(done), 1e-3, ""), falling), "\"wsd\""),
        (
            diagnosis("", |done| (falling(done), decayed(done), "\"exchange_ms\":4.0,"), falling),
            "ranks 40% of the time",
        ),
        (
            diagnosis("", |done| (falling(done), decayed(done), "\"skipped\":true,"), falling),
            "200 of 200 steps were skipped",
        ),
    ] {
        assert!(found.contains(words) && found.lines().count() == 1, "no {words} in {found}");
    }
}

#[test]
fn training_runs_are_compared() {
    let dir = tempfile::tempdir().unwrap();
    training(dir.path(), "a", 3000);
    training(dir.path(), "bb", 500);
    let html = page(&[dir.path().join("a"), dir.path().join("bb")]);
    for words in [
        "Training runs",
        "Training loss over tokens",
        "Training loss over time",
        "Held-out loss over tokens",
        "Learning rate",
        "Gradient norm",
        "tokens per second",
        "run.<wbr>seed",
        "config.toml, BLAKE3 ",
        "without a value",
    ] {
        assert!(html.contains(words), "no {words}");
    }
    // These were not logged.
    assert!(!html.contains("Model FLOP utilization") && !html.contains("Memory</figcaption>"));
    assert!(!html.contains("NaN"));
}

#[test]
fn losses_can_be_written_as_a_standalone_chart() {
    let dir = tempfile::tempdir().unwrap();
    training(dir.path(), "a", 3000);
    let svg = report::render_loss_svg(&[dir.path().to_owned()], "a <b>").unwrap();
    assert!(svg.starts_with("<svg xmlns=") && svg.ends_with("</svg>\n"));
    assert!(svg.contains("a &lt;b&gt;") && svg.contains("held-out loss") && svg.len() < 60_000);
}

#[test]
fn tables_start_with_the_losses_and_list_shared_settings() {
    let dir = tempfile::tempdir().unwrap();
    for (name, seq_len, rate) in [("a", 16, 1), ("b", 16, 2)] {
        training(dir.path(), name, 20);
        let settings = format!("[train]\nseq_len = {seq_len}\n[optim]\nlr = {rate}\n");
        fs::write(dir.path().join(name).join("config.toml"), settings).unwrap();
        let metrics = dir.path().join(name).join("metrics.jsonl");
        let lines = fs::read_to_string(&metrics).unwrap();
        let lines = lines
            .replace("\"eval_ms\"", "\"eval_tokens\":64,\"bits_per_byte\":1.25,\"eval_ms\"")
            .replace("\"mfu\":null", "\"mfu\":null,\"memory_bytes\":120000000");
        fs::write(metrics, lines).unwrap();
    }
    let html = page(&[dir.path().to_owned()]);
    let head = "<th>run</th><th>held-out loss</th><th>bits per byte</th><th>training loss</th>\
                <th>optim.<wbr>lr</th><th>steps</th>";
    assert!(html.contains(head), "{}", &html[html.find("<thead>").unwrap()..][..600]);
    assert!(html.contains("Held-out losses are means over 4 sequences of 16 tokens."));
    assert!(html.contains("<td class=\"n\">120 MB</td>") && html.contains("<b>120 MB</b>"));
}

#[test]
fn file_contents_are_escaped() {
    let dir = tempfile::tempdir().unwrap();
    let run = dir.path().join("run <b>&\"' x");
    fs::create_dir_all(&run).unwrap();
    let quoted = serde_json::to_string(EVIL).unwrap();
    fs::write(run.join("metrics.jsonl"), "<script>\n").unwrap();
    fs::write(run.join("config.toml"), format!("x = {quoted}\n")).unwrap();
    let trained = dir.path().join("trained");
    fs::create_dir_all(&trained).unwrap();
    fs::write(trained.join("metrics.jsonl"), format!("{{\"kind\":{quoted},\"loss\":1}}\n"))
        .unwrap();
    fs::write(trained.join("config.toml"), EVIL).unwrap();
    let html = report::render_html(&[dir.path().to_owned()], EVIL).unwrap();
    assert!(
        !html.contains("<script") && !html.contains("<b>&") && !html.contains("alert(1)</script>")
    );
    assert!(html.contains("&lt;script&gt;alert(1)"));
}

#[test]
fn empty_and_incomplete_dirs_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str, file: &str, text: &str| {
        fs::create_dir_all(dir.path().join(name)).unwrap();
        fs::write(dir.path().join(name).join(file), text).unwrap();
        dir.path().join(name)
    };
    for (file, text) in [("metrics.jsonl", ""), ("metrics.jsonl", "{\"kind\":\"st")] {
        let html = page(&[at("empty", file, text)]);
        assert!(html.contains("class=\"warn\"") && html.ends_with("</html>\n"), "{file}");
        fs::remove_dir_all(dir.path().join("empty")).unwrap();
    }
    let html = page(&[at("point", "metrics.jsonl", "{\"kind\":\"step\",\"step\":1,\"loss\":2}\n")]);
    assert!(html.contains("<circle") && !html.contains("NaN"));
    fs::create_dir(dir.path().join("none")).unwrap();
    let refused = report::render_html(&[dir.path().join("none")], "t").unwrap_err().to_string();
    assert!(refused.contains("has no run"), "{refused}");
}

#[test]
fn extreme_metrics_neither_hang_nor_overflow() {
    let temp = tempfile::tempdir().unwrap();
    let lines = [(u64::MAX, 1e308), (0, 1.0), (u64::MAX, 5e-324)].map(|(tokens, loss)| {
        format!(r#"{{"kind":"step","step":1,"loss":{loss:e},"tokens":{tokens},"step_ms":1}}"#)
    });
    fs::write(temp.path().join("metrics.jsonl"), lines.join("\n") + "\n").unwrap();
    assert!(page(&[temp.path().into()]).contains("<svg"));
}

#[test]
fn long_runs_make_short_pages() {
    let dir = tempfile::tempdir().unwrap();
    training(dir.path(), "long", 100_000);
    let html = page(&[dir.path().join("long")]);
    assert!(html.len() < 400_000, "{}", html.len());
    assert!(html.contains("<td class=\"n\">100000</td>"));
}

#[test]
fn the_command_writes_the_page_or_says_why_not() {
    let dir = tempfile::tempdir().unwrap();
    training(dir.path(), "run", 20);
    let out = dir.path().join("page.html");
    let run = |name: &str| {
        Command::new(env!("CARGO_BIN_EXE_neuroshard"))
            .args(["status", "--out"])
            .arg(&out)
            .arg(dir.path().join(name))
            .output()
            .expect("the program starts")
    };
    for _ in 0..2 {
        assert!(run("run").status.success());
        assert!(fs::read_to_string(&out).unwrap().contains("<title>run</title>"));
    }
    let output = Command::new(env!("CARGO_BIN_EXE_neuroshard"))
        .args(["status", "--out"])
        .args([dir.path(), &dir.path().join("run")])
        .output()
        .expect("the program starts");
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("is a directory; name a file"));
    let failed = run("missing");
    assert_eq!(failed.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&failed.stderr).contains("missing"));
}

/// The path of an installed browser, if any.
fn browser() -> Option<&'static str> {
    let names = ["chromium", "chromium-browser", "google-chrome", "chrome"];
    names.into_iter().find(|name| Command::new(name).arg("--version").output().is_ok())
}

/// Loads the page in headless Chromium: every chart has a size, nothing overflows sideways, and the
/// screenshot is not blank.
#[test]
fn a_real_browser_shows_the_page() {
    let Some(browser) = browser() else {
        eprintln!("SKIPPED chromium: the report was not opened in a browser");
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    training(dir.path(), "trained", 2000);
    let html = page(&[dir.path().join("trained")]);
    // Only the test's copy may run a script, which measures the layout; the page itself forbids
    // scripts.
    let measured = html
        .replace("default-src 'none'; style-src 'unsafe-inline'", "script-src 'unsafe-inline'")
        .replace(
            "</body>",
            "<script>window.onload=()=>{const flat=\
             [...document.querySelectorAll('.chart > svg')].filter(\
             s=>!s.closest('details:not([open])')&&(s.getBoundingClientRect().width<200||\
             s.getBoundingClientRect().height<100)).length;\
             const pushed=[...document.querySelectorAll('.scroll')].filter(\
             s=>s.clientWidth&&innerWidth>1000&&s.scrollWidth>s.clientWidth).length;\
             document.title='flat '+flat+' pushed '+pushed+' wide '+\
             (document.documentElement.scrollWidth-window.innerWidth)+' svg '+\
             document.querySelectorAll('.chart > svg').length}</script></body>",
        );
    for (width, scheme) in [(1300, "light"), (500, "dark")] {
        let file = dir.path().join(format!("{scheme}.html"));
        let picture = dir.path().join(format!("{scheme}.png"));
        fs::write(&file, &measured).unwrap();
        let start = |more: &[&str]| {
            Command::new(browser)
                .args(["--headless", "--no-sandbox", "--disable-gpu", "--hide-scrollbars"])
                .arg(format!("--user-data-dir={}", dir.path().join("profile").display()))
                .arg(format!("--window-size={width},1400"))
                .args(more)
                .arg(format!("file://{}", file.display()))
                .output()
                .expect("the browser starts")
        };
        let dom = String::from_utf8(start(&["--dump-dom"]).stdout).expect("text");
        let title =
            dom.split("<title>").nth(1).and_then(|t| t.split("</title>").next()).unwrap_or("");
        assert_eq!(title, "flat 0 pushed 0 wide 0 svg 6", "at {width} points");
        let shot = start(&[&format!("--screenshot={}", picture.display())]);
        let size = fs::metadata(&picture).map(|m| m.len()).unwrap_or(0);
        assert!(size > 20_000, "{size}: {}", String::from_utf8_lossy(&shot.stderr));
    }
}
