//! `bump-revision`: revisions go on beyond all that programs remember.

use clap::Args;
use serde_json::json;

use crate::args::{ClientArgs, help};
use crate::failure::Failure;
use crate::output::Io;

pub(crate) const HELP: &str = help!(
    "  kvorum bump-revision 1000000300

Do this after a cluster was restored from a copy, before its clients come back, with a
revision above any that the cluster had reached before: programs that remember one of
those revisions would otherwise wait for it in silence and miss all changes until then.
All watches end, and reads of earlier revisions fail; what keys hold now is not touched.
There is no way back. If revisions have come so far already, nothing happens."
);

/// Arguments of `bump-revision`.
#[derive(Debug, Args)]
pub struct BumpArgs {
    /// The revision at which the store goes on
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    revision: i64,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

pub(crate) async fn bump_revision(args: BumpArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let revision = args.client.client()?.bump_revision(args.revision).await?;
    let text = format!("revisions go on from {revision}");
    io.record(&text, &json!({ "revision": revision }), ["REVISION"], [&revision])
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{Scripted, Step};

    use crate::failure::Exit;
    use crate::testing::Captured;

    #[tokio::test]
    async fn the_revision_that_was_reached_is_told() {
        let node = Scripted::steps([Step::reply(200, r#"{"revision":1200}"#)]).await;
        for (form, shown) in [("text", "revisions go on from 1200\n"), ("json", "{\"revision\":1200}\n")] {
            let mut captured = Captured::default();
            let exit = captured.run(&node, &["bump-revision", "1000", "-o", form]).await;
            assert_eq!((exit, captured.out()), (Exit::Done, shown));
        }
        let request = &node.requests()[0];
        assert_eq!(
            (request.target.as_str(), request.body.as_slice()),
            ("/v1/bump-revision", br#"{"revision":1000}"#.as_slice())
        );
    }
}
