//! Renders the live page, at a pace that does not depend on the requests.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::body::Bytes;
use neuroshard_node::{Fact, LatestStatus, NodeStatus, StartCommands, unix_time};
use neuroshard_page::{Page, PageLink, Refresh};
use tokio::sync::watch;

use super::{FederationRecord, ProofFile, VolunteerView};

/// Who keeps a page up to date.
pub(super) enum PageSource {
    /// A member's node, with its latest status.
    Member(LatestStatus, Box<StartCommands>),
    /// A volunteer, whose nodes come and go.
    Volunteer(watch::Receiver<VolunteerView>),
}

/// All that the server answers with.
pub(super) struct Rendered {
    pub html: Bytes,
    /// `None` while a volunteer has had no place.
    pub status: Option<Arc<NodeStatus>>,
    pub proofs: Vec<ProofFile>,
}

/// The last rendering, and the record from which the next one continues.
pub(super) struct LivePage {
    dir: PathBuf,
    source: PageSource,
    record: Option<FederationRecord>,
    /// With the time until which it is served.
    last: Option<(Arc<Rendered>, Instant)>,
}

impl LivePage {
    pub fn new(dir: PathBuf, source: PageSource) -> Self {
        Self { dir, source, record: None, last: None }
    }

    /// Returns a recent rendering, or `None` while the node is starting. This may read files.
    pub fn get(&mut self) -> Option<Arc<Rendered>> {
        let begun = Instant::now();
        if let Some((last, _)) = self.last.as_ref().filter(|(_, until)| begun < *until) {
            return Some(last.clone());
        }
        let links =
            FOOTER.map(|(text, path)| PageLink::Relative { text: text.into(), path: path.into() });
        let page = Page { links: links.into(), ..self.page()? };
        let rendered = Arc::new(Rendered {
            html: page.render().into(),
            status: self.record.as_ref().map(|record| Arc::new(record.status.clone())),
            proofs: self.record.iter().flat_map(FederationRecord::proof_files).collect(),
        });
        let rest = (begun.elapsed() * REST_FACTOR).clamp(MIN_REST, MAX_REST);
        self.last = Some((rendered.clone(), Instant::now() + rest));
        Some(rendered)
    }

    fn page(&mut self) -> Option<Page> {
        let now = unix_time();
        match &self.source {
            PageSource::Member(latest, commands) => {
                let status = latest.borrow().clone()?;
                let record = follow(&mut self.record, &self.dir, NodeStatus::clone(&status));
                let if_stale = match status.stops_at {
                    Some(_) => Fact::new("node", "The demo has ended, or is restarting this node.")
                        .detail("Its terminal names the file with its last page."),
                    None if status.is_settled() => Fact::new("node", "This member has stopped.")
                        .detail("The run is complete, so it need not run again."),
                    None => Fact::new("node", "The node is not responding.")
                        .detail("If it has stopped, start it again.")
                        .fix_with(&commands.node),
                };
                Some(Page { refresh: refresh(if_stale), ..record.operator_page(commands, now) })
            }
            PageSource::Volunteer(view) => {
                let view = view.borrow().clone();
                match NodeStatus::read(&self.dir) {
                    Some(status) => _ = follow(&mut self.record, &self.dir, status),
                    None => self.record = None,
                }
                let if_stale = Fact::new("volunteer", "The volunteer is not responding.")
                    .detail("If it has stopped, start it again.")
                    .fix_with(&view.commands.volunteer);
                Some(Page { refresh: refresh(if_stale), ..view.page(self.record.as_ref(), now) })
            }
        }
    }
}

/// Brings a record up to date. If its logs cannot be read, the status is still worth showing.
fn follow<'a>(
    record: &'a mut Option<FederationRecord>,
    dir: &Path,
    status: NodeStatus,
) -> &'a FederationRecord {
    let record = record.get_or_insert_with(|| FederationRecord::new(dir, status.clone()));
    if let Err(error) = record.follow(status) {
        tracing::debug!("the page is incomplete: {error}");
    }
    record
}

fn refresh(if_stale: Fact) -> Refresh {
    Refresh::Every { period: REFRESH_PERIOD, stale_after: STALE_AFTER, if_stale }
}

const FOOTER: [(&str, &str); 2] = [("Prometheus metrics", "metrics"), ("JSON", "status.json")];
const REFRESH_PERIOD: Duration = Duration::from_secs(2);
const STALE_AFTER: Duration = Duration::from_secs(15);
/// A rendering is reused for this many times as long as it took, so that the page gets only a small
/// part of one core, however many requests come.
const REST_FACTOR: u32 = 20;
const MIN_REST: Duration = Duration::from_millis(500);
const MAX_REST: Duration = Duration::from_secs(5);
