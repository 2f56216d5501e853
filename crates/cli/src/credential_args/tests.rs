//! Tests of credential options: their precedence, and what is sent.

use std::io::Cursor;

use kvorum_mock_server::{MockServer, Step};

use super::*;
use crate::testing::Captured;

fn given<T: From<&'static str>>(value: Option<(&'static str, bool)>) -> Option<Sourced<T>> {
    value.map(|(value, is_flag)| Sourced { value: value.into(), is_flag })
}

#[test]
fn flags_override_variables_and_equal_sources_conflict() {
    let (option, variable) = (true, false);
    let bob = |password: Option<&'static str>| Login::User {
        name: "bob",
        password: password.map(PasswordOption::Text),
    };
    let token = || Login::Token(Path::new("t"));
    for (user, password, file, expected) in [
        (None, None, None, Some(Login::Anonymous)),
        (Some(("", variable)), None, Some(("", variable)), Some(Login::Anonymous)),
        (Some(("bob", variable)), None, None, Some(bob(None))),
        (Some(("bob", option)), Some(("p", variable)), None, Some(bob(Some("p")))),
        (Some(("bob:a:b", option)), Some(("p", option)), None, Some(bob(Some("a:b")))),
        (Some(("bob:a", variable)), Some(("p", option)), None, Some(bob(Some("p")))),
        (Some(("bob", variable)), None, Some(("t", option)), Some(token())),
        (Some(("bob", option)), None, Some(("t", variable)), Some(bob(None))),
        (None, Some(("p", variable)), Some(("t", variable)), Some(token())),
        (Some(("bob", option)), None, Some(("t", option)), None),
        (Some(("bob", variable)), None, Some(("t", variable)), None),
    ] {
        let args = LoginArgs {
            user: given(user),
            password: given(password),
            token_file: given(file),
            ..LoginArgs::default()
        };
        assert_eq!(args.login().ok(), expected, "{user:?} {password:?} {file:?}");
        assert!(!format!("{args:?}").contains("bob"));
    }
}

#[test]
fn password_flag_overrides_variable_of_either_kind() {
    let (option, variable) = (true, false);
    let (text, file) = (Some(PasswordOption::Text("p")), Some(PasswordOption::File(Path::new("f"))));
    // The last column says whether `migrate` withholds the password from etcd.
    for (user, password, password_file, expected, is_exported) in [
        (("bob", option), None, Some(("f", variable)), file, true),
        (("bob", option), Some(("", variable)), Some(("f", variable)), file, true),
        (("bob", option), Some(("p", variable)), Some(("", variable)), text, true),
        (("bob", option), Some(("p", variable)), Some(("f", option)), file, false),
        (("bob", option), Some(("p", option)), Some(("f", variable)), text, false),
        (("bob:p", variable), None, Some(("f", option)), file, false),
        (("bob:p", option), None, Some(("f", variable)), text, false),
        (("bob", option), Some(("p", option)), Some(("f", option)), None, false),
        (("bob", option), Some(("p", variable)), Some(("f", variable)), None, false),
    ] {
        let args = LoginArgs {
            user: given(Some(user)),
            password: given(password),
            password_file: given(password_file),
            ..LoginArgs::default()
        };
        let expected = expected.map(|password| Login::User { name: "bob", password: Some(password) });
        assert_eq!(args.login().ok(), expected, "{user:?} {password:?} {password_file:?}");
        assert_eq!(args.is_password_exported(), is_exported, "{user:?} {password:?} {password_file:?}");
    }
}

#[test]
fn password_file_is_opened_once_per_command() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "p").unwrap();
    let password_file = Some(Sourced { value: file.path().as_os_str().to_owned(), is_flag: true });
    let args = LoginArgs { user: given(Some(("bob", true))), password_file, ..LoginArgs::default() };
    assert!(args.credentials().is_ok());
    drop(file);
    assert!(args.credentials().is_ok());
}

async fn sent_authorization(captured: &mut Captured, line: &[&str]) -> (Exit, Option<String>) {
    let node = MockServer::steps([Step::reply(200, r#"{"revision":5,"leases":[]}"#)]).await;
    let exit = captured.run(&node, line).await;
    let requests = node.requests();
    (exit, requests.first().and_then(|request| request.header("authorization").map(str::to_owned)))
}

#[tokio::test]
async fn missing_password_is_prompted_for() {
    let mut captured = Captured { typed: vec!["p"], ..Captured::default() };
    let sent = sent_authorization(&mut captured, &["lease", "list", "--user", "bob"]).await;
    assert_eq!(sent, (Exit::Done, Some("Basic Ym9iOnA=".to_owned())));
}

#[tokio::test]
async fn password_is_never_read_from_stdin_without_terminal() {
    let mut captured = Captured { input: Cursor::new(b"p\n".to_vec()), ..Captured::default() };
    let sent = sent_authorization(&mut captured, &["lease", "list", "--user", "bob"]).await;
    assert_eq!((sent, captured.input.position()), ((Exit::Usage, None), 0));
    assert!(captured.err().contains("KVORUM_PASSWORD"), "{}", captured.err());
}

#[tokio::test]
async fn password_is_read_from_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("password");
    let line = ["lease", "list", "--user", "bob", "--password-file", path.to_str().unwrap()];
    assert_eq!(sent_authorization(&mut Captured::default(), &line).await, (Exit::Usage, None));
    std::fs::write(&path, "p\r\n").unwrap();
    let sent = sent_authorization(&mut Captured::default(), &line).await;
    assert_eq!(sent, (Exit::Done, Some("Basic Ym9iOnA=".to_owned())));
}

#[tokio::test]
async fn token_is_read_from_file() {
    let path = std::env::temp_dir().join(format!("kvorum-token-{}", std::process::id()));
    let line = ["lease", "list", "--token-file", path.to_str().unwrap()];
    let missing = sent_authorization(&mut Captured::default(), &line).await;
    std::fs::write(&path, "t.0\n").unwrap();
    let sent = sent_authorization(&mut Captured::default(), &line).await;
    std::fs::remove_file(&path).unwrap();
    assert_eq!((missing, sent), ((Exit::Usage, None), (Exit::Done, Some("Bearer t.0".to_owned()))));
}

#[test]
fn new_password_comes_from_flag_file_or_double_prompt() {
    let read = |password: Option<&str>, file: Option<&str>, typed: &[&'static str]| {
        let args = NewPasswordArgs {
            new_password: password.map(str::to_owned),
            new_password_file: file.map(PathBuf::from),
        };
        let input = Cursor::new(b" from input \r\n".to_vec());
        let mut captured = Captured { typed: typed.to_vec(), input, ..Captured::default() };
        args.read("bob", &mut captured.io()).ok()
    };
    assert_eq!(read(Some("given"), None, &[]).as_deref(), Some("given"));
    assert_eq!(read(None, Some("-"), &[]).as_deref(), Some(" from input "));
    assert_eq!(read(None, None, &["typed", "typed"]).as_deref(), Some("typed"));
    for typed in [&["one", "other"][..], &["", ""], &[]] {
        assert_eq!(read(None, None, typed), None, "{typed:?}");
    }
}
