//! Alarms: what keeps the whole cluster from being written to or read.

use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::credentials::Field;
use crate::request::{Call, Effect};
use crate::{Client, Error};

/// An alarm that is or was raised.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Alarm {
    /// The member whose it is; any number if a client has raised it.
    pub member_id: u64,
    /// `NOSPACE` or `CORRUPT`.
    pub alarm: String,
}

/// All raised alarms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarms {
    /// The store's revision.
    pub revision: i64,
    /// The alarms.
    pub alarms: Vec<Alarm>,
}

/// The answer to a disarmament.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disarmed {
    /// The store's revision after it.
    pub revision: i64,
    /// The alarms that were raised until then.
    pub disarmed: Vec<Alarm>,
}

impl Client {
    /// The raised alarms.
    pub async fn alarms(&self) -> Result<Alarms, Error> {
        self.execute(&Call::read("/v1/alarms").of_field(Field::Oversight)).await?.json()
    }

    /// Raises an alarm (`NOSPACE`, `CORRUPT`) for a member, unless it is raised.
    pub async fn raise(&self, alarm: &str, member_id: u64) -> Result<(), Error> {
        let body = json!({ "action": "ACTIVATE", "alarm": alarm, "memberID": member_id.to_string() });
        let call = Call::keyed(Method::POST, "/v3/maintenance/alarm");
        self.execute(&call.json(&body).of_field(Field::Management)).await.map(drop)
    }

    /// Disarms the raised alarms, or only those of a kind (`NOSPACE`, `CORRUPT`) or member.
    /// Their causes may raise them again.
    ///
    /// # Errors
    /// `OutcomeUnknown` if the response is lost. It is not retried, because a late duplicate would disarm
    /// alarms that were raised since.
    pub async fn disarm(&self, alarm: Option<&str>, member_id: Option<u64>) -> Result<Disarmed, Error> {
        let call = Call::new(Method::DELETE, "/v1/alarms", Effect::Write).of_field(Field::Management);
        self.execute(&call.parameter("alarm", alarm).parameter("member_id", member_id)).await?.json()
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{Scripted, Step};

    use super::*;

    #[tokio::test]
    async fn calls_send_what_the_api_documents() {
        let steps = [
            Step::reply(200, r#"{"revision":5,"alarms":[{"member_id":1,"alarm":"NOSPACE"}]}"#),
            Step::reply(200, r#"{"revision":5,"disarmed":[{"member_id":1,"alarm":"NOSPACE"}]}"#),
            Step::reply(200, r#"{"revision":5,"disarmed":[]}"#),
        ];
        let node = Scripted::steps(steps).await;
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
