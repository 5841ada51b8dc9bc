//! Rational agents: no strategy earns more than honest work.

use neuroshard_protocol::participant::Policy;
use neuroshard_protocol::{Amendment, SpanId, Window};

use crate::federation::{Federation, grant, rules};
use crate::sweep::cases;

/// A member's strategy.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Agent {
    Honest,
    /// It publishes updates without having trained, and concedes when it is challenged.
    Lazy,
    /// It trains, but never audits.
    Sleeper,
    /// It trains, and attests the spans of its lazy accomplice.
    Friend,
    /// It trains, and challenges every span that it draws.
    Griefer,
    /// It trains, and leaves after every ten spans to take out its deposit and be invited again.
    Nomad,
}

/// Computing a span costs half of what it pays.
const COST: i64 = 1000;
const LAST: usize = 6;

struct Game {
    f: Federation,
    agents: [Agent; 7],
    /// The spans that each has computed, its own and others'.
    worked: [i64; 7],
}

impl Game {
    fn play_span(&mut self) {
        let first = self.f.open();
        let members = self.f.validators();
        self.f.train_to(first + 2, &members);
        for &author in &members {
            self.worked[author] += i64::from(self.agents[author] != Agent::Lazy);
            for &auditor in &members {
                self.audit(auditor, author, self.f.span(author, first));
            }
        }
        self.f.pass(Window::Draw);
        for sanction in Policy::default().wanted(&self.f.ledger) {
            self.f.amend(&sanction);
        }
    }

    fn audit(&mut self, auditor: usize, author: usize, span: SpanId) {
        let (variant, work) = match (self.agents[auditor], self.agents[author]) {
            (Agent::Sleeper | Agent::Lazy, _) => return,
            (Agent::Griefer, _) | (Agent::Friend, Agent::Lazy) => (1, 0),
            _ => (0, 1),
        };
        let f = &mut self.f;
        let Some(draw) = f.lottery_draw(auditor, span) else { return };
        f.block([draw]);
        f.block([f.testimony(auditor, span, variant)]);
        self.worked[auditor] += work;
        let Some(dispute) = f.ledger.spans().disputes().next().map(|it| it.id) else { return };
        if self.agents[author] == Agent::Lazy {
            f.concede(author, &dispute);
        } else {
            // An author that has trained replays its span to defend it.
            self.worked[author] += 1;
            f.play_out(&dispute);
        }
    }
}

/// What each agent owns after some games, less the cost of its compute.
fn play(agents: [Agent; 7]) -> [i64; 7] {
    let mut profits = [0; 7];
    for seed in 0..cases(20, 1) as u64 {
        let mut f = Federation::with_seed(&rules(agents.len()), seed);
        f.variants[LAST] = u8::from(agents[LAST] == Agent::Lazy);
        let mut game = Game { f, agents, worked: [0; 7] };
        for span in 0..40 {
            game.play_span();
            if agents[LAST] == Agent::Nomad && span % 10 == 9 {
                let f = &mut game.f;
                f.amend(&Amendment::removal(f.seat(LAST)));
                f.amend(&f.ledger.invitation(f.id(LAST), grant(1, 1)));
            }
        }
        for (member, profit) in profits.iter_mut().enumerate() {
            *profit += game.f.total(member) as i64 - game.worked[member] * COST;
        }
    }
    println!("{agents:?}: {profits:?}");
    profits
}

#[test]
fn no_strategy_earns_more_than_honest_work() {
    use Agent::{Friend, Griefer, Honest, Lazy, Nomad, Sleeper};
    let usual = play([Honest; 7]);
    assert!(usual[LAST] > 0);
    for agent in [Lazy, Sleeper, Griefer] {
        let profit = play([Honest, Honest, Honest, Honest, Honest, Honest, agent])[LAST];
        assert!(profit < usual[LAST], "{agent:?} has {profit}, an honest member {}", usual[LAST]);
    }
    // A nomad works as much as the others. Its luck in the lottery may differ.
    let nomad = play([Honest, Honest, Honest, Honest, Honest, Honest, Nomad])[LAST];
    assert!(nomad < usual[LAST] * 5 / 4, "{nomad}");
    let pair = play([Honest, Honest, Honest, Honest, Honest, Friend, Lazy]);
    assert!(pair[5] + pair[6] < usual[5] + usual[6], "{pair:?}");
}
