//! Bytes that were read before their place was known.

use super::frame::HEADER;

/// Bytes read at once beyond what has a destination: a small frame with its
/// header, and notices, whole.
const INBOX: usize = 8 << 10;

#[derive(Debug)]
pub(crate) struct Inbox {
    bytes: Box<[u8; INBOX]>,
    start: usize,
    end: usize,
}

impl Inbox {
    pub(crate) fn new() -> Self {
        Self { bytes: Box::new([0; INBOX]), start: 0, end: 0 }
    }

    pub(crate) fn filled(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    pub(crate) fn space(&mut self) -> &mut [u8] {
        if self.start > 0 {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        &mut self.bytes[self.end..]
    }

    /// So many bytes after the header at this place, once they are here.
    pub(crate) fn after(&self, header: usize, bytes: u64) -> Option<Vec<u8>> {
        let rest = self.filled().get(header + HEADER..)?;
        rest.get(..usize::try_from(bytes).ok()?).map(<[u8]>::to_vec)
    }

    /// The first bytes of the space were written.
    pub(crate) fn fill(&mut self, bytes: usize) {
        self.end += bytes;
    }

    /// The first bytes have found their place.
    pub(crate) fn take(&mut self, bytes: usize) {
        self.start += bytes;
    }
}
