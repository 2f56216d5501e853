//! The supervisor that has started this process, such as systemd with `Type=notify`, and the news that it
//! is told.
//!
//! News are datagrams to the socket that `NOTIFY_SOCKET` names. Without a supervisor there is no such
//! variable, and nothing happens. One that does not listen changes nothing for the node either: it then
//! does what it does with a process that says nothing.

use std::env;
use std::ffi::{OsStr, OsString};
use std::future::Future;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::pin::pin;
use std::time::Duration;

/// The longest time between two signs of life.
const PAUSE: Duration = Duration::from_secs(10);
/// The shortest one, however impatient the supervisor is.
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);

/// Something to tell the supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum News<'a> {
    /// The node starts or stops, and needs more time for that than its supervisor may have planned.
    // Several pauses, for a busy machine may hold the next sign of life up.
    #[display("EXTEND_TIMEOUT_USEC={}\nWATCHDOG=1", (6 * PAUSE).as_micros())]
    Busy,
    /// The node has started and lives, and this is how it is. Repeated, as news may get lost.
    // Each line is a statement of its own.
    #[display("READY=1\nWATCHDOG=1\nSTATUS={}", _0.replace('\n', " "))]
    Up(&'a str),
    /// The node ends because it was told to.
    #[display("STOPPING=1\nSTATUS=stopping")]
    Stopping,
}

/// Whether there is one that wants to be told anything.
pub fn is_there() -> bool {
    socket().is_some()
}

fn socket() -> Option<OsString> {
    env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty())
}

/// Tells the supervisor, if there is one.
pub fn tell(news: News<'_>) {
    let Some(socket) = socket() else { return };
    if let Err(error) = send(&socket, news) {
        tracing::debug!(?socket, %error, "the supervisor can't be notified");
    }
}

/// Waits for `work`, and tells the supervisor meanwhile that it goes on.
pub async fn attend<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        tell(News::Busy);
        if let Ok(done) = tokio::time::timeout(pause(), work.as_mut()).await {
            return done;
        }
    }
}

/// The time between two signs of life: a third of what the supervisor waits for one.
pub fn pause() -> Duration {
    pause_within(env::var("WATCHDOG_USEC").ok().as_deref())
}

fn pause_within(patience_us: Option<&str>) -> Duration {
    let patience = patience_us.and_then(|patience| patience.parse().ok()).map(Duration::from_micros);
    patience.map_or(PAUSE, |patience| (patience / 3).clamp(SHORTEST_PAUSE, PAUSE))
}

fn send(socket: &OsStr, news: News<'_>) -> io::Result<()> {
    let addr = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => abstract_addr(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    // A supervisor that reads nothing must not hold the node up.
    sender.set_nonblocking(true)?;
    sender.send_to_addr(news.to_string().as_bytes(), &addr)?;
    Ok(())
}

/// The address of a socket that has a name and no file.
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

    /// What `listener` was told, in one datagram.
    fn heard(listener: &UnixDatagram) -> String {
        listener.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let mut text = [0; 4_096];
        let length = listener.recv(&mut text).expect("a datagram in time");
        String::from_utf8(text[..length].to_vec()).unwrap()
    }

    #[test]
    fn news_arrive_at_a_socket_with_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let listener = UnixDatagram::bind(&path).unwrap();
        send(path.as_os_str(), News::Busy).unwrap();
        send(path.as_os_str(), News::Up("two\nlines")).unwrap();
        assert_eq!(heard(&listener), "EXTEND_TIMEOUT_USEC=60000000\nWATCHDOG=1");
        assert_eq!(heard(&listener), "READY=1\nWATCHDOG=1\nSTATUS=two lines");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn news_arrive_at_a_socket_without_a_file() {
        let name = format!("kvorum-supervisor-{}", std::process::id());
        let listener = UnixDatagram::bind_addr(&abstract_addr(name.as_bytes()).unwrap()).unwrap();
        send(OsStr::new(&format!("@{name}")), News::Stopping).unwrap();
        assert_eq!(heard(&listener), "STOPPING=1\nSTATUS=stopping");
    }

    #[test]
    fn a_supervisor_that_reads_nothing_holds_nobody_up() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        assert_eq!(send(path.as_os_str(), News::Busy).unwrap_err().kind(), io::ErrorKind::NotFound);
        let _listener = UnixDatagram::bind(&path).unwrap();
        let refused = (0..100_000).find_map(|_| send(path.as_os_str(), News::Busy).err());
        assert_eq!(refused.unwrap().kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    fn signs_of_life_come_three_times_as_often_as_they_must() {
        assert_eq!(pause_within(None), PAUSE);
        assert_eq!(pause_within(Some("120000000")), PAUSE);
        assert_eq!(pause_within(Some("6000000")), Duration::from_secs(2));
        assert_eq!(pause_within(Some("0")), SHORTEST_PAUSE);
        assert_eq!(pause_within(Some("soon")), PAUSE);
    }
}
