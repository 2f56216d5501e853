//! The raised alarms. They are few, so one cell holds them all, and they are in
//! memory besides: to look at them costs a command or a read next to nothing.
//! The writes and reads that they forbid are for others to refuse.

use std::collections::BTreeSet;

use kvorum_core::command::{Alarm, AlarmKind};
use kvorum_core::error::StorageError;

use crate::engine::Db;
use crate::schema::{ALARMS_CELL, META};
use crate::{Store, WriteSession};

/// The alarms that are raised.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Alarms(pub(super) BTreeSet<Alarm>);

impl Alarms {
    /// The alarms that `db` holds.
    pub(super) fn stored(db: &Db) -> Result<Self, StorageError> {
        let found = db.get(db.family(META), ALARMS_CELL)?;
        found
            .map_or_else(|| Ok(Self::default()), |value| Self::decode(&value))
            .map_err(|source| StorageError::Corrupt { what: "the list of alarms", source })
    }

    /// The first alarm that says this. A full disk says that there is no space.
    fn first(&self, kind: AlarmKind) -> Option<Alarm> {
        let from = Alarm { kind, member: 0 };
        let first = self.0.range(from..).next().filter(|alarm| alarm.kind == kind).copied();
        match kind {
            AlarmKind::NoSpace => first.or_else(|| self.first(AlarmKind::LowDisk)),
            AlarmKind::LowDisk | AlarmKind::Corrupt => first,
        }
    }
}

impl Store {
    /// All raised alarms, in their order.
    pub fn alarms(&self) -> Vec<Alarm> {
        self.shared.alarms.load().0.iter().copied().collect()
    }

    /// The first raised alarm that says this.
    pub fn alarm_of(&self, kind: AlarmKind) -> Option<Alarm> {
        self.shared.alarms.load().first(kind)
    }
}

impl WriteSession<'_> {
    /// The first alarm that is raised now and says this.
    pub fn alarm_of(&self, kind: AlarmKind) -> Option<Alarm> {
        match &self.alarms {
            Some(alarms) => alarms.first(kind),
            None => self.shared.alarms.load().first(kind),
        }
    }

    /// Raises or disarms an alarm; it takes no revision. Answers whether it was
    /// raised before.
    pub fn set_alarm(&mut self, alarm: Alarm, raised: bool) -> bool {
        let alarms = self.alarms.get_or_insert_with(|| (**self.shared.alarms.load()).clone());
        let was_raised = alarms.0.contains(&alarm);
        if was_raised != raised {
            if raised {
                alarms.0.insert(alarm);
            } else {
                alarms.0.remove(&alarm);
            }
            self.batch.put(self.families.meta, ALARMS_CELL, &alarms.encode());
        }
        was_raised
    }
}
