//! The bytes between two ranks: a non-blocking TCP connection, with TLS if the job asks for it.

use std::{
    fmt,
    io::{self, BufReader, IoSlice, IoSliceMut, Read, Write},
    net::TcpStream,
    os::fd::{AsFd, BorrowedFd},
    panic::{RefUnwindSafe, UnwindSafe},
};

use rustix::{
    event::PollFlags,
    io::{Errno, readv},
    net::{SendAncillaryBuffer, SendFlags, Shutdown, sendmsg, shutdown},
};
use rustls::Connection;

/// Bytes per system call under TLS. Without a buffer, rustls reads 4 KiB at a time.
const BUFFER: usize = 64 << 10;

/// One end of an authenticated connection.
pub(crate) enum Stream {
    Plain(TcpStream),
    Tls(Box<Tls>),
}

/// No `close_notify` is sent or expected: frames have lengths, and a mesh ends with a farewell
/// frame, so a truncated stream is a lost peer.
pub(crate) struct Tls {
    socket: BufReader<TcpStream>,
    pub(crate) connection: Connection,
    /// Plaintext bytes that rustls has encrypted, and the socket has not taken completely.
    queued: usize,
    /// rustls rejected what it received.
    failed: bool,
}

// `HostMesh` is unwind-safe in its public API. rustls's trait objects lack the markers, but its
// state changes only through `&mut`.
impl UnwindSafe for Tls {}
impl RefUnwindSafe for Tls {}

/// Writes without raising SIGPIPE.
struct Sender<'a>(&'a TcpStream);

impl Stream {
    /// With `tls`, [`Self::handshake`] must complete before any data is read or written.
    pub(crate) fn new(socket: TcpStream, tls: Option<Connection>) -> Self {
        let Some(mut connection) = tls else { return Self::Plain(socket) };
        connection.set_buffer_limit(Some(BUFFER));
        let socket = BufReader::with_capacity(BUFFER, socket);
        Self::Tls(Box::new(Tls { socket, connection, queued: 0, failed: false }))
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(tls) => tls.socket.get_ref(),
        }
    }

    pub(crate) fn into_socket(self) -> TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(tls) => tls.socket.into_inner(),
        }
    }

    /// The event that the TLS handshake waits for. None once it is complete.
    pub(crate) fn handshake_interest(&self) -> Option<PollFlags> {
        match self {
            Self::Tls(tls) if tls.connection.wants_write() => Some(PollFlags::OUT),
            Self::Tls(tls) if tls.connection.is_handshaking() => Some(PollFlags::IN),
            _ => None,
        }
    }

    /// Advances the TLS handshake. Returns [`Errno::AGAIN`] until it is complete.
    pub(crate) fn handshake(&mut self) -> Result<(), Errno> {
        let Self::Tls(tls) = self else { return Ok(()) };
        loop {
            tls.flush()?;
            if !tls.connection.is_handshaking() {
                return Ok(());
            }
            if !tls.receive()? {
                return Err(Errno::CONNRESET);
            }
        }
    }

    /// Returns how many bytes the connection took. The next call must start with the remaining
    /// bytes, also after [`Errno::AGAIN`]: some of them may be encrypted and partly sent.
    pub(crate) fn write(&mut self, parts: &[IoSlice]) -> Result<usize, Errno> {
        match self {
            Self::Plain(socket) => Sender(socket).write_vectored(parts).map_err(errno),
            Self::Tls(tls) => tls.write(parts),
        }
    }

    /// Whether a write is incomplete, so that no other bytes can follow.
    pub(crate) fn is_halfway(&self) -> bool {
        matches!(self, Self::Tls(tls) if tls.queued > 0)
    }

    /// Reads what there is, as far as it fits; 0 at the end of the stream.
    pub(crate) fn read(&mut self, into: &mut [IoSliceMut]) -> Result<usize, Errno> {
        match self {
            Self::Plain(socket) => readv(socket, into),
            Self::Tls(tls) => tls.read(into),
        }
    }

    /// Whether data or an error is buffered, which polling the socket would not report.
    pub(crate) fn has_unread(&self) -> bool {
        let Self::Tls(tls) = self else { return false };
        tls.failed || !tls.connection.wants_read() || !tls.socket.buffer().is_empty()
    }

    /// Sends no more.
    pub(crate) fn finish(&self) {
        // Fails when the connection is gone, and then it is finished.
        let _ = shutdown(self.socket(), Shutdown::Write);
    }
}

impl Tls {
    fn write(&mut self, parts: &[IoSlice]) -> Result<usize, Errno> {
        let mut parts = parts.to_vec();
        let (mut rest, mut sent) = (&mut parts[..], 0);
        loop {
            if self.queued == 0 {
                self.queued = self.connection.writer().write_vectored(rest).map_err(errno)?;
            }
            match self.flush() {
                Ok(()) if self.queued == 0 => return Ok(sent),
                Ok(()) => {}
                Err(_) if sent > 0 => return Ok(sent),
                Err(errno) => return Err(errno),
            }
            IoSlice::advance_slices(&mut rest, self.queued);
            sent += std::mem::take(&mut self.queued);
        }
    }

    fn flush(&mut self) -> Result<(), Errno> {
        while self.connection.wants_write() {
            self.connection.write_tls(&mut Sender(self.socket.get_ref())).map_err(errno)?;
        }
        Ok(())
    }

    fn read(&mut self, into: &mut [IoSliceMut]) -> Result<usize, Errno> {
        let mut got = 0;
        for part in into {
            let mut rest = &mut part[..];
            while !rest.is_empty() {
                if let Ok(length @ 1..) = self.connection.reader().read(rest) {
                    rest = &mut rest[length..];
                    got += length;
                    continue;
                }
                match self.receive() {
                    Ok(true) => {}
                    Err(errno) if got == 0 => return Err(errno),
                    Ok(false) | Err(_) => return Ok(got),
                }
            }
        }
        Ok(got)
    }

    /// Passes bytes from the socket to rustls. Returns false at the end of the stream.
    fn receive(&mut self) -> Result<bool, Errno> {
        if self.failed {
            return Err(Errno::BADMSG);
        }
        let bytes = self.connection.read_tls(&mut self.socket).map_err(errno)?;
        if let Err(error) = self.connection.process_new_packets() {
            tracing::warn!(peer = ?self.socket.get_ref().peer_addr().ok(), %error, "TLS failed");
            self.failed = true;
            return Err(Errno::BADMSG);
        }
        Ok(bytes > 0)
    }
}

/// Errors that are not the system's come from rustls.
#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn errno(error: io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::BADMSG)
}

impl Write for Sender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, parts: &[IoSlice]) -> io::Result<usize> {
        Ok(sendmsg(self.0, parts, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket().as_fd()
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let how = if matches!(self, Self::Tls(_)) { "encrypted" } else { "plain" };
        write!(f, "Stream({:?}, {how})", self.socket())
    }
}
