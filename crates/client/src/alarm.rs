//! Alarms, which block writes or reads across the cluster.

use crate::{Alarms, Disarmed};
use reqwest::Method;
use serde_json::json;

use crate::credentials::AuthScope;
use crate::request::{ApiRequest, Effect};
use crate::{Client, Error};

impl Client {
    /// Returns the active alarms.
    pub async fn alarms(&self) -> Result<Alarms, Error> {
        self.execute(&ApiRequest::read("/v1/alarms").with_scope(AuthScope::Admin)).await?.json()
    }

    /// Raises an alarm (`NOSPACE` or `CORRUPT`) for a member, unless it is already active.
    pub async fn raise(&self, alarm: &str, member_id: u64) -> Result<(), Error> {
        let body = json!({ "action": "ACTIVATE", "alarm": alarm, "memberID": member_id.to_string() });
        let request = ApiRequest::keyed(Method::POST, "/v3/maintenance/alarm");
        self.execute(&request.json(&body).with_scope(AuthScope::Management)).await.map(drop)
    }

    /// Disarms all active alarms, or only those of one type (`NOSPACE`, `CORRUPT`) or member. An alarm is
    /// raised again if its cause persists.
    ///
    /// # Errors
    /// `OutcomeUnknown` if the response is lost. It is not retried, because a late duplicate would disarm
    /// alarms that were raised since.
    pub async fn disarm(&self, alarm: Option<&str>, member_id: Option<u64>) -> Result<Disarmed, Error> {
        let request =
            ApiRequest::new(Method::DELETE, "/v1/alarms", Effect::Write).with_scope(AuthScope::Management);
        self.execute(&request.parameter("alarm", alarm).parameter("member_id", member_id)).await?.json()
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};

    use super::*;
    use crate::Alarm;

    #[tokio::test]
    async fn alarm_requests_match_api() {
        let steps = [
            Step::reply(200, r#"{"revision":5,"alarms":[{"member_id":1,"alarm":"NOSPACE"}]}"#),
            Step::reply(200, r#"{"revision":5,"disarmed":[{"member_id":1,"alarm":"NOSPACE"}]}"#),
            Step::reply(200, r#"{"revision":5,"disarmed":[]}"#),
        ];
        let node = MockServer::steps(steps).await;
        let client = Client::builder().endpoints([node.addr()]).cluster_secret("s").build().unwrap();
        let raised = client.alarms().await.unwrap().alarms;
        assert_eq!(raised, [Alarm { member_id: 1, alarm: "NOSPACE".to_owned() }]);
        assert_eq!(client.disarm(None, None).await.unwrap().disarmed, raised);
        client.disarm(Some("CORRUPT"), Some(2)).await.unwrap();
        let requests = node.requests();
        let sent: Vec<_> =
            requests.iter().map(|request| format!("{} {}", request.method, request.target)).collect();
        let expected = ["GET /v1/alarms", "DELETE /v1/alarms", "DELETE /v1/alarms?alarm=CORRUPT&member_id=2"];
        assert_eq!(sent, expected);
        assert_eq!(requests[1].header("authorization"), Some("Bearer s"));
    }
}
