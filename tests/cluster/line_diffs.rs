//! Tests that `diff`, `undo` and `history` compare multi-line texts by lines.

use crate::cli::Cli;
use crate::support::cluster::Builder;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multiline_text_is_compared_by_lines_in_diff_undo_and_history() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let old = "far: 0\na: 1\nb: 2\nc: 3\nport: 80\n";
    let put: serde_json::Value =
        serde_json::from_str(&cli.ok(&["put", "app/conf", old, "--json"]).await).unwrap();
    let since = put["revision"].to_string();
    cli.ok(&["put", "app/conf", &old.replace("80", "8080")]).await;
    let hunk = "@@ -2,4 +2,4 @@\n a: 1\n b: 2\n c: 3\n-port: 80\n+port: 8080\n";

    let diff = cli.ok(&["diff", "app/", "--since", &since]).await;
    assert!(diff.ends_with(&format!("\n~ app/conf\t(5 lines)\n{hunk}")), "{diff}");
    let undo = cli.ok(&["undo", "app/", "--since", &since, "--dry-run"]).await;
    assert!(undo.contains("\n-port: 8080\n+port: 80\n"), "{undo}");

    let history = cli.ok(&["history", "app/conf"]).await;
    assert!(history.contains(&format!("{hunk}\nrevision {since}:\n@@ -0,0 +1,5 @@\n+far: 0\n")), "{history}");
    // The oldest listed version is compared with one that is not listed.
    for option in [["--limit", "1"], ["--since", since.as_str()]] {
        let history = cli.ok(&["history", "app/conf", option[0], option[1]]).await;
        assert!(history.ends_with(hunk) && !history.contains("far"), "{history}");
    }
}
