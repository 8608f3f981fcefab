//! Buffers in memory that all ranks of a mesh have mapped.

use std::{sync::Arc, time::Instant};

use super::{Mapping, Region, barrier::Local, memory_file};
use crate::collective::{Buffer, Communicator, Dtype, Error, HostMesh, host::wire::frame::Op};

/// Allocations of a mesh; further ones are ordinary memory.
const REGIONS: usize = 64;

/// Of a region, in bytes: whole pages.
const PAGE: usize = 4096;

impl HostMesh {
    /// A buffer in memory that all ranks have mapped, or an ordinary one where
    /// any rank cannot.
    pub(crate) fn allocate_shared(
        &mut self,
        dtype: Dtype,
        elements: usize,
        deadline: Instant,
    ) -> Result<Buffer, Error> {
        let rank = self.rank();
        let Some(mut local) = self.local.take() else {
            return Ok(Buffer::ordinary(dtype, elements));
        };
        let made = self.map_region(&mut local, elements * dtype.size(), deadline);
        let region = match made {
            Ok(memory) => memory,
            Err(error @ Error::System { .. }) => {
                tracing::warn!(%error, "no shared buffer, this rank has an ordinary one");
                None
            }
            Err(error) => return Err(error),
        };
        let well = u8::from(region.is_some());
        let all = self.gather_all(Op::Allocate, &[well], 1, deadline)?;
        let region = region.filter(|_| all.iter().all(|well| well == &[1]));
        let buffer = match region {
            Some(memory) => {
                let region = Region::new(rank, memory);
                let buffer = region.buffer(dtype, elements);
                local.regions.push(Arc::new(region));
                buffer
            }
            None => Buffer::ordinary(dtype, elements),
        };
        self.local = Some(local);
        Ok(buffer)
    }

    /// Every rank's memory, by rank; none where there are too many already.
    fn map_region(
        &mut self,
        local: &mut Local,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Option<Vec<Arc<Mapping>>>, Error> {
        let length = bytes.next_multiple_of(PAGE).max(PAGE);
        let told = (length as u64).to_le_bytes();
        let lengths = self.gather_all(Op::Allocate, &told, told.len(), deadline)?;
        if local.regions.len() == REGIONS {
            return Ok(None);
        }
        let failed = |errno| Error::System {
            call: "memfd_create",
            why: format!("{errno}, for a shared buffer of {length} bytes; raise the limit"),
        };
        let file = memory_file("elastic-buffer", length).map_err(failed);
        let files = file.as_ref().map_or(&[][..], std::slice::from_ref);
        local.deliveries += 1;
        let who = (&self.origin.key, self.rank(), local.deliveries);
        let theirs = local.door.meet(&mut self.wire, who, &local.neighbours, files, deadline)?;
        let own = Mapping::new(file?, length).map_err(failed)?;
        let mut memory: Vec<_> = (0..self.size()).map(|_| None).collect();
        memory[self.rank()] = Some(Arc::new(own));
        for (neighbour, files) in local.neighbours.iter().zip(theirs) {
            let length =
                lengths[neighbour.rank].first_chunk().map(|chunk| u64::from_le_bytes(*chunk));
            if let (Some(length), Some(file)) = (length, files.into_iter().next()) {
                let mapped = Mapping::new(file, length as usize).map_err(failed)?;
                memory[neighbour.rank] = Some(Arc::new(mapped));
            }
        }
        Ok(memory.into_iter().collect())
    }
}
