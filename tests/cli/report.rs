//! The pages of `train` and `status --out`, and how a browser shows them.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use neuroshard_page::{PageBlock, escape_html};
use neuroshard_view::report;

use crate::page_fixtures;
use crate::transcript::{self, Transcript};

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
    report::read_page(paths, "title").expect("a page").render()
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
    let runs = report::read_runs(&[run]).unwrap();
    let all = report::problems(&runs);
    let html = report::page(&runs, "title").render();
    let mut texts = runs[0].warnings();
    texts.extend([runs[0].judgment().evidence, runs[0].advice().text]);
    assert!(texts.iter().all(|text| html.contains(&escape_html(text))), "{texts:?}");
    let is_overfitting = all.iter().any(|what| what.contains("overfitting"));
    assert_eq!(html.contains("No longer: it is overfitting"), is_overfitting);
    all.join("\n")
}

#[test]
fn anomalies_in_a_curve_are_reported_with_a_reason() {
    let falling = |done: f64| 2.0 + 4.0 / (1.0 + 10.0 * done);
    let decayed = |done: f64| 1e-3 * (1.0 - done);
    let usual = move |done: f64| (falling(done), decayed(done), "");
    assert_eq!(diagnosis("[train]\nsteps = 200", usual, falling), "");
    let one_bump = |done: f64| if done < 1.0 { falling(done) } else { 1.1 * falling(done) };
    assert_eq!(diagnosis("", usual, one_bump), "");
    let jittery = [6.0, 4.0, 3.0, 2.5, 2.6, 2.4, 2.5, 2.3, 2.4, 2.4];
    assert_eq!(diagnosis("", usual, |done| jittery[(10.0 * done).round() as usize - 1]), "");
    // A loss that is flat while the learning rate warms up is no reason to worry.
    assert_eq!(diagnosis("", |done| (8.0, 1e-9 * done, ""), |_| 8.0), "");
    let diverged = |done: f64| falling(done) + 5.0 * (done - 0.5).max(0.0);
    let rate = |lr: &str| format!("[train]\nsteps = 200\n[optim]\nlr = {lr}\nmin_lr = 0.0");
    let _transcript = Transcript::start();
    for found in [
        diagnosis(&rate("0.5"), |done| (diverged(done), 1e-3, ""), diverged),
        diagnosis("", usual, |done| 3.0 + (done - 0.5).abs()),
        diagnosis(&rate("1e-9"), |_| (8.0, 1e-9, ""), |_| 8.0),
        diagnosis("", |done| (falling(done.min(0.4)), decayed(done), ""), |_| 3.0),
        diagnosis("[train]\nsteps = 200", |done| (falling(done), 1e-3, ""), falling),
        diagnosis("", |done| (falling(done), decayed(done), "\"exchange_ms\":4.0,"), falling),
        diagnosis("", |done| (falling(done), decayed(done), "\"skipped\":true,"), falling),
    ] {
        transcript::record(found);
    }
}

#[test]
fn training_runs_are_compared() {
    let dir = tempfile::tempdir().unwrap();
    training(dir.path(), "a", 3000);
    training(dir.path(), "bb", 500);
    let html = page(&[dir.path().join("a"), dir.path().join("bb")]);
    for words in [
        "A comparison of 2 runs.",
        "Training loss over tokens",
        "Training loss over time",
        "Held-out loss over tokens",
        "Learning rate",
        "Gradient norm",
        "tokens per second",
        "run.<wbr>seed",
        "config.toml, BLAKE3 ",
        "no finite value",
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
    let svg = report::read_page(&[dir.path().to_owned()], "a <b>").unwrap().render_svg();
    assert!(svg.starts_with("<svg xmlns=") && svg.ends_with("</svg>\n"));
    assert!(svg.contains("a &lt;b&gt;") && svg.contains("held-out loss") && svg.len() < 60_000);
}

#[test]
fn the_table_of_old_runs_has_the_settings_that_differ_and_no_standard_error() {
    let dir = tempfile::tempdir().unwrap();
    for (name, seq_len, rate) in [("a", 16, 1), ("b", 16, 2)] {
        training(dir.path(), name, 20);
        let settings = format!("[train]\nsteps = 20\nseq_len = {seq_len}\n[optim]\nlr = {rate}\n");
        fs::write(dir.path().join(name).join("config.toml"), settings).unwrap();
        let metrics = dir.path().join(name).join("metrics.jsonl");
        let lines = fs::read_to_string(&metrics).unwrap();
        let lines = lines
            .replace("\"eval_ms\"", "\"eval_tokens\":64,\"bits_per_byte\":1.25,\"eval_ms\"")
            .replace("\"mfu\":null", "\"mfu\":null,\"memory_bytes\":120000000");
        fs::write(metrics, lines).unwrap();
    }
    let html = page(&[dir.path().to_owned()]);
    let head = "<th>model</th><th>text</th><th>optim.<wbr>lr</th><th>state</th><th>verdict</th>\
                <th>step</th><th>loss</th><th>bits per byte</th><th>against the best</th></tr>";
    let html = html.replace(" class=\"n\"", "");
    assert!(html.contains(head), "{}", &html[html.find("<thead>").unwrap()..][..600]);
    assert!(html.contains("Its difference to b has no standard error."));
    assert!(html.contains(">120 MB</td>") && html.contains("<b>120 MB</b>"));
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
    let html = report::read_page(&[dir.path().to_owned()], EVIL).unwrap().render();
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
        assert!(html.contains("<h2>Warnings</h2>") && html.ends_with("</html>\n"), "{file}");
        fs::remove_dir_all(dir.path().join("empty")).unwrap();
    }
    let html = page(&[at("point", "metrics.jsonl", "{\"kind\":\"step\",\"step\":1,\"loss\":2}\n")]);
    assert!(html.contains("<circle") && !html.contains("NaN"));
    fs::create_dir(dir.path().join("none")).unwrap();
    let refused = report::read_page(&[dir.path().join("none")], "t").unwrap_err().to_string();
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
    assert!(html.contains(">100000</td>"));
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

#[test]
fn a_run_keeps_a_page_that_says_what_to_do_next() {
    let dir = tempfile::tempdir().unwrap();
    let run = dir.path().join("run");
    let index = || fs::read_to_string(report::live_page_path(&run)).unwrap();
    train(&run, &["--set", "train.stop_after=4"]);
    for words in ["Resume it", "--set train.stop_after=0", "Step 4 of 60", "neuroshard audit"] {
        assert!(index().contains(words), "no {words}");
    }
    neuroshard(&["train", "--resume", run.to_str().unwrap(), "--set", "train.stop_after=0"]);
    for html in [index(), page(std::slice::from_ref(&run))] {
        for words in ["No: it has finished", " chat ", "Step 60 of 60", "Yes: held-out loss"] {
            assert!(html.contains(words) && !html.contains("<script"), "no {words}");
        }
    }
}

#[test]
fn a_diverged_run_is_not_told_to_resume() {
    let dir = tempfile::tempdir().unwrap();
    let [good, diverged] = ["good", "diverged"].map(|name| dir.path().join(name));
    train(&good, &["--set", "train.stop_after=4"]);
    train(&diverged, &["--set", "train.stop_after=4"]);
    let step = |(step, loss)| format!("{{\"kind\":\"step\",\"step\":{step},\"loss\":{loss}}}\n");
    let metrics = [(1, 6.0), (2, 90.0), (3, 13_347.0)].map(step).concat();
    fs::write(diverged.join("metrics.jsonl"), metrics).unwrap();
    let alone = page(std::slice::from_ref(&diverged));
    assert!(alone.contains("Lower the learning rate") && !alone.contains("--resume"));
    assert_eq!(page(&[good, diverged]).matches("--resume").count(), 1);
}

/// A finished run of 150 steps with the learning `rate`, whose training loss goes from 6.9 to
/// `training`, and which has evenly spaced evaluations with the losses `held_out`.
fn finished(dir: &Path, name: &str, rate: f64, training: f64, held_out: &[f64]) -> PathBuf {
    let run = dir.join(name);
    fs::create_dir_all(&run).unwrap();
    let settings = format!("[train]\nsteps = 150\n[optim]\nlr = {rate:?}\nmin_lr = 0.0\n");
    fs::write(run.join("config.toml"), settings).unwrap();
    let mut lines = String::new();
    let every = 150 / held_out.len();
    for step in 1..=150 {
        let loss = training + (6.9 - training) * (1.0 - (step - 1) as f64 / 149.0).powi(2);
        let numbers = format!("\"step\":{step},\"tokens\":{}", 4096 * step);
        _ = writeln!(lines, "{{\"kind\":\"step\",{numbers},\"loss\":{loss},\"lr\":0.0}}");
        if step % every == 0 {
            let loss = held_out[step / every - 1];
            let numbers = format!("\"step\":{step},\"loss\":{loss},\"eval_tokens\":64");
            _ = writeln!(lines, "{{\"kind\":\"eval\",{numbers}}}");
        }
    }
    fs::write(run.join("metrics.jsonl"), lines).unwrap();
    run
}

/// The last training loss, the held-out losses, and the verdict on them.
const VERDICTS: [(f64, &[f64], &str); 13] = [
    (4.2, &[4.4], "Yes"),
    (4.2, &[4.9, 4.4], "Yes"),
    (4.2, &[5.2, 4.6, 4.4], "Yes"),
    (3.03, &[4.44], "No longer: it is overfitting"),
    (3.03, &[4.37, 4.44], "No longer: it is overfitting"),
    (3.03, &[4.40, 4.37, 4.44], "No longer: it is overfitting"),
    // It ends above its start, which no lower rate would mend.
    (1.1, &[5.9, 7.3], "No longer: it is overfitting"),
    (7.1, &[7.14], "No: it has diverged"),
    (7.1, &[15.5, 7.14], "No: it has diverged"),
    (6.1, &[15.5, 9.4, 6.15], "No: it has diverged"),
    (6.85, &[6.86], "No: it has stalled"),
    (6.85, &[6.88, 6.86], "No: it has stalled"),
    (6.85, &[6.89, 6.87, 6.86], "No: it has stalled"),
];

/// Saves the page of each of the [`VERDICTS`] in `dir`.
fn verdict_pages(dir: &Path) -> impl Iterator<Item = (PathBuf, &'static str)> {
    VERDICTS.into_iter().enumerate().map(move |(index, (training, held_out, verdict))| {
        let run = finished(dir, &format!("verdict-{index}"), 0.01, training, held_out);
        let path = run.with_extension("html");
        fs::write(&path, page(&[run])).unwrap();
        (path, verdict)
    })
}

#[test]
fn verdicts_hold_with_one_two_and_three_evaluations() {
    let dir = tempfile::tempdir().unwrap();
    for (path, verdict) in verdict_pages(dir.path()) {
        let html = fs::read_to_string(&path).unwrap();
        let shown = html.split_once("class=\"verdict ").unwrap().1.split_once('>').unwrap().1;
        assert!(shown.starts_with(verdict), "{path:?}: {}", &shown[..200]);
        let is_advised = html.contains("Lower the learning rate");
        assert_eq!(is_advised, verdict.contains("diverged"), "{path:?}");
    }
}

#[test]
fn a_sweep_is_ranked_by_the_held_out_loss_of_its_finished_runs() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    finished(dir, "by-heart", 0.03, 1.5, &[4.88]);
    finished(dir, "good", 0.01, 4.2, &[4.41]);
    finished(dir, "slow", 1e-6, 6.85, &[6.86]);
    finished(dir, "wild", 3.0, 7.1, &[7.14]);
    let unfinished = finished(dir, "unfinished", 0.02, 4.0, &[4.1]).join("config.toml");
    let settings = fs::read_to_string(&unfinished).unwrap();
    fs::write(unfinished, settings.replace("150", "300")).unwrap();
    let page = report::read_page(&[dir.to_owned()], "sweep").unwrap();
    assert!(page.answers[0].detail.contains("good has the lowest loss, 4.4100"), "{page:?}");
    assert_eq!(page.answers[2].verdict, "Look at 4 of 5 runs");
    let [results, warnings] = &page.sections[..] else { panic!("{page:?}") };
    let PageBlock::Facts(facts) = &warnings.blocks[0] else { panic!("{warnings:?}") };
    let verdicts = Vec::from_iter(facts.iter().map(|it| format!("{} {}", it.name, it.value)));
    assert_eq!(
        verdicts,
        ["by-heart overfitting", "slow stalled", "unfinished stopped", "wild diverged"]
    );

    let Some(PageBlock::Charts(sweep)) = results.blocks.last() else { panic!("{results:?}") };
    let points = Vec::from_iter(sweep[0].series[0].points.iter().map(|it| [it.x, it.y]));
    assert_eq!(sweep[0].x.label, "optim.lr");
    assert_eq!(points, [[1e-6, 6.86], [0.01, 4.41], [0.03, 4.88], [3.0, 7.14]]);

    // A line's place in its chart decides its color.
    let Some(PageBlock::Charts(charts)) = page.details[0].blocks.last() else { panic!() };
    for chart in charts.iter().chain([&page.loss]) {
        let names = chart.series.iter().map(|line| line.name.split(':').next().unwrap());
        assert_eq!(Vec::from_iter(names), ["good", "by-heart", "slow", "wild", "unfinished"]);
    }
    let svg = page.render_svg();
    assert!(svg.contains("good: steps=150 lr=0.01") && svg.contains("viewBox=\"0 0 440 "), "{svg}");
}

/// Trains a tiny model for 60 steps.
fn train(run: &Path, more: &[&str]) {
    let sets = "model.width=24 model.layers=1 model.heads=3 model.kv_heads=1 model.ffn=32 \
                train.seq_len=16 train.batch_sequences=4 train.steps=60 train.eval_every=20 \
                train.eval_sequences=2 device.threads=1 device.kind=cpu";
    let mut words = vec!["train", "--out", run.to_str().unwrap()];
    words.extend(sets.split(' ').flat_map(|set| ["--set", set]));
    neuroshard(&[&words, more].concat());
}

/// Runs the program, which must finish or stop with a checkpoint.
fn neuroshard(words: &[&str]) {
    let output = Command::new(env!("CARGO_BIN_EXE_neuroshard")).args(words).output().unwrap();
    assert!(matches!(output.status.code(), Some(0 | 85)), "{output:?}");
}

#[test]
fn hostile_strings_are_escaped_and_bounded_everywhere() {
    let page = page_fixtures::hostile();
    for text in [page.render(), page.render_svg()] {
        for forbidden in ["<script", "<img", "javascript:", "\u{202e}", "\u{1b}", "\0", "NaN"] {
            assert!(!text.contains(forbidden), "{forbidden:?}");
        }
        assert!(text.len() < 300_000, "{}", text.len());
    }
}

#[test]
fn large_federations_make_small_pages_that_keep_every_fraud() {
    for (members, rounds, frauds) in [(64, 10_000, 4), (300, 2000, 19)] {
        let html = page_fixtures::federation(members, rounds).render();
        assert!(html.len() < 6000 * members as usize, "{}", html.len());
        let visible = html.split("id=\"more-rows\"").next().unwrap();
        assert_eq!(visible.matches("<li class=\"row critical\"").count(), frauds);
        assert_eq!(html.matches("was caught cheating").count(), frauds);
        assert_eq!(html.matches("<li class=\"row").count() as u64, members);
    }
}

/// Opens each kind of page in headless Chromium. `NEUROSHARD_SHOTS` names a directory in which to
/// keep the screenshots.
#[test]
#[ignore = "needs Chromium: scripts/checks/pages.sh"]
fn a_browser_shows_and_refreshes_each_kind_of_page() {
    let dir = tempfile::tempdir().unwrap();
    let save = |name: &str, html: String| {
        let path = dir.path().join(format!("{name}.html"));
        fs::write(&path, html).unwrap();
        path
    };
    let runs = ["fast", "slow"].map(|name| dir.path().join(name));
    let index = || fs::read_to_string(report::live_page_path(&runs[0])).unwrap();
    train(&runs[0], &["--lr", "0.01", "--set", "train.stop_after=30"]);
    let stopped = save("stopped", index());
    neuroshard(&["train", "--resume", runs[0].to_str().unwrap(), "--set", "train.stop_after=0"]);
    train(&runs[1], &["--lr", "0.003"]);
    let plain = index();
    assert_eq!(browser("resume", &[stopped, save("resumed", index())]), Ok(()));
    let verdicts = verdict_pages(dir.path()).flat_map(|(path, verdict)| [path, verdict.into()]);
    assert_eq!(browser("verdicts", &Vec::from_iter(verdicts)), Ok(()));

    let shots = std::env::var_os("NEUROSHARD_SHOTS").map_or(dir.path().to_owned(), PathBuf::from);
    let mut paths = vec![shots, save("plain", plain), save("comparison", page(&runs))];
    paths.extend(page_fixtures::all().iter().map(|(name, page)| save(name, page.render())));
    assert_eq!(browser("show", &paths), Ok(()));

    let versions = page_fixtures::live().into_iter().zip(["first", "second", "final"]);
    let versions: Vec<_> = versions.map(|(page, name)| save(name, page.render())).collect();
    assert_eq!(browser("refresh", &versions), Ok(()));

    // The checks can fail.
    let faults = r#"<img src="http://127.0.0.1:9/x"><svg width="2000" height="900"></svg>"#;
    let planted = page(&runs).replace("<header>", &format!("{faults}<header>"));
    let output = browser("show", &[dir.path().to_owned(), save("planted", planted)]).unwrap_err();
    let found = String::from_utf8_lossy(&output.stdout);
    for problem in ["console: ", "request: ", "wider than the screen", "below the first screen"] {
        assert!(found.contains(problem), "no {problem} in {output:?}");
    }
}

/// Converts SVG files with librsvg, which lacks much of what browsers have, such as CSS variables.
#[test]
#[ignore = "needs rsvg-convert: scripts/checks/pages.sh"]
fn pictures_keep_their_colors_outside_a_browser() {
    let dir = tempfile::tempdir().unwrap();
    training(dir.path(), "run", 3000);
    let run = report::read_page(&[dir.path().join("run")], "run").unwrap().render_svg();
    fs::write(dir.path().join("run.svg"), run).unwrap();
    fs::write(dir.path().join("member.svg"), page_fixtures::federation(4, 22).render_svg())
        .unwrap();
    let published = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/pictures");
    let paths = [dir.path(), &published].into_iter().flat_map(|dir| fs::read_dir(dir).unwrap());
    for path in paths.map(|entry| entry.unwrap().path()).filter(|path| path.is_file()) {
        // This format lists what was painted, as plain shapes with their final colors.
        let output = Command::new("rsvg-convert").arg("--format=svg").arg(&path).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let painted = String::from_utf8_lossy(&output.stdout).replace(' ', "");
        let white_paper = "rgb(100%,100%,100%)";
        let blue_curve = "rgb(0%,44.7";
        assert!(painted.contains(white_paper) && painted.contains(blue_curve), "{path:?}");
        assert!(!painted.contains("rgb(0%,0%,0%)"), "{path:?} has a part without a color");
    }
}

fn browser(command: &str, paths: &[PathBuf]) -> Result<(), Output> {
    let mut python = Command::new("python3");
    python.arg("scripts/checks/browser.py").arg(command).args(paths);
    let output = python.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    if output.status.success() { Ok(()) } else { Err(output) }
}
