//! Pipeline parallelism: sends activations and their gradients between stages. A *part* is a
//! virtual stage, which runs on stage `part % stages`. A [`Slot`] is one pass in the schedule.
//! Its `chunk` counts the parts of one stage, and its `micro_batch` is called a *turn* here.
//!
//! An NCCL send occupies its stream until the receive is posted. So all stages post their
//! transfers in one order: by the time at which the schedule produces them. A receive is posted
//! before the pass that runs meanwhile, and overlaps with it.

use std::collections::{HashMap, VecDeque};

use layouts::pipeline::{Pass, Slot, Timeline};
use tch::Tensor;
use transport::collective::Pending;

use super::groups::Comms;
use crate::{Config, Error, ffi, model};

/// Sends that may be under way, each with its tensor.
const SENDS_IN_FLIGHT: usize = 4;

/// Identifies the activation (if `forward`) or gradient that a pass sends to another stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Message {
    forward: bool,
    /// The virtual stage that consumes it.
    part: u32,
    turn: u32,
}

/// A transfer's position in the common order: `(end time of its pass, sending stage)`.
type Order = (u32, u32);

/// One stage's transfers in one step.
#[derive(Debug)]
pub(crate) struct Transfers {
    stage: u32,
    stages: u32,
    parts: u32,
    expected: VecDeque<(Order, Message)>,
    receiving: HashMap<Message, Pending<Tensor>>,
    sending: VecDeque<Pending<Tensor>>,
}

impl Transfers {
    /// `turns` has each turn's micro-batches. An empty turn has no transfers.
    pub(crate) fn new(timeline: &Timeline, stage: u32, turns: &[Vec<u32>]) -> Self {
        let (stages, parts) = (timeline.stages, timeline.stages * timeline.chunks);
        let mut expected = Vec::new();
        for (from, slots) in (0..).zip(&timeline.ranks) {
            for slot in
                slots.iter().filter(|slot| !turns[slot.action.micro_batch as usize].is_empty())
            {
                let message = output(slot, slot.action.chunk * stages + from, parts);
                let message = message.filter(|message| message.part % stages == stage);
                expected.extend(message.map(|message| (order(slot, from), message)));
            }
        }
        expected.sort_by_key(|(order, _)| *order);
        let (receiving, sending) = Default::default();
        Self { stage, stages, parts, expected: expected.into(), receiving, sending }
    }

    /// Posts the receives that precede the output of `slot`, and returns its input, if another
    /// stage computes one. `boundary` gives the tensor shape of a turn, possibly a future one.
    pub(crate) fn before(
        &mut self,
        slot: &Slot,
        boundary: impl Fn(u32) -> Result<Boundary, Error>,
        comms: &mut Comms,
    ) -> Result<Option<Tensor>, Error> {
        while let Some(&(next @ (_, sender), message)) = self.expected.front()
            && next < order(slot, self.stage)
        {
            self.expected.pop_front();
            self.receiving.insert(message, receive(sender, &boundary(message.turn)?, comms)?);
        }
        let (forward, turn) = (slot.action.pass == Pass::Forward, slot.action.micro_batch);
        let input = self.receiving.remove(&Message { forward, part: self.part(slot), turn });
        Ok(input.map(Pending::wait).transpose()?)
    }

    /// Sends the output of `slot`, if another stage needs it.
    pub(crate) fn after(
        &mut self,
        slot: &Slot,
        pass: &mut model::Pass,
        comms: &mut Comms,
    ) -> Result<(), Error> {
        let Some(message) = output(slot, self.part(slot), self.parts) else { return Ok(()) };
        let tensor = if message.forward { pass.take_hidden() } else { pass.take_gradient() };
        self.sending.push_back(send(message.part % self.stages, tensor, comms)?);
        if self.sending.len() > SENDS_IN_FLIGHT {
            self.sending.pop_front().map(Pending::wait).transpose()?;
        }
        Ok(())
    }

    /// Waits for every transfer under way, even after one has failed (GN-2).
    pub(crate) fn drain(&mut self) -> Result<(), Error> {
        let pending =
            self.receiving.drain().map(|(_, pending)| pending).chain(self.sending.drain(..));
        let outcomes: Vec<_> = pending.map(|pending| pending.wait().map(drop)).collect();
        Ok(outcomes.into_iter().collect::<Result<(), _>>()?)
    }

    fn part(&self, slot: &Slot) -> u32 {
        slot.action.chunk * self.stages + self.stage
    }
}

/// The shape, dtype and device of the tensors between stages.
#[derive(Debug)]
pub(crate) struct Boundary {
    shape: [i64; 3],
    options: (tch::Kind, tch::Device),
}

impl Boundary {
    /// The boundary for the micro-batch with the tokens `ids`.
    pub(crate) fn new(ids: &[i64], config: &Config, model: &model::Chain) -> Self {
        let (ids, time) = config.rows(ids, model);
        let sequence_shards = config.parallelism.mesh.team() as usize; // CP × TP
        let samples = ids.len() / (time + 1); // Each row ends with one more token, the last target.
        let (shape, kind) = model.boundary(samples, time / sequence_shards);
        Self { shape, options: (kind, config.device.torch()) }
    }
}

pub(crate) fn send(
    stage: u32,
    tensor: Option<Tensor>,
    comms: &mut Comms,
) -> Result<Pending<Tensor>, model::Error> {
    let tensor = tensor.ok_or_else(|| model::Error::torch("a stage has no output to send"))?;
    let (tensor, deadline) = (tensor.f_contiguous()?, comms.deadline);
    Ok(comms.pipeline().start(move |comm| {
        comm.send_receive(Some((stage as usize, ffi::view(&tensor)?)), None, deadline)?;
        Ok(tensor)
    }))
}

pub(crate) fn receive(
    stage: u32,
    boundary: &Boundary,
    comms: &mut Comms,
) -> Result<Pending<Tensor>, model::Error> {
    let mut tensor = Tensor::f_empty(boundary.shape, boundary.options)?;
    let deadline = comms.deadline;
    Ok(comms.pipeline().start(move |comm| {
        comm.send_receive(None, Some((stage as usize, ffi::view_mut(&mut tensor)?)), deadline)?;
        Ok(tensor)
    }))
}

fn order(slot: &Slot, stage: u32) -> Order {
    (slot.start + slot.action.pass.length(), stage)
}

/// The message that a pass of virtual stage `part` sends, if any.
fn output(slot: &Slot, part: u32, parts: u32) -> Option<Message> {
    let (forward, part) = match slot.action.pass {
        Pass::Forward if part + 1 < parts => (true, part + 1),
        Pass::Backward | Pass::Input if part > 0 => (false, part - 1),
        _ => return None,
    };
    Some(Message { forward, part, turn: slot.action.micro_batch })
}
