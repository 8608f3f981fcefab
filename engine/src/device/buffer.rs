//! Implements the `shards` crate's [`Buffer`] for [`Flat`], mostly by calling its inherent methods.

use std::{ops::Range, sync::Arc};

use shards::{Buffer, Result, Rows};
use tch::{Device, Kind};
use transport::collective::{self, View, ViewMut};

use super::{Flat, cuda, fused::Kernels};
use crate::{ffi, model};

impl Buffer for Flat {
    type Device = Device;
    type Kind = Kind;

    const HOST: Device = Device::Cpu;
    const F32: Kind = Kind::Float;
    const F64: Kind = Kind::Double;

    fn empty(length: usize, kind: Kind, device: Device) -> Result<Self> {
        Ok(Self::empty(length, kind, device)?)
    }

    fn for_range(range: &Range<usize>, device: Device) -> Result<Self> {
        Ok(Self::for_range(range, Kind::Float, device)?)
    }

    fn concat(parts: &[Self], kind: Kind, device: Device) -> Result<Self> {
        Ok(Self::concat(parts, kind, device)?)
    }

    fn kernels(device: Device) -> Result<Option<Arc<shards::Kernels>>> {
        let Device::Cuda(index) = device else { return Ok(None) };
        Ok(Some(Arc::clone(&cuda::context(index)?.kernels)))
    }

    fn release_cached_memory(device: Device) -> Result<()> {
        ffi::trim_heap();
        if device.is_cuda() { Ok(ffi::cuda::empty_cache()?) } else { Ok(()) }
    }

    fn word_sums(parts: &[Self]) -> Result<Vec<i64>> {
        let sums = parts.iter().map(Self::word_sum).collect::<Result<Vec<_>, _>>()?;
        Ok(Self::concat(&sums, Kind::Int64, Device::Cpu)?.to_device(Device::Cpu)?.values().to_vec())
    }

    fn len(&self) -> usize {
        self.len()
    }

    fn kind(&self) -> Kind {
        self.kind()
    }

    fn device(&self) -> Device {
        self.device()
    }

    fn slice(&self, range: Range<usize>) -> Result<Self> {
        Ok(self.slice(range)?)
    }

    fn zeroed(self) -> Result<Self> {
        Ok(self.filled(0.0)?)
    }

    fn copy_from(&mut self, other: &Self) -> Result<()> {
        Ok(self.copy_from(other)?)
    }

    fn accumulate(&mut self, other: &Self, adds: bool) -> Result<()> {
        Ok(self.accumulate(other, adds)?)
    }

    fn pair_sums(&self) -> Result<Self> {
        let pairs = self.shaped(&[self.len() / 2, 2])?;
        let sums = || pairs.f_select(1, 0)?.f_add(&pairs.f_select(1, 1)?);
        Ok(Self::of(&sums().map_err(model::Error::from)?)?)
    }

    fn view(&self) -> Result<View<'_>, collective::Error> {
        self.view()
    }

    fn view_mut(&mut self) -> Result<ViewMut<'_>, collective::Error> {
        self.view_mut()
    }

    fn fused_sum(rows: &Rows<Self>) -> Result<Option<impl FnOnce(&mut Self, bool) -> Result<()>>> {
        let count = rows.iter().len() as u32;
        let Range { start, end } = rows.rows.clone();
        let matrix = rows.matrix.shaped(&rows.shape)?;
        let rows = matrix.f_slice(0, start as i64, end as i64, rows.step as i64);
        let rows = rows.map_err(model::Error::from)?;
        let suits = |rows: &_| (2..=Kernels::MOST_ROWS).contains(&count) && Kernels::sums(rows);
        Ok(cuda::fused(&rows, suits)?.map(|kernels| {
            move |out: &mut Self, adds| {
                Ok(kernels.sum_tree(out.tensor(), &rows, adds).map_err(model::Error::from)?)
            }
        }))
    }

    fn upload(&mut self, bytes: &[u8]) -> Result<()> {
        self.write_on_host(|host| {
            host.bytes_mut().copy_from_slice(bytes);
            Ok(())
        })
    }
}
