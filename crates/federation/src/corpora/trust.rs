//! What a federation accepts with its private members (docs/internals/threat-model.md).

use neuroshard_diloco::aggregate::Rule;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_protocol::{ByzantineFraction, Charter};

/// What the members of `charter` trust the private ones with, one line each. Empty without any.
pub fn private_trust(genesis: &Genesis, charter: &Charter) -> Vec<String> {
    let private = charter.members.shares_where(|member| member.grant.is_private);
    if private == 0 {
        return Vec::new();
    }
    let all = charter.members.total_shares();
    let fraction = charter.byzantine_fraction;
    let tolerated = 100.0 * f64::from(fraction.0) / f64::from(ByzantineFraction::ONE);
    let mut lines = vec![
        format!("private members have {private} of {all} shares, and nobody can audit their work"),
        "you trust them not to slow the training, bias the model or plant a backdoor".to_owned(),
    ];
    let is_plain_mean = genesis.aggregate.rule == Rule::Mean;
    if fraction == ByzantineFraction::ZERO {
        lines.push(format!("every update is trusted (f = 0), so {MAY_RUIN}"));
    } else if !charter.tolerates_private_members() {
        lines.push(format!("that is MORE than the {tolerated:.0}% that may cheat, so {MAY_RUIN}"));
        lines.extend((!is_plain_mean).then(|| FILTERED.to_owned()));
    } else {
        lines.push(format!("count them among the {tolerated:.0}% that may cheat"));
        let is_exempt = is_plain_mean || genesis.aggregate.exempts_private();
        lines.push(if is_exempt { EXEMPT } else { FILTERED }.to_owned());
    }
    lines
}

const MAY_RUIN: &str = "they could also ruin the model";
const EXEMPT: &str =
    "their updates count even if they oppose the others; only size and drift are limited";
const FILTERED: &str =
    "an update that disagrees with the others is filtered out, so different text may not count";
