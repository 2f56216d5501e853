//! A node as its probes see it: they are told what a client would find out if it called.

use super::figures;
use crate::command::Alarm;
use crate::etcd_api::Condition;
use crate::metrics::Figures;
use crate::service::Service;

#[tonic::async_trait]
impl Condition for Service {
    async fn confirmed(&self) -> Result<(), String> {
        self.ready().await.map_err(|error| error.to_string())
    }

    async fn readable(&self) -> Result<(), String> {
        self.can_read().map_err(|error| error.to_string())
    }

    fn has_leader(&self) -> bool {
        Self::has_leader(self)
    }

    fn is_learner(&self) -> bool {
        Self::is_learner(self)
    }

    fn alarms(&self) -> Vec<Alarm> {
        self.known_alarms()
    }

    fn figures(&self, out: &mut Figures) {
        figures::add(&self.vitals(), out);
    }
}
