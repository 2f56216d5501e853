//! A node as its probes see it: they are told what a client would find out if it called. They show no
//! credentials, and so get no reasons where authentication is enabled. A scraper may show some.

use std::sync::Arc;

use super::etcd_metrics;
use crate::admission::connections::Pass;
use crate::command::Alarm;
use crate::error::Error;
use crate::etcd_api::Condition;
use crate::metrics::Figures;
use crate::service::probes::no_leader;
use crate::service::{Credentials, Service};

#[tonic::async_trait]
impl Condition for Service {
    async fn confirmed(&self) -> Result<(), String> {
        self.ready().await.map_err(|error| if self.asks_callers() { no_leader() } else { error }.to_string())
    }

    async fn readable(&self) -> Result<(), String> {
        let told = |error: Error| {
            if self.asks_callers() {
                "the data can't be read; see the node's log".to_owned()
            } else {
                error.to_string()
            }
        };
        self.can_read().map_err(told)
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

    async fn scrape(self: Arc<Self>, shown: Credentials, pass: Option<Arc<Pass>>, out: &mut Figures) {
        etcd_metrics::add(&self, &self.caller(shown).with_pass(pass).sight().await, out).await;
    }
}
