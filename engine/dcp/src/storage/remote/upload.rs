//! Uploads an object: with one request if it is small, and in parts otherwise.

use std::collections::BTreeMap;
use std::io;

use object_store::multipart::PartId;
use object_store::{Error, MultipartId, PutPayloadMut};

use super::Key;
use super::limit::{COMPLETION, Limit, SHORT};
use super::progress::append;
use super::retry::Window;
use crate::storage::{Upload, count_write};

/// Parts in flight, besides the one that is being filled.
const IN_FLIGHT: usize = 4;

/// Parts grow, as stores allow 10,000 parts of at most 4,000 MiB and the file's size is unknown.
fn part_size(index: usize) -> usize {
    (16 << 20) << (index / 1000).min(7)
}

/// An upload in progress. The object is not visible until it is finished.
pub(super) struct Multipart {
    key: Key,
    id: Option<MultipartId>,
    buffer: PutPayloadMut,
    in_flight: Window<PartId>,
    parts: BTreeMap<usize, PartId>,
    len: u64,
    most_in_flight: usize,
}

impl Multipart {
    pub(super) fn new(key: Key) -> Self {
        Self {
            key,
            id: None,
            buffer: PutPayloadMut::new(),
            in_flight: Window::new(),
            parts: BTreeMap::new(),
            len: 0,
            most_in_flight: IN_FLIGHT,
        }
    }

    fn next_index(&self) -> usize {
        self.parts.len() + self.in_flight.len()
    }

    fn wait_until_in_flight(&mut self, most: usize) -> io::Result<()> {
        while self.in_flight.len() > most {
            self.parts.extend(self.in_flight.next_result()?);
        }
        Ok(())
    }

    fn send_part(&mut self) -> io::Result<()> {
        let create = |key: Key| async move { key.store.create_multipart(&key.path).await };
        let id = match &self.id {
            Some(id) => id.clone(),
            None => self.id.insert(self.key.request(SHORT, create)?).clone(),
        };
        self.wait_until_in_flight(self.most_in_flight - 1)?;
        let (index, part) = (self.next_index(), std::mem::take(&mut self.buffer).freeze());
        let request = self.key.retried(Limit::of_upload(&part), move |key| {
            let (id, part) = (id.clone(), part.clone());
            async move { key.store.put_part(&key.path, &id, index, part).await }
        });
        self.in_flight.start(index, request)
    }
}

impl Upload for Multipart {
    fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        self.len += bytes.len() as u64;
        while !bytes.is_empty() {
            let size = part_size(self.next_index());
            let (now, later) = bytes.split_at(bytes.len().min(size - self.buffer.content_length()));
            append(&mut self.buffer, now);
            count_write(now.len());
            bytes = later;
            if self.buffer.content_length() == size {
                self.send_part()?;
            }
        }
        Ok(())
    }

    fn set_parallelism(&mut self, requests: usize) {
        self.most_in_flight = requests.max(1);
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        let Some(id) = self.id.clone() else {
            return self.key.create(std::mem::take(&mut self.buffer).freeze());
        };
        if !self.buffer.is_empty() {
            self.send_part()?;
        }
        self.wait_until_in_flight(0)?;
        let parts = Vec::from_iter(std::mem::take(&mut self.parts).into_values());
        let len = self.len;
        self.key.request(COMPLETION, move |key| {
            let (id, parts) = (id.clone(), parts.clone());
            async move {
                let Err(error) = key.store.complete_multipart(&key.path, &id, parts).await else {
                    return Ok(());
                };
                // An attempt whose response was lost may have completed it.
                match key.head().await {
                    Ok(object) if object.meta.size == len => Ok(()),
                    Ok(_) | Err(Error::NotFound { .. }) => Err(error),
                    Err(unknown) => Err(unknown),
                }
            }
        })?;
        self.id = None;
        Ok(())
    }
}

impl Drop for Multipart {
    fn drop(&mut self) {
        // Parts are billed until they are removed.
        let Some(id) = self.id.take() else { return };
        let _ = self.key.start(SHORT, move |key| {
            let id = id.clone();
            async move { key.store.abort_multipart(&key.path, &id).await }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::part_size;

    #[test]
    fn the_allowed_parts_hold_five_tebibytes() {
        assert!((0..10_000).map(part_size).sum::<usize>() >= 5 << 40);
        assert!((0..10_000).all(|index| (5 << 20..=4000 << 20).contains(&part_size(index))));
    }
}
