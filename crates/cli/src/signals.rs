//! Handling of the signals that ask a command to stop.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::Failure;

/// A stop signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopSignal {
    /// Ctrl-C.
    Interrupt,
    /// Ctrl-\.
    Quit,
    /// SIGTERM, sent by service managers and `kill`.
    Terminate,
    /// The terminal was closed.
    Hangup,
}

/// Where signals come from.
enum Source {
    /// The process's signal handlers, which replace the default of terminating it.
    Process { interrupt: Signal, quit: Signal, terminate: Signal, hangup: Signal },
    /// Signals injected by a test, because a real one would reach every test in the process.
    #[cfg(test)]
    Script(tokio::sync::mpsc::Receiver<StopSignal>),
}

/// Stream of stop signals.
pub(crate) struct StopSignals(Source);

impl StopSignals {
    pub(crate) fn new() -> Result<Self, Failure> {
        let listen = |kind| {
            signal(kind)
                .map_err(|error| Failure::failed("signals", format!("cannot listen for signals: {error}")))
        };
        Ok(Self(Source::Process {
            interrupt: listen(SignalKind::interrupt())?,
            quit: listen(SignalKind::quit())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
        }))
    }

    #[cfg(test)]
    pub(crate) fn scripted(signals: tokio::sync::mpsc::Receiver<StopSignal>) -> Self {
        Self(Source::Script(signals))
    }

    /// Waits for the next signal.
    ///
    /// # Cancel safety
    /// No signal is lost if the future is dropped.
    pub(crate) async fn next(&mut self) -> StopSignal {
        match &mut self.0 {
            Source::Process { interrupt, quit, terminate, hangup } => tokio::select! {
                _ = interrupt.recv() => StopSignal::Interrupt,
                _ = quit.recv() => StopSignal::Quit,
                _ = terminate.recv() => StopSignal::Terminate,
                _ = hangup.recv() => StopSignal::Hangup,
            },
            #[cfg(test)]
            Source::Script(signals) => match signals.recv().await {
                Some(signal) => signal,
                None => std::future::pending().await,
            },
        }
    }
}
