//! `neuroshard train --node`: the trainer of a member of a federation.

use std::path::Path;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;
use std::time::Instant;

use super::federated_job::federation_settings;
use super::federated_jobs::FederatedJobs;
use super::lie::Lie;
use super::node::{KEY_FILE, genesis_of, has_genesis};
use super::output::{Stdout, print_to_stderr};
use super::train::Args;
use super::{CommandStatus, Failure, error_text, ranks, summary};
use crate::aggregate::Aggregator;
use crate::codec::Codec;
use crate::collective;
use crate::config::RunConfig;
use crate::crypto::PeerId;
use crate::diloco;
use crate::diloco::Cluster;
use crate::diloco::Exchange;
use crate::diloco::Resume;
use crate::diloco::StepAssignment;
use crate::genesis::Genesis;
use crate::genesis::UpdateFormat;
use crate::job::{Rank, deadline, memory_of_ranks, place_in_memory};
use crate::member::CopyingExchange;
use crate::member::MemberEnding;
use crate::member::MemberTraining;
use crate::member::RoundReport;
use crate::member::SpoolExchange;
use crate::member::TrainerFolder;
use crate::member::TrainingEvent;
use crate::member::TrainingLie;
use crate::member::WorkCounter;
use crate::node::BLOBS;
use crate::node::SPOOL;
use crate::node::describe_batches;
use crate::ops::Kernels;
use crate::parallel;
use crate::parallel::Mesh;
use crate::parallel::PlacementInput;
use crate::parallel::TrainingJob;
use crate::protocol::AuditFinding;
use crate::simulate::attack::AttackingExchange;
use crate::spool::Spool;
use crate::train;
use crate::train::StopSignal;
use crate::train::Timeouts;

/// A member's trainer, as its command line and its node's folder describe it.
#[derive(Clone)]
struct Member<'a> {
    /// The folder of the node.
    dir: &'a Path,
    genesis: Genesis,
    /// The federation's settings, with what the member has set for itself.
    config: RunConfig,
}

impl<'a> Member<'a> {
    fn open(dir: &'a Path, args: &Args) -> Result<Self, Failure> {
        let genesis = genesis_of(dir)?;
        let federation = federation_settings(&genesis, &dir.join(STATE));
        let mut config = args.start.settings_over(("the federation", &federation))?;
        if args.threads > 0 {
            config.device.threads = args.threads;
        }
        Ok(Self { dir, genesis, config })
    }
}

/// Trains for the node in `dir` until the federation's last step, or until somebody asks to stop.
pub fn run(
    dir: &Path,
    args: &Args,
    (stop, begun): (&StopSignal, Instant),
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    wait_for_first_start(dir, stop, out)?;
    // Also a rank with an error must meet the others.
    let member = Member::open(dir, args).map_err(|error| error_text(error.as_ref()));
    ranks::run(args.ranks, &dir.join(STATE), out, |rank, out| {
        let world = rank.world.as_ref();
        if !stop.reasons().gather(world)?.is_empty() {
            // The node may never have started, and then there is nothing to read.
            world.barrier().map_err(train::Error::from)?;
            return Ok(CommandStatus::Stopped);
        }
        let member = ranks::agree(rank, member.clone().map_err(Failure::from))?;
        let spool = ranks::agree(rank, Spool::open(&dir.join(SPOOL)).map_err(Failure::from))?;
        let notify = |owner: &str| {
            let dir = dir.display();
            print_to_stderr(format_args!("{owner} trains for {dir}; waiting for its end\n"));
        };
        // Rank 0 has the lock until the end.
        let lock = rank.is_rank_zero().then(|| spool.lock(notify)).transpose();
        let _lock = ranks::agree(rank, lock.map_err(Failure::from))?;
        let ended = match wait_for_node(&member, &spool, rank, stop, out)? {
            Some(peer) => member.train(peer, spool, args, rank, (stop, begun), out)?,
            None => CommandStatus::Stopped,
        };
        // No rank may end while another still works: MPI would take this for the end of the job.
        world.barrier().map_err(train::Error::from)?;
        Ok(ended)
    })
}

/// Waits until the node in `dir` has started for the first time, if that folder is one of a node. Both
/// may be started at the same time. Every process of a job waits, and the first one says so.
fn wait_for_first_start(dir: &Path, stop: &StopSignal, out: &mut Stdout) -> Result<(), Failure> {
    if has_genesis(dir) || !dir.join(KEY_FILE).exists() {
        return Ok(());
    }
    if collective::is_rank_zero() {
        let dir = dir.display();
        out.line(format_args!(
            "waits until the node of {dir} starts: neuroshard node --dir {dir} --genesis FILE (or --join INVITATION)"
        ))?;
    }
    while !has_genesis(dir) && !stop.is_requested() {
        sleep(POLL_PERIOD);
    }
    Ok(())
}

/// Waits until the node has said who this member is. `None` if somebody asks to stop.
fn wait_for_node(
    member: &Member<'_>,
    spool: &Spool,
    rank: &Rank,
    stop: &StopSignal,
    out: &mut Stdout,
) -> Result<Option<PeerId>, Failure> {
    let world = rank.world.as_ref();
    let mut is_told = false;
    loop {
        let peer = collective::run_on_rank_zero(world, || {
            Ok::<_, diloco::Error>(spool.member().map_or_else(String::new, |id| id.to_string()))
        });
        if let Ok(peer) = peer.map_err(cause)?.parse() {
            return Ok(Some(peer));
        }
        if !stop.reasons().gather(world)?.is_empty() {
            return Ok(None);
        }
        if !is_told {
            out.line(format_args!("waits until the node of {} starts", member.dir.display()))?;
            is_told = true;
        }
        sleep(POLL_PERIOD);
    }
}

impl Member<'_> {
    /// Trains as one rank.
    fn train(
        &self,
        peer: PeerId,
        spool: Spool,
        args: &Args,
        rank: &Rank,
        (stop, begun): (&StopSignal, Instant),
        out: &mut Stdout,
    ) -> Result<CommandStatus, Failure> {
        let Self { genesis, config, .. } = self;
        let device = rank.open_device(config)?;
        let kernels = device.kernels.clone();
        let written =
            if rank.is_rank_zero() { spool.write_trainer_folder(&config.run.dir) } else { Ok(()) };
        ranks::agree(rank, written.map_err(Failure::from))?;
        train::check_equal(rank.world.as_ref(), "another genesis file", genesis.hash().as_bytes())?;
        let mut connected = None;
        loop {
            let growths = growths_until_now(&spool, rank)?;
            let texts = (peer, &args.private_text[..]);
            let jobs = FederatedJobs::open((genesis, config), texts, (&growths, &spool), rank)?;
            for name in jobs.missing_texts(genesis) {
                out.line(format_args!(
                    "audits    of {name} need its text; start again with --private-text {name}=FOLDER"
                ))?;
            }
            let job = jobs.own();
            ranks::agree(rank, jobs.check_device(kernels.as_ref()))?;
            rank.check_same_job(config, &job.dataset, job.plan())?;
            let mesh = match &connected {
                Some(mesh) => Mesh::clone(mesh),
                None => {
                    let ranks = rank.connect_mesh(job.plan(), &device)?;
                    summary::print_ranks(&ranks, out)?;
                    let mesh = ranks.mesh;
                    connected = Some(mesh.clone());
                    mesh
                }
            };
            let timeouts = Timeouts::new(deadline(job.plan().train.wall_clock_s, begun));
            let training = self.prepare(
                (peer, &spool),
                (&jobs, &mesh),
                (rank, &kernels),
                (stop, timeouts),
                args,
                out,
            )?;
            // The training goes on when nobody reads what it prints.
            let ending = training.run(&mut |event| _ = out.line(event_line(event)));
            match ending.map_err(cause)? {
                MemberEnding::Finished => {
                    out.line("the federation's last step is done")?;
                    return Ok(CommandStatus::Done);
                }
                MemberEnding::NoMember => {
                    out.line(
                        "this is no member of the federation any more; its node has said why",
                    )?;
                    return Ok(CommandStatus::Done);
                }
                MemberEnding::Stopped(by) => {
                    out.line(format_args!("stopped by {by}; the same command goes on from here"))?;
                    return Ok(CommandStatus::Stopped);
                }
                MemberEnding::Grown => {
                    let words = "the model has grown: members with most of the stake can train a larger one";
                    out.line(words)?;
                }
            }
        }
    }

    /// Loads the state of the trainer, and connects it with the node.
    fn prepare<'b>(
        &self,
        (peer, spool): (PeerId, &Spool),
        (jobs, mesh): (&'b FederatedJobs, &'b Mesh),
        (rank, kernels): (&Rank, &Arc<dyn Kernels>),
        (stop, timeouts): (&StopSignal, Timeouts),
        args: &Args,
        out: &mut Stdout,
    ) -> Result<MemberTraining<'b>, Failure> {
        let Self { genesis, config, .. } = self;
        let job = jobs.own();
        let has_audits = genesis.audit_percent() > 0;
        let format = UpdateFormat::new(genesis)?;
        let codec: Arc<dyn Codec> = genesis.codec.codec()?.into();
        let settings = genesis.outer_settings()?;
        let memory = memory_of_ranks(job.plan(), mesh, kernels.as_ref())?;
        let resume = Resume {
            kernels: kernels.clone(),
            plan: job.plan(),
            mesh,
            layers: 0..job.plan().dims.layers,
            settings,
            codec,
            job: genesis.hash(),
            peer,
        };
        let member_jobs = jobs.on_ranks(&resume, &memory, rank)?;
        // The number of sequences in a private step is a secret, and one batch on average.
        let most = if job.private.is_some() { 1 } else { usize::from(genesis.max_batches()) };
        let placement = place_in_memory(job.plan(), memory.clone())?;
        let max_batches = placement.fitting_batches(&job.plan().job(), most);
        if max_batches < most {
            out.line(format_args!(
                "memory    for at most {max_batches} of {most} batches in a step"
            ))?;
        }
        let size = job.plans.len() - 1;
        let fits = |size: &usize| {
            let job = TrainingJob { dims: *format.dims(*size), ..job.plan().job() };
            let input = PlacementInput::new(job, config.parallel.stages, memory.clone());
            input.is_ok_and(|input| parallel::place(&input).is_ok())
        };
        let largest = (size + 1..=genesis.max_growths()).take_while(fits).last().unwrap_or(size);
        // Other members get its states, and should not see paths of this machine.
        let mut public = federation_settings(genesis, Path::new("federation"));
        public.data.dir = None;
        let folder = TrainerFolder::new(&config.run.dir, public.to_toml()?, has_audits);
        let work = WorkCounter::new(max_batches as u64).with_largest_size(largest as u64);
        let sizes = (format.all_elements(), size);
        let link = SpoolExchange::new(spool.clone(), rank.world.clone(), sizes, work.clone());
        let is_usable = |cluster: &Cluster, has_work| match has_audits {
            true => link.is_continued_by(cluster, has_work),
            false => Ok(true),
        };
        let mut cluster =
            match folder.load(&member_jobs.own.resumes, &work, &is_usable).map_err(cause)? {
                Some(cluster) => cluster,
                None => {
                    work.begin_fresh();
                    // Each round has an assignment of its own.
                    let resume = &member_jobs.own.resumes[size];
                    resume.begin(StepAssignment::new(0, 1)).map_err(cause)?
                }
            };
        link.catch_up(&mut cluster).map_err(cause)?;
        let lie = match args.lie {
            Some(Lie::Training(lie)) => Some(lie),
            _ => None,
        };
        let exchange = self.exchange(args, peer, &link, &cluster)?;
        let dir = self.dir.display();
        out.line(format_args!("trains for {dir} from step {}", cluster.steps_done()))?;
        Ok(MemberTraining {
            rules: vec![Aggregator::new(&genesis.aggregate)?; cluster.fragments()],
            cluster,
            exchange,
            link,
            spool: spool.clone(),
            has_audits,
            jobs: member_jobs,
            begun_rounds: jobs.begun_rounds.clone(),
            private_round: None,
            lie,
            rejoins: None,
            folder,
            work,
            stop: stop.clone(),
            timeouts,
        })
    }

    /// What connects the trainer with the other members. That of a liar changes its updates.
    fn exchange(
        &self,
        args: &Args,
        peer: PeerId,
        link: &SpoolExchange,
        cluster: &Cluster,
    ) -> Result<Box<dyn Exchange>, Failure> {
        let fragments = (0..cluster.fragments()).map(|index| cluster.fragment(index));
        let layouts = fragments.map(|fragment| fragment.layout.clone()).collect();
        let codec = cluster.codec().clone();
        Ok(match args.lie {
            Some(Lie::Training(TrainingLie::CopiedUpdate)) => Box::new(CopyingExchange {
                inner: link.clone(),
                blobs: self.dir.join(BLOBS),
                codec,
                layouts,
            }),
            None | Some(Lie::Training(_)) => Box::new(link.clone()),
            Some(Lie::Update(kind)) => {
                let mut keys: Vec<_> =
                    self.genesis.members.iter().map(|member| member.key).collect();
                keys.sort();
                // Attackers with other numbers lie differently.
                let index = keys.iter().position(|key| *key == peer).unwrap_or(keys.len());
                Box::new(AttackingExchange::new(link.clone(), (kind, index), codec, layouts)?)
            }
        })
    }
}

/// The exchanges with whose results the model has grown until now. Collective.
fn growths_until_now(spool: &Spool, rank: &Rank) -> Result<Vec<u64>, Failure> {
    let known = collective::run_on_rank_zero(rank.world.as_ref(), || {
        let (growths, size) = (spool.growths(), spool.newest_size());
        let known = growths.and_then(|growths| Ok(growths.into_iter().take(size?).collect()));
        known.map_err(diloco::Error::exchange)
    });
    known.map_err(cause)
}

fn event_line(event: &TrainingEvent) -> String {
    match event {
        TrainingEvent::Round(round) => round_line(round),
        TrainingEvent::LeftOut { round } => format!(
            "round {round:>4}  left out: it may have begun before from another state, and no noise may come twice"
        ),
        TrainingEvent::Audited { name, exchange, finding, time } => {
            let found = finding.map_or("it could not be computed".to_owned(), AuditFinding::words);
            format!("audit of {name}, round {exchange}: {found}; {:.1} s", time.as_secs_f64())
        }
    }
}

fn round_line(round: &RoundReport) -> String {
    let work = &round.work;
    let waited = work.waited_ms as f64 / 1e3;
    let done = match work.steps {
        // After a restart, the result of an earlier update may come first.
        0 => format!("took over the agreed weights, waited {waited:.1} s"),
        _ => {
            let (loss, computed) =
                (work.loss_micronats as f64 / 1e6, work.computed_ms as f64 / 1e3);
            let batches = describe_batches(work.batches_per_step());
            let learnt = match work.epsilon_millionths {
                Some(epsilon) => format!("epsilon {:.4}", epsilon as f64 / 1e6),
                None => format!("loss {loss:.4}"),
            };
            format!("{learnt}  computed {computed:.1} s, waited {waited:.1} s{batches}")
        }
    };
    let is_counted = round.record.contributed.is_some();
    format!(
        "round {:>4}  step {:>6}  {done}{}",
        round.exchange,
        round.record.step,
        if is_counted { "" } else { "; its update did not count" }
    )
}

/// The failure of the training within, by which ranks decide who reports it.
fn cause(error: diloco::Error) -> Failure {
    match error {
        diloco::Error::Train(error) => error.into(),
        diloco::Error::Checkpoint(error) => train::Error::from(error).into(),
        other => other.into(),
    }
}

/// Where the trainer keeps its state, in the folder of the node.
const STATE: &str = "trainer";
/// How often the trainer looks whether its node has started.
const POLL_PERIOD: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diloco::OuterStepStats;
    use crate::diloco::RoundRecord;
    use crate::spool::UpdateWork;

    #[test]
    fn a_round_without_steps_has_no_loss() {
        let moved = OuterStepStats::NONE;
        let record = RoundRecord { round: 7, fragment: 0, step: 80, contributed: None, moved };
        let line = |work| round_line(&RoundReport { exchange: 7, record, work });
        let mut work = UpdateWork { waited_ms: 1200, ..UpdateWork::default() };
        let expected = "round    7  step     80  took over the agreed weights, waited 1.2 s; its update did \
                        not count";
        assert_eq!(line(work.clone()), expected);
        (work.steps, work.batches) = (10, 20);
        assert!(line(work).contains("loss 0.0000  computed 0.0 s, waited 1.2 s, 2 batches a step"));
    }
}
