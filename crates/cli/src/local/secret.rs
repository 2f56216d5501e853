//! The secret of a local cluster: made when it is first started, and kept where its nodes and the
//! management commands find it, so that whoever starts a cluster to try it need not know of it.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::plan::Plan;
use super::{DEFAULT_FOLDER, FAILED};
use crate::atomic_file::{PRIVATE, replace};
use crate::failure::Failure;

/// The file in the cluster's folder, and in that of each node, where `serve` looks for it.
const NAME: &str = "secret";

/// The file that holds the secret of the cluster in `folder`.
pub(super) fn file(folder: &Path) -> PathBuf {
    folder.join(NAME)
}

/// The secret of a planned cluster, which has one afterwards.
pub(super) fn of(plan: &Plan) -> Result<String, Failure> {
    let path = file(&plan.folder);
    let secret = match fs::read_to_string(&path) {
        Ok(secret) => secret.trim_end().to_owned(),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let mut random = [0; 24];
            getrandom::fill(&mut random)
                .map_err(|error| Failure::failed(FAILED, format!("cannot make a secret: {error}")))?;
            let secret = URL_SAFE_NO_PAD.encode(random);
            keep(&path, &secret)?;
            secret
        }
        Err(error) => return Err(cannot("read", &path, &error)),
    };
    for node in &plan.nodes {
        keep(&file(&node.data_dir), &secret)?;
    }
    Ok(secret)
}

/// Puts `secret` into a file that only its owner may read.
fn keep(path: &Path, secret: &str) -> Result<(), Failure> {
    if fs::read_to_string(path).is_ok_and(|kept| kept.trim_end() == secret) {
        return Ok(());
    }
    replace(path, &format!("{secret}\n"), PRIVATE).map_err(|error| cannot("write", path, &error))
}

fn cannot(what: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::failed(FAILED, format!("cannot {what} the secret in {}: {error}", path.display()))
}

/// The secret of the cluster that `kvorum local` keeps in its usual folder here, if all
/// `endpoints` are on this machine; others must not be told it.
pub(crate) fn found(endpoints: &[String]) -> Option<String> {
    found_in(Path::new(DEFAULT_FOLDER), endpoints)
}

fn found_in(folder: &Path, endpoints: &[String]) -> Option<String> {
    let is_here = |endpoint: &String| {
        let addr = endpoint.split_once("://").map_or(endpoint.as_str(), |(_, addr)| addr);
        ["127.0.0.1:", "localhost:", "[::1]:"].iter().any(|here| addr.starts_with(here))
    };
    // None at all stand for the default, which is here.
    if !endpoints.iter().all(is_here) {
        return None;
    }
    let secret = fs::read_to_string(file(folder)).ok()?;
    Some(secret.trim_end().to_owned()).filter(|secret| !secret.is_empty())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_cluster_has_one_secret_that_only_its_owner_and_local_commands_read() {
        let folder = std::env::temp_dir().join(format!("kvorum-local-{}", std::process::id()));
        let plan = Plan::new(2, &folder, 21001, 0).unwrap();
        plan.create_folders().unwrap();
        let secret = of(&plan).unwrap();
        let again = of(&plan).unwrap();
        let files = [file(&folder), file(&folder.join("node-1")), file(&folder.join("node-2"))];
        let kept = files.map(|path| {
            (fs::metadata(&path).unwrap().permissions().mode() & 0o777, fs::read_to_string(path))
        });
        let here = found_in(&folder, &["127.0.0.1:21001".to_owned(), "http://localhost:21002".to_owned()]);
        let elsewhere = found_in(&folder, &["127.0.0.1:21001".to_owned(), "10.0.0.1:21001".to_owned()]);
        fs::remove_dir_all(&folder).unwrap();
        assert_eq!((secret.len(), &again), (32, &secret));
        for (mode, kept) in kept {
            assert_eq!((mode, kept.unwrap().trim_end()), (0o600, secret.as_str()));
        }
        assert_eq!((here, elsewhere), (Some(secret), None));
    }
}
