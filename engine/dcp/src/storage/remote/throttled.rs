//! A test double of S3 on loopback. All its connections share one link, which counts their bytes.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::Arc,
    thread::{sleep, spawn},
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};

use super::tests::{between, open_at};
use crate::storage::Dir;

const PACKET: usize = 16 << 10;
const POLL: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct State {
    /// Bytes per second. `None` is unlimited.
    pub(super) rate: Option<u64>,
    /// Bytes of request and response bodies that crossed the link.
    pub(super) bytes: u64,
    /// While this is set, the connection that reaches so many `bytes` stands still.
    pub(super) stall_at: Option<u64>,
    /// While this is set, no body of a request is read.
    pub(super) hangs: bool,
    /// The download that reaches so many `bytes` is cut off.
    pub(super) reset_at: Option<u64>,
    /// The number of requests that were answered.
    pub(super) requests: usize,
    /// Requests that contain this text are answered with 503.
    pub(super) outage: Option<&'static str>,
    pub(super) objects: BTreeMap<String, Vec<u8>>,
    parts: BTreeMap<(String, u32), Vec<u8>>,
    busy_until: Option<Instant>,
    pub(super) connections: usize,
}

#[derive(Clone)]
pub(super) struct Bucket(Arc<Mutex<State>>);

impl Bucket {
    /// Returns the double, and the folder `s3://bucket/run` in it.
    pub(super) fn start() -> (Self, Dir) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        // Bytes in this buffer would have arrived without crossing the link.
        rustix::net::sockopt::set_socket_recv_buffer_size(&listener, 64 << 10).unwrap();
        let remote = open_at(&format!("http://{}", listener.local_addr().unwrap()));
        let bucket = Self(Arc::default());
        let server = bucket.clone();
        spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = server.clone();
                server.state().connections += 1;
                spawn(move || {
                    let _ = server.serve(&stream);
                    server.state().connections -= 1;
                });
            }
        });
        (bucket, Dir::new(Arc::new(remote), ""))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(super) fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        let started = Instant::now();
        while !condition(&self.state()) {
            assert!(started.elapsed() < Duration::from_secs(120), "the bucket waits in vain");
            sleep(POLL);
        }
    }

    /// Lets every connection send what it still wants to, and returns the bytes since the last call.
    pub(super) fn drain(&self) -> u64 {
        self.state().rate = None;
        self.state().stall_at = None;
        self.wait_until(|state| state.connections == 0);
        std::mem::take(&mut self.state().bytes)
    }

    fn carry(&self, bytes: usize) {
        let mut state = self.state();
        let range = state.bytes + 1..=state.bytes + bytes as u64;
        state.bytes = *range.end();
        let (stalls, now) = (state.stall_at.is_some_and(|at| range.contains(&at)), Instant::now());
        let time = state.rate.map_or(0.0, |rate| bytes as f64 / rate as f64);
        let until = state.busy_until.unwrap_or(now).max(now) + Duration::from_secs_f64(time);
        state.busy_until = Some(until);
        drop(state);
        sleep(until - now);
        if stalls {
            self.wait_until(|state| state.stall_at.is_none());
        }
    }

    fn serve(&self, mut stream: &TcpStream) -> io::Result<()> {
        let (mut reader, mut head) = (BufReader::new(stream), String::new());
        while reader.read_line(&mut head)? > 2 {}
        self.wait_until(|state| !state.hangs);
        let mut body = vec![0; between(&head, "content-length: ", "\r").parse().unwrap_or(0)];
        for packet in body.chunks_mut(PACKET) {
            reader.read_exact(packet)?;
            self.carry(packet.len());
        }
        let (status, body) = self.state().answer(&head, body);
        let headers = format!("etag: \"1\"\r\ncontent-length: {}\r\nconnection: close", body.len());
        stream.write_all(format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n").as_bytes())?;
        for packet in body.chunks(PACKET).filter(|_| !head.starts_with("HEAD")) {
            self.carry(packet.len());
            stream.write_all(packet)?;
            let state = &mut *self.state();
            if state.reset_at.take_if(|at| *at <= state.bytes).is_some() {
                break;
            }
        }
        Ok(())
    }
}

impl State {
    fn answer(&mut self, head: &str, body: Vec<u8>) -> (String, Vec<u8>) {
        self.requests += 1;
        let target = between(head, " ", " ");
        let (key, query) = target.split_once('?').unwrap_or((target, ""));
        let xml = |text: &str| ("200 OK".to_owned(), text.into());
        if self.outage.is_some_and(|text| head.contains(text)) {
            return ("503 ".into(), Vec::new());
        }
        match (head.split(' ').next().unwrap_or_default(), query) {
            ("PUT", "") => drop(self.objects.insert(key.into(), body)),
            ("PUT", _) => {
                let number = between(query, "partNumber=", "&").parse().unwrap();
                self.parts.insert((key.into(), number), body);
            }
            ("POST", _) if query.starts_with("uploads") => {
                return xml("<Result><UploadId>1</UploadId></Result>");
            }
            ("POST", _) => {
                let parts = self.parts.extract_if(.., |(of, _), _| of == key);
                self.objects.insert(key.into(), Vec::from_iter(parts.map(|it| it.1)).concat());
                return xml("<Result><ETag>1</ETag></Result>");
            }
            ("GET" | "HEAD", "") => return self.get(key, between(head, "range: bytes=", "\r")),
            _ => return xml("<ListBucketResult></ListBucketResult>"),
        }
        xml("")
    }

    fn get(&self, key: &str, range: &str) -> (String, Vec<u8>) {
        let Some(object) = self.objects.get(key) else { return ("404 ".into(), Vec::new()) };
        let Some((first, last)) = range.split_once('-') else {
            return ("200 OK".into(), object.clone());
        };
        let status = format!("206 \r\ncontent-range: bytes {range}/{}", object.len());
        (status, object[first.parse().unwrap()..=last.parse().unwrap()].to_vec())
    }
}
