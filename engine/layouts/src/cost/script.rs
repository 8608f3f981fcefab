//! Suggests settings that would reduce the network traffic of a sharded Python script.

use super::{Conditions, Costs, Model, Speeds, choice::ACTIVATION_MARGIN, saves};
use crate::{estimate::script::Activations, mesh::Mesh};

/// The share of a step that a key must save to be suggested.
const HINT: f64 = 0.25;
const MAX_SUGGESTED_ROUND: u32 = 32;

impl Costs {
    /// Suggests rounds and larger micro-batches. Without the time of a turn, it compares bytes.
    #[must_use]
    pub fn script_hints(&self, mesh: Mesh, given: &Conditions) -> Vec<String> {
        let Some(script) = self.model.script.filter(|_| mesh.cuts() > 1) else { return Vec::new() };
        let now = self.price(mesh);
        let total = self.micro_batches_on(mesh);
        let turns = total.div_ceil(mesh.degree());
        let gain = |other: &Self, speeds: Speeds| {
            let then = other.price(mesh);
            let before = now.seconds(given.speeds);
            let after = then.seconds(speeds);
            saves(before, after, HINT).then(|| {
                if given.speeds.turn > 0.0 {
                    return format!(
                        "a step would take an estimated {after:.2} s instead of {before:.2} s"
                    );
                }
                let copies = f64::from(now.copies) * now.gradient;
                let before = (now.traffic.total() + copies) / 1e9;
                let after = (then.traffic.total() + copies) / 1e9;
                format!("a rank would send {after:.1} GB in a step instead of {before:.1} GB")
            })
        };

        let mut hints = Vec::new();
        if self.model.max_round <= 1 && script.max_round > 1 {
            let size = turns.min(MAX_SUGGESTED_ROUND).next_power_of_two();
            let model = Model { max_round: size, ..self.model.clone() };
            let other = Self { model, micro_batches: Some(total), ..self.clone() };
            hints.extend(gain(&other, given.speeds).map(|gain| {
                format!(
                    "with parallelism.fsdp_max_micro_batches = {size}, {gain}, if the activations \
                     of that many micro-batches fit. The results stay the same"
                )
            }));
        }

        let Activations { kept, working } = script.activations;
        let measured = given.activations.map(|beyond| beyond + (kept + working) as f64);
        let can_enlarge_micro_batch_by = |factor: &u32| {
            let needs = ACTIVATION_MARGIN * f64::from(*factor) * measured.unwrap_or(0.0);
            let besides = needs - now.memory.activations;
            *factor <= turns
                && total.is_multiple_of(*factor)
                && self.has_room(mesh, &now.memory, besides)
        };
        if let Some(factor) = [4, 2].into_iter().find(can_enlarge_micro_batch_by)
            && now.round == 1
        {
            let model = Model { max_round: 1, ..self.model.clone() };
            let other = Self { model, micro_batches: Some(total / factor), ..self.clone() };
            let speeds = Speeds { turn: f64::from(factor) * given.speeds.turn, ..given.speeds };
            let condition = if measured.is_some() { "" } else { ", if their activations fit" };
            hints.extend(gain(&other, speeds).map(|gain| {
                format!(
                    "with {factor} times the local_batch_size (per_device_train_batch_size) and \
                     the same global batch, {gain}{condition}. That changes the results slightly"
                )
            }));
        }
        hints
    }
}
