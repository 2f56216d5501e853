//! `alarm`: lists and disarms the alarms that block writes or reads.

use clap::{Subcommand, ValueEnum};
use kvorum_client::Alarm;
use serde::Serialize;

use crate::args::{ClientArgs, help};
use crate::failure::Failure;
use crate::output::Io;

pub(crate) const HELP: &str = help!(
    "  kvorum alarm list
  kvorum alarm disarm
  kvorum alarm disarm nospace --member 2

While NOSPACE is raised, puts and lease grants are rejected; delete and compact first.
While CORRUPT is raised, all reads and writes are rejected."
);
const LIST_HELP: &str = help!("  kvorum alarm list\n  kvorum alarm list -o json");
const DISARM_HELP: &str = help!("  kvorum alarm disarm\n  kvorum alarm disarm nospace --member 2");

/// The subcommands of `alarm`.
#[derive(Debug, Subcommand)]
pub enum AlarmAction {
    /// List the raised alarms
    #[command(after_help = LIST_HELP)]
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Disarm alarms after fixing their cause
    #[command(after_help = DISARM_HELP)]
    Disarm {
        /// Only alarms of this kind
        #[arg(value_enum, ignore_case = true)]
        alarm: Option<AlarmKind>,
        /// Only alarms of this member
        #[arg(long, value_name = "ID")]
        member: Option<u64>,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum AlarmKind {
    /// A disk is nearly full.
    Nospace,
    /// A member's data has diverged.
    Corrupt,
}

impl AlarmKind {
    /// Returns its name in the API.
    fn name(self) -> &'static str {
        match self {
            Self::Nospace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

impl AlarmAction {
    pub(crate) fn client(&self) -> &ClientArgs {
        match self {
            Self::List { client } | Self::Disarm { client, .. } => client,
        }
    }
}

pub(crate) async fn alarm(action: AlarmAction, io: &mut Io<'_>) -> Result<(), Failure> {
    match action {
        AlarmAction::List { client } => {
            let raised = client.client()?.alarms().await?;
            io.notice_if_empty(raised.alarms.is_empty(), "no alarm is raised");
            print("", &raised.alarms, &raised, io)
        }
        AlarmAction::Disarm { alarm, member, client } => {
            let done = client.client()?.disarm(alarm.map(AlarmKind::name), member).await?;
            io.notice_if_empty(done.disarmed.is_empty(), "no such alarm was raised");
            print("disarmed ", &done.disarmed, &done, io)
        }
    }
}

fn print(prefix: &str, alarms: &[Alarm], json: &impl Serialize, io: &mut Io<'_>) -> Result<(), Failure> {
    let line = |it: &Alarm| format!("{prefix}{} of member {}", it.alarm, it.member_id);
    io.list(alarms, json, line, &["ALARM", "MEMBER"], |it| vec![it.alarm.clone(), it.member_id.to_string()])
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};

    use crate::failure::Exit;
    use crate::testing::Captured;

    #[tokio::test]
    async fn empty_list_prints_a_note_only_on_a_terminal() {
        let empty = r#"{"revision":5,"alarms":[],"quotas":[],"leases":[],"items":[],"more":false}"#;
        let node = MockServer::start(move |_| Step::reply(200, empty)).await;
        for line in ["alarm list", "quota list", "lease list", "user list", "role get r", "scan"] {
            for out_is_terminal in [true, false] {
                let mut captured = Captured { out_is_terminal, ..Captured::default() };
                assert_eq!(captured.run(&node, &line.split(' ').collect::<Vec<_>>()).await, Exit::Done);
                assert_eq!((captured.out(), captured.err().contains("no ")), ("", out_is_terminal), "{line}");
            }
        }
    }

    #[tokio::test]
    async fn alarms_are_listed_and_disarmed_one_per_line() {
        let raised = r#"[{"member_id":1,"alarm":"NOSPACE"},{"member_id":2,"alarm":"CORRUPT"}]"#;
        let node = MockServer::steps([
            Step::reply(200, format!(r#"{{"revision":5,"alarms":{raised}}}"#)),
            Step::reply(200, format!(r#"{{"revision":6,"disarmed":{raised}}}"#)),
        ])
        .await;
        let mut captured = Captured::default();
        assert_eq!(captured.run(&node, &["alarm", "list"]).await, Exit::Done);
        assert_eq!(captured.out(), "NOSPACE of member 1\nCORRUPT of member 2\n");
        let mut captured = Captured::default();
        let line = ["alarm", "disarm", "nospace", "--member", "1"];
        assert_eq!(captured.run(&node, &line).await, Exit::Done);
        assert_eq!(captured.out(), "disarmed NOSPACE of member 1\ndisarmed CORRUPT of member 2\n");
        assert_eq!(node.requests()[1].target, "/v1/alarms?alarm=NOSPACE&member_id=1");
    }
}
