//! `neuroshard federation create`.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::files;
use neuroshard_base::shell::quote;
use neuroshard_base::units::{format_bytes, format_duration, format_si};
use neuroshard_diloco::genesis::{Genesis, GenesisMember, RoundTimes};
use neuroshard_federation::ArchiveSpace;
use neuroshard_run::job::{GENESIS_FILE, Request, read_genesis};

use super::corpora::{CORPORA, LabelArgs};
use super::datasets::DatasetPrinter;
use super::narrator::Listener;
use super::start::{publishing, refuse_launcher};
use super::tolerance::change_lines;
use super::train::TrainerLaunch;
use super::{MEMBER_DIR, genesis, node_report, speedup, succession};
use crate::cli::job_args::JobArgs;
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::{Stdout, print_to_stderr};
use crate::cli::values::positive;
use crate::cli::{CommandStatus, Failure};
use crate::job;
use crate::job::StopSignal;
use crate::job::federation::{
    Archiving, BindAddress, Founder, GenesisConfig, InvitationConfig, NodeConfig, NodeDir,
    NodeNetwork, Predecessor, Publishing, SlowestMember, TrainerConfig,
};

/// Arguments of `federation create`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard federation create books/
  neuroshard federation create books/=3 chats.jsonl=1 --license books=CC0-1.0 --dir lab --no-start
  neuroshard federation create books/ --from runs/books --dir founder --no-start
  neuroshard federation create --out federation.toml --size tiny \\
      --member bern=$BERN_KEY@bern.example:4919 --member jena=$JENA_KEY@jena.example:4919

It prepares the text, starts training, and writes invitation.txt, with which another machine can
`neuroshard join`. Ctrl-C stops, and `neuroshard federation start` continues.

Every founder gets one vote and one share of the training. To change that, count the members from 0,
yourself first unless --member lists your key: --set members.1.votes=0 --set members.1.shares=4")]
#[command(mut_arg("size", |arg| arg.conflicts_with_all(["from", "predecessor"])))]
#[command(mut_arg("steps", |arg| arg.help("Inner steps of each founder, in whole rounds")))]
#[command(mut_arg("tokens", |arg| arg.help(TOKENS_HELP)))]
#[command(mut_arg("batch", |arg| arg.help("Sequences per inner step, for each share")))]
#[command(mut_arg("from", |arg| arg.help(FROM_HELP)))]
// With 0, the successor of a LoRA federation trains all weights.
#[command(mut_arg("lora", |arg| arg.value_parser(clap::value_parser!(usize))))]
#[command(mut_arg("config", |arg| arg.help(CONFIG_HELP)))]
#[command(mut_arg("overrides", |arg| arg.help(SET_HELP)))]
pub struct Args {
    #[command(flatten)]
    job: JobArgs,
    /// Your directory, which gets your key, the genesis file, the dataset and the weights.
    /// Default: member.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Your name as a member, unless --member lists your key. Default: that of --dir, or founder.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Where others reach you: a host name or a public address, with the UDP port. Can be repeated.
    /// Default: the addresses of this machine, which work only within its network.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    advertise: Vec<String>,
    /// Your node's UDP port. Default: that of --advertise; else 4919, or a free port if that is
    /// taken. Later starts remember it.
    #[arg(long, value_name = "[ADDRESS:]PORT", conflicts_with_all = ["no_start", "out"])]
    listen: Option<BindAddress>,
    /// Keep a public page and the latest weights in this new or empty directory, as static files
    /// for any web server. Later starts remember it.
    #[arg(long, value_name = "SITE")]
    publish: Option<PathBuf>,
    /// Only create the directory; `neuroshard federation start` starts the member later.
    #[arg(long)]
    no_start: bool,
    /// Keep the whole history even if it may not fit on the disk. By default you keep it, because
    /// an audit of the model needs it, and are asked only if it cannot fit.
    #[arg(long, help_heading = "Advanced")]
    archive: bool,
    /// Keep only recent rounds. Unless another member has an archive, the model can then never pass
    /// an audit.
    #[arg(long, conflicts_with = "archive", help_heading = "Advanced")]
    no_archive: bool,
    /// Another founder: its name, the public key that `neuroshard key DIR` prints on its machine,
    /// and its address. Can be repeated. Append `,tcp://HOST:PORT` if it runs a relay. Append
    /// `,speed=N` for every founder, in any unit, to make the shares proportional to it; for
    /// yourself, write NAME,speed=N. With --continue, NAME or NAME@HOST:PORT names an old member.
    #[arg(long = "member", value_name = "NAME=KEY@HOST:PORT", help_heading = "Advanced")]
    members: Vec<String>,
    /// Write the genesis file here, and start nothing. With --member and without --dir, this
    /// machine is not a member.
    #[arg(long, value_name = "FILE", help_heading = "Advanced")]
    out: Option<PathBuf>,
    /// Found a successor of the federation of the member in this directory, as after a lost quorum.
    /// It has the weights of the last agreed snapshot, the amended settings, the remaining budget,
    /// and all balances and deposits. --dir must be new, and gets a copy of the old key.
    #[arg(long = "continue", value_name = "OLD_DIR", requires = "dir", conflicts_with = "from")]
    #[arg(help_heading = "Advanced")]
    predecessor: Option<PathBuf>,
    /// With --continue, leave out all but the 10,000 largest balances, if there are more.
    #[arg(long, requires = "predecessor", help_heading = "Advanced")]
    drop_small_balances: bool,
    /// Bandwidth of the slowest member, in Mbit/s. Rounds, spans and snapshots are fitted to it.
    /// Default: 100.
    #[arg(long, value_name = "MBIT/S", value_parser = positive, conflicts_with = "predecessor")]
    #[arg(help_heading = "Advanced")]
    mbit: Option<f64>,
    /// Throughput of the slowest member, which `neuroshard plan` on its machine estimates. With it,
    /// rounds fit better, and a slow link gets smaller updates. Default: a guess from the model.
    #[arg(long, value_name = "TOKENS/S", value_parser = positive, conflicts_with = "predecessor")]
    #[arg(help_heading = "Advanced")]
    tokens_per_s: Option<f64>,
    #[command(flatten)]
    labels: LabelArgs,
    /// The founder that owns the text, and is credited for it. Default: you.
    #[arg(long = "owner", value_name = "[CORPUS=]MEMBER", help_heading = CORPORA)]
    owners: Vec<String>,
}

const TOKENS_HELP: &str = "How many tokens all members train on together, such as 20M or 1.5B. \
    Default: two epochs for a trained model; for a new one, 1000 rounds or at most four epochs";
const FROM_HELP: &str = "Continue a trained model, which determines the size and the tokenizer";
const CONFIG_HELP: &str = "Read settings from a file like a genesis file, without members";
const SET_HELP: &str = "Set a value for all members, such as outer.inner_steps=50. Repeatable";

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let dir = args.dir();
    let file = args.out.clone().unwrap_or_else(|| dir.path().join(GENESIS_FILE));
    if args.out.is_none() && dir.has_genesis() {
        let dir = quote(dir.path());
        return Err(format!(
            "{dir} already belongs to a federation. To continue it, run `neuroshard federation \
             start {dir}`; to found another, name a new --dir"
        )
        .into());
    }
    if args.starts() {
        refuse_launcher(&dir)?;
    }
    let request = match args.job.job_config() {
        Ok(job) => Request::new(&job)?,
        Err(error) => return crate::cli::exit_with_verdict(Err(error)),
    };
    let config = args.config()?;
    let publishing = args.publish.as_deref().map(publishing);
    if let Some(Publishing::To(site)) = &publishing {
        // A directory that cannot be used is refused before the text is prepared.
        let founder = config.founder.as_ref().ok_or("--publish needs a member here; add --dir")?;
        founder.dir.prepare_site(site)?;
    }
    let printer = DatasetPrinter::default();
    config.create_or_ask(request, &file, &|event| printer.print(event), &ask_about_archive)?;
    // After a failure, another attempt must not publish unless it is asked to.
    if let (Some(founder), Some(publishing)) = (&config.founder, &publishing) {
        founder.dir.set_publishing(publishing)?;
    }
    let genesis = read_genesis(&file)?;
    describe(args, &config, &genesis, out)?;
    let mut next = next_steps(&config, &genesis, &file);
    if args.starts() {
        return start(&dir, args.listen, next, out);
    }
    if config.founder.is_some() {
        let dir = dir.path().display().to_string();
        next.insert(0, ("start your member", command_line(["federation", "start", &dir])));
    }
    next_commands(out, &next)?;
    Ok(CommandStatus::Done)
}

/// Lets the operator decide about an archive that cannot fit.
fn ask_about_archive(space: &ArchiveSpace) -> Result<Archiving, job::Error> {
    if io::stdin().is_terminal() && io::stderr().is_terminal() {
        print_to_stderr(format_args!(
            "Note that {space}. Without an archive, the model can never pass an audit.\n\
             Keep it anyway, go on without one, or cancel? [keep/without/CANCEL] "
        ));
        let answer = io::stdin().lines().next().and_then(Result::ok).unwrap_or_default();
        match answer.trim().to_lowercase().as_str() {
            "k" | "keep" => return Ok(Archiving::On),
            "w" | "without" => return Ok(Archiving::Off),
            _ => {}
        }
    }
    Err(space.refusal().into())
}

/// Prints what was founded. A member that starts prints enough of its own, so it gets the gist.
fn describe(
    args: &Args,
    config: &GenesisConfig,
    genesis: &Genesis,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let times = RoundTimes::new(genesis, config.slowest)?;
    let is_alone = genesis.members.len() == 1 && genesis.private_members().is_empty();
    if args.starts() && is_alone && !args.job.data.is_empty() {
        genesis::print_model(genesis, out)?;
        genesis::print_corpora(genesis, out)?;
        let tokens = genesis.total_batches() as f64 * genesis.tokens_per_batch() as f64;
        out.line(format_args!(
            "budget      {} tokens of all members; --size and --tokens choose others",
            format_si(tokens, "")
        ))?;
        genesis::print_privacy(genesis, out)?;
    } else {
        genesis::show(genesis, out)?;
        speedup::print_expected(genesis, config.slowest, &times, out)?;
    }
    if let Some(founder) = &config.founder {
        let size = format_bytes(genesis.archive_bytes()?);
        let is_public = genesis.private_members().is_empty();
        let audit = if is_public { "an audit of the model" } else { "an audit of the public work" };
        out.line(match founder.dir.is_archiving()? {
            true => format!("archive     about {size} by the end; {audit} needs it"),
            false => format!("archive     none here; {audit} needs another member's"),
        })?;
    }
    if config.slowest.tokens_per_s.is_some() {
        show_forecast(genesis, &times, out)?;
    }
    match &config.predecessor {
        Some(predecessor) => succession::print(predecessor, out),
        None => Ok(()),
    }
}

/// What the other founders must run.
fn next_steps(config: &GenesisConfig, genesis: &Genesis, file: &Path) -> Vec<NextStep> {
    let mut next = Vec::new();
    if genesis.members.len() > usize::from(config.founder.is_some()) {
        let file = file.display().to_string();
        let mut join = vec!["join", &file, "--dir", "DIR"];
        if config.predecessor.is_some() {
            join.extend(["--continue", "OLD_DIR"]);
        }
        next.push(("each founder, with a copy of the file", command_line(join)));
    }
    next
}

/// A purpose, and its command.
type NextStep = (&'static str, String);

/// Starts the founder's node, invites one member, and trains.
fn start(
    dir: &NodeDir,
    listen: Option<BindAddress>,
    mut next: Vec<NextStep>,
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let stop = StopSignal::with_signal_handlers()?;
    let network = NodeNetwork { listen, ..NodeNetwork::default() };
    let config = NodeConfig { network, ..NodeConfig::new(dir) };
    let Some(node) = node_report::start_node(&config, Listener::Member, &stop)? else {
        return Ok(CommandStatus::Stopped);
    };
    match write_invitation(dir, out) {
        Ok(file) => {
            out.line(format_args!(
                "invitation  {file} admits one member within {} hours; treat it like a password",
                InvitationConfig::default().hours
            ))?;
            next.push(("the invitee, with a copy of the file", command_line(["join", &file])));
        }
        Err(error) => tracing::warn!("no invitation was written: {error}"),
    }
    let path = dir.path().display().to_string();
    next.extend([
        ("invite another member", command_line(["federation", "invite", &path])),
        ("see the progress", command_line(["status", &path])),
        ("try the model", command_line(["chat", &path])),
        ("continue after Ctrl-C", command_line(["federation", "start", &path])),
    ]);
    next_commands(out, &next)?;
    out.line("")?;
    TrainerLaunch::new(TrainerConfig::new(dir)).run_beside(node, &stop, out)
}

/// Writes an invitation to a new file in the working directory, and returns the file's name.
fn write_invitation(dir: &NodeDir, out: &mut Stdout) -> Result<String, Failure> {
    let config = InvitationConfig::default();
    if let Some(change) = dir.tolerance_after_invitation(&config)?.filter(|it| it.is_worse) {
        out.line(change_lines(&change, "once an invitee has joined").join("\n"))?;
        return Err("the federation would survive fewer faults; use `federation invite`".into());
    }
    let mut file = "invitation.txt".to_owned();
    // An existing file may be an invitation that somebody else has sent.
    for number in 2.. {
        if !files::exists(file.as_ref()) {
            break;
        }
        file = format!("invitation-{number}.txt");
    }
    files::replace_private(file.as_ref(), (dir.invite(&config)? + "\n").as_bytes())?;
    Ok(file)
}

impl Args {
    /// Whether the member starts in this process.
    pub fn starts(&self) -> bool {
        !self.no_start && self.out.is_none()
    }

    fn dir(&self) -> NodeDir {
        NodeDir::new(self.dir.clone().unwrap_or_else(|| MEMBER_DIR.into()))
    }

    fn archiving(&self) -> Option<Archiving> {
        self.archive.then_some(Archiving::On).or(self.no_archive.then_some(Archiving::Off))
    }

    /// The member on this machine, unless the genesis file is only for others.
    fn founder(&self) -> Result<Option<Founder>, Failure> {
        if self.out.is_some() && self.dir.is_none() && !self.members.is_empty() {
            if self.archiving().is_some() {
                return Err("--archive and --no-archive need a member here; add --dir".into());
            }
            if self.name.is_some() || !self.advertise.is_empty() || self.job.from.is_some() {
                return Err("--name, --advertise and --from need a member here; add --dir".into());
            }
            return Ok(None);
        }
        Ok(Some(Founder {
            dir: self.dir(),
            name: self.name.clone().or_else(|| self.dir.is_none().then(|| "founder".into())),
            addresses: self.advertise.clone(),
            model: self.job.from.clone(),
        }))
    }

    /// Who founds the federation. What it trains is in the request.
    fn config(&self) -> Result<GenesisConfig, Failure> {
        let founder = self.founder()?;
        let old_dir = self.predecessor.as_ref().map(NodeDir::new);
        let member_weights = self.job.unchecked.weights();
        let open = |dir| Predecessor::open_with(dir, member_weights);
        let predecessor = old_dir.as_ref().map(open).transpose()?;
        let predecessor = predecessor.map(|it| it.drop_small_balances(self.drop_small_balances));
        let mut members = Vec::new();
        let mut speeds = Vec::new();
        for text in &self.members {
            let (text, speed) = split_speed(text)?;
            let name = text.split(['=', '@']).next().unwrap_or_default();
            speeds.extend(speed.map(|speed| (name.to_owned(), speed)));
            match &predecessor {
                Some(predecessor) if !text.contains('=') => {
                    members.push(old_member(text, predecessor)?);
                }
                // The founder's own speed.
                None if speed.is_some() && text == name => {}
                _ => members.push(parse_member(text)?),
            }
        }
        let bits_per_s = self.mbit.map_or(SlowestMember::default().bits_per_s, |mbit| mbit * 1e6);
        Ok(GenesisConfig {
            members,
            founder,
            predecessor,
            speeds,
            labels: self.labels.labels(),
            owners: self.owners.clone(),
            slowest: SlowestMember { bits_per_s, tokens_per_s: self.tokens_per_s },
            archiving: self.archiving(),
            ..GenesisConfig::default()
        })
    }
}

/// Splits `,speed=N` off the end of a `--member`.
fn split_speed(text: &str) -> Result<(&str, Option<f64>), Failure> {
    let Some((member, speed)) = text.split_once(",speed=") else { return Ok((text, None)) };
    let wrong = |_| format!("--member {text}: end it with ,speed=N and a number above 0");
    Ok((member, Some(positive(speed).map_err(wrong)?)))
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

/// Prints how much of its time the slowest member is predicted to compute.
fn show_forecast(genesis: &Genesis, times: &RoundTimes, out: &mut Stdout) -> Result<(), Failure> {
    let compute_s = times.compute_s(genesis);
    let sync_s = times.sync_s;
    if sync_s > compute_s {
        tracing::warn!(
            "a round computes for {compute_s:.0} s, but synchronizes for {sync_s:.0} s, so \
             trainers will wait much of the time; use a larger train.batch_sequences \
             (docs/internals/cost-model.md)"
        );
    }
    let utilization = times.utilization(genesis);
    out.line(format_args!(
        "forecast    the slowest member computes {:.1}% of the time; a round takes {}, and its \
         replay of a span {}",
        100.0 * utilization,
        format_duration(compute_s / utilization),
        format_duration(compute_s * genesis.span_rounds() as f64)
    ))
}
