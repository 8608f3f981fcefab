//! Messages over the socket pair between an agent and its worker. Its end is
//! death noticed at once (LS-3).

use std::{io, marker::PhantomData};

use job::unstable::Frame;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
};

/// The largest message. Shard indexes are the biggest; one of 100,000 entries
/// stays below.
const MAX_FRAME: usize = 32 << 20;

/// Explains a message that does not decode.
pub(crate) const OTHER_BUILD: &str = "elastic and its worker program must be of one build";

/// Splits a connected stream into a sender and a receiver of messages.
#[must_use]
pub(crate) fn split<O: Frame, I: Frame>(stream: UnixStream) -> (Sender<O>, Receiver<I>) {
    let (read, write) = stream.into_split();
    (Sender { write, message: PhantomData }, Receiver { read, partial: Default::default() })
}

/// The sending half.
#[derive(Debug)]
pub(crate) struct Sender<O> {
    write: OwnedWriteHalf,
    message: PhantomData<fn(O)>,
}

/// The receiving half.
#[derive(Debug)]
pub(crate) struct Receiver<I: Frame> {
    read: OwnedReadHalf,
    partial: I::Partial,
}

impl<O: Frame> Sender<O> {
    /// Sends one message.
    ///
    /// # Errors
    /// When the other side is gone.
    pub(crate) async fn send(&mut self, message: O) -> io::Result<()> {
        let mut frames = Vec::new();
        for body in message.encode() {
            if body.len() > MAX_FRAME {
                return Err(io::Error::other("message too large for the worker's pipe"));
            }
            frames.extend_from_slice(&(body.len() as u32).to_le_bytes());
            frames.extend_from_slice(&body);
        }
        self.write.write_all(&frames).await
    }
}

impl<I: Frame> Receiver<I> {
    /// Receives one message; `None` when the other side is gone. Not
    /// cancel-safe: give it a task of its own.
    ///
    /// # Errors
    /// When the bytes are no message.
    pub(crate) async fn receive(&mut self) -> io::Result<Option<I>> {
        while let Some(frame) = self.read_frame().await? {
            if let Some(message) = I::decode(&frame, &mut self.partial).map_err(io::Error::other)? {
                return Ok(Some(message));
            }
        }
        Ok(None)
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
