//! The job scripts at an ordinary site: its Slurm is busy, old, or entered from another job.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{install, run_script};
use crate::process::{PROGRAM, Ran};

const TRAIN: &str = include_str!("../../../slurm/train.sbatch");
const RESUME: &str = include_str!("../../../slurm/resume.sbatch");
const BENCH: &str = include_str!("../../../slurm/bench.sbatch");
const SCRIPTS: (&str, &str) = ("SCRIPTS", concat!(env!("CARGO_MANIFEST_DIR"), "/slurm"));
/// Like Slurm, it ends the script once it has requeued the job.
const SCONTROL: &str = "echo \"scontrol $*\" >> calls
    case $1 in requeue) kill $PPID ;; -o) echo JobId=7 JobState=RUNNING Requeue=1 ;; esac";

fn read(dir: &Path, file: &str) -> String {
    fs::read_to_string(dir.join(file)).unwrap_or_default()
}

/// Installs a command that times out whenever it gets its arguments for the first time. The script
/// then does not really wait.
fn install_busy(dir: &Path, name: &str, text: &str) {
    let first_time = format!(
        "seen=$(echo {name} \"$@\" | cksum); [ -e \"$seen\" ] || {{ : > \"$seen\"; \
         echo '{name}: error: Socket timed out on send/recv operation' >&2; exit 1; }}"
    );
    install(dir, name, &format!("{first_time}\n{text}"));
    install(dir, "sleep", "");
}

#[test]
fn a_busy_controller_is_asked_again() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    install_busy(dir, "scontrol", SCONTROL);
    install_busy(dir, "sinfo", "echo n1 alloc; echo n2 alloc; echo n3 idle");
    install_busy(dir, "srun", "echo $NEUROSHARD_SPARE_NODES > spare; echo 'idle: yes'; exit 85");
    let (code, words) = run_script(TRAIN, dir, &[], 0);
    assert_eq!((code, &*read(dir, "spare")), (85, "1\n"), "{words}");
    let changes = "scontrol requeue 7\nscontrol update JobId=7 StartTime=now+600\n";
    assert!(read(dir, "calls").ends_with(changes), "{words}");
}

#[test]
fn a_refused_requeue_is_not_repeated_and_neither_is_one_of_a_cancelled_job() {
    for failure in ["echo Requested operation is presently disabled", "kill $PPID; echo timed out"]
    {
        let temp = tempfile::tempdir().unwrap();
        let requeue = format!("{failure}; exit 1");
        install(temp.path(), "scontrol", &SCONTROL.replace("kill $PPID", &requeue));
        let (code, words) = run_script(TRAIN, temp.path(), &[], 85);
        let requests = read(temp.path(), "calls").matches("requeue").count();
        assert_eq!((code, requests), (85, 1), "{words}");
    }
}

#[test]
fn a_chain_gets_one_successor_from_a_busy_controller() {
    // In the second case the controller has taken the job, and only its answer is lost.
    for (queue, successor) in
        [("5 afternotok:70(unfulfilled)", 9), ("8 afternotok:7(unfulfilled)", 8)]
    {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        install_busy(
            dir,
            "squeue",
            &format!("case $* in *%l) echo 17:00 ;; *) echo '{queue}'; esac"),
        );
        install_busy(
            dir,
            "sbatch",
            "echo $LINKS \"$@\" > submitted; echo 'a note' >&2; echo '9;c'",
        );
        install_busy(dir, "scancel", "echo \"$@\" > cancelled");
        let (code, words) = run_script(RESUME, dir, &[SCRIPTS, ("LINKS", "3")], 0);
        assert_eq!((code, read(dir, "cancelled")), (0, format!("{successor}\n")), "{words}");
        let submitted = read(dir, "submitted");
        assert_eq!(
            submitted.starts_with("2 ") && submitted.contains("--time=17:00"),
            successor == 9
        );
    }
}

#[test]
fn no_script_passes_on_the_job_that_submitted_it() {
    let inherited = [
        ("SLURM_CPU_BIND", "quiet,mask_cpu:0x1"),
        ("SLURM_MEM_PER_CPU", "100"),
        ("SLURM_GPUS_PER_NODE", "1"),
        ("SLURM_STEP_NUM_TASKS", "1"),
        ("PMI_SIZE", "1"),
        ("PMIX_RANK", "0"),
    ];
    let of_the_site = [("SLURM_CONF", "/etc/x"), ("PMIX_MCA_gds", "hash"), SCRIPTS, ("LINKS", "1")];
    let array = [("SLURM_ARRAY_JOB_ID", "3"), ("SLURM_ARRAY_TASK_ID", "1"), ("MPI", "none")];
    for script in [TRAIN, RESUME, BENCH] {
        let temp = tempfile::tempdir().unwrap();
        install(temp.path(), "srun", "env > variables; exit 1");
        run_script(script, temp.path(), &[&inherited[..], &of_the_site, &array].concat(), 0);
        let variables = read(temp.path(), "variables");
        let has = |(name, _): &(&str, &str)| variables.lines().any(|it| it.starts_with(name));
        assert!(of_the_site.iter().all(has) && !inherited.iter().any(has), "{variables}");
        assert!(!read(temp.path(), "calls").contains("3_1"));
    }
}

#[test]
fn launch_leaves_out_the_variables_of_an_enclosing_job() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    install(dir, "sbatch", "env | grep ^SLURM_ > variables; echo 1");
    let mut launch = Command::new(PROGRAM);
    launch.args(["launch", "train"]).current_dir(dir).env("PATH", "bin:/usr/bin:/bin");
    launch.envs([("SLURM_JOB_ID", "3"), ("SLURM_JOB_END_TIME", "9"), ("SLURM_CONF", "/etc/x")]);
    Ran::run(&mut launch).ok();
    assert_eq!(read(dir, "variables"), "SLURM_CONF=/etc/x\n");
}

#[test]
fn the_number_of_ranks_is_this_jobs_even_if_slurm_does_not_set_it() {
    for (variables, ranks) in [
        ("unset SLURM_NTASKS; SLURM_NTASKS_PER_NODE=4 SLURM_TASKS_PER_NODE='64(x2)'", 8),
        ("unset SLURM_NTASKS; SLURM_TASKS_PER_NODE='4(x2),3'", 11),
        ("SLURM_NTASKS=1 SLURM_NTASKS_PER_NODE=2 SLURM_TASKS_PER_NODE='2(x2)'", 4),
        ("SLURM_NTASKS=3 SLURM_NTASKS_PER_NODE=2 SLURM_TASKS_PER_NODE=2,1", 3),
    ] {
        let temp = tempfile::tempdir().unwrap();
        let (code, words) = run_script(&format!("{variables}\n{TRAIN}"), temp.path(), &[], 0);
        assert!(code == 0 && words.contains(&format!(" --ntasks={ranks} ")), "{words}");
    }
}

#[test]
fn the_default_launcher_suits_the_sites_mpi_and_starts_the_ranks_once() {
    let intel = "mpiexec.hydra \"$@\"";
    for (mpirun, listed, broken, expected) in [
        ("", "none pmi2 pmix", "-", "pmix"),
        ("", "none pmi2 pmix", "pmix", "pmi2"),
        (intel, "none pmi2 pmix", "-", "pmi2"),
        (intel, "none", "-", "none"),
    ] {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        install(dir, "mpirun", mpirun);
        install(dir, "mpiexec.hydra", "");
        let starts = "*train*) echo \"$@\" >> starts; echo MPI and PMI have failed; exit 3";
        let cases = format!("*=list) echo {listed} ;; *={broken}\\ *) exit 1 ;; {starts}");
        install(dir, "srun", &format!("case $* in {cases} ;; esac"));
        assert_eq!(run_script(TRAIN, dir, &[("LAUNCH", "")], 0).0, 3);
        let starts = read(dir, "starts");
        assert!(starts.lines().count() == 1 && starts.contains(&format!("--mpi={expected} ")));
    }
}

#[test]
fn ranks_that_die_in_mpi_init_start_without_mpi_unless_the_user_has_chosen_it() {
    let temp = tempfile::tempdir().unwrap();
    let dies = "*=pmix*train*) touch \"${NEUROSHARD_MPI_MARKER:-unused}\"; exit 1";
    install(temp.path(), "srun", &format!("case $* in *=list) echo pmix ;; {dies} ;; esac"));
    let run = |launcher| run_script(TRAIN, temp.path(), &[("LAUNCH", launcher)], 0).0;
    assert_eq!([run(""), run("pmix")], [0, 1]);
}

#[test]
fn mpirun_leaves_a_rank_its_cores_and_gets_the_warning_itself() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let variables = [("LAUNCH", "mpirun")];
    install(dir, "scontrol", SCONTROL);
    assert!(run_script(TRAIN, dir, &variables, 0).1.contains(" mpirun -np 2 --bind-to none "));
    install(dir, "mpirun", "mpiexec.hydra \"$@\"; exit $?");
    let warned = "trap ': > saved; exit 85' USR1; sleep 1; kill -USR1 $PPID";
    install(dir, "mpiexec.hydra", &format!("{warned}; for i in $(seq 100); do sleep 0.1; done"));
    let (code, words) = run_script(TRAIN, dir, &variables, 0);
    assert!(code == 85 && dir.join("saved").exists(), "{words}");
    assert!(read(dir, "calls").contains("requeue"), "{words}");
}

#[test]
fn paths_reach_the_job_as_they_were_typed() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let names = [
        "\"q\"",
        " sp ",
        "a/~",
        "%j",
        "1e3",
        "[1]",
        "-a",
        "a\r\n#PBS -q x\n",
        "run.dir=b --resume",
    ];
    let typed = names.map(|name| (format!("--out={name}"), name));
    for (option, name) in typed.into_iter().chain([("--set=run.dir = \"c \"".to_owned(), "c ")]) {
        let mut launch = Command::new(PROGRAM);
        launch.current_dir(dir).args(["launch", "--dry-run", "train", &option, "--"]);
        let script = Ran::run(&mut launch).ok().stdout;
        assert!(!script.contains('\r') && !script.contains("\n#PBS"), "{name}");
        install(dir, "srun", "printf '%s\\0' \"$@\" > arguments");
        run_script(&script, dir, &[("SLURM_RESTART_COUNT", "1")], 0);
        let expected = format!("device.threads=3\0--out={name}\0--resume-or-start\0--\0");
        assert!(read(dir, "arguments").ends_with(&expected), "{:?}", read(dir, "arguments"));
    }
}
