//! `neuroshard genesis`.

use std::path::PathBuf;

use clap::Subcommand;
use neuroshard_base::crypto::PeerId;
use neuroshard_base::plot::{format_duration, format_si};
use neuroshard_data::Dataset;
use neuroshard_diloco::genesis::{Genesis, GenesisMember, RoundTimes};
use neuroshard_protocol::{Amount, ByzantineFraction, Grant};
use neuroshard_train::model::Dims;
use neuroshard_train::parallel::{JobShape, RankMemory, RankPosition};

use super::datasets::DatasetPrinter;
use super::{genesis_plan, speedup, succession};
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::values::positive;
use crate::cli::{CommandStatus, Failure};
use crate::job::check_gpu_heads;
use crate::job::federation::{
    FaultTolerance, Founder, GenesisConfig, NodeDir, Predecessor, SlowestMember, read_genesis,
};

/// What to do with a genesis file.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a genesis file: the members, model and rules of a new federation.
    New(Box<NewArgs>),
}

/// Arguments of `genesis new`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard genesis new founded.toml --dir founder --from runs/books --data books/
  neuroshard genesis new federation.toml --set model.preset=tiny \\
      --member bern=KEY@130.92.0.7:4919 --member jena=KEY@141.35.0.9:4919
Every member prints its KEY with `neuroshard key DIR`.

A member gets one vote and one batch. To change that, count the members from 0, yourself first
unless --member lists your key: --set members.1.votes=0 --set members.1.batches=4

For a successor of the federation in the directory bern, with bern and jena as its members, pass
--continue bern --dir bern-next --member jena")]
#[command(group = clap::ArgGroup::new("founders").required(true).multiple(true))]
pub struct NewArgs {
    /// The file to write.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The directory of your own node. It gets a key, the genesis file, the dataset and the initial
    /// weights, and the other members fetch the last two from it.
    #[arg(long, value_name = "DIR", group = "founders")]
    dir: Option<PathBuf>,
    /// Your name as a member, unless --member lists your key. Default: that of --dir.
    #[arg(long, value_name = "NAME", requires = "dir")]
    name: Option<String>,
    /// Where others reach your node, unless --member lists your key. Default: invitations name the
    /// addresses that the node finds.
    #[arg(long, value_name = "ADDRESS:PORT", requires = "dir")]
    address: Option<String>,
    /// Continue a trained model: a run, a checkpoint, a member's directory, or a Hugging Face
    /// model. It determines [model] and the tokenizer.
    #[arg(long, value_name = "MODEL", requires = "dir")]
    from: Option<PathBuf>,
    /// Found a successor of the federation of the node in this directory, as after a lost quorum.
    /// It has the weights of the last agreed snapshot, the amended settings, the remaining budget,
    /// and all balances and deposits. --dir must be new, and gets a copy of the old key.
    #[arg(long = "continue", value_name = "OLD_DIR", requires = "dir", conflicts_with = "from")]
    predecessor: Option<PathBuf>,
    /// The text to train on: a prepared dataset or, with --dir, anything that `prepare` reads.
    /// Default: synthetic stories.
    #[arg(long, value_name = "TEXT")]
    data: Option<PathBuf>,
    /// A founding member: its name, its node's public key, and its host name or public address
    /// with the port. Append `,tcp://HOST:PORT` if it runs a relay. Can be repeated. With
    /// --continue, NAME or NAME@HOST:PORT is enough for an old member, which keeps its grant.
    #[arg(long = "member", value_name = "NAME=KEY@HOST:PORT", group = "founders")]
    members: Vec<String>,
    /// A founder's training speed, in any unit. The grants of batches are then proportional to it.
    /// Give it for all members or none; default: one batch each.
    #[arg(long, value_name = "NAME=SPEED")]
    compute: Vec<String>,
    /// A config file in the format of a genesis file, without members. It replaces the built-in
    /// defaults.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set a value, such as outer.inner_steps=50. Can be repeated. Without train.steps or
    /// train.tokens the run has 1000 rounds.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Bandwidth of the slowest member, in Mbit/s. With --tokens-per-s, it chooses the codec, the
    /// length of a round and of its overlap, and federation.span_steps, snapshot_rounds and
    /// slowest_round_s.
    #[arg(long, value_name = "MBIT/S", value_parser = positive, requires = "tokens_per_s")]
    mbit: Option<f64>,
    /// Throughput of the slowest member. `neuroshard plan` on its machine estimates it.
    #[arg(long, value_name = "TOKENS/S", value_parser = positive, requires = "mbit")]
    tokens_per_s: Option<f64>,
}

/// Runs the command.
pub fn run(command: &Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::New(args) => new(args, out)?,
    }
    Ok(CommandStatus::Done)
}

fn new(args: &NewArgs, out: &mut Stdout) -> Result<(), Failure> {
    let config = args.config()?;
    let printer = DatasetPrinter::default();
    config.create(&args.file, |event| printer.print(event))?;
    let genesis = read_genesis(&args.file)?;
    show(&genesis, out)?;
    speedup::print_expected(&genesis, out)?;
    if let Some(slowest) = config.slowest {
        show_forecast(&genesis, slowest, out)?;
    }
    let mut next = Vec::new();
    let dir = args.dir.as_ref().map(|dir| dir.display().to_string());
    if let Some(dir) = &dir {
        next.push(("start your node", command_line(["node", "--dir", dir])));
    }
    if genesis.members.len() > next.len() {
        let file = args.file.display().to_string();
        let mut start = vec!["node", "--dir", "DIR", "--genesis", &file];
        if config.predecessor.is_some() {
            start.extend(["--continue", "OLD_DIR"]);
        }
        next.push(("start each member", command_line(start)));
    }
    if let Some((predecessor, dir)) = config.predecessor.as_ref().zip(dir.as_ref()) {
        succession::print(predecessor, out)?;
        next.extend(succession::mixture_commands(predecessor, dir));
    }
    next_commands(out, &next)
}

impl NewArgs {
    fn config(&self) -> Result<GenesisConfig, Failure> {
        let founder = self.dir.as_ref().map(|dir| Founder {
            dir: NodeDir::new(dir),
            name: self.name.clone(),
            addresses: self.address.as_deref().map(split_addresses).unwrap_or_default(),
            model: self.from.clone(),
        });
        let slowest = self.mbit.zip(self.tokens_per_s);
        let old_dir = self.predecessor.as_ref().map(NodeDir::new);
        let predecessor = old_dir.as_ref().map(Predecessor::open).transpose()?;
        let members = self.members.iter().map(|text| match &predecessor {
            Some(predecessor) if !text.contains('=') => old_member(text, predecessor),
            _ => parse_member(text),
        });
        Ok(GenesisConfig {
            members: members.collect::<Result<_, _>>()?,
            founder,
            predecessor,
            file: self.config.clone(),
            overrides: self.overrides.clone(),
            data: self.data.clone(),
            speeds: self.compute.iter().map(|it| parse_speed(it)).collect::<Result<_, _>>()?,
            slowest: slowest
                .map(|(mbit, tokens_per_s)| SlowestMember { bits_per_s: mbit * 1e6, tokens_per_s }),
        })
    }
}

fn parse_member(text: &str) -> Result<GenesisMember, Failure> {
    let wrong = || format!("--member {text}: write NAME=KEY@HOST:PORT");
    let (name, rest) = text.split_once('=').ok_or_else(wrong)?;
    let (key, address) = rest.split_once('@').map_or((rest, None), |it| (it.0, Some(it.1)));
    let key: PeerId = key.parse().map_err(|_| {
        format!(
            "--member {name}: {key:?} is not a node's public key of 64 hexadecimal digits; \
             `neuroshard key DIR` on the machine of {name} prints it"
        )
    })?;
    let addresses = address.map(split_addresses).unwrap_or_default();
    Ok(GenesisMember { name: name.to_owned(), key, addresses, ..GenesisMember::default() })
}

/// Parses `NAME` or `NAME@HOST:PORT`, for a member of the predecessor.
fn old_member(text: &str, predecessor: &Predecessor) -> Result<GenesisMember, Failure> {
    let Some((name, address)) = text.split_once('@') else { return Ok(predecessor.member(text)?) };
    Ok(GenesisMember { addresses: split_addresses(address), ..predecessor.member(name)? })
}

fn split_addresses(text: &str) -> Vec<String> {
    text.split(',').map(str::to_owned).collect()
}

fn parse_speed(text: &str) -> Result<(String, f64), Failure> {
    let wrong = || format!("--compute {text}: write NAME=SPEED, with a number above 0");
    let (name, speed) = text.split_once('=').ok_or_else(wrong)?;
    Ok((name.to_owned(), speed.parse().map_err(|_| wrong())?))
}

/// Prints how much of its time the slowest member is predicted to compute.
fn show_forecast(
    genesis: &Genesis,
    slowest: SlowestMember,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let times = RoundTimes::new(genesis, slowest.bits_per_s, slowest.tokens_per_s)?;
    let compute_s = times.compute_s(genesis);
    let utilization = times.utilization(genesis);
    out.line(format_args!(
        "forecast    the slowest member computes {:.1}% of the time; a round takes {}, and its \
         replay of a span {}",
        100.0 * utilization,
        format_duration(compute_s / utilization),
        format_duration(compute_s * genesis.span_rounds() as f64)
    ))
}

/// Prints the size of the model and of its rounds.
pub fn print_model(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    let dims = genesis.model.dims()?;
    out.line(format_args!(
        "model       {:.2}M parameters, {} layers, vocabulary {}",
        dims.parameters() as f64 / 1e6,
        dims.layers,
        dims.vocab
    ))?;
    if let Some(lora) = dims.lora {
        out.line(format_args!(
            "            frozen; members train a LoRA adapter of rank {}, with {:.2}M parameters",
            lora.rank,
            dims.trainable_parameters() as f64 / 1e6
        ))?;
    }
    show_growth(genesis, out)?;
    out.line(format_args!(
        "rounds      {} if all take part, each of {} inner steps of {} tokens per batch",
        genesis.rounds(),
        genesis.outer.inner_steps,
        genesis.tokens_per_batch()
    ))
}

pub fn show(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!("federation  {}", genesis.federation.name))?;
    out.line(format_args!("identity    {}", genesis.hash()))?;
    print_model(genesis, out)?;
    if let Some(seconds) = genesis.federation.round_s {
        out.line(format_args!(
            "            a member trains fewer batches if they take longer than {seconds} s"
        ))?;
    }
    show_numerics(genesis, out)?;
    show_training(genesis, out)?;
    show_protocol(genesis, out)?;
    show_membership(genesis, out)?;
    show_members(genesis, out)
}

/// Prints the arithmetic and the devices that it admits, because no amendment can change it.
fn show_numerics(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    let precision = genesis.numerics.precision();
    let devices = match check_gpu_heads(precision, genesis.model.dims()?.head_dim) {
        Err(why) => format!("CPUs ONLY ({why})"),
        Ok(()) => "CPUs and all supported GPUs".to_owned(),
    };
    out.line(format_args!("numerics    {}: for {devices}", precision.name()))
}

/// Prints the initial weights, the data and the optimizers.
fn show_training(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    let Genesis { federation, optim, .. } = genesis;
    out.line(match federation.initial_weights {
        Some(bundle) => format!("weights     of a trained model, bundle {}", bundle.hash),
        None => format!("weights     random, from seed {}", federation.seed),
    })?;
    let is_synthetic = |hash| {
        let synthetic = |dims: Dims| Dataset::open(&genesis.data, dims.vocab).ok();
        genesis.model.dims().ok().and_then(synthetic).is_some_and(|it| it.hash() == hash)
    };
    match (federation.data_bundle, &genesis.data.dir, federation.dataset) {
        (None, None, hash) if hash.is_none_or(is_synthetic) => {
            out.line("data        SYNTHETIC stories, for trials only; --data names real text")?;
        }
        (bundle, _, hash) => {
            let hash = hash.map_or("without a hash".to_owned(), |hash| hash.to_string());
            out.line(format_args!("data        dataset {hash}"))?;
            out.line(match bundle {
                Some(bundle) => format!("            nodes fetch it, as bundle {}", bundle.hash),
                None => "            every member needs a copy: node --data DIR".to_owned(),
            })?;
        }
    }
    let kind = optim.kind.name();
    let schedule = optim.schedule.name();
    out.line(format_args!(
        "optimizer   {kind}, peak learning rate {}, {} warm-up steps, schedule {schedule}",
        optim.lr, optim.warmup_steps
    ))?;
    let weights = genesis.members.iter().map(|member| member.batches.into());
    let rates = genesis.outer_settings()?.peak_rates(genesis.rounds(), weights);
    let follows =
        if genesis.outer.momentum.is_none() { " at its peak (follows amendments)" } else { "" };
    let codec = toml::Value::try_from(genesis.codec.kind)?;
    out.line(format_args!(
        "outer step  learning rate {}, momentum {:.2}{follows}, codec {}",
        rates.lr,
        rates.momentum,
        codec.as_str().unwrap_or_default()
    ))
}

/// Prints who may join, and what members earn.
fn show_membership(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    let Genesis { federation, economy, .. } = genesis;
    out.line(format_args!(
        "admission   by invitation, with more than two thirds of the votes; at most {} members",
        federation.max_members
    ))?;
    let rates = toml::to_string(economy)?.replace('"', "");
    out.line(format_args!("economy     {}", Vec::from_iter(rates.lines()).join(", ")))?;
    if !genesis.balances.is_empty() {
        let total = Amount(genesis.balances.values().map(|amount| amount.0).sum());
        out.line(format_args!("balances    {total} NEURO of {} keys", genesis.balances.len()))?;
    }
    Ok(())
}

/// Prints the founders with their grants, and the faults that they survive.
fn show_members(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    for member in &genesis.members {
        let Grant { votes, batches, is_private, .. } = member.grant();
        out.line(format_args!(
            "member      {}  votes {votes}  batches {batches}  {}  {}",
            member.name,
            member.addresses.join(" "),
            member.key
        ))?;
        if is_private {
            out.line("            trains on private data, without audits or pay")?;
        }
    }
    let [blocks, rounds] = FaultTolerance::of_genesis(genesis).lines();
    out.line(format_args!("tolerance   {blocks}\n            {rounds}"))
}

/// Prints the budget, the quorum and the audits.
fn show_protocol(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    let tokens = genesis.total_batches() as f64 * genesis.tokens_per_batch() as f64;
    out.line(format_args!("budget      {} tokens of all members", format_si(tokens, "")))?;
    let percent =
        100.0 * f64::from(genesis.byzantine_fraction().0) / f64::from(ByzantineFraction::ONE);
    out.line(match genesis.byzantine_fraction() {
        ByzantineFraction::ZERO if genesis.federation.byzantine_fraction.is_none() => {
            "quorum      any one trainer; every update is trusted (f = 0) until there are four"
                .to_owned()
        }
        ByzantineFraction::ZERO => {
            "quorum      any one trainer; every update is trusted".to_owned()
        }
        _ => format!(
            "quorum      more than {:.0}% of the batches; {percent:.0}% may cheat",
            2.0 * percent
        ),
    })?;
    out.line(format_args!("            {}", needed_nodes(genesis)))?;
    let federation = &genesis.federation;
    out.line(match federation.audit_percent {
        0 => "audits      none, and no rewards".to_owned(),
        percent => format!(
            "audits      {percent}% of the spans, more for new members, {:.1}% in all; spans of \
             {} rounds, each audit within {}",
            100.0 * genesis_plan::audited_share(genesis),
            genesis.span_rounds(),
            format_duration(federation.audit_window_s as f64)
        ),
    })?;
    out.line(format_args!("snapshots   every {} rounds", federation.snapshot_rounds))
}

/// A quorum of trainers is not enough: a round closes only in a block.
fn needed_nodes(genesis: &Genesis) -> String {
    let validators = Vec::from_iter(genesis.members.iter().filter(|it| it.grant().votes > 0));
    let votes = validators.iter().map(|it| u64::from(it.grant().votes));
    let total: u64 = votes.clone().sum();
    if votes.min().is_some_and(|fewest| 3 * fewest >= total) {
        let names = Vec::from_iter(validators.iter().map(|it| it.name.as_str()));
        format!("and every validator's node must run: {}", names.join(", "))
    } else {
        "and nodes with more than two thirds of the votes must run".to_owned()
    }
}

fn show_growth(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    let job = genesis.member_job_shape()?;
    let sizes = genesis.model_sizes()?;
    for dims in sizes.iter().skip(1) {
        let job = JobShape { dims: *dims, ..job.clone() };
        let memory = RankMemory::predict(&job, &RankPosition::single_rank(dims)).total();
        out.line(format_args!(
            "may grow to {:.2}M parameters, {} layers; a trainer with one rank needs {} MiB",
            dims.parameters() as f64 / 1e6,
            dims.layers,
            memory >> 20
        ))?;
    }
    Ok(())
}
