//! An S3 server on loopback, behind a proxy that injects faults and records requests.
//!
//! The server is moto from the environment of `ELASTIC_TEST_PYTHON`, or MinIO if
//! `ELASTIC_TEST_MINIO` names its program. A process that gets a URL of the bucket must also get
//! [`Bucket::environment`], or it would contact AWS.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use dcp::{Dir, storage::Remote};

/// The secret key, and the key ID, that the server accepts.
pub const SECRET: &str = "test-bucket-secret";

/// What the proxy does to requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    /// Forwards all.
    #[default]
    None,
    /// Answers every n-th with 503 Slow Down.
    Throttle(usize),
    /// Forwards all after this time.
    Delay(Duration),
    /// Answers all with 503.
    Outage,
    /// Answers all requests that contain this text with 503.
    OutageOf(&'static str),
    /// Answers all writes with 503.
    WriteOutage,
    /// Forwards all, but replaces every n-th response with a 503.
    LoseResponse(usize),
    /// Answers the next request with this status, without forwarding it. A node's look for a hold does
    /// not count, because it ignores errors.
    Once(u16),
    /// Gives the next request that contains this text no answer, but a 403 after 100 s.
    Unanswered(&'static str),
    /// Reports success for every conditional write, as older stores do.
    Unconditional,
    /// Receives the body of each request at so many bytes per second.
    SlowUploads(u32),
    /// Flips a bit in each read of a checkpoint shard whose request contains this text.
    Corrupt(&'static str),
}

/// A server with one bucket, named `bucket`. Dropping it ends the server.
#[derive(Debug)]
pub struct Bucket {
    server: Child,
    data: PathBuf,
    port: u16,
    proxy: Arc<Proxy>,
}

#[derive(Debug, Default)]
struct Proxy {
    server_port: u16,
    state: Mutex<State>,
    /// moto checks a precondition and writes in two steps, while S3 does so atomically.
    writing: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    fault: Fault,
    requests: Vec<String>,
    injected: usize,
    downloaded: u64,
}

/// `moto.server` would spend half of its time on finding each request's service, and on logging it.
/// Flask's reloader would start a second interpreter, and poll the files of all modules.
const MOTO: &str = "
import logging, sys
from moto.server import create_backend_app
logging.disable(logging.INFO)
create_backend_app('s3').run('127.0.0.1', int(sys.argv[1]), use_reloader=False)";

impl Bucket {
    /// Starts a server and waits until it serves the bucket.
    ///
    /// # Panics
    /// When it is not installed or does not start.
    #[must_use]
    pub fn start() -> Self {
        let ((listener, port), server_port) = (listen(), crate::ports::reserve());
        let data = std::env::temp_dir().join(format!("bucket-{}-{port}", std::process::id()));
        let (mut command, ready) = match std::env::var_os("ELASTIC_TEST_MINIO") {
            Some(program) => {
                std::fs::create_dir_all(data.join("bucket")).expect("a folder for MinIO");
                let mut command = Command::new(program);
                command.arg("server").arg(&data).arg(format!("--address=127.0.0.1:{server_port}"));
                command.envs([("MINIO_ROOT_USER", SECRET), ("MINIO_ROOT_PASSWORD", SECRET)]);
                command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
                (command, "GET /minio/health/cluster")
            }
            None => {
                let python = std::env::var_os("ELASTIC_TEST_PYTHON");
                let mut command = Command::new(python.expect("ELASTIC_TEST_PYTHON: use make test"));
                command.args(["-c", MOTO, &server_port.to_string()]);
                // The fork server declines a process with a library path of its own.
                command.env_remove("LD_LIBRARY_PATH");
                (command, "PUT /bucket")
            }
        };
        let server = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let proxy = Arc::new(Proxy { server_port, ..Proxy::default() });
        let mut bucket = Self { server: server.expect("the S3 server starts"), data, port, proxy };
        let ready = format!("{ready} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0");
        let until = Instant::now() + Duration::from_secs(120);
        while !bucket.proxy.forward(&ready, &[]).is_ok_and(|got| got.starts_with(b"HTTP/1.1 200")) {
            let runs = matches!(bucket.server.try_wait(), Ok(None));
            assert!(runs && Instant::now() < until, "{command:?} does not serve: run make venv");
            thread::sleep(Duration::from_millis(100));
        }
        let proxy = Arc::clone(&bucket.proxy);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let proxy = Arc::clone(&proxy);
                thread::spawn(move || proxy.serve(client));
            }
        });
        bucket
    }

    /// The URL of a prefix.
    #[must_use]
    pub fn url(&self, prefix: &str) -> String {
        format!("s3://bucket/{prefix}")
    }

    /// The variables with which a process reaches the bucket through the proxy.
    #[must_use]
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        environment(self.port)
    }

    /// A prefix, reached directly: without faults, and unrecorded.
    #[must_use]
    pub fn dir(&self, prefix: &str) -> Dir {
        self.open(self.proxy.server_port, prefix)
    }

    /// A prefix, reached through the proxy.
    #[must_use]
    pub fn faulty_dir(&self, prefix: &str) -> Dir {
        self.open(self.port, prefix)
    }

    /// Applies to all requests from now on.
    pub fn inject(&self, fault: Fault) {
        self.proxy.state().fault = fault;
    }

    /// The number of errors that were injected.
    #[must_use]
    pub fn injected(&self) -> usize {
        self.proxy.state().injected
    }

    /// The bytes of all responses to reads of checkpoint shards.
    #[must_use]
    pub fn downloaded(&self) -> u64 {
        self.proxy.state().downloaded
    }

    /// All requests so far, such as `GET /bucket/key`.
    #[must_use]
    pub fn requests(&self) -> Vec<String> {
        self.proxy.state().requests.clone()
    }

    fn open(&self, port: u16, prefix: &str) -> Dir {
        let options = environment(port).into_iter().map(|(key, value)| (key.to_owned(), value));
        Dir::new(Arc::new(Remote::open(&self.url(prefix), options).expect("a valid URL")), "")
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
        let _ = std::fs::remove_dir_all(&self.data);
    }
}

impl Proxy {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Serves one request.
    fn serve(&self, mut client: TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(&client);
        let (mut head, mut length) = (String::new(), 0);
        while !head.ends_with("\r\n\r\n") {
            let start = head.len();
            if reader.read_line(&mut head)? == 0 {
                return Ok(());
            }
            if let Some(value) = head[start..].to_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse().map_err(io::Error::other)?;
            }
        }
        let is_conditional = head.to_lowercase().contains("if-none-match:");
        let mut body = vec![0; length];
        for packet in body.chunks_mut(16 << 10) {
            reader.read_exact(packet)?;
            let fault = self.state().fault;
            if let Fault::SlowUploads(rate) = fault {
                thread::sleep(Duration::from_secs(packet.len() as u64) / rate);
            }
        }
        if is_conditional && matches!(self.state().fault, Fault::Unconditional) {
            let accepted = "HTTP/1.1 200 OK\r\nConnection: close\r\nETag: \"0\"";
            return write!(client, "{accepted}\r\nContent-Length: 0\r\n\r\n");
        }
        let is_ignored = self.ignores(&head);
        let (forwards, error) = self.decide(&head);
        if is_ignored {
            thread::sleep(Duration::from_secs(100));
            return write!(
                client,
                "HTTP/1.1 403 \r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
            );
        }
        let fault = self.state().fault;
        if let Fault::Delay(delay) = fault {
            thread::sleep(delay);
        }
        let mut response = if forwards { self.forward(&head, &body)? } else { Vec::new() };
        if head.starts_with("GET ") && head.contains(".distcp ") {
            self.state().downloaded += response.len() as u64;
            if matches!(fault, Fault::Corrupt(text) if head.contains(text))
                && let Some(last) = response.last_mut()
            {
                *last ^= 1;
            }
        }
        let Some(status) = error else { return client.write_all(&response) };
        write!(client, "HTTP/1.1 {status} \r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
    }

    fn ignores(&self, head: &str) -> bool {
        let mut state = self.state();
        let is_chosen = matches!(state.fault, Fault::Unanswered(text) if head.contains(text));
        if is_chosen {
            state.fault = Fault::None;
            state.injected += 1;
        }
        is_chosen
    }

    /// Whether to forward a request, and the status to answer it with instead of the server's.
    fn decide(&self, head: &str) -> (bool, Option<u16>) {
        let mut state = self.state();
        state.requests.extend(head.split(" HTTP/").next().map(str::to_owned));
        let (forwards, status) = match state.fault {
            Fault::Throttle(n) if state.requests.len().is_multiple_of(n) => (false, 503),
            Fault::LoseResponse(n) if state.requests.len().is_multiple_of(n) => (true, 503),
            Fault::Outage => (false, 503),
            Fault::OutageOf(text) if head.contains(text) => (false, 503),
            Fault::WriteOutage if is_write(head) => (false, 503),
            Fault::Once(status) if !head.contains("/.hold ") => {
                state.fault = Fault::None;
                (false, status)
            }
            _ => return (true, None),
        };
        state.injected += 1;
        (forwards, Some(status))
    }

    fn forward(&self, head: &str, body: &[u8]) -> io::Result<Vec<u8>> {
        let _exclusive = is_write(head).then(|| self.writing.lock());
        let mut server = TcpStream::connect(("127.0.0.1", self.server_port))?;
        server.write_all(format!("{}\r\nConnection: close\r\n\r\n", head.trim_end()).as_bytes())?;
        server.write_all(body)?;
        let mut response = Vec::new();
        server.read_to_end(&mut response)?;
        Ok(response)
    }
}

fn is_write(head: &str) -> bool {
    !head.starts_with("GET ") && !head.starts_with("HEAD ")
}

fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = listener.local_addr().expect("a bound socket").port();
    (listener, port)
}

fn environment(port: u16) -> Vec<(&'static str, String)> {
    vec![
        // Takes precedence over the other variables for endpoints, which a developer may have set.
        ("AWS_ENDPOINT_URL_S3", format!("http://127.0.0.1:{port}")),
        ("AWS_ALLOW_HTTP", "true".into()),
        ("AWS_ACCESS_KEY_ID", SECRET.into()),
        ("AWS_SECRET_ACCESS_KEY", SECRET.into()),
        ("AWS_REGION", "us-east-1".into()),
        ("NO_PROXY", "127.0.0.1".into()),
    ]
}
