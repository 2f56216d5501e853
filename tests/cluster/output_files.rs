//! Tests that commands replace their output files atomically, and keep their modes and symbolic links.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};

use crate::docs::Operator;
use crate::support::cluster::Builder;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_file_survives_a_failed_write_and_keeps_its_mode_and_link() {
    let cluster = Builder::new().bootstrap(1).await;
    let value: String = (0..5_000_u32).map(|number| number.wrapping_mul(2_654_435_761).to_string()).collect();
    cluster.put(1, "k", &value).await.ok();

    for (command, name) in [
        ("get k --write-to out/link", "link"),
        ("export --out out/link", "link"),
        ("backup create out/link --overwrite", "link"),
        ("man out", "kvorum.1"),
    ] {
        let operator = Operator::new();
        let (file, link) = (operator.path("out/file"), operator.path(&format!("out/{name}")));
        fs::create_dir(operator.path("out")).unwrap();
        fs::write(&file, "old").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
        symlink("file", &link).unwrap();

        // A limit on the size of files fails the write midway, as a full disk does.
        operator.ok(&format!("! (trap '' XFSZ; ulimit -f 1; kvorum {command})"), &cluster).await;
        assert!(fs::read(&file).unwrap() == b"old", "{command}");
        assert_eq!(fs::read_dir(operator.path("out")).unwrap().count(), 2, "{command}");

        operator.ok(&format!("kvorum {command}"), &cluster).await;
        assert!(fs::read(&file).unwrap() != b"old", "{command}");
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink(), "{command}");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o640, "{command}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_file_that_is_a_stream_is_not_replaced() {
    let cluster = Builder::new().bootstrap(1).await;
    cluster.put(1, "k", "v").await.ok();
    let operator = Operator::new();

    let script =
        "echo old > log && kvorum export --out /dev/fd/1 >> log && kvorum get k --write-to /dev/fd/1 >> log";
    operator.ok(script, &cluster).await;
    assert_eq!(fs::read_to_string(operator.path("log")).unwrap(), "old\n{\"key\":\"k\",\"value\":\"v\"}\nv");

    let script = "mkfifo pipe && ! kvorum backup create pipe --overwrite && test -p pipe";
    assert!(operator.ok(script, &cluster).await.contains("not a regular file"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reissued_key_keeps_its_mode_but_is_never_public() {
    let cluster = Builder::new().bootstrap(1).await;
    let operator = Operator::new();
    operator.ok("kvorum cert --client a && chmod 644 certs/a.key && chmod 664 certs/a.crt", &cluster).await;
    operator.ok("kvorum cert --client a --overwrite", &cluster).await;
    let mode = |name| fs::metadata(operator.path(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!(["certs/a.key", "certs/a.crt"].map(mode), [0o640, 0o664]);
}
