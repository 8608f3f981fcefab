//! Shares each node's link among its uploads, loads and state transfers, in a world with a
//! [`Volume`](crate::volume::Volume). Sizes are the times that the bytes take on one rank's part of
//! an idle link.

use crate::{
    queue::Micros,
    worker::Happening,
    world::{Event, World},
};

#[derive(Default)]
pub(crate) struct Link {
    flows: Vec<Flow>,
    updated: Micros,
}

struct Flow {
    worker: usize,
    remaining: f64,
    /// Its share of one rank's part of the link, since the last update.
    rate: f64,
    /// The latency between its last byte and `then`.
    latency: Micros,
    then: Happening,
}

impl Flow {
    fn is_upload(&self) -> bool {
        matches!(self.then, Happening::Write(..))
    }
}

impl World {
    /// Schedules `then` for `latency` after the worker's link has carried `size`.
    pub(crate) fn transmit(&mut self, w: usize, size: Micros, latency: Micros, then: Happening) {
        if size == 0 {
            return self.later(latency, Event::Worker(w, then));
        }
        let node = self.workers[w].node;
        let flow = Flow { worker: w, remaining: size as f64, rate: 0.0, latency, then };
        self.nodes[node].link.flows.push(flow);
        self.update_link(node);
    }

    /// Advances a node's flows, ends those that are complete or abandoned, and divides the link
    /// among the others. The storage limits an upload, and the other flows take what it leaves.
    pub(crate) fn update_link(&mut self, node: usize) {
        let Some(volume) = self.volume else { return };
        let Link { mut flows, updated } = std::mem::take(&mut self.nodes[node].link);
        flows.retain(|flow| self.ends_work(flow.worker, &flow.then));
        flows.iter_mut().for_each(|flow| flow.remaining -= flow.rate * (self.now - updated) as f64);
        for flow in flows.extract_if(.., |flow| flow.remaining <= 0.0) {
            self.later(flow.latency, Event::Worker(flow.worker, flow.then));
        }
        let (capacity, count) = (f64::from(self.slots), flows.len() as f64);
        let uploads = flows.iter().filter(|flow| flow.is_upload()).count() as f64;
        let upload_rate = volume.upload_rate().min(capacity / count);
        let other_rate = ((capacity - uploads * upload_rate) / (count - uploads)).min(1.0);
        let mut next_end = Micros::MAX;
        for flow in &mut flows {
            flow.rate = if flow.is_upload() { upload_rate } else { other_rate };
            let time = (flow.remaining / flow.rate) as Micros + 1;
            next_end = next_end.min(self.now + time);
            if flow.is_upload() {
                self.workers[flow.worker].device.writes_until = self.now + time + flow.latency;
            }
        }
        if !flows.is_empty() {
            self.queue.push(next_end, Event::Link(node));
        }
        self.nodes[node].link = Link { flows, updated: self.now };
    }
}
