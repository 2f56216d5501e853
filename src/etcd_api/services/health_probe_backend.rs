//! Health probes backed by the service layer, which report what a client would experience. Probes present no
//! credentials, so they get no failure details if authentication is enabled. A metrics scraper may present
//! credentials.

use std::sync::Arc;

use kvorum_core::command::Alarm;
use kvorum_core::error::Error;
use kvorum_core::metrics::MetricSet;

use super::etcd_metrics;
use crate::admission::connections::PreAuthPermit;
use crate::etcd_api::HealthSource;
use crate::service::probes::no_leader;
use crate::service::{Credentials, Service};

#[tonic::async_trait]
impl HealthSource for Service {
    async fn check_linearizable(&self) -> Result<(), String> {
        self.ready().await.map_err(|error| if self.auth_enabled() { no_leader() } else { error }.to_string())
    }

    async fn check_serializable(&self) -> Result<(), String> {
        let describe = |error: Error| {
            if self.auth_enabled() {
                "the data is unreadable; see the node's log".to_owned()
            } else {
                error.to_string()
            }
        };
        self.can_read().map_err(describe)
    }

    fn has_leader(&self) -> bool {
        Self::has_leader(self)
    }

    fn is_taking_over(&self) -> bool {
        Self::is_taking_over(self)
    }

    fn is_learner(&self) -> bool {
        Self::is_learner(self)
    }

    fn alarms(&self) -> Vec<Alarm> {
        self.known_alarms()
    }

    async fn scrape(
        self: Arc<Self>,
        credentials: Credentials,
        preauth_permit: Option<Arc<PreAuthPermit>>,
        out: &mut MetricSet,
    ) {
        etcd_metrics::collect_metrics(
            &self,
            &self.caller(credentials).with_preauth(preauth_permit).metrics_visibility().await,
            out,
        )
        .await;
    }
}
