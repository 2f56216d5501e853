//! The secret of a local cluster. It is generated on first start and stored where the nodes and the
//! management commands find it, so that users need not handle it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::plan::Plan;
use super::{DEFAULT_DIR, LOCAL_ERROR};
use crate::atomic_file::{SECRET, replace};
use crate::failure::Failure;

/// The file name, both in the cluster's directory and in each node's, where `serve` looks for it.
const FILE_NAME: &str = "secret";

/// Returns the path of the secret file in `dir`.
pub(super) fn file(dir: &Path) -> PathBuf {
    dir.join(FILE_NAME)
}

/// Loads or generates the cluster's secret, and copies it to each node's directory.
pub(super) fn load_or_create(plan: &Plan) -> Result<String, Failure> {
    let path = file(&plan.dir);
    let secret = match kvorum_text_file::read(&path) {
        Ok(secret) => secret.trim_end().to_owned(),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let mut random = [0; 24];
            getrandom::fill(&mut random).map_err(|error| {
                Failure::failed(LOCAL_ERROR, format!("cannot generate a secret: {error}"))
            })?;
            let secret = URL_SAFE_NO_PAD.encode(random);
            save(&path, &secret)?;
            secret
        }
        Err(error) => return Err(io_failure("read", &path, &error)),
    };
    for node in &plan.nodes {
        save(&file(&node.data_dir), &secret)?;
    }
    Ok(secret)
}

/// Writes `secret` to a file that only its owner can read.
fn save(path: &Path, secret: &str) -> Result<(), Failure> {
    if kvorum_text_file::read(path).is_ok_and(|stored| stored.trim_end() == secret) {
        return Ok(());
    }
    replace(path, format!("{secret}\n").as_bytes(), SECRET).map_err(|error| io_failure("write", path, &error))
}

fn io_failure(what: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::failed(LOCAL_ERROR, format!("cannot {what} the secret in {}: {error}", path.display()))
}

/// Returns the secret of the `kvorum local` cluster in the default directory, but only if all `endpoints` are
/// on this machine: it must not be sent to other hosts.
pub(crate) fn find(endpoints: &[String]) -> Option<String> {
    find_in(Path::new(DEFAULT_DIR), endpoints)
}

fn find_in(dir: &Path, endpoints: &[String]) -> Option<String> {
    let is_loopback = |endpoint: &String| {
        let addr = endpoint.split_once("://").map_or(endpoint.as_str(), |(_, addr)| addr);
        ["127.0.0.1:", "localhost:", "[::1]:"].iter().any(|here| addr.starts_with(here))
    };
    // An empty list means the default endpoint, which is local.
    if !endpoints.iter().all(is_loopback) {
        return None;
    }
    let secret = kvorum_text_file::read(file(dir)).ok()?;
    Some(secret.trim_end().to_owned()).filter(|secret| !secret.is_empty())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn secret_is_stable_private_and_only_used_locally() {
        let dir = std::env::temp_dir().join(format!("kvorum-local-{}", std::process::id()));
        let plan = Plan::new(2, &dir, 21001, 0).unwrap();
        plan.create_dirs().unwrap();
        let secret = load_or_create(&plan).unwrap();
        let again = load_or_create(&plan).unwrap();
        let files = [file(&dir), file(&dir.join("node-1")), file(&dir.join("node-2"))];
        let stored = files.map(|path| {
            (fs::metadata(&path).unwrap().permissions().mode() & 0o777, fs::read_to_string(path))
        });
        let here = find_in(&dir, &["127.0.0.1:21001".to_owned(), "http://localhost:21002".to_owned()]);
        let elsewhere = find_in(&dir, &["127.0.0.1:21001".to_owned(), "10.0.0.1:21001".to_owned()]);
        fs::remove_dir_all(&dir).unwrap();
        assert_eq!((secret.len(), &again), (32, &secret));
        for (mode, stored) in stored {
            assert_eq!((mode, stored.unwrap().trim_end()), (0o600, secret.as_str()));
        }
        assert_eq!((here, elsewhere), (Some(secret), None));
    }
}
