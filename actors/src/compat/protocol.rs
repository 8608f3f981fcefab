//! Wraps the worker protocol in the API of published releases. It converts between their frozen
//! (*released*) types and the current (*live*) types of the same names, which have the docs.

#![allow(missing_docs, reason = "only reachable through a hidden module")]

use std::{net::SocketAddr, sync::Arc, time::Duration};

use job::{
    Era, Generation,
    ext::{Envelope, FromWorkerExt, ToWorkerExt},
    failure::{FailureKind, legacy},
    map_variants,
    message::{FromWorker, ToWorker},
    plan::Plan,
    unstable::ToWorker as LiveToWorker,
};

use crate::{
    unstable::worker::{Effect as LiveEffect, Input as LiveInput},
    worker::{
        Settings,
        protocol::{Failure, Operation, Output, Protocol, Sample},
    },
};

#[derive(Debug)]
pub enum Input {
    Built(Settings, SocketAddr),
    Agent(ToWorker),
    Done(Result<Output, Failure>),
    Written(FromWorker),
    Sample(Sample),
}

#[derive(Debug)]
pub enum Effect {
    Report(FromWorker),
    Run(Operation),
    Abort(String),
    Exit(i32),
}

/// Later inputs. Adding them to the exhaustive [`Input`] would have broken its users.
#[derive(Debug)]
#[non_exhaustive]
pub enum InputExt {
    Agent(ToWorkerExt),
    Failed(FailureKind, String),
    ConnectsInBackground,
    Connected(Era, Generation, bool),
}

/// Later effects, likewise kept out of [`Effect`].
#[derive(Debug)]
#[non_exhaustive]
pub enum EffectExt {
    Report(FromWorkerExt),
    Leavers(Vec<u32>),
    Connect { plan: Arc<Plan>, rank: u32, timeout: Duration },
    CancelConnect,
}

pub type AnyInput = Envelope<Input, InputExt>;
pub type AnyEffect = Envelope<Effect, EffectExt>;

impl From<InputExt> for AnyInput {
    fn from(input: InputExt) -> Self {
        Self::Ext(input)
    }
}

impl Protocol {
    /// [`Self::handle_any`] for a driver that knows only [`Input`] and [`Effect`].
    pub fn handle(&mut self, input: Input, now: Duration) -> Vec<Effect> {
        let base = |effect| match effect {
            Envelope::Base(effect) => Some(effect),
            Envelope::Ext(EffectExt::Report(FromWorkerExt::Failed(_, why))) => {
                Some(Effect::Report(FromWorker::Fatal(why)))
            }
            Envelope::Ext(_) => None,
        };
        self.handle_any(input.into(), now).into_iter().filter_map(base).collect()
    }

    /// `now` is on the clock that leases use.
    pub fn handle_any(&mut self, input: AnyInput, now: Duration) -> Vec<AnyEffect> {
        if let Envelope::Ext(InputExt::Agent(ToWorkerExt::Leavers(ranks))) = input {
            return vec![Envelope::Ext(EffectExt::Leavers(ranks))];
        }
        let effects = live(input).map(|input| self.on_input(input, now)).unwrap_or_default();
        effects.into_iter().filter_map(released).collect()
    }
}

/// `map_variants!` is a `match` in which the variants in brackets map to those of the same name.
fn live(input: AnyInput) -> Option<LiveInput> {
    Some(match input {
        Envelope::Base(input) => map_variants!(input, Input => LiveInput,
            [Built(settings, address), Sample(sample)]
            Input::Done(Err(Failure::Fatal(why))) =>
                LiveInput::Failed(legacy::fatal_error(&why), why),
            Input::Done(result) => LiveInput::Done(result),
            Input::Agent(message) => LiveInput::Agent(message.into()),
            Input::Written(report) => LiveInput::Written(report.into()),
        ),
        Envelope::Ext(input) => map_variants!(input, InputExt => LiveInput,
            [Failed(kind, why), ConnectsInBackground, Connected(era, generation, succeeded)]
            InputExt::Agent(message) => LiveInput::Agent(map_variants!(
                message, ToWorkerExt => LiveToWorker,
                [Outlook { saved, between_rollbacks }]
                _ => return None,
            )),
        ),
    })
}

#[allow(unreachable_patterns, reason = "an effect that is added later has no released form")]
fn released(effect: LiveEffect) -> Option<AnyEffect> {
    Some(Envelope::Base(map_variants!(effect, LiveEffect => Effect,
        [Run(operation), Abort(reason), Exit(code)]
        LiveEffect::Report(report) => match report.try_into().ok()? {
            Envelope::Base(report) => Effect::Report(report),
            Envelope::Ext(report) => return Some(Envelope::Ext(EffectExt::Report(report))),
        },
        other => return Some(Envelope::Ext(map_variants!(other, LiveEffect => EffectExt,
            [Leavers(ranks), Connect { plan, rank, timeout }, CancelConnect]
            _ => return None,
        ))),
    )))
}
