//! `neuroshard status` of a member, an archive, a pool, a genesis file and an invitation.

use std::path::Path;

use neuroshard_audit::InvitationSummary;
use neuroshard_base::address::NodeAddress;
use neuroshard_base::units::format_duration;
use neuroshard_diloco::history::History;
use neuroshard_page::{Page, RoundCell};
use neuroshard_pool::network::{LeaderStatus, Removal};
use neuroshard_run::job::{list_directory, read_genesis};
use neuroshard_view::dashboard::{FederationRecord, VolunteerView};
use neuroshard_volunteer::VolunteerDir;
use serde_json::json;

use super::statement::OwnStatement;
use super::{genesis, node_status, volunteer_report};
use crate::cli::next::next_commands;
use crate::cli::output::Stdout;
use crate::cli::status::{StatusView, pool_view};
use crate::cli::{CommandStatus, Failure};
use crate::job::PathKind;
use crate::job::federation::NodeDir;
use crate::job::federation::status::{NodeHealth, unix_time};

pub fn view(path: &Path, kind: PathKind) -> Result<StatusView, Failure> {
    match kind {
        PathKind::Archive => archive_view(path),
        PathKind::Invitation => invitation_view(path),
        PathKind::Pool => {
            let pool = LeaderStatus::read(path)?;
            Ok(StatusView::new(serde_json::to_value(&pool)?, move |out| print_pool(&pool, out)))
        }
        PathKind::Genesis => {
            let genesis = read_genesis(path)?;
            let json = json!({
                "federation": genesis.hash(),
                "federation_name": genesis.federation.name,
                "settings": genesis,
            });
            Ok(StatusView::new(json, move |out| genesis::show(&genesis, out)))
        }
        _ => match VolunteerDir::open(path) {
            Some(dir) => volunteer_report::view(&dir),
            None => member_view(path),
        },
    }
}

/// The page of a member or a demo, as one file. `None` for other kinds of directories.
pub fn page(dir: &Path, kind: PathKind) -> Result<Option<Page>, Failure> {
    match kind {
        PathKind::Member => Ok(Some(member_page(dir)?)),
        PathKind::Demo => Ok(demo_page(dir)),
        _ => Ok(None),
    }
}

fn member_page(dir: &Path) -> Result<Page, Failure> {
    let dir = &neuroshard_view::report::relative_to_here(dir);
    let record = FederationRecord::read(dir)?;
    let commands = NodeDir::new(dir).typed_commands();
    Ok(match VolunteerDir::open(dir) {
        Some(volunteer) => {
            record.volunteer_page(&VolunteerView { commands, ..volunteer.view() }, unix_time())
        }
        None => record.member_page(&commands, unix_time()),
    })
}

/// The page of the first of those honest members that have seen the most of a demo.
fn demo_page(dir: &Path) -> Option<Page> {
    let is_member =
        |path: &Path, kind| kind == PathKind::Member && VolunteerDir::open(path).is_none();
    let members = list_directory(dir).into_iter().filter(|(path, kind)| is_member(path, *kind));
    let pages = members.filter_map(|(path, _)| member_page(&path).ok());
    pages.rev().max_by_key(|page| {
        let picture = page.picture.as_ref();
        let own_row = picture.and_then(|it| it.rows.iter().find(|row| row.is_own));
        let is_honest = own_row.is_some_and(|row| !row.cells.contains(&RoundCell::ProvenFalse));
        (is_honest, page.frauds.len(), picture.map(|it| it.rounds))
    })
}

/// A member in one line.
pub fn member_summary(dir: &Path) -> Result<String, Failure> {
    if let Some(dir) = VolunteerDir::open(dir) {
        return Ok(volunteer_report::summary(&dir));
    }
    let status = NodeDir::new(dir).status()?;
    let health = match status.health(unix_time()) {
        NodeHealth::Healthy => "healthy",
        NodeHealth::Unhealthy => "UNHEALTHY",
        NodeHealth::Down => "not running",
    };
    // Unlike the held-out loss, this one is the same on all members.
    let trained = status.rounds.iter().rev().find_map(|it| Some((it.loss?, it.round)));
    let loss = trained.map_or(String::new(), |(loss, round)| {
        format!(", training loss {loss:.4} in round {round}")
    });
    let name = status.title().replace('\n', " ");
    Ok(format!("a member of {name}: {health}, round {}{loss}", status.round))
}

fn member_view(dir: &Path) -> Result<StatusView, Failure> {
    let node = NodeDir::new(dir);
    let status = node.status()?;
    // A health check must not depend on the files of a pool.
    let pool = pool_view(dir).inspect_err(|error| tracing::warn!("{error}")).ok().flatten();
    let now = unix_time();
    let health = status.health(now);
    let mut json = serde_json::to_value(&status)?;
    json["health"] = serde_json::to_value(health)?;
    let own = OwnStatement::read(&status, &node);
    json["judgment"] = serde_json::to_value(status.judgment(&own.commands, now))?;
    json["is_clean"] = status.model_history().is_clean(status.round).into();
    own.add_to(&mut json);
    json["pool_leader"] = json!(pool.as_ref().map(|pool| &pool.json));
    let view = StatusView::new(json, move |out| {
        out.show(&node_status::lines(&status, &node, now))?;
        let Some(pool) = pool else { return Ok(()) };
        out.line("\nThe pool's machines")?;
        (pool.print)(out)
    });
    let status = match health {
        NodeHealth::Healthy => CommandStatus::Done,
        NodeHealth::Down => CommandStatus::Unhealthy(3),
        NodeHealth::Unhealthy => CommandStatus::Unhealthy(4),
    };
    Ok(StatusView { status, ..view })
}

fn archive_view(dir: &Path) -> Result<StatusView, Failure> {
    let history = History::new(dir);
    let rounds = history.rounds()?.len();
    let snapshots = history.snapshots()?.len();
    let node = NodeDir::new(dir);
    let genesis = node.has_genesis().then(|| node.genesis()).transpose()?;
    let federation = genesis.as_ref().map(|genesis| genesis.hash());
    let json = json!({ "federation": federation, "rounds": rounds, "snapshots": snapshots });
    let dir = dir.to_owned();
    Ok(StatusView::new(json, move |out| {
        if let Some(genesis) = genesis {
            let name = super::node_status::shown_name(&genesis.federation.name);
            out.line(format_args!("federation  {name} ({})", genesis.hash()))?;
        }
        out.line(format_args!("archive     {rounds} rounds and {snapshots} snapshots"))?;
        next_commands(out, &[PathKind::Archive.next_command(&dir)])
    }))
}

fn invitation_view(path: &Path) -> Result<StatusView, Failure> {
    let InvitationSummary { admits, inviter, addresses, federation, expires } =
        InvitationSummary::read(path)?;
    let json = json!({
        "admits": admits, "inviter": inviter, "federation": federation, "expires": expires,
        "addresses": Vec::from_iter(addresses.iter().map(NodeAddress::to_string)),
    });
    let path = path.to_owned();
    Ok(StatusView::new(json, move |out| {
        let joined = federation.map_or("a pool".to_owned(), |hash| format!("federation {hash}"));
        out.line(format_args!("invitation  for a {admits} of {joined}"))?;
        out.line(format_args!("from        {inviter} at {}", NodeAddress::list(&addresses)))?;
        match expires.map(|expires| expires.saturating_sub(unix_time())) {
            Some(0) => return out.line("expires     it has expired; ask for a new one"),
            Some(left) => {
                out.line(format_args!("expires     in {}", format_duration(left as f64)))?
            }
            None => {}
        }
        next_commands(out, &[PathKind::Invitation.next_command(&path)])
    }))
}

fn print_pool(pool: &LeaderStatus, out: &mut Stdout) -> Result<(), Failure> {
    let now = unix_time();
    if !pool.is_live() {
        let age = format_duration(now.saturating_sub(pool.updated) as f64);
        out.line(format_args!("the leader is not running; this was the pool {age} ago"))?;
    }
    out.line(&pool.placement)?;
    for (id, name) in pool.machines.iter().chain(&pool.away) {
        let mut line = format!("  {name} has the ID {id}");
        if pool.away.contains_key(id) {
            line += ", and is away";
        }
        if let Some(failures) = pool.unreliable.get(id) {
            line += &format!("; it has failed {failures} times in a row");
        }
        out.line(line)?;
    }
    for (id, Removal { name, reason }) in &pool.removed {
        out.line(format_args!("  {name}, with the ID {id}, is refused: {reason}"))?;
    }
    Ok(())
}
