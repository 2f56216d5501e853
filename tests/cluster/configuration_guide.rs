//! Runs "Managing configuration". Scripts stand in for nginx and Consul.

use std::fs;

use crate::docs::{Operator, steps};
use crate::support::cluster::{Builder, TestCluster};

/// Writes an executable script into the operator's directory.
async fn script(operator: &Operator, name: &str, text: &str, cluster: &TestCluster) {
    fs::write(operator.path(name), format!("#!/bin/sh\n{text}\n")).unwrap();
    operator.ok(&format!("chmod +x {name}"), cluster).await;
}

/// Returns a script that runs the manual's `script` in `count` shells at once, and fails if one does.
fn concurrently(count: usize, script: &str) -> String {
    format!(
        "for i in $(seq {count}); do ({script}\n) & pids=\"$pids $!\"; done; for p in $pids; do wait $p || exit; done"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guide_syncs_promotes_rolls_back_and_moves_in_from_consul() {
    let mut cluster = Builder::new().bootstrap(1).await;
    let mut operator = Operator::new();
    operator.set("CI_PASSWORD", "of-ci");
    operator.follow("ci-user", &mut cluster, 1).await;
    operator.follow("first-sync", &mut cluster, 1).await;
    operator.follow("dry-run", &mut cluster, 1).await;
    operator.follow("export-dir", &mut cluster, 1).await;
    operator.follow("promote", &mut cluster, 1).await;
    assert!(operator.ok("kvorum get prod/billing/db.yaml", &cluster).await.contains("pool: 20"));
    operator.follow("roll-back", &mut cluster, 1).await;
    assert!(operator.ok("kvorum get prod/billing/db.yaml", &cluster).await.contains("pool: 10"));

    let export = r#"[{"key":"app/","flags":0,"value":""},{"key":"app/a","flags":0,"value":"NTQzMg=="},{"key":"app/b","flags":0,"value":""}]"#;
    script(&operator, "bin/consul", &format!("echo '{export}'"), &cluster).await;
    operator.follow("from-consul", &mut cluster, 1).await;
    assert_eq!(operator.ok("kvorum scan app/", &cluster).await, "app/a\t5432\napp/b\t\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guide_renders_an_upstream_and_keeps_it_after_a_bad_value() {
    let mut cluster = Builder::new().bootstrap(1).await;
    let mut operator = Operator::new();
    operator.substitute("/etc/nginx/conf.d", ".");
    script(
        &operator,
        "bin/nginx",
        "if [ $1 = -t ]; then grep -q server web.conf; else cat web.conf >> loaded; fi",
        &cluster,
    )
    .await;
    operator.follow("render-script", &mut cluster, 1).await;

    let watch = steps("render-watch").remove(0).command.replace("set -e\n", "");
    let session = format!(
        "await() {{ until grep -qs \"$1\" $2; do sleep 0.1; done; }}
         kvorum put web/a 10.1.0.1:80; {watch} > log 2>&1 &
         await 10.1.0.1 loaded
         kvorum put web/b '10.1.0.2; include /etc/passwd'; await 'jq: error' log
         echo 10.1.0.3:80 | kvorum put web/b -; await 10.1.0.3 loaded
         kill $!; wait"
    );
    operator.ok(&session, &cluster).await;
    assert_eq!(
        fs::read_to_string(operator.path("loaded")).unwrap(),
        "upstream web {\n  server 10.1.0.1:80;\n}\nupstream web {\n  server 10.1.0.1:80;\n  server 10.1.0.3:80;\n}\n"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guide_recipes_hold_with_concurrent_clients() {
    let cluster = Builder::new().bootstrap(1).await;
    let operator = Operator::new();
    let read = |name| fs::read_to_string(operator.path(name)).unwrap();

    script(&operator, "report", "echo ran >> reports", &cluster).await;
    let cron = steps("cron").remove(0).command;
    operator.ok(&concurrently(3, &cron), &cluster).await;
    operator.ok(&cron, &cluster).await;
    assert_eq!(read("reports"), "ran\n");

    operator.ok(&concurrently(5, &steps("counter").remove(0).command), &cluster).await;
    assert_eq!(operator.ok("kvorum get visits", &cluster).await.trim(), "5");

    script(&operator, "process", "echo $1 >> done", &cluster).await;
    operator.ok("for i in 1 2 3 4; do kvorum put jobs/$i work-$i; done", &cluster).await;
    operator.ok(&concurrently(3, &steps("queue").remove(0).command), &cluster).await;
    assert_eq!(
        operator.ok("sort done; kvorum scan jobs/", &cluster).await,
        "work-1\nwork-2\nwork-3\nwork-4\n"
    );
}
