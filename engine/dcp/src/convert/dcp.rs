//! Into DCP, as any number of ranks would have written it.

use std::path::Path;

use crate::region::Region;
use crate::writer::{ShardWriter, write_index};

use super::fresh::{Fresh, write_files};
use super::pieces::{Pieces, UPLOADS};
use super::{Error, Progress, Report, Source, Tensor};

/// Writes a source as `ranks` ranks would, each its rows of every tensor as
/// `torch.chunk` cuts them. Objects are copied byte for byte where the source
/// has PyTorch's own bytes; others that are no plain data are skipped.
///
/// # Errors
/// When the target exists, the source is damaged, or the disk refuses.
pub fn to_dcp(
    source: &dyn Source,
    to: &Path,
    ranks: u32,
    progress: Progress<'_>,
) -> Result<Report, Error> {
    to_dcp_with(source, to, ranks, &[], progress)
}

/// [`to_dcp`], with `extra` files in the checkpoint's folder.
///
/// # Errors
/// As [`to_dcp`].
pub fn to_dcp_with(
    source: &dyn Source,
    to: &Path,
    ranks: u32,
    extra: &[(String, Vec<u8>)],
    progress: Progress<'_>,
) -> Result<Report, Error> {
    let fresh = Fresh::at(to)?;
    let dir = fresh.dir();
    let tensors = source.tensors();
    let mut report = Report::of(&tensors);
    let (ranks, mut shards) = (ranks.max(1), Vec::new());
    let parts = |rank: u32| {
        let of = move |tensor: &Tensor| part(tensor, rank.into(), ranks.into());
        tensors.iter().filter_map(move |tensor| Some((tensor, of(tensor)?)))
    };
    Pieces::of(source, (0..ranks).flat_map(parts), (report.bytes, progress), |pieces| {
        for rank in 0..ranks {
            let mut writer = ShardWriter::create_in(&dir, rank, 0)?;
            writer.set_parallelism(UPLOADS);
            for (tensor, region) in parts(rank) {
                let Tensor { fqn, path, dtype, shape } = tensor;
                let mut stream = writer.stream(fqn, path, *dtype, shape, &region)?;
                pieces.stream(tensor, &region, |bytes| stream.write(bytes))?;
                stream.finish()?;
            }
            if rank == 0 {
                objects(source, &mut writer, &mut report)?;
            }
            shards.push(writer.finish()?);
        }
        Ok(())
    })?;
    write_files(&dir, extra)?;
    write_index(&dir, &shards)?;
    fresh.keep()?;
    Ok(report)
}

fn objects(
    source: &dyn Source,
    writer: &mut ShardWriter,
    report: &mut Report,
) -> Result<(), Error> {
    for object in source.objects() {
        if let Some(archive) = source.archive(&object)? {
            writer.archive(&object.fqn, &object.path, &archive)?;
        } else {
            let value = source.value(&object)?;
            match writer.object(&object.fqn, &object.path, &value) {
                Err(crate::Error::Value { .. }) => {
                    report.skipped.push(object.fqn);
                    continue;
                }
                written => written?,
            }
        }
        report.objects += 1;
    }
    Ok(())
}

/// The rows of a rank, if there are any; rank 0 has what cannot be cut.
fn part(Tensor { fqn, shape, .. }: &Tensor, rank: u64, ranks: u64) -> Option<Region> {
    let whole = Region::whole(shape);
    if shape.is_empty() || whole.is_empty() {
        return (rank == 0).then_some(whole);
    }
    // torchtitan 0.4.0 stacks two matrices, and each of its ranks reads whole shards.
    let dim = usize::from(fqn.contains(".w13.weight") && shape.len() == 3);
    Some(whole.shard(dim, rank, ranks)).filter(|part| !part.is_empty())
}
