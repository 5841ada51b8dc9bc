//! Pages of federations that would take too long to run: large, young, diverged and hostile ones.

use std::time::Duration;

use neuroshard_page::{
    Answer, Axis, Chart, Fact, FraudBanner, Page, PageBlock, PageLink, PageProgress, PageSection,
    Picture, PictureRow, Points, Refresh, RoundCell, Sample, Scale, Series, Severity, Table,
};

/// Every fixture, with the name of its file.
pub fn all() -> Vec<(&'static str, Page)> {
    let mut diverged = federation(4, 40);
    let points = &mut diverged.loss.series[0].points;
    let loss = |x: f64| if x < 33.0 { 3f64.powf(x - 24.0) } else { f64::NAN };
    *points = points.iter().map(|it| [it.x, if it.x < 25.0 { it.y } else { loss(it.x) }]).collect();
    diverged.answers[0] = Answer::learning(&diverged.loss.series[0]);
    vec![
        ("demo", federation(4, 22)),
        ("no-rounds", federation(4, 0)),
        ("one-round", federation(4, 1)),
        ("diverged", diverged),
        ("long", federation(6, 730)),
        ("64-members", federation(64, 10_000)),
        ("300-members", federation(300, 1000)),
        ("hostile", hostile()),
    ]
}

/// Three versions of one live page. The last one is final.
pub fn live() -> [Page; 3] {
    let refresh = Refresh::Every {
        period: Duration::from_millis(300),
        stale_after: Duration::from_secs(3600),
        if_stale: Fact::new("node", "Start the node again.")
            .fix_with("neuroshard federation start"),
    };
    [
        Page { refresh: refresh.clone(), ..federation(4, 2) },
        Page { refresh, time: TIME + 1, ..federation(4, 22) },
        Page { time: TIME + 2, ..federation(4, 23) },
    ]
}

/// A federation in which every sixteenth member, starting with the fourth, has cheated.
pub fn federation(members: u64, rounds: u64) -> Page {
    let points = (0..=rounds).filter(|_| rounds > 0).map(|round| {
        let trend = 1.2 + 5.0 / (1.0 + 9.0 * round as f64 / rounds.max(22) as f64);
        [round as f64, trend + 0.0006 * noise(0, round) as f64]
    });
    let loss = Series { name: "held-out loss".into(), points: points.collect() };
    let rows: Vec<_> = (0..members).map(|member| row(member, rounds)).collect();
    let frauds: Vec<_> = rows.iter().filter_map(fraud).collect();
    let sample = |label: &str, text: &str| Sample { label: label.into(), text: text.into() };
    Page {
        title: "localnet".into(),
        summary: format!("{members} members are training a language model with 354k parameters."),
        time: TIME,
        answers: vec![Answer::learning(&loss), trust(), action()],
        frauds,
        progress: Some(PageProgress { fraction: 0.4, text: format!("Round {rounds}, 2 min left") }),
        loss: Chart { title: "Loss".into(), series: vec![loss], ..Chart::default() },
        picture: Some(Picture { rounds, rows }),
        samples: vec![
            sample("At the start", "ot fiv,Mi aa.  the sdw hdnnA ge on ctur"),
            sample("Now", "Anna had five fish. Mia gave one. They looked for one day."),
        ],
        details: vec![section("Members"), section("Audits")],
        links: vec![PageLink::Relative { text: "JSON".into(), path: "status.json".into() }],
        ..Page::default()
    }
}

fn row(member: u64, rounds: u64) -> PictureRow {
    let false_round =
        (member % 16 == 3 && rounds > 2).then_some(rounds / 9 + 2 * member.saturating_sub(3));
    let first_round = if member % 7 == 5 && false_round.is_none() { rounds / 3 } else { 0 };
    let end = false_round.map_or(rounds, |round| rounds.min(round + rounds / 3));
    let cell = |round: u64| match noise(member + 1, round / 2) {
        _ if false_round == Some(round) => RoundCell::ProvenFalse,
        _ if member % 5 == 4 && round * 10 / rounds == member % 9 => RoundCell::Absent,
        0..8 => RoundCell::Absent,
        8..70 if false_round.is_some() => RoundCell::DownWeighted,
        80.. if false_round.is_none() => RoundCell::Replayed,
        _ => RoundCell::Used,
    };
    let names = ["anna", "ben", "clara", "david"];
    let state = if member % 9 == 1 { "auditing anna" } else { "training" };
    PictureRow {
        name: names.get(member as usize).map_or(format!("lab-{member}"), |it| it.to_string()),
        is_own: member == 0,
        state: if false_round.is_some() { "removed for fraud" } else { state }.into(),
        severity: if false_round.is_some() { Severity::Critical } else { Severity::Good },
        first_round,
        cells: (first_round..end).map(cell).collect(),
    }
}

/// A repeatable number below 100.
fn noise(member: u64, round: u64) -> u64 {
    let mixed = (member << 32 | round).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((mixed ^ mixed >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 32) % 100
}

fn fraud(row: &PictureRow) -> Option<FraudBanner> {
    let index = row.cells.iter().position(|cell| *cell == RoundCell::ProvenFalse)?;
    let round = row.first_round + index as u64;
    let file_name = format!("{}-round-{round}.proof", row.name);
    Some(FraudBanner {
        headline: format!(
            "{} was caught cheating in round {round}, and has been removed.",
            row.name
        ),
        detail: "anna replayed that round and proved it wrong.".into(),
        narrowing: Vec::new(),
        command: Some(format!("neuroshard verify {file_name}")),
        proof: Some(PageLink::Embedded {
            text: "Download the proof".into(),
            file_name,
            bytes: vec![7],
        }),
    })
}

fn trust() -> Answer {
    Answer {
        question: "Can I trust it?".into(),
        verdict: "19% replayed".into(),
        detail: "Other members have replayed 19% of the work, and got identical bits.".into(),
        ..Answer::default()
    }
}

fn action() -> Answer {
    Answer {
        question: "Must I do anything?".into(),
        verdict: "Invite a member".into(),
        detail: "Training pauses if anyone goes offline.".into(),
        severity: Severity::Warning,
        command: Some("neuroshard federation invite demo/anna".into()),
    }
}

fn section(title: &str) -> PageSection {
    let cells = |cells: [&str; 4]| cells.map(String::from).to_vec();
    let table = Table {
        head: cells(["member", "state", "updates", "balance"]),
        rows: vec![cells(["anna", "training", "22", "22 NEURO"]); 3],
    };
    let facts = vec![Fact::new("last block", "4711").detail("signed by 3 of 4").at(TIME - 90)];
    PageSection {
        title: title.into(),
        blocks: vec![PageBlock::Facts(facts), PageBlock::Table(table)],
    }
}

/// Markup, a direction override, control characters, a pile of accents and a very long word.
pub fn hostile_text() -> String {
    let markup = "</title></style></script><script>alert(1)</script><img src=//evil.example>\"'&";
    format!("\u{202e}{markup}\u{1b}[31m\0Z{}{}", "\u{30d}\u{316}".repeat(9), "W".repeat(100_000))
}

/// A page on which every string is hostile, except for the answers' own words.
pub fn hostile() -> Page {
    let evil = hostile_text;
    let mut page = Page { title: evil(), summary: evil(), reader: evil(), ..federation(4, 22) };
    let link = |path: &str| PageLink::Relative { text: evil(), path: path.into() };
    let fraud = FraudBanner {
        headline: evil(),
        detail: evil(),
        narrowing: vec![evil()],
        proof: None,
        command: None,
    };
    page.frauds = vec![fraud; 40];
    page.frauds[0].command = Some(evil());
    page.frauds[0].proof =
        Some(PageLink::Embedded { text: evil(), file_name: evil(), bytes: vec![] });
    page.progress = Some(PageProgress { fraction: f64::NAN, text: evil() });
    page.loss = Chart {
        title: evil(),
        x: Axis::new(&evil(), Scale::Linear),
        y: Axis::new(&evil(), Scale::Auto),
        series: vec![Series {
            name: evil(),
            points: Points::from_iter([[0.0, 5e-324], [9.0, f64::MAX]]),
        }],
        vertical_lines: vec![(evil(), f64::NAN)],
        note: evil(),
    };
    for row in &mut page.picture.as_mut().unwrap().rows {
        row.name = evil();
        row.state = evil();
    }
    page.samples = vec![Sample { label: evil(), text: evil() }; 2];
    let table = |columns| Table { head: vec![evil(); columns], rows: vec![vec![evil(); columns]] };
    let blocks = vec![
        PageBlock::Text(evil()),
        PageBlock::Facts(vec![
            Fact::new(evil(), evil()).detail(evil()).fix_with(&evil()).at(u64::MAX),
        ]),
        PageBlock::Table(table(2)),
        PageBlock::Table(table(5)),
        PageBlock::Charts(vec![page.loss.clone()]),
        PageBlock::Code(evil()),
    ];
    page.details = vec![PageSection { title: evil(), blocks }];
    page.links = ["javascript:alert(1)", "//evil.example", "../secret"].map(link).into();
    page
}

const TIME: u64 = 1_798_969_440;
