//! Starts a member's node, and prints what it reports.

use std::path::Path;
use std::sync::{Mutex, PoisonError};

use neuroshard_base::address::NodeAddress;
use neuroshard_base::shell::quote;
use neuroshard_federation::SITE_SETTINGS_FILE;

use super::narrator::{EventView, Listener};
use super::node_status::shown_name;
use crate::cli::Failure;
use crate::cli::output::Stdout;
use crate::cli::terminal::{ScreenLine, StatusLine};
use crate::job;
use crate::job::federation::{Grant, Node, NodeConfig, NodeEvent, NodeInfo, Readiness};
use crate::job::{FederationError, StopSignal};

/// Joins if necessary, and starts the node. `None` after a stop request while joining.
pub fn start_node(
    config: &NodeConfig,
    listener: Listener,
    stop: &StopSignal,
) -> Result<Option<Node>, Failure> {
    let _line = StatusLine::saying("starting the node");
    unless_stopped(Node::start(config, stop, observer(config, listener)))
}

/// Only joins. `None` after a stop request.
pub fn join(config: &NodeConfig, stop: &StopSignal) -> Result<Option<()>, Failure> {
    let _line = StatusLine::saying("joining");
    unless_stopped(config.join(stop, observer(config, Listener::Node)))
}

fn unless_stopped<T>(outcome: Result<T, job::Error>) -> Result<Option<T>, Failure> {
    match outcome {
        Err(job::Error::Federation(FederationError::Stopped)) => Ok(None),
        outcome => Ok(Some(outcome?)),
    }
}

fn observer(
    config: &NodeConfig,
    listener: Listener,
) -> impl Fn(NodeEvent<'_>) + Send + Sync + 'static {
    let dir = config.dir.path().to_owned();
    let view = Mutex::new(EventView::new(listener));
    // A closed terminal must not stop the node.
    move |event| _ = print_event(event, &dir, &view, &mut Stdout::new())
}

fn print_event(
    event: NodeEvent<'_>,
    dir: &Path,
    view: &Mutex<EventView>,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let field = |label, value: String| ScreenLine::field(label, value);
    match event {
        NodeEvent::SharedWithGroup(group) => out.show(&[field(
            "shared",
            format!("group {group} may run trainers; to end that: chmod -R go=,g-s {}", quote(dir)),
        )]),
        NodeEvent::Joining(key_file) => out.show(&[field(
            "key",
            format!("{}: this member's identity; back it up", key_file.display()),
        )]),
        NodeEvent::Welcomed { name, federation, grant, checks } => {
            let mut lines = vec![field("joins", format!("{} ({federation})", shown_name(name)))];
            if let Some(Grant { votes, shares, is_private, .. }) = grant {
                let private = if is_private { ", private: no audits and no pay" } else { "" };
                lines.push(field("grant", format!("votes = {votes}, shares = {shares}{private}")));
            }
            out.show(&lines)?;
            print_readiness(checks, out)
        }
        NodeEvent::AwaitingApproval { id, votes, total_votes } => {
            let until = "until more than two thirds of the votes admit this node";
            let vote = format!("neuroshard federation vote DIR {}", quote(id));
            out.show(&[
                field("waits", format!("{until}; now {votes} of {total_votes}")),
                ScreenLine::remedy("the validators' operators run", vote),
            ])
        }
        NodeEvent::Trusting { validators, fingerprint } => {
            let mut lines = Vec::from_iter(validators.iter().map(|it| field("trusts", it.clone())));
            lines.push(field("", format!("validators' fingerprint: {fingerprint}")));
            lines.push(field("", COMPARE_FINGERPRINT.to_owned()));
            out.show(&lines)
        }
        NodeEvent::Joined { height, members } => {
            out.show(&[field("ledger", format!("block {height}, {members} members"))])
        }
        NodeEvent::Starting(info) => out.show(&opening(info)),
        NodeEvent::Federation(event) => {
            view.lock().unwrap_or_else(PoisonError::into_inner).tell(event);
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Says who this member is, and where to look.
fn opening(info: &NodeInfo) -> Vec<ScreenLine> {
    let name = info.name.as_ref().map(|name| format!("{name} ")).unwrap_or_default();
    let relay = info.relay.map(|relay| format!(", TCP {relay} (relay)")).unwrap_or_default();
    let site = |site: &Path| {
        format!("{}; the member's {SITE_SETTINGS_FILE} has its purpose and license", site.display())
    };
    let federation = shown_name(&info.federation_name);
    let fields = [
        ("member", Some(format!("{name}{}", info.member))),
        ("federation", Some(format!("{federation} ({})", info.federation))),
        (
            "listens on",
            Some(format!("UDP {}{relay}; open it in your firewall if you can", info.listen)),
        ),
        ("advertises", (!info.advertised.is_empty()).then(|| NodeAddress::list(&info.advertised))),
        ("dashboard", info.dashboard.map(|address| format!("http://{address}"))),
        ("publishes", info.site.as_deref().map(site)),
    ];
    fields.into_iter().filter_map(|(label, value)| Some(ScreenLine::field(label, value?))).collect()
}

/// Prints the checks of this machine, each with its remedy.
pub fn print_readiness(checks: &[(&str, Readiness)], out: &mut Stdout) -> Result<(), Failure> {
    for (name, check) in checks {
        let (verdict, what, remedy) = match check {
            Readiness::Good(what) => ("good", what, None),
            Readiness::Poor(what, remedy) => ("poor", what, Some(remedy)),
            Readiness::Bad(what, remedy) => ("bad ", what, Some(remedy)),
        };
        out.show(&[ScreenLine::field(name, format!("{verdict}  {what}"))])?;
        out.show(&Vec::from_iter(remedy.map(|remedy| ScreenLine::field("", remedy))))?;
    }
    Ok(())
}

const COMPARE_FINGERPRINT: &str = "ask a member to read you the one in its `neuroshard status`; \
    if you can, do not ask your inviter. If it differs, stop: the ledger may be forged";
