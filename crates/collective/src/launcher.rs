//! What a launcher passes to its processes in environment variables.

/// Reads an environment variable. Tests pass their own function.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The launcher that started this process as one of several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Launcher {
    /// Open MPI's mpirun.
    OpenMpi,
    /// The mpirun of MPICH or Intel MPI.
    Hydra,
    /// Cray's PALS, which may offer PMI or PMIx.
    Pals,
    /// Another launcher with PMI, such as `srun --mpi=pmi2`.
    Pmi,
    /// A launcher with PMIx: `srun --mpi=pmix`, prterun.
    Pmix,
}

/// The rank of a process in its job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaunchedProcess {
    /// From 0.
    pub rank: usize,
    /// Number of processes in the job.
    pub size: usize,
}

/// The MPI launcher that started this process, if any.
pub fn detect(environment: Environment<'_>) -> Option<Launcher> {
    let has = |name| environment(name).is_some();
    if has("OMPI_COMM_WORLD_SIZE") {
        Some(Launcher::OpenMpi)
    } else if has("PALS_RANKID") {
        Some(Launcher::Pals)
    } else if has("PMI_RANK") || has("PMI_FD") || has("PMI_PORT") {
        Some(if has("MPI_LOCALRANKID") { Launcher::Hydra } else { Launcher::Pmi })
    } else if has("PMIX_RANK") {
        Some(Launcher::Pmix)
    } else {
        None
    }
}

/// The rank that an MPI launcher or a Slurm step gives this process.
///
/// A batch script and a shell of `salloc` also have SLURM_ variables, but they are not such a step.
pub fn launched_process(environment: Environment<'_>) -> Option<LaunchedProcess> {
    let number = |name| environment(name)?.trim().parse::<usize>().ok();
    let pair = |rank, size| Some(LaunchedProcess { rank: number(rank)?, size: number(size)? });
    pair("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE")
        .or_else(|| pair("PMI_RANK", "PMI_SIZE"))
        // The step of an mpirun has its daemons as tasks, not the ranks.
        .or_else(|| slurm_process(environment).filter(|_| !is_mpirun(environment)))
        .or_else(|| LONE_RANKS.iter().find_map(|rank| pair(rank, "NEUROSHARD_RANKS")))
}

/// The rank of this process, even if its launcher does not say how many there are.
pub fn launched_rank(environment: Environment<'_>) -> Option<usize> {
    let lone = || LONE_RANKS.iter().find_map(|name| environment(name)?.trim().parse().ok());
    launched_process(environment).map(|process| process.rank).or_else(lone)
}

/// The number of processes in the job, or a lower bound if the launcher does not say.
pub fn fewest_processes(environment: Environment<'_>) -> usize {
    if let Some(process) = launched_process(environment) {
        return process.size;
    }
    let on_host = environment("PALS_LOCAL_SIZE").and_then(|size| size.trim().parse().ok());
    launched_rank(environment).unwrap_or(0).saturating_add(1).max(on_host.unwrap_or(0))
}

fn is_mpirun(environment: Environment<'_>) -> bool {
    matches!(detect(environment), Some(Launcher::OpenMpi | Launcher::Hydra))
}

/// The rank in a Slurm step.
pub fn slurm_process(environment: Environment<'_>) -> Option<LaunchedProcess> {
    let number = |name| environment(name)?.trim().parse::<usize>().ok();
    // The batch script and the extern step have ids near 2^32. In most versions of Slurm,
    // SLURM_STEP_ID is not set in a script.
    number("SLURM_STEP_ID").filter(|step| *step < FIRST_SPECIAL_STEP)?;
    let rank = number("SLURM_PROCID")?;
    let size = number("SLURM_STEP_NUM_TASKS")?;
    Some(LaunchedProcess { rank, size })
}

/// A name that is unique to this job and this attempt: NEUROSHARD_JOB, or the launcher's name for
/// it. MPICH's mpirun gives none.
pub fn job_name(environment: Environment<'_>) -> Option<String> {
    let slurm_step = || {
        let job = environment("SLURM_JOB_ID")?;
        let step = environment("SLURM_STEP_ID")?;
        let restart = environment("SLURM_RESTART_COUNT").unwrap_or_else(|| "0".into());
        Some(format!("{job}.{step}.{restart}"))
    };
    environment("NEUROSHARD_JOB").or_else(|| match detect(environment) {
        // Under Slurm, an mpirun starts only the ranks of other hosts within a step. And ranks
        // that their user has numbered may come from several launches.
        Some(Launcher::OpenMpi | Launcher::Hydra) if environment("NEUROSHARD_RANK").is_some() => {
            None
        }
        Some(Launcher::OpenMpi) => environment("PMIX_NAMESPACE"),
        Some(Launcher::Hydra) => environment("I_MPI_HYDRA_UUID"),
        Some(Launcher::Pals) => slurm_step().or_else(|| environment("PALS_APID")),
        _ => slurm_step(),
    })
}

/// Variables with the rank, whose launchers have none for the number of ranks.
const LONE_RANKS: [&str; 3] = ["PALS_RANKID", "PMIX_RANK", "PMI_ID"];
/// Slurm's special steps (batch, extern, interactive, pending) have numbers above this.
const FIRST_SPECIAL_STEP: usize = 0xffff_fff0;

#[cfg(test)]
mod tests {
    use super::*;

    fn with<'a>(variables: &'a [(&'a str, &'a str)]) -> impl Fn(&str) -> Option<String> + 'a {
        |name| variables.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
    }

    #[test]
    fn launchers_are_detected_from_the_environment() {
        let cases: [(&[(&str, &str)], _); 8] = [
            (&[("PMI_RANK", "1"), ("MPI_LOCALRANKID", "1")], Some(Launcher::Hydra)),
            (&[("PALS_RANKID", "1"), ("PMIX_RANK", "1")], Some(Launcher::Pals)),
            (&[], None),
            (&[("OMPI_COMM_WORLD_SIZE", "2"), ("PMIX_RANK", "0")], Some(Launcher::OpenMpi)),
            (&[("PMI_RANK", "1"), ("PMI_SIZE", "2")], Some(Launcher::Pmi)),
            (&[("PMI_FD", "7")], Some(Launcher::Pmi)),
            (&[("PMIX_RANK", "3")], Some(Launcher::Pmix)),
            (&[("SLURM_PROCID", "3")], None),
        ];
        for (variables, want) in cases {
            assert_eq!(detect(&with(variables)), want, "{variables:?}");
        }
    }

    #[test]
    fn ranks_come_from_launchers_or_multi_task_slurm_steps() {
        fn found(variables: &[(&str, &str)]) -> Option<(usize, usize)> {
            launched_process(&with(variables)).map(|p| (p.rank, p.size))
        }
        let open_mpi = &[("OMPI_COMM_WORLD_RANK", "1"), ("OMPI_COMM_WORLD_SIZE", "4")];
        assert_eq!(found(open_mpi), Some((1, 4)));
        assert_eq!(found(&[("PMI_RANK", "0"), ("PMI_SIZE", "2")]), Some((0, 2)));
        let procid = ("SLURM_PROCID", "2");
        let tasks = ("SLURM_STEP_NUM_TASKS", "3");
        assert_eq!(found(&[procid, tasks, ("SLURM_STEP_ID", "0")]), Some((2, 3)));
        // In a batch script the step is missing or special.
        assert_eq!(found(&[procid, ("SLURM_NTASKS", "3")]), None);
        assert_eq!(found(&[procid, tasks, ("SLURM_STEP_ID", "4294967291")]), None);
        assert_eq!(found(&[("PMI_RANK", "x"), ("PMI_SIZE", "2")]), None);
    }

    #[test]
    fn pals_gives_the_rank_and_only_a_bound_on_the_size() {
        let pals = [("PALS_RANKID", "1"), ("PALS_LOCAL_SIZE", "4"), ("NEUROSHARD_RANKS", "8")];
        let alone = with(&pals[..2]);
        assert_eq!(launched_process(&alone), None);
        assert_eq!((launched_rank(&alone), fewest_processes(&alone)), (Some(1), 4));
        assert_eq!(fewest_processes(&with(&pals[..1])), 2);
        assert_eq!(launched_process(&with(&pals)).map(|it| (it.rank, it.size)), Some((1, 8)));
    }

    #[test]
    fn all_ranks_of_an_mpirun_under_slurm_have_one_name() {
        let job = ("SLURM_JOB_ID", "77");
        let open_mpi = [("OMPI_COMM_WORLD_SIZE", "2"), ("PMIX_NAMESPACE", "9"), job];
        let mpich = [("PMI_RANK", "0"), ("MPI_LOCALRANKID", "0"), job];
        for (local, want) in [(open_mpi, Some("9")), (mpich, None)] {
            let remote = [&local[..], &[("SLURM_STEP_ID", "0")]].concat();
            assert_eq!(job_name(&with(&local)).as_deref(), want);
            assert_eq!(job_name(&with(&remote)).as_deref(), want);
        }
    }
}
