//! `compact`: discards old revisions and reclaims their space.

use clap::Args;
use kvorum_client::Error;

use crate::args::{ClientArgs, help};
use crate::failure::Failure;
use crate::output::Io;

pub(crate) const HELP: &str = help!(
    "  kvorum compact 41
  kvorum compact 41 --physical

Reads and watches of earlier revisions fail from then on. Current values are unchanged.
With --physical, the serving node waits until it has freed the space, but no longer than
--timeout or ten minutes. The exit code is then 5; the revisions are compacted, and the
space is freed in the background."
);

/// Arguments of `compact`.
#[derive(Debug, Args)]
pub struct CompactArgs {
    /// The oldest revision that remains readable
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    revision: i64,
    /// Wait until the serving node has reclaimed the disk space
    #[arg(long)]
    physical: bool,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

pub(crate) async fn compact(args: CompactArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let done = args.client.client()?.compact(args.revision, args.physical).await.map_err(|error| {
        let is_still_running = matches!(error, Error::Timeout { .. });
        let hint = "the space is reclaimed in the background; there is no need to retry";
        Failure::from_client_error(error, is_still_running.then_some(hint))
    })?;
    let text = format!("compacted up to revision {}", done.compacted_revision);
    io.record(&text, &done, ["COMPACTED REVISION", "REVISION"], [&done.compacted_revision, &done.revision])
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};

    use crate::failure::Exit;
    use crate::testing::Captured;

    #[tokio::test]
    async fn compact_prints_compacted_revision() {
        let node =
            MockServer::steps([Step::reply(200, r#"{"revision":120,"compacted_revision":100}"#)]).await;
        for (format, shown) in [
            ("text", "compacted up to revision 100\n"),
            ("json", "{\"revision\":120,\"compacted_revision\":100}\n"),
        ] {
            let mut captured = Captured::default();
            let exit = captured.run(&node, &["compact", "100", "--physical", "-o", format]).await;
            assert_eq!((exit, captured.out()), (Exit::Done, shown));
        }
        assert_eq!(node.requests()[0].body, br#"{"physical":true,"revision":100}"#);
    }

    #[tokio::test]
    async fn physical_compaction_timeout_is_not_retried() {
        let node = MockServer::steps([Step::error(504, "timeout")]).await;
        let mut captured = Captured::default();
        let exit = captured.run(&node, &["compact", "100", "--physical"]).await;
        assert_eq!((exit, node.requests().len()), (Exit::Unavailable, 1));
        assert!(captured.err().contains("no need to retry"), "{}", captured.err());
    }
}
