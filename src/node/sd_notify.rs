//! The `sd_notify` protocol, for a service manager such as systemd with `Type=notify`.
//!
//! Notifications are datagrams sent to the socket named by `NOTIFY_SOCKET`. Without a service manager the
//! variable is unset, and nothing is sent. One that does not listen does not affect the node either: it just
//! treats the node as a silent process.

use std::env;
use std::ffi::{OsStr, OsString};
use std::future::Future;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::pin::pin;
use std::time::Duration;

/// Maximum interval between watchdog pings.
const MAX_PING_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval, however short the watchdog timeout is.
const MIN_PING_INTERVAL: Duration = Duration::from_millis(100);

/// A notification for the service manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum Notification<'a> {
    /// The node is starting or stopping, and may need longer than the service manager's timeout.
    // Extend by several intervals, because a busy machine may delay the next ping.
    #[display("EXTEND_TIMEOUT_USEC={}\nWATCHDOG=1", (6 * MAX_PING_INTERVAL).as_micros())]
    Busy,
    /// The node is running, with this status. Sent repeatedly, because datagrams may be lost.
    // Each line is a separate assignment, so the status must not contain newlines.
    #[display("READY=1\nWATCHDOG=1\nSTATUS={}", _0.replace('\n', " "))]
    Ready(&'a str),
    /// The node is shutting down on request.
    #[display("STOPPING=1\nSTATUS=stopping")]
    Stopping,
}

/// Returns whether a service manager expects notifications.
pub fn is_enabled() -> bool {
    socket().is_some()
}

fn socket() -> Option<OsString> {
    env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty())
}

/// Notifies the service manager, if there is one.
pub fn notify(notification: Notification<'_>) {
    let Some(socket) = socket() else { return };
    if let Err(error) = send(&socket, notification) {
        tracing::debug!(?socket, %error, "failed to notify the service manager");
    }
}

/// Awaits `work`, and keeps extending the service manager's timeout meanwhile.
pub async fn with_timeout_extension<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        notify(Notification::Busy);
        if let Ok(done) = tokio::time::timeout(ping_interval(), work.as_mut()).await {
            return done;
        }
    }
}

/// Returns the interval between watchdog pings: a third of the watchdog timeout.
pub fn ping_interval() -> Duration {
    ping_interval_for(env::var("WATCHDOG_USEC").ok().as_deref())
}

fn ping_interval_for(watchdog_usec: Option<&str>) -> Duration {
    let timeout = watchdog_usec.and_then(|timeout| timeout.parse().ok()).map(Duration::from_micros);
    timeout.map_or(MAX_PING_INTERVAL, |timeout| (timeout / 3).clamp(MIN_PING_INTERVAL, MAX_PING_INTERVAL))
}

fn send(socket: &OsStr, notification: Notification<'_>) -> io::Result<()> {
    let addr = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => abstract_addr(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    // A service manager that does not read must not block the node.
    sender.set_nonblocking(true)?;
    sender.send_to_addr(notification.to_string().as_bytes(), &addr)?;
    Ok(())
}

/// Returns the address of a socket in Linux's abstract namespace.
#[cfg(target_os = "linux")]
fn abstract_addr(name: &[u8]) -> io::Result<SocketAddr> {
    use std::os::linux::net::SocketAddrExt as _;
    SocketAddr::from_abstract_name(name)
}

#[cfg(not(target_os = "linux"))]
fn abstract_addr(_name: &[u8]) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Receives one datagram from `listener`.
    fn receive(listener: &UnixDatagram) -> String {
        listener.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let mut text = [0; 4_096];
        let length = listener.recv(&mut text).expect("a datagram in time");
        String::from_utf8(text[..length].to_vec()).unwrap()
    }

    #[test]
    fn notification_reaches_path_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let listener = UnixDatagram::bind(&path).unwrap();
        send(path.as_os_str(), Notification::Busy).unwrap();
        send(path.as_os_str(), Notification::Ready("two\nlines")).unwrap();
        assert_eq!(receive(&listener), "EXTEND_TIMEOUT_USEC=60000000\nWATCHDOG=1");
        assert_eq!(receive(&listener), "READY=1\nWATCHDOG=1\nSTATUS=two lines");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn notification_reaches_abstract_socket() {
        let name = format!("kvorum-supervisor-{}", std::process::id());
        let listener = UnixDatagram::bind_addr(&abstract_addr(name.as_bytes()).unwrap()).unwrap();
        send(OsStr::new(&format!("@{name}")), Notification::Stopping).unwrap();
        assert_eq!(receive(&listener), "STOPPING=1\nSTATUS=stopping");
    }

    #[test]
    fn send_does_not_block_on_full_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        assert_eq!(send(path.as_os_str(), Notification::Busy).unwrap_err().kind(), io::ErrorKind::NotFound);
        let _listener = UnixDatagram::bind(&path).unwrap();
        let error = (0..100_000).find_map(|_| send(path.as_os_str(), Notification::Busy).err());
        assert_eq!(error.unwrap().kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    fn ping_interval_is_third_of_watchdog_timeout() {
        assert_eq!(ping_interval_for(None), MAX_PING_INTERVAL);
        assert_eq!(ping_interval_for(Some("120000000")), MAX_PING_INTERVAL);
        assert_eq!(ping_interval_for(Some("6000000")), Duration::from_secs(2));
        assert_eq!(ping_interval_for(Some("0")), MIN_PING_INTERVAL);
        assert_eq!(ping_interval_for(Some("soon")), MAX_PING_INTERVAL);
    }
}
