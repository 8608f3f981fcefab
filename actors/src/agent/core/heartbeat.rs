//! Builds and sends the heartbeat, which carries this node's state to the leader. A heartbeat goes
//! out in each tick, and at once after urgent news. The leader's answer renews the lease (LS-1).

use job::{state::Inheritance, vocabulary::Heartbeat};
use job_types::{Era, Step};

use super::{AgentCore, Identity, leader::announcements};
use crate::clock::micros;

/// How many heartbeats repeat the step that a node had reached in an earlier era: some may be lost.
const REACHED_REPORTS: u32 = 24;

impl AgentCore {
    /// Reports to the leader, or to every peer while no leader is known.
    pub(super) fn heartbeat(&mut self) {
        let Identity { node, store, boot, address, slots, pid } = self.cx.me.clone();
        // Once removed from the group, a member learns of no new leader.
        let doubts_leader =
            !self.leads() && self.quorum.unanswered_for(self.cx.now()) > self.cx.timeouts.reform;
        let leader = if doubts_leader { None } else { self.cx.leader() };
        let workers = self.workers.reports(leader.is_some());
        let generation = self.cx.job.generation();
        let beat = Heartbeat {
            sent_micros: micros(self.cx.now()),
            clock: Some(self.cx.time.clock.reading(self.cx.now())),
            node,
            store,
            boot,
            incarnation: self.cx.myself().map(|me| me.incarnation),
            address,
            slots,
            pid,
            leaving: self.shutdown.is_leaving,
            stop_job: self.shutdown.stops_job,
            recorded: self.workers.recorded,
            shared: self.quorum.folder().is_shared(),
            dead_peers: self.cx.job.still_live(&mut self.dead_peers),
            machine: self.machine,
            health: self.workers.health(),
            failures: self.workers.failures(&workers),
            storage_error: self.cx.errors.own().cloned(),
            recovery_saves: self.workers.recovery_saves.clone(),
            trains_on: self.shutdown.trains_on(&self.cx, &self.workers),
            preempted: self.shutdown.is_preempted,
            time_left: self.shutdown.time_left(&self.cx),
            validation: self.cx.time.validation,
            rises: self.workers.rises(),
            stops_after_save: self.workers.stops_after_save,
            shortage: self.workers.shortage,
            failed_growth: self.workers.failed_growth,
            diagnosis: self.workers.diagnosis.clone().filter(|it| it.generation == generation),
            checksums: self.workers.checksums.clone(),
            measurements: self.workers.meter.latest.clone(),
            tokens_seen: self.cx.time.latest_tokens_seen(),
            unresponsive: self.workers.unresponsive(&self.cx),
            domain: self.failure_domain.clone(),
            access: self.cx.prober.report(self.cx.now()),
            probe_time: self.report_probe_time(),
            offer: self.report_offer(),
            reached_before: self.report_reached(),
            uploads: self.workers.uploads(),
            upload_paces: self.workers.upload_paces(&self.cx),
            generation,
            lease_expired: self.cx.now() >= self.quorum.lease_until(),
            workers,
        };
        match leader {
            Some(leader) if leader == store => self.on_message(store, beat.into()),
            Some(leader) => self.cx.send(leader, beat),
            None if doubts_leader || self.cx.raft.leader.is_none() => self.cx.broadcast(beat),
            None => {}
        }
    }

    /// Drops the offer once the job no longer wants it: an old offer could undo a later rollback.
    fn report_offer(&mut self) -> Option<Box<Inheritance>> {
        // Before its admission, this node may not have the whole log.
        self.cx.myself()?;
        self.offer.take_if(|offer| !self.cx.job.gives_way_to(offer));
        self.offer.clone()
    }

    /// Reports how far this node got in an earlier era, so that the leader can announce a rollback.
    fn report_reached(&mut self) -> Option<(Era, Step)> {
        if self.offer.is_some() {
            return None;
        }
        let (era, _) = self.reached_before?;
        let is_heard = self.has_quorum() && announcements::restored_after(&self.cx, era).is_some();
        self.reached_reports += u32::from(is_heard);
        if self.reached_reports > REACHED_REPORTS {
            self.reached_before = None;
        }
        self.reached_before
    }
}
