//! Active alarms. They are few, so all are stored under one metadata key and also cached in memory, which
//! makes checking them nearly free. Callers are responsible for rejecting the requests that an alarm forbids.

use std::collections::BTreeSet;

use kvorum_core::command::{Alarm, AlarmKind};
use kvorum_core::error::StorageError;

use crate::engine::Db;
use crate::schema::{ALARMS_KEY, META};
use crate::{Store, WriteSession};

/// The set of active alarms.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Alarms(pub(super) BTreeSet<Alarm>);

impl Alarms {
    /// Loads the alarms from `db`.
    pub(super) fn load(db: &Db) -> Result<Self, StorageError> {
        let found = db.get(db.family(META), ALARMS_KEY)?;
        found
            .map_or_else(|| Ok(Self::default()), |value| Self::decode(&value))
            .map_err(|source| StorageError::Corrupt { what: "the list of alarms", source })
    }

    /// Returns the first alarm of `kind`. An automatic alarm also counts as `NoSpace`.
    fn first(&self, kind: AlarmKind) -> Option<Alarm> {
        let from = Alarm { kind, member: 0 };
        let first = self.0.range(from..).next().filter(|alarm| alarm.kind == kind).copied();
        match kind {
            AlarmKind::NoSpace => {
                first.or_else(|| AlarmKind::AUTOMATIC.into_iter().find_map(|it| self.first(it)))
            }
            AlarmKind::LowDisk | AlarmKind::QuorumLowDisk | AlarmKind::Corrupt => first,
        }
    }
}

impl Store {
    /// Returns all active alarms, sorted.
    pub fn alarms(&self) -> Vec<Alarm> {
        self.shared.alarms.load().0.iter().copied().collect()
    }

    /// Returns the first active alarm of `kind`.
    pub fn alarm_of(&self, kind: AlarmKind) -> Option<Alarm> {
        self.shared.alarms.load().first(kind)
    }
}

impl WriteSession<'_> {
    /// Returns the first active alarm of `kind`, including this session's changes.
    pub fn alarm_of(&self, kind: AlarmKind) -> Option<Alarm> {
        match &self.meta.alarms {
            Some(alarms) => alarms.first(kind),
            None => self.shared.alarms.load().first(kind),
        }
    }

    /// Raises or disarms an alarm without taking a revision. Returns whether it was active before.
    pub fn set_alarm(&mut self, alarm: Alarm, raised: bool) -> bool {
        let alarms = self.meta.alarms.get_or_insert_with(|| (**self.shared.alarms.load()).clone());
        let was_raised = alarms.0.contains(&alarm);
        if was_raised != raised {
            if raised {
                alarms.0.insert(alarm);
            } else {
                alarms.0.remove(&alarm);
            }
            self.batch.put(self.families.meta, ALARMS_KEY, &alarms.encode());
        }
        was_raised
    }
}
