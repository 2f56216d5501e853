//! Tests that names and paths are printed as text that is safe to show and to paste.

use serde_json::Value;

use crate::cli::Cli;
use crate::support::cluster::Builder;

/// Has an escape sequence, a line end, a C1 control and a right-to-left override.
const NAME: &str = "bob\x1b[31m\nroot\u{9b}\u{202e}";
const ESCAPED: &str = r"bob\x1b[31m\nroot\xc2\x9b\xe2\x80\xae";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_are_escaped_in_text_and_exact_in_json() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let commands: [&[&str]; 12] = [
        &["user", "add", NAME, "--no-password"],
        &["role", "add", NAME],
        &["role", "grant", NAME, "read", "k"],
        &["user", "grant", NAME, NAME],
        &["user", "list"],
        &["user", "list", "-o", "table"],
        &["role", "list"],
        &["user", "get", NAME],
        &["user", "get", NAME, "--detail"],
        &["user", "get", NAME, "--detail", "-o", "table"],
        &["user", "passwd", NAME, "--new-password", "s3cret"],
        &["user", "revoke", NAME, NAME],
    ];
    for command in commands {
        let output = cli.output(command, b"").await;
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.contains(ESCAPED), "{command:?}: {text:?}");
        let is_raw = text.contains(['\x1b', '\u{9b}', '\u{202e}']) || text.contains("\nroot");
        assert!(!is_raw, "{command:?}: {text:?}");
    }

    let listed: Value = serde_json::from_str(&cli.ok(&["user", "list", "--json"]).await).unwrap();
    assert_eq!(listed["users"][0], NAME);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suggested_command_works_when_pasted_whatever_the_name() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    for name in [NAME, "-it's $me"] {
        cli.ok(&["user", "add", "--new-password", "old", "--", name]).await;
        let changed = cli.ok(&["user", "passwd", "--keep-old", "--new-password", "new", "--", name]).await;
        let arguments = changed.split('`').nth(1).unwrap().strip_prefix("kvorum ").unwrap();
        assert!(!arguments.contains(char::is_control), "{changed:?}");

        let script = format!(r"printf '%s\0' {arguments}");
        let output = tokio::process::Command::new("bash").args(["-c", &script]).output().await.unwrap();
        let words = String::from_utf8(output.stdout).unwrap();
        cli.ok(&words.split_terminator('\0').collect::<Vec<_>>()).await;
        let user = cli.ok(&["user", "get", "--json", "--", name]).await;
        assert!(user.contains(r#""has_old_password":false"#), "{user}");
    }
}
