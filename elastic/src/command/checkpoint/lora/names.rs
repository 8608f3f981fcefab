//! Renames a job's LoRA adapters for PEFT. An adapter consists of two factors, `A` and `B`.
//!
//! Where transformers fuses projections, as in Phi-3, their adapters become one of a higher rank:
//! the `A` matrices are stacked, and the `B` matrices lie on a diagonal. All other adapters are
//! padded with zeros to that rank. The caller raises alpha in proportion.

use std::{cell::RefCell, collections::BTreeMap, path::Path};

use anyhow::Result;
use dcp::{
    Dtype, Region,
    convert::{self, Source, Tensor},
};
use hub::{merged::factor as factor_name, weights::Names};
use settings::Config;

use super::{Error, tensor};
use crate::command::checkpoint::hugging_face::{about, with_hf_names};

const F32_BYTES: usize = 4;

/// Calls `write` with the `adapters` from `path` under PEFT's names, their modules and their rank.
pub(in crate::command::checkpoint) fn with_peft_names<T>(
    job: &Config,
    adapters: &dyn Source,
    path: &Path,
    write: impl FnOnce(&dyn Source, &[String], u64) -> Result<T, Error>,
) -> Result<T, Error> {
    let names = startup::model::weights::names(job).map_err(about(path))?;
    let model = ModelOfB::new(job, &names, adapters).map_err(about(path))?;
    with_hf_names(&names, &model, None, |renamed| {
        let peft = Peft::new(&model, renamed)?;
        write(&peft, &peft.modules, model.rank)
    })
}

/// The model with each adapter's `B` in place of its weight. Exporting that gives `B` the name and
/// the row order that the weight has in transformers, and concatenates the rows of fused weights.
/// The export keeps dtypes, so float32 marks a `B`, and bfloat16 a placeholder without an adapter.
struct ModelOfB<'a> {
    adapters: &'a dyn Source,
    factors: BTreeMap<String, Tensor>,
    /// For each weight, the weights of its fused projection (itself included) that have adapters.
    groups: BTreeMap<String, Vec<String>>,
    job_rank: u64,
    /// The rank of the exported adapters: `job_rank` times the size of the largest group.
    rank: u64,
    tensors: Vec<Tensor>,
    /// The weight that was read last, by which [`Peft::new`] maps an exported name back to ours.
    last: RefCell<String>,
}

impl<'a> ModelOfB<'a> {
    fn new(job: &Config, names: &Names, adapters: &'a dyn Source) -> Result<Self> {
        let factors =
            BTreeMap::from_iter(adapters.tensors().into_iter().map(|it| (it.fqn.clone(), it)));
        let (params, job_rank) = (job.outline()?.parameters(), u64::from(job.lora.r));
        let groups = BTreeMap::from_iter(params.iter().map(|param| {
            let mut group = names.fused_with(&param.name);
            group.retain(|weight| factors.contains_key(&factor_name(weight, 'B')));
            (param.name.clone(), group)
        }));
        let rank = job_rank * groups.values().map(Vec::len).max().unwrap_or(1) as u64;
        let mut tensors = Vec::from_iter(params.iter().map(|param| {
            let shape = Vec::from_iter(param.shape.iter().map(|size| *size as u64));
            match groups[&param.name].is_empty() {
                true => tensor(&param.name, Dtype::BF16, &shape),
                false => tensor(&param.name, Dtype::F32, &[shape[0], rank]),
            }
        }));
        tensors.sort_by(|a, b| a.fqn.cmp(&b.fqn));
        Ok(Self { adapters, factors, groups, job_rank, rank, tensors, last: RefCell::default() })
    }

    fn factor(&self, weight: &str, which: char) -> Result<&Tensor, convert::Error> {
        let name = factor_name(weight, which);
        self.factors.get(&name).ok_or(convert::Error::Missing(name))
    }

    /// Copies the part of `factor` within `region` of a larger float32 matrix, which contains it at
    /// the offsets `at`. The rest of `into` is unchanged.
    fn place(
        &self,
        factor: &Tensor,
        at: [u64; 2],
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), convert::Error> {
        // The overlap begins at `start` in the larger matrix, and is `part` of the factor.
        let start = [0, 1].map(|dim| at[dim].max(region.offsets[dim]));
        let end =
            |dim: usize| (at[dim] + factor.shape[dim]).min(region.offsets[dim] + region.sizes[dim]);
        let sizes = Vec::from([0, 1].map(|dim| end(dim).saturating_sub(start[dim])));
        let part = Region { offsets: vec![start[0] - at[0], start[1] - at[1]], sizes };
        if part.is_empty() {
            return Ok(());
        }
        let mut bytes = vec![0; F32_BYTES * part.elements() as usize];
        let width = F32_BYTES * part.sizes[1] as usize;
        self.adapters.read(factor, &part, &mut bytes)?;
        let [into_row, into_column] = [0, 1].map(|dim| (start[dim] - region.offsets[dim]) as usize);
        let rows = into.chunks_exact_mut(F32_BYTES * region.sizes[1] as usize).skip(into_row);
        rows.zip(bytes.chunks_exact(width))
            .for_each(|(to, from)| to[F32_BYTES * into_column..][..width].copy_from_slice(from));
        Ok(())
    }
}

impl Source for ModelOfB<'_> {
    fn tensors(&self) -> Vec<Tensor> {
        self.tensors.clone()
    }

    fn read(
        &self,
        weight: &Tensor,
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), convert::Error> {
        self.last.replace(weight.fqn.clone());
        into.fill(0);
        let group = self.groups.get(&weight.fqn).into_iter().flatten();
        match (0..).zip(group).find(|(_, name)| **name == weight.fqn) {
            Some((index, name)) => {
                self.place(self.factor(name, 'B')?, [0, index * self.job_rank], region, into)
            }
            None => Ok(()),
        }
    }
}

/// The adapters as PEFT stores them. `renamed` is `model` under transformers' names.
struct Peft<'a> {
    model: &'a ModelOfB<'a>,
    renamed: &'a dyn Source,
    tensors: BTreeMap<String, (Tensor, Origin<'a>)>,
    modules: Vec<String>,
}

enum Origin<'a> {
    /// The `A` matrices of these weights.
    Stacked(&'a [String]),
    Renamed(Tensor),
}

impl<'a> Peft<'a> {
    fn new(model: &'a ModelOfB<'a>, renamed: &'a dyn Source) -> Result<Self, convert::Error> {
        let mut peft = Self { model, renamed, tensors: BTreeMap::new(), modules: Vec::new() };
        for b in renamed.tensors().into_iter().filter(|tensor| tensor.dtype == Dtype::F32) {
            // Reading one element sets `model.last`, which reveals the weight's original name.
            renamed.read(&b, &Region::whole(&[1, 1]), &mut [0; F32_BYTES])?;
            let group = &model.groups[&model.last.take()];
            let inputs = model.factor(&group[0], 'A')?.shape[1];
            let name = |which| format!("base_model.model.{}", factor_name(&b.fqn, which));
            peft.modules.push(b.fqn.trim_end_matches(".weight").into());
            let peft_a = tensor(&name('A'), Dtype::F32, &[model.rank, inputs]);
            let peft_b = tensor(&name('B'), Dtype::F32, &b.shape);
            peft.tensors.insert(peft_a.fqn.clone(), (peft_a, Origin::Stacked(group)));
            peft.tensors.insert(peft_b.fqn.clone(), (peft_b, Origin::Renamed(b)));
        }
        Ok(peft)
    }
}

impl Source for Peft<'_> {
    fn tensors(&self) -> Vec<Tensor> {
        self.tensors.values().map(|(tensor, _)| tensor.clone()).collect()
    }

    fn read(
        &self,
        tensor: &Tensor,
        region: &Region,
        into: &mut [u8],
    ) -> Result<(), convert::Error> {
        let found = self.tensors.get(&tensor.fqn);
        match &found.ok_or_else(|| convert::Error::Missing(tensor.fqn.clone()))?.1 {
            Origin::Renamed(own) => self.renamed.read(own, region, into),
            Origin::Stacked(group) => {
                into.fill(0);
                (0..).zip(*group).try_for_each(|(index, weight)| {
                    let at = [index * self.model.job_rank, 0];
                    self.model.place(self.model.factor(weight, 'A')?, at, region, into)
                })
            }
        }
    }
}
