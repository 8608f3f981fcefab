//! Messages over the socket pair between an agent and its worker. Its end is
//! death noticed at once (LS-3).
//!
//! The messages of two releases differ, so a worker's first frame names its release.

use std::{io, marker::PhantomData};

use job_types::codec;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
};
use transport::control::PROTOCOL;

/// The largest message. Shard indexes are the biggest; one of 100,000 entries
/// stays below.
const MAX_FRAME: usize = 32 << 20;

/// Explains a message that does not decode.
pub(crate) const OTHER_BUILD: &str = "elastic and its worker program must be of one build";

/// The first frame of a worker. Every later release must be able to show it.
fn greeting() -> String {
    format!("elastic {} (protocol {PROTOCOL})", env!("CARGO_PKG_VERSION"))
}

/// Splits a connected stream into a sender and a receiver of messages.
#[must_use]
pub(crate) fn split<O, I>(stream: UnixStream) -> (Sender<O>, Receiver<I>) {
    let (read, write) = stream.into_split();
    (Sender { write, message: PhantomData }, Receiver { read, message: PhantomData })
}

/// The sending half.
#[derive(Debug)]
pub(crate) struct Sender<O> {
    write: OwnedWriteHalf,
    message: PhantomData<fn(O)>,
}

/// The receiving half.
#[derive(Debug)]
pub(crate) struct Receiver<I> {
    read: OwnedReadHalf,
    message: PhantomData<fn() -> I>,
}

impl<O: Serialize> Sender<O> {
    /// Names this worker's release, before any message.
    pub(crate) async fn greet(&mut self) -> io::Result<()> {
        self.write_frame(greeting().as_bytes()).await
    }

    /// Sends one message.
    ///
    /// # Errors
    /// When the other side is gone.
    pub(crate) async fn send(&mut self, message: O) -> io::Result<()> {
        self.write_frame(&codec::encode(&message)).await
    }

    async fn write_frame(&mut self, body: &[u8]) -> io::Result<()> {
        if body.len() > MAX_FRAME {
            return Err(io::Error::other("message too large for the worker's pipe"));
        }
        self.write.write_all(&[&(body.len() as u32).to_le_bytes(), body].concat()).await
    }
}

impl<I: DeserializeOwned> Receiver<I> {
    /// Reads a worker's first frame. Returns the reason to refuse it, if it is of another release.
    pub(crate) async fn check_greeting(&mut self) -> Option<String> {
        let (frame, own) = (self.read_frame().await.ok()??, greeting());
        let other = match str::from_utf8(&frame) {
            Ok(other) if other == own => return None,
            Ok(other) if other.starts_with("elastic ") && other.len() < 100 => other,
            _ => "an earlier release of elastic",
        };
        Some(format!("is of {other}, but its agent is of {own}"))
    }

    /// Receives one message; `None` when the other side is gone. Not
    /// cancel-safe: give it a task of its own.
    ///
    /// # Errors
    /// When the bytes are no message.
    pub(crate) async fn receive(&mut self) -> io::Result<Option<I>> {
        let frame = self.read_frame().await?;
        frame.map(|frame| codec::decode(&frame).map_err(io::Error::other)).transpose()
    }

    async fn read_frame(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut length = [0; 4];
        match self.read.read_exact(&mut length).await {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
            Err(error) => return Err(error),
        }
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_FRAME {
            return Err(io::Error::other(format!("message of {length} bytes is over the limit")));
        }
        let mut body = vec![0; length];
        self.read.read_exact(&mut body).await?;
        Ok(Some(body))
    }
}
