//! Encodes the internal ("live") messages between an agent and a worker, which may be of an older
//! release. Messages of the frozen public enums ("released") keep their bytes, and newer ones go in
//! a nested [`Envelope`]. The newer fields of a plan or a seal travel in frames of their own, just
//! before its frame.

use super::{
    envelope::EXT,
    ext::{AnyFromWorker, AnyToWorker, Envelope, FromWorkerExt, ToWorkerExt},
    message::{FromWorker, ToWorker},
};
use crate::{
    Era, Generation,
    codec::{self, DecodeError},
    map_variants,
    unstable::{
        Assignment, Frame, FromWorker as LiveFromWorker, SaveKey, ToWorker as LiveToWorker,
    },
};

type FromWorkerFrame = Envelope<FromWorker, Envelope<FromWorkerExt, LiveFromWorker>>;

impl Frame for LiveFromWorker {
    type Partial = ();

    fn encode(self) -> Vec<Vec<u8>> {
        let frame: FromWorkerFrame = match AnyFromWorker::try_from(self) {
            Ok(Envelope::Base(base)) => Envelope::Base(base),
            Ok(Envelope::Ext(ext)) => Envelope::Ext(Envelope::Base(ext)),
            Err(newer) => Envelope::Ext(Envelope::Ext(newer)),
        };
        vec![codec::encode(&frame)]
    }

    fn decode(frame: &[u8], (): &mut ()) -> Result<Option<Self>, DecodeError> {
        Ok(Some(match codec::decode::<FromWorkerFrame>(frame)? {
            Envelope::Base(base) => base.into(),
            Envelope::Ext(Envelope::Base(ext)) => ext.into(),
            Envelope::Ext(Envelope::Ext(newer)) => newer,
        }))
    }
}

enum ToWorkerFrame {
    Released(AnyToWorker),
    /// The `shards` of the next [`Assignment`].
    Layout(u32),
    ProbeLinks(Era, Generation),
    CancelSave(SaveKey),
}

/// A newer frame begins with the `Ext` index of both envelopes, and then its own frozen index.
const LAYOUT: [u32; 3] = [EXT, EXT, 9];
const PROBE_LINKS: [u32; 3] = [EXT, EXT, 10];
const CANCEL_SAVE: [u32; 3] = [EXT, EXT, 11];

/// The fields that have arrived ahead of the next plan or seal.
#[derive(Debug, Default)]
pub struct Preamble {
    shards: Option<u32>,
    probes_links: bool,
    leavers: Option<Vec<u32>>,
}

impl Frame for LiveToWorker {
    type Partial = Preamble;

    fn encode(self) -> Vec<Vec<u8>> {
        let encode = |frame| match frame {
            ToWorkerFrame::Released(message) => codec::encode(&message),
            ToWorkerFrame::Layout(shards) => codec::encode(&(LAYOUT, shards)),
            ToWorkerFrame::ProbeLinks(era, generation) => {
                codec::encode(&(PROBE_LINKS, era, generation))
            }
            ToWorkerFrame::CancelSave(save) => codec::encode(&(CANCEL_SAVE, save)),
        };
        split(self).into_iter().map(encode).collect()
    }

    fn decode(frame: &[u8], preamble: &mut Preamble) -> Result<Option<Self>, DecodeError> {
        match job_types::unstable::decode_prefix::<[u32; 3]>(frame) {
            Ok((LAYOUT, fields)) => preamble.shards = Some(codec::decode(fields)?),
            Ok((PROBE_LINKS, fields)) => {
                codec::decode::<(Era, Generation)>(fields)?;
                preamble.probes_links = true;
            }
            Ok((CANCEL_SAVE, fields)) => return Ok(Some(Self::CancelSave(codec::decode(fields)?))),
            _ => return Ok(preamble.join(codec::decode(frame)?)),
        }
        Ok(None)
    }
}

/// [`map_variants`] with the variants that are equal in the released and the live message.
macro_rules! map_to_worker {
    ($value:expr, $from:ident => $to:ident, $($arms:tt)*) => {
        map_variants!($value, $from => $to, [
            Start {
                spec, config, node, worker, slot, dump_folder, checkpoint_folder, bind, advertise,
                shares_memory, beat
            },
            Lease { until_micros }, End, Hurry, TimedOut(generation),
        ] $($arms)*)
    };
}

fn split(message: LiveToWorker) -> Vec<ToWorkerFrame> {
    let extension = |message: ToWorkerExt| ToWorkerFrame::Released(message.into());
    let mut frames = Vec::new();
    let last = map_to_worker!(message, LiveToWorker => ToWorker,
        LiveToWorker::Plan(Assignment { plan, rank, shards, probes_links }) => {
            frames.extend(shards.map(ToWorkerFrame::Layout));
            if probes_links {
                frames.push(ToWorkerFrame::ProbeLinks(plan.era, plan.generation));
            }
            ToWorker::Plan { plan, rank }
        }
        LiveToWorker::Seal { seal, leavers } => {
            frames.extend(leavers.map(ToWorkerExt::Leavers).map(extension));
            ToWorker::Seal { seal }
        }
        LiveToWorker::Outlook { saved, between_rollbacks } =>
            return vec![extension(ToWorkerExt::Outlook { saved, between_rollbacks })],
        LiveToWorker::CancelSave(save) => return vec![ToWorkerFrame::CancelSave(save)],
    );
    frames.push(ToWorkerFrame::Released(last.into()));
    frames
}

impl Preamble {
    fn join(&mut self, message: AnyToWorker) -> Option<LiveToWorker> {
        let mut message = match message {
            Envelope::Base(message) => LiveToWorker::from(message),
            Envelope::Ext(ToWorkerExt::Outlook { saved, between_rollbacks }) => {
                LiveToWorker::Outlook { saved, between_rollbacks }
            }
            Envelope::Ext(ToWorkerExt::Leavers(ranks)) => {
                self.leavers = Some(ranks);
                return None;
            }
        };
        match &mut message {
            LiveToWorker::Plan(assignment) => {
                assignment.shards = self.shards.take();
                assignment.probes_links = std::mem::take(&mut self.probes_links);
            }
            LiveToWorker::Seal { leavers, .. } => *leavers = self.leavers.take(),
            _ => {}
        }
        Some(message)
    }
}

impl From<ToWorker> for LiveToWorker {
    fn from(message: ToWorker) -> Self {
        map_to_worker!(message, ToWorker => LiveToWorker,
            ToWorker::Plan { plan, rank } => Self::Plan(Assignment::new(*plan, rank)),
            ToWorker::Seal { seal } => Self::Seal { seal, leavers: None },
        )
    }
}

impl LiveToWorker {
    /// The message's frames that the released enums can express.
    pub fn into_released(self) -> impl Iterator<Item = AnyToWorker> {
        split(self).into_iter().filter_map(|frame| match frame {
            ToWorkerFrame::Released(message) => Some(message),
            ToWorkerFrame::Layout(_)
            | ToWorkerFrame::ProbeLinks(..)
            | ToWorkerFrame::CancelSave(_) => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Step,
        era::empty_plan,
        failure::FailureKind,
        plan::{Restore, Seal, Timestamp},
        unstable::FromWorker as Live,
    };

    fn encode(message: Live) -> Vec<u8> {
        let [frame] = message.encode().try_into().unwrap();
        frame
    }

    fn decode(frame: &[u8]) -> Result<Live, DecodeError> {
        Live::decode(frame, &mut ()).map(Option::unwrap)
    }

    #[test]
    fn a_plan_and_a_seal_are_sent_as_the_frames_that_released_workers_read() {
        let era = Era(2);
        let generation = Generation(0);
        let at = Timestamp(5);
        let bare = Assignment::new(empty_plan(era, at), Some(1));
        let full = Assignment { shards: Some(4), probes_links: true, ..bare.clone() };
        let seal = Box::new(Seal { generation, restore: Restore::Initial, reason: "a".into(), at });
        let plan_frame = codec::encode(&ToWorker::Plan { plan: bare.plan.clone(), rank: Some(1) });
        let seal_frame = codec::encode(&ToWorker::Seal { seal: seal.clone() });
        let layout = codec::encode(&(u32::MAX, u32::MAX, 9_u32, 4_u32));
        let probe = codec::encode(&(u32::MAX, u32::MAX, 10_u32, era, generation));
        let leavers = codec::encode(&(u32::MAX, 1_u32, vec![3_u32]));
        let sealed = |leavers| LiveToWorker::Seal { seal: seal.clone(), leavers };
        // One receiver for all, so that nothing may be left over from the message before.
        let mut preamble = Preamble::default();
        let save = (Step(7), era, generation);
        for (message, frames) in [
            (
                LiveToWorker::CancelSave(save),
                vec![codec::encode(&(u32::MAX, u32::MAX, 11_u32, save))],
            ),
            (LiveToWorker::Plan(full), vec![layout, probe, plan_frame.clone()]),
            (LiveToWorker::Plan(bare), vec![plan_frame]),
            (sealed(Some(vec![3])), vec![leavers, seal_frame.clone()]),
            (sealed(None), vec![seal_frame]),
            (LiveToWorker::Hurry, vec![codec::encode(&ToWorker::Hurry)]),
        ] {
            assert_eq!(message.clone().encode(), frames);
            let decoded = frames
                .iter()
                .filter_map(|frame| LiveToWorker::decode(frame, &mut preamble).unwrap());
            assert_eq!(decoded.collect::<Vec<_>>(), [message]);
        }
    }

    #[test]
    fn released_messages_keep_their_bytes_and_older_programs_reject_newer_ones() {
        let failed = Live::Failed(FailureKind::Script, "a".into());
        let newer = Live::TaskProgress { task: "b".into(), done: 1, total: 2 };
        for (message, released) in [
            (Live::Beat, Some(AnyFromWorker::from(FromWorker::Beat))),
            (failed, Some(FromWorkerExt::Failed(FailureKind::Script, "a".into()).into())),
            (newer, None),
        ] {
            let bytes = encode(message.clone());
            assert_eq!(codec::decode(&bytes).ok(), released);
            assert_eq!(decode(&bytes).unwrap(), message);
        }
        let why = "the script failed: twice";
        let fatal = decode(&codec::encode(&FromWorker::Fatal(why.into()))).unwrap();
        assert_eq!(fatal, Live::Failed(FailureKind::Script, why.into()));
    }

    /// A custom worker of 0.2.0 writes the variant's number, and then the fields in this order.
    #[test]
    fn the_profile_and_link_rate_of_an_older_worker_are_read() {
        let frame = |number: u32, fields: Vec<u8>| {
            [codec::encode(&(u32::MAX, u32::MAX, number)), fields].concat()
        };
        assert_eq!(encode(Live::LinkRate(7)), frame(33, codec::encode(&7_u64)));
        let run = crate::measurements::tests::llama().run.into_released();
        let model =
            (&run, None::<u8>, None::<u8>, true, false, false, 3_u32, 1_u32, true, Some(2.0));
        let bytes = frame(32, codec::encode(&(model, Some(9_u64), 8_u64, "m", Some("z"))));
        let Ok(Live::FirstProfile(profile)) = decode(&bytes) else { panic!("{bytes:?}") };
        let profile = profile.upgrade(crate::NodeId::new("n").unwrap());
        assert!(
            profile.model.auto && profile.model.run == run.into() && profile.model.max_round == 3
        );
        assert_eq!((profile.node.gpu_bytes, profile.node.zone), (Some(9), Some("z".into())));
    }
}
