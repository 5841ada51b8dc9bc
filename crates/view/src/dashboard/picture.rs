//! The picture of members by rounds.

use neuroshard_node::{MemberStatus, RowOwner, Severity, Standing, WorkRow};
use neuroshard_page::{Picture, PictureRow, RoundCell, count};

use super::FederationRecord;

impl FederationRecord {
    /// What became of every member's work in every round. No row is marked as the reader's own.
    pub fn picture(&self) -> Picture {
        self.picture_for(None, self.status.time)
    }

    /// The picture at Unix time `now`, for the owner of one of its rows.
    pub(super) fn picture_for(&self, reader: Option<RowOwner>, now: u64) -> Picture {
        let mut rows = Vec::from_iter(&self.work.rows);
        rows.sort_by_key(|row| row.owner);
        let is_alive = self.status.is_alive(now);
        let rows = rows.into_iter().map(|row| {
            let mut cells = row.cells();
            // The log may be a round ahead of the status.
            cells.truncate(self.status.round.saturating_sub(row.first_round) as usize);
            let (state, severity) = match self.lasting_state(row, &cells) {
                Some(state) => state,
                None if is_alive => self.current_state(row.owner),
                None => (String::new(), Severity::Good),
            };
            PictureRow {
                name: self.row_name(row),
                is_own: Some(row.owner) == reader,
                state,
                severity,
                first_round: row.first_round,
                cells,
            }
        });
        Picture { rounds: self.status.round, rows: rows.collect() }
    }

    fn row_name(&self, row: &WorkRow) -> String {
        match row.owner {
            RowOwner::Member(_) => row.name.clone(),
            RowOwner::OwnVolunteer => "this PC".into(),
            RowOwner::OtherPlaces => "other volunteers".into(),
            RowOwner::Place(place) => {
                let host = self.work.row(RowOwner::Member(place.host));
                let number = u32::from(place.index) + 1;
                format!("{}'s volunteer {number}", host.map_or("a host", |host| &host.name))
            }
        }
    }

    /// What stays true about a row when this node stops.
    fn lasting_state(&self, row: &WorkRow, cells: &[RoundCell]) -> Option<(String, Severity)> {
        let status = &self.status;
        let RowOwner::Member(seat) = row.owner else {
            // No ledger knows of a host's checks, so they are its word and no fraud proof.
            let found = cells.iter().filter(|cell| **cell == RoundCell::ProvenFalse).count();
            let host = status.name(&status.member);
            return (found > 0).then(|| (format!("{host} found {found} false"), Severity::Warning));
        };
        let last = status.convictions.iter().rfind(|conviction| conviction.seat == seat);
        let sanction = match status.standing(seat) {
            Standing::Active => return None,
            Standing::Suspended => "suspended",
            Standing::Removed => "removed",
        };
        Some(match last {
            Some(last) if last.is_fraud() => (format!("{sanction} for fraud"), Severity::Critical),
            Some(_) => (sanction.into(), Severity::Warning),
            None => ("left".into(), Severity::Waiting),
        })
    }

    /// What the owners of a row are doing now.
    fn current_state(&self, owner: RowOwner) -> (String, Severity) {
        let status = &self.status;
        let activity = |member: Option<&MemberStatus>| match member {
            Some(member) => (status.member_activity(member), status.member_state(member).severity),
            None => ("no place".into(), Severity::Waiting),
        };
        let mut others = status.members.iter().filter(|member| member.id != status.member);
        match owner {
            RowOwner::Member(seat) => activity(status.members.iter().find(|it| it.seat == seat)),
            RowOwner::OwnVolunteer => activity(status.own()),
            RowOwner::Place(place) => match others.find(|it| it.place == Some(place)) {
                Some(holder) => (format!("now {}", holder.name), Severity::Good),
                None => (String::new(), Severity::Good),
            },
            RowOwner::OtherPlaces => {
                let places = others.filter_map(|member| member.place);
                let seated = places.filter(|it| self.work.row(RowOwner::Place(*it)).is_none());
                (count(seated.count() as u64, "volunteer"), Severity::Good)
            }
        }
    }
}
