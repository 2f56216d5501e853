//! Scripted mock HTTP server for tests.
//!
//! It implements just enough HTTP/1.1 for the client: requests and responses with `Content-Length`, and
//! keep-alive. It listens on a free loopback port and stops on drop. [`TlsProxy`] terminates TLS in front of
//! it, or of any other server.

mod status;
mod tls;

use std::sync::{Arc, Mutex, PoisonError};

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

pub use status::complete_status;
pub use tls::{TlsProxy, TlsSettings};

/// A received request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The HTTP method.
    pub method: String,
    /// The path and query string, as sent.
    pub target: String,
    /// Headers, with lowercase names.
    pub headers: Vec<(String, String)>,
    /// The request body.
    pub body: Vec<u8>,
}

impl Request {
    /// Returns the value of the header `name`.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }
}

/// How the server reacts to a request.
#[derive(Debug, Clone)]
pub enum Step {
    /// Sends a response.
    Reply {
        /// The status code.
        status: u16,
        /// Additional headers.
        headers: Vec<(String, String)>,
        /// The response body.
        body: Vec<u8>,
    },
    /// Responds 200 with a body of unspecified length.
    Stream {
        /// The response body.
        body: Vec<u8>,
        /// Whether the connection stays open and idle afterwards, instead of being closed.
        keep_open: bool,
    },
    /// Closes the connection without responding.
    Close,
    /// Keeps the connection open and never responds.
    Hang,
}

impl Step {
    /// Creates a response with a body.
    /// A node's or cluster's status is [completed](complete_status).
    pub fn reply(status: u16, body: impl Into<Vec<u8>>) -> Self {
        let body = body.into();
        let completed = serde_json::from_slice(&body).ok().and_then(|given: serde_json::Value| {
            Some(complete_status(given.clone())).filter(|all| *all != given)
        });
        Self::Reply {
            status,
            headers: Vec::new(),
            body: completed.map_or(body, |all| all.to_string().into()),
        }
    }

    /// Creates a stream of server-sent events, each given as type, id and data. The stream then closes,
    /// unless `keep_open` is set.
    pub fn events(events: &[(&str, i64, serde_json::Value)], keep_open: bool) -> Self {
        let mut body = String::from(": a comment\n\n");
        for (kind, id, data) in events {
            body.extend(["event: ", kind, "\ndata: ", &data.to_string(), "\nid: ", &id.to_string(), "\n\n"]);
        }
        Self::Stream { body: body.into_bytes(), keep_open }
    }

    /// Creates an error response in the API's format.
    pub fn error(status: u16, code: &str) -> Self {
        let body = serde_json::json!({ "error": { "code": code, "message": code, "details": {} } });
        Self::reply(status, body.to_string()).with_header("x-kvorum-error", code)
    }

    /// Adds a header to the response.
    #[must_use]
    pub fn with_header(mut self, name: &str, value: &str) -> Self {
        if let Self::Reply { headers, .. } = &mut self {
            headers.push((name.to_owned(), value.to_owned()));
        }
        self
    }
}

type Script = dyn FnMut(&Request) -> Step + Send;

/// A running mock server.
pub struct MockServer {
    addr: String,
    requests: Arc<Mutex<Vec<Request>>>,
    task: JoinHandle<()>,
}

impl MockServer {
    /// Starts a server that handles each request with `script`. Requests to `/v1/stamp` and `/version` are
    /// served directly and not recorded.
    ///
    /// # Panics
    /// If no loopback port can be bound.
    pub async fn start(script: impl FnMut(&Request) -> Step + Send + 'static) -> Self {
        Self::listen(Box::new(script), true).await
    }

    /// Starts a server whose `script` also handles requests to `/v1/stamp` and `/version`.
    ///
    /// # Panics
    /// If no loopback port can be bound.
    pub async fn start_raw(script: impl FnMut(&Request) -> Step + Send + 'static) -> Self {
        Self::listen(Box::new(script), false).await
    }

    async fn listen(script: Box<Script>, serves_preflights: bool) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port can be bound");
        let addr = listener.local_addr().expect("a bound socket has an address").to_string();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&requests);
        let script = Arc::new(Mutex::new(script));
        let task = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let (seen, script) = (Arc::clone(&seen), Arc::clone(&script));
                connections.spawn(async move { serve(stream, &seen, &script, serves_preflights).await });
            }
        });
        Self { addr, requests, task }
    }

    /// Starts a server that plays `steps` in order and then repeats the last one.
    ///
    /// # Panics
    /// If there are no steps, or no loopback port can be bound.
    pub async fn steps(steps: impl IntoIterator<Item = Step>) -> Self {
        let mut steps = steps.into_iter().collect::<Vec<_>>().into_iter();
        let mut current = steps.next().expect("a script has a step");
        Self::start(move |_| {
            let now = current.clone();
            if let Some(next) = steps.next() {
                current = next;
            }
            now
        })
        .await
    }

    /// Returns the listen address as `host:port`.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// Returns the requests received so far.
    pub fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Drop for MockServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(
    stream: TcpStream,
    seen: &Mutex<Vec<Request>>,
    script: &Mutex<Box<Script>>,
    serves_preflights: bool,
) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let request = read(&mut stream).await?;
        let step = if serves_preflights && request.target == "/v1/stamp" {
            Step::reply(200, r#"{"stamp":"scripted"}"#)
        } else if serves_preflights && request.target == "/version" {
            Step::reply(200, "{}")
        } else {
            let step = (*script.lock().unwrap_or_else(PoisonError::into_inner))(&request);
            seen.lock().unwrap_or_else(PoisonError::into_inner).push(request);
            step
        };
        match step {
            Step::Close => return None,
            Step::Hang => std::future::pending::<()>().await,
            Step::Stream { body, keep_open } => {
                let head =
                    "HTTP/1.1 200 Scripted\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n";
                stream.write_all(head.as_bytes()).await.ok()?;
                stream.write_all(&body).await.ok()?;
                stream.flush().await.ok()?;
                if keep_open {
                    // Wait for the client to disconnect.
                    let _ = stream.read_u8().await;
                }
                return None;
            }
            Step::Reply { status, headers, body } => {
                let mut head = format!("HTTP/1.1 {status} Scripted\r\ncontent-length: {}\r\n", body.len());
                for (name, value) in headers {
                    head.extend([&name, ": ", &value, "\r\n"]);
                }
                head.push_str("\r\n");
                stream.write_all(head.as_bytes()).await.ok()?;
                stream.write_all(&body).await.ok()?;
                stream.flush().await.ok()?;
            }
        }
    }
}

async fn read(stream: &mut BufReader<TcpStream>) -> Option<Request> {
    let mut line = String::new();
    stream.read_line(&mut line).await.ok().filter(|read| *read > 0)?;
    let mut words = line.split_whitespace();
    let (method, target) = (words.next()?.to_owned(), words.next()?.to_owned());
    let mut headers = Vec::new();
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await.ok().filter(|read| *read > 0)?;
        let Some((name, value)) = line.trim_end().split_once(':') else { break };
        headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
    }
    let mut request = Request { method, target, headers, body: Vec::new() };
    let length = request.header("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
    request.body.resize(length, 0);
    stream.read_exact(&mut request.body).await.ok()?;
    Some(request)
}
