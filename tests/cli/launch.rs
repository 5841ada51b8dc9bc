//! `neuroshard launch`: the scripts follow the arguments, and invalid arguments are rejected.

mod site;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::process::{PROGRAM, Ran, neuroshard};
use crate::transcript::Transcript;

/// Writes a shell script that job scripts in `dir` find as the command `name`.
fn install(dir: &Path, name: &str, text: &str) {
    let path = dir.join("bin").join(name);
    fs::create_dir_all(dir.join("bin")).unwrap();
    fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Runs a job script as Slurm would. Unless the test has installed its own, a fake `srun` prints
/// its arguments, one per line, and exits with `code`, and `scontrol` reports the job as running.
fn run_script(script: &str, dir: &Path, variables: &[(&str, &str)], code: i32) -> (i32, String) {
    let bin = dir.join("bin");
    for (name, text) in [
        ("srun", "printf '%s\\n' \"$@\"; exit $RANKS_CODE"),
        ("mpirun", ""),
        ("scontrol", "echo \"scontrol $*\" >> calls; echo JobId=7 JobState=RUNNING"),
        ("sinfo", "echo n1 alloc; echo n2 alloc"),
    ] {
        if !bin.join(name).exists() {
            install(dir, name, text);
        }
    }
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
    let output = Command::new("bash")
        .args(["-c", script])
        .current_dir(dir)
        .env("PATH", path)
        .env("RANKS_CODE", code.to_string())
        .envs([("SLURM_JOB_ID", "7"), ("SLURM_JOB_NAME", "job"), ("SLURM_NTASKS", "2")])
        .envs([("SLURM_JOB_NODELIST", "n[1-2]"), ("SLURM_CPUS_PER_TASK", "3"), ("LAUNCH", "plain")])
        .envs([("SLURM_JOB_PARTITION", "gpu"), ("SLURM_JOB_NUM_NODES", "2")])
        .envs(variables.iter().copied())
        .output()
        .unwrap();
    let words = [output.stdout, output.stderr].concat();
    (output.status.code().unwrap(), String::from_utf8(words).unwrap())
}

/// The arguments of the ranks in the last run of a script, starting with the command.
fn ranks_arguments(dir: &Path) -> Vec<String> {
    let log = fs::read_to_string(dir.join("job-7.ranks.log")).unwrap();
    let lines: Vec<_> = log.lines().map(str::to_owned).collect();
    let train = lines.iter().rposition(|line| line == "train" || line == "federation").unwrap();
    assert_eq!(fs::canonicalize(&lines[train - 1]).unwrap(), fs::canonicalize(PROGRAM).unwrap());
    lines[train..].to_vec()
}

#[test]
fn the_script_passes_arguments_verbatim() {
    let temp = tempfile::tempdir().unwrap();
    let config = temp.path().join("it's $HOME; `a` run.toml");
    fs::write(&config, "[run]\ndir = \"runs/one $x\"\n[train]\nsteps = 7\n").unwrap();
    let ran = neuroshard(&[
        "launch",
        "--nodes",
        "2",
        "--tasks-per-node",
        "2",
        "--partition",
        "gpu,big",
        "--account",
        "proj",
        "--time",
        "2-12",
        "--gpus-per-node",
        "4",
        "--module",
        "openmpi/4.1",
        "--dry-run",
        "train",
        "--config",
        config.to_str().unwrap(),
        "--set",
        "device.tuning=my $file; 'x'",
    ])
    .ok();
    let script = ran.stdout;
    for line in [
        "job-name=one__x",
        "nodes=2",
        "ntasks-per-node=2",
        "cpus-per-task=1",
        "partition=gpu,big",
        "account=proj",
        "time=2-12",
        "gpus-per-node=4",
        "signal=B:USR1@120",
        "requeue",
    ] {
        assert!(script.contains(&format!("\n#SBATCH --{line}\n")), "{line}\n{script}");
    }
    assert!(script.contains("\nMODULES=openmpi/4.1\n"));
    // There are no environment modules here.
    let script = script.replace("\nMODULES=openmpi/4.1\n", "\nMODULES=\n");
    let (code, words) = run_script(&script, temp.path(), &[], 0);
    assert_eq!(code, 0, "{words}");
    let want = [
        "train",
        "--set",
        "device.threads=3",
        "--out=runs/one $x",
        "--set",
        "device.kind=cuda",
        "--config",
        config.to_str().unwrap(),
        "--set",
        "device.tuning=my $file; 'x'",
    ];
    assert_eq!(ranks_arguments(temp.path()), want);
}

#[test]
fn any_option_reaches_sbatch_and_replaces_the_default() {
    let options = ["qos=long", "--mem 64G", "no-requeue", "gres=gpu:a100:1", "comment=a \"b\" #c"];
    let options = options.map(|option| format!("--sbatch={option}"));
    let options = options.each_ref().map(String::as_str);
    let args = [&["launch", "--dry-run", "--gpus-per-node", "1"][..], &options, &["train"]];
    let script = neuroshard(&args.concat()).ok().stdout;
    let lines = Vec::from_iter(script.lines().filter_map(|line| line.strip_prefix("#SBATCH --")));
    let want = ["qos=long", "mem=64G", "no-requeue", "gres=gpu:a100:1", r#"comment="a \"b\" #c""#];
    assert!(lines.ends_with(&want), "{lines:?}");
    assert!(!lines.contains(&"requeue") && !lines.contains(&"gpus-per-node=1"), "{lines:?}");
}

#[test]
fn a_container_sees_what_the_job_reads_and_writes() {
    let temp = tempfile::tempdir().unwrap();
    let root = fs::canonicalize(temp.path()).unwrap();
    let path = |name: &str| root.join(name).display().to_string();
    for dir in ["project", "scratch", "hf/hub", "books"] {
        fs::create_dir_all(path(dir)).unwrap();
    }
    std::os::unix::fs::symlink(path("scratch"), path("project/link")).unwrap();
    fs::write(path("books/a.txt"), "One sentence after another. ".repeat(2000)).unwrap();
    neuroshard(&["prepare", &path("books"), "--out", &path("data")]).ok();
    let config = path("project/run.toml");
    fs::write(&config, format!("[data]\ndir = {:?}\n[train]\nseq_len = 16", path("data"))).unwrap();
    let mut launch = Command::new(PROGRAM);
    launch.current_dir(path("project")).args(["launch", "--dry-run", "--container", "image.sif"]);
    launch.args(["train", "--config", &config, "--out", "link/runs/new"]);
    let script = Ran::run(launch.env("HF_HUB_CACHE", path("hf/hub"))).ok().stdout;
    let project = root.join("project");
    let (code, words) = run_script(&script, &project, &[("HF_HOME", &path("hf"))], 0);
    assert_eq!(code, 0, "{words}");
    let log = fs::read_to_string(project.join("job-7.ranks.log")).unwrap();
    let binds = log.split("--bind\n").filter_map(|rest| rest.lines().next());
    let binds = Vec::from_iter(binds.filter_map(|it| it.strip_prefix(root.to_str().unwrap())));
    assert_eq!(binds, ["/project", "/scratch/runs", "/hf/hub", "/data"]);
}

#[test]
fn a_members_jobs_need_nothing_but_its_directory() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("member").display().to_string();
    let key = neuroshard(&["key", &dir]).ok().stdout;
    let member = format!("--member=a={}@127.0.0.1:4919", key.trim());
    neuroshard(&["federation", "create", "--out", &format!("{dir}/genesis.toml"), &member]).ok();
    let launch = |options: &[&str], flags: &[&str]| {
        let start = ["--dry-run", "federation", "start", &dir];
        neuroshard(&[&["launch"], options, &start, flags].concat())
    };
    for part in ["trainer", "auditor"] {
        let script = launch(&["--container", "image.sif"], &["--only", part]).ok().stdout;
        assert!(script.contains(&format!("#SBATCH --job-name={part}\n")), "{script}");
        let variables = [("SLURM_RESTART_COUNT", "1"), ("SLURM_JOB_GPUS", "0")];
        let (code, words) = run_script(&script, temp.path(), &variables, 0);
        assert_eq!(code, 0, "{words}");
        assert!(words.contains(&format!(" --nv --bind {} ", temp.path().display())), "{words}");
        let want = ["federation", "start", "--set", "device.threads=3", &dir, "--only", part];
        assert_eq!(ranks_arguments(temp.path()), want);
    }
    launch(&[], &[]).refused(1);
    launch(&[], &["--only=node"]).refused(1);
    launch(&["--nodes", "3"], &["--only=trainer"]).refused(1);
    launch(&[], &["--only=trainer", "--set", "parallel.shards=4"]).refused(1);
}

#[test]
fn train_sbatch_takes_a_run_directory_and_resumes_a_run_without_checkpoints() {
    let temp = tempfile::tempdir().unwrap();
    let script =
        format!("set -- --out run --set a=b\n{}", include_str!("../../slurm/train.sbatch"));
    let arguments = || {
        let (code, words) = run_script(&script, temp.path(), &[("NEUROSHARD", PROGRAM)], 0);
        assert_eq!(code, 0, "{words}");
        ranks_arguments(temp.path())[3..].join(" ")
    };
    assert_eq!(arguments(), "--out=run --set a=b");
    fs::create_dir_all(temp.path().join("run")).unwrap();
    fs::write(temp.path().join("run/metrics.jsonl"), "").unwrap();
    assert_eq!(arguments(), "--out=run --set a=b --resume-or-start");
    // `--resume RUN` names the run itself, also after a requeue.
    let script = script.replacen("--out run", "--resume run", 1);
    let variables = [("NEUROSHARD", PROGRAM), ("SLURM_RESTART_COUNT", "1"), ("RUN_DIR", "other")];
    assert_eq!(run_script(&script, temp.path(), &variables, 0).0, 0);
    assert_eq!(ranks_arguments(temp.path())[3..].join(" "), "--resume run --set a=b");
}

#[test]
fn the_generated_script_matches_the_shipped_one() {
    let ran = neuroshard(&["launch", "--nodes", "1", "--dry-run", "train"]).ok();
    let body = |script: &str| script[script.find("# ---- What runs.").unwrap()..].to_owned();
    assert_eq!(body(&ran.stdout), body(&fs::read_to_string("slurm/train.sbatch").unwrap()));
}

#[test]
fn exit_codes_and_restarts_decide_what_a_job_does() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let script = fs::read_to_string("slurm/train.sbatch").unwrap();
    let shell = [("NEUROSHARD", PROGRAM)];
    let (code, words) = run_script(&script, dir, &shell, 0);
    assert!(code == 0 && words.contains("done"), "{words}");
    assert!(!ranks_arguments(dir).contains(&"--resume-or-start".to_owned()));
    let restarted = [shell[0], ("SLURM_RESTART_COUNT", "1")];
    let (code, words) = run_script(&script, dir, &restarted, 3);
    assert!(
        code == 3 && words.contains("FAILED with code 3") && words.contains("--resume-or-start\n")
    );
    assert_eq!(ranks_arguments(dir).last().unwrap(), "--resume-or-start");
    fs::create_dir_all(dir.join("runs/job-7/checkpoints/00000010")).unwrap();
    let exits = [shell[0], ("ON_STOP", "exit"), ("SETS", "train.steps=9 optim.lr=1e-3")];
    let (code, words) = run_script(&script, dir, &exits, 85);
    assert!(code == 85 && words.contains("stopped with a checkpoint"), "{words}");
    let want = [
        "--set",
        "train.steps=9",
        "--set",
        "optim.lr=1e-3",
        "--out=runs/job-7",
        "--resume-or-start",
    ];
    assert_eq!(ranks_arguments(dir)[3..], want);
    assert!(!fs::read_to_string(dir.join("calls")).unwrap().contains("requeue"));
}

#[test]
fn each_array_task_takes_one_line_of_a_file() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let sweep = temp.path().join("a sweep.txt");
    fs::write(&sweep, "optim.lr=1e-3 train.steps=4\noptim.lr=3e-4\n").unwrap();
    let sweep = sweep.to_str().unwrap();
    let args = ["launch", "--nodes", "1", "--array", sweep, "--dry-run", "train"];
    let script = neuroshard(&args).ok().stdout;
    assert!(script.contains("\n#SBATCH --array=1-2\n"), "{script}");
    let (code, words) = run_script(&script, temp.path(), &[("SLURM_ARRAY_TASK_ID", "2")], 0);
    assert_eq!(code, 0, "{words}");
    let words = ranks_arguments(temp.path());
    assert_eq!(words[3..], ["--set", "optim.lr=3e-4", "--out=runs/default/2"]);
    fs::write(sweep, "optim.lr=1e-3\n\n").unwrap();
    neuroshard(&args).refused(1);
    fs::write(sweep, "optim.lr=1e-3\noptim.lf=1\n").unwrap();
    neuroshard(&args).refused(1);
}

#[test]
fn invalid_jobs_are_refused_before_submission() {
    let _transcript = Transcript::start();
    // The settings go to `train`, and everything before them to `launch`.
    let launch = |args: &[&str]| {
        let first_setting = args.iter().position(|it| ["--set", "--config"].contains(it));
        let (options, settings) = args.split_at(first_setting.unwrap_or(args.len()));
        neuroshard(&[&["launch", "--dry-run"], options, &["train"], settings].concat())
    };
    let batch = ["--set", "train.batch_sequences=16"];
    launch(&[&["--nodes", "3"][..], &batch].concat()).refused(1);
    let shards = ["--nodes", "2", "--tasks-per-node", "8", "--set", "parallel.shards=8"];
    launch(&shards).refused(1);
    // Unless set, batch shards and batch size follow from the ranks.
    for nodes in ["3", "5", "8"] {
        launch(&["--nodes", nodes, "--tasks-per-node", "8"]).ok();
    }
    launch(&["--nodes", "3", "--set", "parallel.stages=2"]).refused(1);
    launch(&["--nodes", "2", "--gpus-per-node", "8", "--set", "device.kind=cpu"]).refused(1);
    launch(&["--nodes", "2", "--gpus-per-node", "2", "--tasks-per-node", "4"]).refused(1);
    launch(&["--nodes", "0"]).refused(2);
    let odd_heads = ["--gpus-per-node", "1", "--set", "model.head_dim=96"];
    launch(&odd_heads).ok();
    launch(&[&odd_heads[..], &["--set", "numerics.profile=bf16"]].concat()).refused(1);
    launch(&[&odd_heads[..], &["--set", "numerics.profile=f32"]].concat()).refused(1);
    launch(&odd_heads[2..]).ok();
    let command = |line: &str| neuroshard(&Vec::from_iter(line.split(' ')));
    command("launch federation start /nowhere --only trainer").refused(1);
    command("launch doctor").refused(1);
    command("launch train --stes 4").refused(2);
    command("launch train --nodes 2").refused(1);
    command("launch train --ranks 2").refused(1);
    command("launch --nodes 3 train --batch 16").refused(1);
    command("launch train --resume /nowhere").refused(1);
    launch(&["--nodes", "2", "--time", "1h"]).refused(1);
    for option in ["ntasks=8", "--nodes=8", "-C a100", "--qos=long --mem=1G", "comment=a\nb"] {
        launch(&["--sbatch", option]).refused(1);
    }
    command("launch --qos long train").refused(2);
    launch(&["--nodes", "2", "--account", "x\n#SBATCH --uid=0"]).refused(1);
    launch(&["--nodes", "2", "--module", "a;b"]).refused(1);
    launch(&["--nodes", "2", "--set", "train.stepz=1"]).refused(1);
    launch(&["--nodes", "2", "--config", "/nowhere/run.toml"]).refused(1);
}

#[test]
fn submitting_prints_the_job_id_or_the_error() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let submit = |path: String| {
        let mut command = Command::new(PROGRAM);
        Ran::run(command.args(["launch", "--nodes", "2", "train"]).env("PATH", path))
    };
    submit("/nowhere".into()).refused(1);
    let path = || format!("{}:{}", temp.path().display(), std::env::var("PATH").unwrap());
    let sbatch = |text: &str| {
        let path = temp.path().join("sbatch");
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    };
    sbatch("#!/bin/sh\ngrep -q 'SBATCH --nodes=2' && echo '42;cluster'\n");
    submit(path()).shown();
    sbatch("#!/bin/sh\ncat > /dev/null\necho 'invalid account' >&2\nexit 1\n");
    submit(path()).refused(1);
}
