//! The flags of `demo`, and the genesis file derived from them.

use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::builder::RangedU64ValueParser;
use neuroshard_base::crypto::PeerId;
use neuroshard_base::files;
use neuroshard_data::Manifest;
use neuroshard_diloco::codec::SLAB;
use neuroshard_diloco::genesis::{Genesis, GenesisMember};
use neuroshard_diloco::member::{MemberAttack, TrainingAttack};
use neuroshard_federation::{FederatedJob, FederationTarget, TextStore, set_dataset};
use neuroshard_node::KEY_FILE;
use neuroshard_run::config::{Founding, Layer};
use neuroshard_run::job::{Request, read_genesis};
use neuroshard_train::parallel::{self, RankMemory, RankPosition};

use crate::cli::Failure;
use crate::cli::next::command_line;
use crate::cli::settings::key_of;
use crate::cli::values::positive;
use crate::job::federation::NodeDir;
use crate::job::{JobConfig, prepare_stories};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard demo
  neuroshard demo --cheat staller --minutes 2
  neuroshard demo --pool

Four members train a small model over real connections, and one of them cheats. The others prove it,
remove the cheater, roll its work back and train on. Each member runs a node process and a trainer
process. If you kill one, the others carry on, and it is restarted a few seconds later. Ctrl-C stops
them all; the same --dir resumes.

The first member keeps every round for `neuroshard audit`, which takes about 1 MB per round with the
default model. The demo stops early if the disk has lost half of its free space.

Attacks that poison the update (docs/internals/simulated-attacks.md):
  sign_flip, noise, fixed_direction, norm_inflation, zero, wire, copy, camouflage
Fraud in training or in audits (docs/understand/how-verification-works.md):
  fewer_steps, same_batch, false_step, forged_loss, forged_moments, forged_trace,
  false_accusation, sleeping_auditor
Fraud that ends with silence or with a concession:
  staller, conceder")]
pub struct Args {
    /// Number of members, up to 64. Default: 4, or those that DIR has.
    #[arg(long, value_name = "N",
          value_parser = RangedU64ValueParser::<usize>::new().range(1..=MOST_MEMBERS))]
    members: Option<usize>,
    /// How the last member cheats; the attacks are listed below. Repeat it for several cheaters, or
    /// pass `none`. Default: forged_trace, or none with --volunteers.
    #[arg(long = "cheat", value_name = "ATTACK")]
    cheats: Vec<CheatChoice>,
    /// Total running time, including startup and shutdown. Open audits may add half a minute.
    /// Default: until the model has trained for a while after the rollback, or three minutes if
    /// nobody cheats.
    #[arg(long, value_name = "MINUTES", value_parser = positive)]
    pub minutes: Option<f64>,
    /// Directory for the members: a new or empty one, or that of an earlier `demo` to resume.
    /// Default: a new one in runs/.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// A config file in the format of a genesis file, without members. It replaces the built-in
    /// defaults.
    #[arg(long, value_name = "FILE", help_heading = "Advanced")]
    config: Option<PathBuf>,
    /// Set a value, such as outer.inner_steps=50. Can be repeated. model.size replaces the demo
    /// model and its learning rate, and device.threads is for each member's trainer.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE", help_heading = "Advanced")]
    pub overrides: Vec<String>,
    /// Decline the rollback, and so leave the work of a removed cheater in the model.
    #[arg(long, help_heading = "Advanced")]
    pub no_rollback: bool,
    /// Train this member with differential privacy on the dataset in this directory
    /// (docs/train/differential-privacy.md). Requires a public dataset in data.dir, and
    /// privacy.epsilon. Can be repeated.
    #[arg(long, value_name = "NAME=DIR", help_heading = "Advanced")]
    pub private_text: Vec<PrivateText>,
    /// Grow the model once the members can train a larger one (docs/train/grow-a-model.md).
    #[arg(long, help_heading = "Advanced")]
    grow: bool,
    /// Show a pool instead of a federation: machines join one after another, and the model grows
    /// twice (docs/train/train-on-a-pool.md).
    #[arg(long, conflicts_with_all = ["members", "cheats", "minutes", "config", "no_rollback"])]
    #[arg(conflicts_with_all = ["private_text", "grow", "volunteers", "json"])]
    pub pool: bool,
    /// Let the first member host this many volunteers, which come and go. Half of them have
    /// personal codes, and the third and sixth of every eight cheat.
    #[arg(long, value_name = "N", help_heading = "Advanced")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=48))]
    pub volunteers: Option<u16>,
    /// Print the result as JSON on the last line.
    #[arg(long)]
    pub json: bool,
}

/// A value of `--cheat`: an attack, or `none`.
#[derive(Clone, Copy, Debug)]
struct CheatChoice(Option<MemberAttack>);

impl FromStr for CheatChoice {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        if text == NO_CHEATER {
            return Ok(Self(None));
        }
        let attack = text.parse().map_err(|error| format!("expected {NO_CHEATER}, or {error}"))?;
        Ok(Self(Some(attack)))
    }
}

/// A private member and the directory of its prepared dataset.
#[derive(Clone, Debug)]
pub struct PrivateText {
    pub name: String,
    pub dir: PathBuf,
}

impl FromStr for PrivateText {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        match text.split_once('=') {
            Some((name, dir)) if !name.is_empty() && !dir.is_empty() => {
                Ok(Self { name: name.to_owned(), dir: dir.into() })
            }
            _ => Err("expected NAME=DIR".into()),
        }
    }
}

impl Args {
    /// Checks the flags against the federation.
    fn check(&self, genesis: &Genesis) -> Result<(), Failure> {
        let mut attacks = self.attacks(genesis.members.len())?.into_iter().flatten();
        if genesis.audit_percent() == 0
            && let Some(attack) = attacks.find(|it| matches!(it, MemberAttack::Training(_)))
        {
            let name = attack.name();
            return Err(format!(
                "--cheat {name}: only audits can detect it; remove federation.audit_percent = 0"
            )
            .into());
        }
        let names: Vec<_> = genesis.members.iter().map(|member| member.name.as_str()).collect();
        let mut owners = self.private_text.iter().map(|text| text.name.as_str());
        if let Some(name) = owners.find(|name| !names.contains(name)) {
            let problem = format!("{name} is not a member; the members are: {}", names.join(", "));
            return Err(format!("--private-text: {problem}").into());
        }
        if !self.private_text.is_empty() && !genesis.privacy.is_on() {
            let problem = "without a budget, updates could reveal the text";
            return Err(format!("--private-text: {problem}; add --set privacy.epsilon=8").into());
        }
        for GenesisMember { name, private, .. } in &genesis.members {
            let texts = self.private_text.iter().filter(|text| text.name == *name).count();
            let problem = match (private, texts) {
                (false, 0) | (true, 1) => continue,
                (false, _) => "is not a private member; use a new --dir".to_owned(),
                (true, 0) => format!("is a private member; pass its dataset as {name}=DIR"),
                (true, _) => "has two texts; leave out one".to_owned(),
            };
            return Err(format!("--private-text: {name} {problem}").into());
        }
        Ok(())
    }

    /// The attack of each of so many members, or `None` for an honest one. The cheaters come last.
    pub fn attacks(&self, members: usize) -> Result<Vec<Option<MemberAttack>>, Failure> {
        let mut attacks = Vec::from_iter(self.cheats.iter().filter_map(|choice| choice.0));
        if self.cheats.is_empty() {
            if members > 1 && self.volunteers.is_none() {
                attacks.push(DEFAULT_ATTACK);
            }
        } else if !attacks.is_empty() && attacks.len() < self.cheats.len() {
            let name = attacks[0].name();
            return Err(format!("--cheat {name} contradicts --cheat none; leave out one").into());
        }
        if attacks.len() >= members {
            let problem = format!("at least one of the {members} members must be honest");
            return Err(format!("--cheat: {problem}; use fewer, or more --members").into());
        }
        let honest = std::iter::repeat_n(None, members - attacks.len());
        Ok(honest.chain(attacks.into_iter().map(Some)).collect())
    }

    /// The `--set` values that are for each member's trainer, and not for the genesis file.
    pub fn device_settings(&self) -> impl Iterator<Item = &String> {
        self.overrides.iter().filter(|setting| is_for_device(setting))
    }

    fn shared_settings(&self) -> Vec<String> {
        self.overrides.iter().filter(|setting| !is_for_device(setting)).cloned().collect()
    }

    /// The command that resumes in `dir` with the same options.
    pub fn command(&self, dir: &Path) -> String {
        let mut words = vec!["demo".to_owned(), "--dir".into(), dir.display().to_string()];
        for CheatChoice(attack) in &self.cheats {
            words
                .extend(["--cheat", attack.map_or(NO_CHEATER, MemberAttack::name)].map(Into::into));
        }
        if let Some(minutes) = self.minutes {
            words.extend(["--minutes".to_owned(), minutes.to_string()]);
        }
        words.extend(self.device_settings().map(|setting| format!("--set={setting}")));
        words.extend(self.no_rollback.then(|| "--no-rollback".to_owned()));
        words.extend(self.volunteers.map(|count| format!("--volunteers={count}")));
        for PrivateText { name, dir } in &self.private_text {
            words.push(format!("--private-text={name}={}", dir.display()));
        }
        command_line(words)
    }

    /// The federation in the directory, or a new one with a key and a free port for each member.
    pub fn genesis(&self, dir: &Path) -> Result<Genesis, Failure> {
        let path = dir.join(GENESIS_FILE);
        if path.exists() {
            let genesis = self.existing_genesis(dir)?;
            self.check(&genesis)?;
            return Ok(genesis);
        }
        if files::is_occupied(dir)? {
            return Err(other_files(dir));
        }
        let count = self.members.unwrap_or(DEFAULT_MEMBERS);
        self.attacks(count)?;
        let mut members = Vec::new();
        let mut sockets = Vec::new();
        for index in 0..count {
            // All sockets stay open, so the ports are distinct.
            let socket = UdpSocket::bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
            let addresses = vec![socket.local_addr()?.to_string()];
            sockets.push(socket);
            // Keys are created later: nothing is written before validation.
            let key = PeerId::from_index(index as u64 + 1);
            let name = name(index);
            let private = self.private_text.iter().any(|text| text.name == name);
            members.push(GenesisMember { name, key, addresses, private, ..Default::default() });
        }
        let mut genesis = self.settings(members)?;
        if self.grow && genesis.max_growths() == 0 {
            return Err("--grow has no effect with federation.max_growths = 0".into());
        }
        self.check(&genesis)?;
        check_memory(&genesis)?;
        if genesis.data.first_dir().is_none() {
            let vocab = genesis.model.dims()?.vocab;
            genesis.model.vocab = Some(vocab);
            genesis.data.dir = Some(prepare_stories(&path, vocab, genesis.train.seq_len)?);
        }
        FederatedJob::open(&genesis)?;
        // Fraud proofs and the volunteers' downloads name the dataset by its hash.
        set_dataset(&mut genesis, None, None)?;
        for member in &mut genesis.members {
            member.key = NodeDir::new(dir.join(&member.name)).create_key()?;
        }
        files::write_new(&path, &[genesis.to_toml().as_bytes()])?;
        Ok(genesis)
    }

    /// The federation of an earlier `demo` in `dir`, which no flag may contradict.
    fn existing_genesis(&self, dir: &Path) -> Result<Genesis, Failure> {
        let genesis = read_genesis(&dir.join(GENESIS_FILE))?;
        // The directory of a single node has such a file too.
        let has_key = |member: &GenesisMember| dir.join(&member.name).join(KEY_FILE).exists();
        if !genesis.members.iter().all(has_key) {
            return Err(other_files(dir));
        }
        let found = genesis.members.len();
        let conflict = if self.config.is_some() || !self.shared_settings().is_empty() {
            "whose settings are fixed".to_owned()
        } else if self.grow && genesis.max_growths() == 0 {
            "whose model never grows (--grow)".to_owned()
        } else if self.members.is_some_and(|members| members != found) {
            format!("of {found} members")
        } else {
            return Ok(genesis);
        };
        Err(format!("{} has a federation {conflict}; use a new --dir", dir.display()).into())
    }

    /// The settings of a new federation: the user's, over the defaults that suit them.
    fn settings(&self, members: Vec<GenesisMember>) -> Result<Genesis, Failure> {
        let file = self.config.clone();
        let overrides = self.shared_settings();
        let request = Request::new(&JobConfig { file, overrides, ..JobConfig::default() })?;
        let given = &request.settings.command;
        let has_size = given.has("model.size") || given.has("model.preset");
        let staller = Some(MemberAttack::Training(TrainingAttack::Staller));
        let stalls = self.cheats.iter().any(|choice| choice.0 == staller);
        // These would have no effect with the constant schedule of `SETTINGS`.
        let is_used = |key: &str| given.has(key) && given.get(key) != Some(0.0);
        let decays = is_used("optim.decay_steps") || is_used("optim.min_lr");
        let is_built_in = self.config.is_none();
        let defaults = [
            (GROWING, self.grow),
            ("optim.schedule = 'wsd'", is_built_in && decays),
            (STALLING, is_built_in && stalls && !has_size),
            (SETTINGS, is_built_in),
            // The demo's learning rate suits only its own model; another gets a fitted optimizer.
            (DEMO_MODEL, is_built_in && !has_size),
        ];
        let defaults = defaults.into_iter().filter(|(_, applies)| *applies);
        let usual = Founding::default();
        let rounds = if has_size { usual.rounds } else { DEMO_ROUNDS };
        let target = FederationTarget {
            members,
            defaults: defaults.map(|(text, _)| Layer::built_in(text)).collect::<Result<_, _>>()?,
            founding: is_built_in.then_some(Founding { rounds, ..usual }),
            inherited: None,
            store: TextStore::Node(None, &|_| ()),
            place: "the settings of demo",
        };
        let mut genesis = target.resolve(&request)?.genesis;
        // The vocabulary of the demo's model is that of the stories.
        if let Some(dir) = &genesis.data.dir
            && is_built_in
            && !given.has("model.vocab")
        {
            genesis.model.vocab = Some(Manifest::load(dir)?.vocab_size);
        }
        Ok(genesis)
    }
}

/// Checks that all processes fit into memory together; each checks only its own share.
fn check_memory(genesis: &Genesis) -> Result<(), Failure> {
    let job = genesis.member_job_shape()?;
    let trainer = RankMemory::predict(&job, &RankPosition::single_rank(&job.dims)).total();
    // A node holds at most one slab. This process evaluates the model.
    let members = genesis.members.len();
    let node = 12 * job.dims.parameters().min(SLAB as u64);
    let gib = |bytes: u64| bytes as f64 / f64::from(1 << 30);
    let needed = members as f64 * (gib(trainer) + gib(node)) + gib(trainer);
    match parallel::available_bytes().map(gib) {
        Some(free) if free < needed => Err(format!(
            "{members} members with this model need at least {needed:.1} GiB of memory, but only \
             {free:.1} GiB are free; use a smaller model or fewer --members"
        )
        .into()),
        _ => Ok(()),
    }
}

fn is_for_device(setting: &str) -> bool {
    key_of(setting).starts_with("device.")
}

fn other_files(dir: &Path) -> Failure {
    let dir = dir.display();
    format!("{dir} has files, but no federation of `demo`; name a new or an empty --dir").into()
}

fn name(index: usize) -> String {
    const NAMES: [&str; 8] = ["anna", "ben", "clara", "david", "emma", "finn", "greta", "hugo"];
    NAMES.get(index).map_or_else(|| format!("member-{index}"), |name| (*name).to_owned())
}

const SETTINGS: &str = include_str!("settings.toml");
const DEMO_MODEL: &str = include_str!("demo_model.toml");
/// Enough for hours; the demo ends long before.
const DEMO_ROUNDS: u64 = 10_000;
/// The defaults of `--grow`: a round may take long enough for a larger model.
const GROWING: &str = "federation = { max_growths = 1, growth_rounds = 2, round_s = 8 }";
/// The default of `--cheat staller`: a move times out after two audit windows. A window must still
/// hold two replays of a span on a busy machine, but no honest member owes a move, because the
/// staller never makes the first.
const STALLING: &str = "federation.audit_window_s = 30";
/// The shared copy of the genesis file.
pub const GENESIS_FILE: &str = "genesis.toml";
const DEFAULT_MEMBERS: usize = 4;
const DEFAULT_ATTACK: MemberAttack = MemberAttack::Training(TrainingAttack::ForgedTrace);
const NO_CHEATER: &str = "none";
/// Each member runs two processes on this machine.
const MOST_MEMBERS: u64 = 64;

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::federation::Command::Demo;
    use crate::cli::{Cli, Command};

    fn parse(flags: &[&str]) -> Args {
        let words = ["neuroshard", "demo"].iter().chain(flags);
        let Command::Federation(Demo(args)) = Cli::try_parse_from(words).unwrap().command else {
            panic!("another command");
        };
        args
    }

    #[test]
    fn the_last_members_cheat_each_in_its_own_way() {
        let attacks = |members, flags: &[&str]| {
            let attacks = parse(flags).attacks(members).unwrap();
            Vec::from_iter(attacks.into_iter().map(|it| it.map_or("-", MemberAttack::name)))
        };
        assert_eq!(attacks(3, &[]), ["-", "-", "forged_trace"]);
        assert_eq!(attacks(3, &["--cheat=zero", "--cheat=staller"]), ["-", "zero", "staller"]);
        assert_eq!(attacks(1, &[]), ["-"]);
        for flag in ["--cheat=none", "--volunteers=1"] {
            assert_eq!(attacks(2, &[flag]), ["-", "-"], "{flag}");
        }
    }

    #[test]
    fn settings_of_the_device_go_to_the_trainers() {
        let args = parse(&["--set=device.threads=2", "--set=outer.inner_steps=5"]);
        assert_eq!(args.shared_settings(), ["outer.inner_steps=5"]);
        assert!(args.command("a".as_ref()).ends_with("device.threads=2"));
    }

    #[test]
    fn the_resume_command_keeps_the_choices() {
        let command = |flags: &[&str]| parse(flags).command("runs/a".as_ref());
        assert!(command(&["--cheat=none"]).ends_with(" demo --dir runs/a --cheat none"));
        assert!(command(&["--members=7"]).ends_with(" demo --dir runs/a"));
        let flags = ["--cheat=zero", "--cheat=staller", "--minutes=0.5"];
        let expected = " demo --dir runs/a --cheat zero --cheat staller --minutes 0.5";
        assert!(command(&flags).ends_with(expected));
        assert!(command(&[&flags[..], &["--members=7"]].concat()).ends_with(expected));
    }
}
