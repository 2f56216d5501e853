//! `bump-revision`: raises the revision past any that clients have seen.

use clap::Args;
use serde_json::json;

use crate::args::{ClientArgs, help};
use crate::failure::Failure;
use crate::output::Io;

pub(crate) const HELP: &str = help!(
    "  kvorum bump-revision 1000000300

Run this after restoring a cluster and before its clients reconnect, with a revision higher than
any the cluster had reached. Otherwise, clients that resume a watch from one of those revisions
would silently wait for it and miss all changes until then.

All watches are canceled and reads of earlier revisions fail; current values are unchanged.
This cannot be undone. If the revision is already that high, nothing happens."
);

/// Arguments of `bump-revision`.
#[derive(Debug, Args)]
pub struct BumpArgs {
    /// The new revision
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    revision: i64,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

pub(crate) async fn bump_revision(args: BumpArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let revision = args.client.client()?.bump_revision(args.revision).await?;
    if let Some(warning) = kvorum_api::long_revision_warning(revision) {
        io.notice(&format!("warning: {warning}"));
    }
    let text = format!("the revision is now {revision}");
    io.record(&text, &json!({ "revision": revision }), ["REVISION"], [&revision])
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};

    use crate::failure::Exit;
    use crate::testing::Captured;

    #[tokio::test]
    async fn bump_warns_from_15_digits() {
        for (revision, warns) in [("99999999999999", false), ("100000000000000", true)] {
            let node = MockServer::steps([Step::reply(200, format!(r#"{{"revision":{revision}}}"#))]).await;
            let mut captured = Captured::default();
            assert_eq!(captured.run(&node, &["bump-revision", revision]).await, Exit::Done);
            assert_eq!(captured.err().contains("more than 14 digits"), warns, "{}", captured.err());
        }
    }

    #[tokio::test]
    async fn bump_prints_resulting_revision() {
        let node = MockServer::steps([Step::reply(200, r#"{"revision":1200}"#)]).await;
        for (format, shown) in [("text", "the revision is now 1200\n"), ("json", "{\"revision\":1200}\n")] {
            let mut captured = Captured::default();
            let exit = captured.run(&node, &["bump-revision", "1000", "-o", format]).await;
            assert_eq!((exit, captured.out()), (Exit::Done, shown));
        }
        let request = &node.requests()[0];
        assert_eq!(
            (request.target.as_str(), request.body.as_slice()),
            ("/v1/bump-revision", br#"{"revision":1000}"#.as_slice())
        );
    }
}
