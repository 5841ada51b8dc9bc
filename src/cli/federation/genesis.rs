//! Prints what the members of a federation agree to in its genesis file.

use neuroshard_base::units::{format_duration, format_si};
use neuroshard_diloco::genesis::{Genesis, GenesisMember};
use neuroshard_federation::private_trust;
use neuroshard_protocol::{Amount, ByzantineFraction, Grant};
use neuroshard_run::job::check_gpu_heads;
use neuroshard_train::parallel::{JobShape, RankMemory, RankPosition};

use super::corpora;
use super::node_status::shown_name;
use crate::cli::Failure;
use crate::cli::output::Stdout;
use crate::cli::status::describe_dims;
use crate::job::federation::{FaultTolerance, ListedCorpus};

/// Prints the size of the model and of its rounds.
pub fn print_model(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    let dims = genesis.model.dims()?;
    out.line(format_args!("model       {}", describe_dims(&dims)))?;
    show_growth(genesis, out)?;
    out.line(format_args!(
        "rounds      {} with the founders alone, each of {} inner steps of {} tokens per batch",
        genesis.rounds(),
        genesis.outer.inner_steps,
        genesis.tokens_per_batch()
    ))
}

/// Prints the founding corpora, if they have names.
pub fn print_corpora(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    if genesis.corpora.is_empty() {
        return Ok(());
    }
    print_rows("corpora", &corpora::lines(&ListedCorpus::from_genesis(genesis)), out)
}

fn print_rows(title: &str, lines: &[String], out: &mut Stdout) -> Result<(), Failure> {
    let titles = std::iter::once(title).chain(std::iter::repeat(""));
    titles.zip(lines).try_for_each(|(title, line)| out.line(format_args!("{title:<12}{line}")))
}

/// Prints all that the members agree to.
pub fn show(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    out.line(format_args!("federation  {}", shown_name(&genesis.federation.name)))?;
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
    print_privacy(genesis, out)?;
    show_membership(genesis, out)?;
    show_members(genesis, out)
}

/// Prints the noise of private members, because no amendment can change it.
pub fn print_privacy(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    let text = match (genesis.privacy.epsilon, genesis.privacy.noise) {
        (Some(epsilon), _) => {
            format!("a private member spends an epsilon of {epsilon} on its text")
        }
        (None, Some(noise)) => {
            format!("noise {noise}; a private member's epsilon depends on its text")
        }
        (None, None) if genesis.private_members().is_empty() => return Ok(()),
        (None, None) => "no budget, so a private member's updates can reveal its text".to_owned(),
    };
    out.line(format_args!("privacy     {text}"))
}

/// Prints the arithmetic and the devices that it admits, because no amendment can change it.
fn show_numerics(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    let precision = genesis.numerics.profile;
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
    let hash = federation.dataset.map_or("without a hash".to_owned(), |hash| hash.to_string());
    out.line(format_args!("data        dataset {hash}"))?;
    out.line(match federation.data_bundle {
        Some(bundle) => format!("            nodes fetch it, as bundle {}", bundle.hash),
        None => "            every member needs a copy: --set data.dir=DIR".to_owned(),
    })?;
    print_corpora(genesis, out)?;
    let kind = optim.kind.name();
    let schedule = optim.schedule.name();
    out.line(format_args!(
        "optimizer   {kind}, peak learning rate {}, {} warm-up steps, schedule {schedule}",
        optim.lr, optim.warmup_steps
    ))?;
    let weights = genesis.members.iter().map(|member| member.shares.into());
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
        let Grant { votes, shares, is_private, .. } = member.grant();
        out.line(format_args!(
            "member      {}  votes {votes}  shares {shares}  {}  {}",
            member.name,
            member.addresses.join(" "),
            member.key
        ))?;
        if is_private {
            out.line("            trains on private data, without audits or pay")?;
        }
    }
    let [blocks, rounds] = FaultTolerance::of_genesis(genesis).lines();
    out.line(format_args!("tolerance   {blocks}\n            {rounds}"))?;
    print_rows("trust", &private_trust(genesis, &genesis.first_charter()), out)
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
            "quorum      more than {:.0}% of the shares; {percent:.0}% may cheat",
            2.0 * percent
        ),
    })?;
    out.line(format_args!("            {}", needed_nodes(genesis)))?;
    let federation = &genesis.federation;
    let is_audited = |it: &GenesisMember| it.shares > 0 && !it.private;
    let spans =
        if genesis.private_members().is_empty() { "spans" } else { "public members' spans" };
    out.line(match federation.audit_percent {
        0 => "audits      none, and no rewards".to_owned(),
        _ if !genesis.members.iter().any(is_audited) => {
            "audits      none of the founders' work, since all who train are private".to_owned()
        }
        percent => format!(
            "audits      {percent}% of the {spans} and more of a new member's, so {:.1}% of this \
             run; spans of {} rounds, each audit within {}",
            100.0 * genesis.audit_overhead(),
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
            "may grow to {} parameters, {} layers; a trainer with one rank needs {} MiB",
            format_si(dims.parameters() as f64, ""),
            dims.layers,
            memory >> 20
        ))?;
    }
    Ok(())
}
