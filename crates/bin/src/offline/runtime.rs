//! Runs the asynchronous steps of a command.

use kvorum::recovery::RecoveryError;

/// Runs `work` on a runtime of its own.
pub(super) fn block_on<T>(work: impl Future<Output = T>) -> Result<T, RecoveryError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| RecoveryError::new("storage", error))?;
    let result = runtime.block_on(work);
    // Do not wait for a name lookup or a file system that hangs.
    runtime.shutdown_background();
    Ok(result)
}
