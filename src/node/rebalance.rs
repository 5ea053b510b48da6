//! Applies incoming row transfers, and runs the background work: gather, sweep, repair and digest scan.
//!
//! # Transfers
//!
//! A router applies the chunks of a transfer strictly in order, and ignores a transfer older than the newest
//! one that it has seen. It writes the rows first and records the source's agreement last, so a `Ready`
//! router never lacks a transferred row. The end of a snapshot turns the source's older rows into tombstones.
//! Claims that overtook the snapshot have higher versions and survive.
//!
//! # Sweep
//!
//! The sweep garbage-collects the routing table. An extra row only costs a frame, whereas a missing row loses
//! a broadcast, so each rule errs towards keeping the row:
//!
//! * Rows of closed connections are dropped.
//! * A row for a group that is routed elsewhere becomes a tombstone, but only if the source has announced our
//!   view and the row is not newer than that announcement. A newer row may belong to a view that the source
//!   has committed and we have not. The source would not send that row again.
//! * A tombstone is dropped after `tombstone_ttl`, but only if the source has announced a view and none of
//!   its transfers is partly applied. Otherwise a late chunk could resurrect the row.
//!
//! All background work runs in steps of bounded size, so that it delays joins and broadcasts only briefly.

use std::sync::Arc;

use crate::types::{Group, Peer};
use crate::view::ViewHash;

use super::agreement::{Agreement, Incoming, Transfer};
use super::claims::ShardOutput;
use super::digest::bucket_of;
use super::maintenance::{Cursor, DigestScan, RepairScan};
use super::message::DataKind;
use super::occupancy::{Row, SweepAction};
use super::published::Published;
use super::rules::Mutation;
use super::{Node, Time};

/// The fields of a received `Data` message.
pub(super) struct Chunk {
    pub(super) round: u64,
    pub(super) kind: DataKind,
    pub(super) index: u32,
    pub(super) last: Option<ViewHash>,
    pub(super) groups: Vec<Group>,
}

/// The sweep's snapshot of one connection.
struct SweepSource {
    slot: u32,
    /// The version of the source's announcement, if it announced our view. Only rows up to this version may
    /// be judged by our ring.
    watermark: Option<u64>,
    /// True if the source has announced a view and has no transfer or repair partly applied.
    steady: bool,
}

// Incoming transfers and repair requests.
impl<M: Clone> Node<M> {
    pub(super) fn handle_data(&self, from: &Peer, chunk: Chunk, now: Time) {
        let Some(slot) = self.slot_of(from) else { return };
        let repair = matches!(chunk.kind, DataKind::Repair(_));
        let accepted =
            if repair { self.accept_repair(from, &chunk) } else { self.accept_round(from, &chunk, now) };
        if !accepted {
            return;
        }
        for group in &chunk.groups {
            self.write_row(group, slot, chunk.round, true, now);
        }
        let rules = self.settings.rules;
        if chunk.last.is_some() {
            match &chunk.kind {
                DataKind::Snapshot if rules.breaks(Mutation::SnapshotKeepsOlder) => {}
                DataKind::Delta if !rules.breaks(Mutation::DeltaRemoves) => {}
                DataKind::Snapshot | DataKind::Delta => {
                    self.tombstone_older(slot, chunk.round, now, |_| true)
                }
                DataKind::Repair(buckets) => {
                    self.tombstone_older(slot, chunk.round, now, |group| {
                        buckets.contains(&bucket_of(group).0)
                    });
                }
            }
        }
        if !repair {
            self.finish_chunk(from, &chunk, now);
        }
    }

    /// Returns `true` if `chunk` is the next one expected. Otherwise repeats the cumulative acknowledgement
    /// of its transfer, if there is one, in case the sender missed it.
    fn accept_round(&self, from: &Peer, chunk: &Chunk, now: Time) -> bool {
        let mutated = self.settings.rules.breaks(Mutation::OldRoundApplied);
        self.step(now, |coordinator, step| {
            let Some(record) = coordinator.record(from) else { return false };
            let in_progress = record.incoming.filter(|incoming| incoming.round == chunk.round);
            if record.applied == chunk.round {
                record.data_ack = Some((chunk.round, chunk.index.saturating_add(1), true));
                step.effects.transmit(from);
                return false;
            }
            let newest = record.incoming.map_or(0, |incoming| incoming.round).max(record.applied);
            if chunk.round < newest && !mutated {
                return false;
            }
            let due = in_progress.map_or(0, |incoming| incoming.chunks);
            if chunk.index != due {
                if due > 0 {
                    record.data_ack = Some((chunk.round, due, false));
                    step.effects.transmit(from);
                }
                return false;
            }
            true
        })
    }

    /// Returns `true` if `chunk` is the next one of a repair. A snapshot or delta that is newer or partly
    /// applied takes precedence.
    fn accept_repair(&self, from: &Peer, chunk: &Chunk) -> bool {
        self.coordinator.with(|coordinator| {
            let Some(record) = coordinator.record(from) else { return false };
            if chunk.round < record.applied || record.incoming.is_some() {
                return false;
            }
            let in_progress = record.repairing.filter(|repair| repair.round == chunk.round);
            if chunk.index != in_progress.map_or(0, |repair| repair.chunks) {
                return false;
            }
            let next = Incoming { round: chunk.round, chunks: chunk.index.saturating_add(1) };
            record.repairing = chunk.last.is_none().then_some(next);
            true
        })
    }

    /// Acknowledges an applied chunk; the last one also records the source's agreement. Must run after the
    /// rows are written, because agreement can make this node `Ready`.
    fn finish_chunk(&self, from: &Peer, chunk: &Chunk, now: Time) {
        self.step(now, |coordinator, step| {
            let Some(record) = coordinator.record(from) else { return };
            let chunks = chunk.index.saturating_add(1);
            // Digests taken while the table was being filled are not comparable.
            record.row_digests = [None, None];
            record.data_ack = Some((chunk.round, chunks, chunk.last.is_some()));
            step.effects.transmit(from);
            let Some(hash) = chunk.last else {
                record.incoming = Some(Incoming { round: chunk.round, chunks });
                return;
            };
            record.incoming = None;
            record.applied = chunk.round;
            coordinator.handle_agreement(from, hash, chunk.round, step);
        });
    }

    fn tombstone_older(&self, slot: u32, round: u64, now: Time, matches: impl Fn(&Group) -> bool) {
        for shard in &self.occupancy {
            shard.with(|shard| shard.tombstone_older(slot, round, now, &matches));
        }
    }

    /// Schedules a scan for the requested buckets, unless our view differs or data for that peer is already
    /// pending.
    pub(super) fn handle_repair_request(&self, from: &Peer, hash: ViewHash, mut buckets: Vec<u8>) {
        let wanted = self.coordinator.with(|coordinator| {
            let ours = coordinator.is_stable() && coordinator.hash() == hash;
            let Some(record) = coordinator.record(from) else { return false };
            record.repeats.forget();
            ours && !record.has_transfer() && record.repair.is_none()
        });
        if !wanted || self.settings.rules.breaks(Mutation::RepairsIgnored) {
            return;
        }
        buckets.truncate(256);
        // Drawn before the first shard is scanned, so claims and retractions made during the scan win over
        // the repair.
        let version = self.versions.next();
        self.maintenance.with(|maintenance| {
            maintenance.repairs.entry(from.node.clone()).or_insert(RepairScan {
                to: from.clone(),
                hash,
                version,
                buckets,
                cursor: Cursor::START,
                groups: Vec::new(),
            });
        });
        self.effects.with(super::Effects::work);
    }
}

// Background work.
impl<M: Clone> Node<M> {
    /// Performs one bounded step of background work. Returns `true` if it should be called again.
    ///
    /// A gather takes priority, because peers cannot become `Ready` until it finishes.
    pub fn work(&self, now: Time) -> bool {
        if self.gather_step(now) {
            return true;
        }
        // A task is taken out of the shared state while its step runs, so concurrent callers never run the
        // same step.
        if let Some(mut cursor) = self.maintenance.with(|maintenance| maintenance.sweep.take()) {
            if self.sweep_step(&mut cursor, now) {
                // A sweep that was restarted in the meantime takes precedence.
                self.maintenance.with(|maintenance| maintenance.sweep.get_or_insert(cursor).at);
            }
        } else if let Some((node, mut repair)) =
            self.maintenance.with(|maintenance| maintenance.repairs.pop_first())
        {
            if self.repair_step(&mut repair, now) {
                self.maintenance.with(|maintenance| maintenance.repairs.insert(node, repair));
            }
        } else if let Some(mut scan) = self.maintenance.with(|maintenance| maintenance.scan.take())
            && self.scan_step(&mut scan, now)
        {
            self.maintenance.with(|maintenance| maintenance.scan = Some(scan));
        }
        let more = self.maintenance.with(|maintenance| !maintenance.idle());
        self.debug_check();
        more
    }

    /// Gathers some groups of one shard. Returns `false` if no gather is in progress.
    ///
    /// The coordinator lock is released while the shard is visited. All control traffic needs that lock, and
    /// would stall for the whole step, or longer if this thread were preempted.
    fn gather_step(&self, now: Time) -> bool {
        let mut output = ShardOutput::default();
        // Steps are serialised. Otherwise one thread could finish the gather while another still holds groups
        // that it has not added to the transfers.
        let gathering = self.gathering.with(|()| {
            let in_progress = self.coordinator.with(|c| c.gather.as_ref().map(|g| (g.plan.clone(), g.shard)));
            let Some((plan, index)) = in_progress else { return false };
            let published = self.published.load();
            let context = self.context(&published, now);
            let found = self.claims.get(index).map(|shard| {
                shard.with_fairly(|shard| {
                    let found = shard.gather(&plan, self.settings.work_step, &context, &mut output);
                    self.queue_events(&mut output);
                    found
                })
            });
            self.step(now, |coordinator, step| coordinator.handle_gathered(&plan, found, step));
            true
        });
        self.apply_output(output);
        gathering
    }

    /// Sweeps some groups of the routing table. Returns `true` if more remain.
    fn sweep_step(&self, cursor: &mut Cursor, now: Time) -> bool {
        let Some(shard) = self.occupancy.get(cursor.shard) else { return false };
        let (published, sources) = self.sources();
        let at = shard.with_fairly(|shard| {
            shard.sweep(cursor.at, self.settings.work_step, now, |group, row| {
                self.classify(group, row, &published, &sources, now)
            })
        });
        cursor.advance(at);
        cursor.shard < self.occupancy.len()
    }

    /// Reads the published state and the peers' agreements, sorted by slot, under one coordinator lock. A
    /// commit between the two reads would pair the ring of one view with the agreements of another.
    fn sources(&self) -> (Arc<Published>, Vec<SweepSource>) {
        let (published, mut sources) = self.coordinator.with(|coordinator| {
            let hash = coordinator.hash();
            let mutated = self.settings.rules.breaks(Mutation::NoWatermark);
            let source = |record: &super::agreement::PeerRecord| {
                let (agreed, version) = match record.agreement {
                    Agreement::With { hash: theirs, version } => (Some(theirs), version),
                    Agreement::Unknown | Agreement::InTransition { .. } => (None, 0),
                };
                let watermark =
                    if mutated { Some(u64::MAX) } else { (agreed == Some(hash)).then_some(version) };
                SweepSource {
                    slot: record.slot,
                    watermark,
                    steady: agreed.is_some() && record.incoming.is_none() && record.repairing.is_none(),
                }
            };
            let sources: Vec<SweepSource> = coordinator.peers.values().map(source).collect();
            (self.published.load(), sources)
        });
        sources.sort_unstable_by_key(|source| source.slot);
        (published, sources)
    }

    /// Applies the sweep rules from the module documentation to one row.
    fn classify(
        &self,
        group: &Group,
        row: Row,
        published: &Published,
        sources: &[SweepSource],
        now: Time,
    ) -> SweepAction {
        let source = sources.binary_search_by_key(&row.slot, |source| source.slot).ok();
        let Some(source) = source.and_then(|index| sources.get(index)) else {
            // The connection is closed, unless it was opened after `sources` was read.
            let is_up = self.published.read(|now| now.by_slot(row.slot).is_some());
            return if is_up { SweepAction::Keep } else { SweepAction::Drop };
        };
        if !row.present() {
            let old = row.written().saturating_add(self.settings.tombstone_ttl) <= now;
            let mutated = self.settings.rules.breaks(Mutation::TombstoneDroppedEarly);
            return if old && (source.steady || mutated) { SweepAction::Drop } else { SweepAction::Keep };
        }
        let elsewhere = *published.router(group.as_bytes()) != self.me;
        // A row above the watermark may belong to a view that we have not committed yet.
        if elsewhere && source.watermark.is_some_and(|watermark| row.version() <= watermark) {
            SweepAction::Tombstone
        } else {
            SweepAction::Keep
        }
    }

    /// Collects some groups for a repair. After the last shard, starts the transfer if the view is unchanged.
    /// Returns `true` if more steps remain.
    fn repair_step(&self, repair: &mut RepairScan, now: Time) -> bool {
        if let Some(shard) = self.claims.get(repair.cursor.shard) {
            let published = self.published.load();
            let mut groups = std::mem::take(&mut repair.groups);
            let at = shard.with_fairly(|shard| {
                shard.visit_claimed(repair.cursor.at, 4 * self.settings.work_step, |group| {
                    if repair.wants(group) && *published.router(group.as_bytes()) == repair.to {
                        groups.push(group.clone());
                    }
                })
            });
            repair.groups = groups;
            repair.cursor.advance(at);
            return true;
        }
        self.step(now, |coordinator, step| {
            let current = coordinator.is_stable() && coordinator.hash() == repair.hash;
            let Some(record) = coordinator.record(&repair.to).filter(|r| current && !r.has_transfer()) else {
                return;
            };
            let kind = DataKind::Repair(std::mem::take(&mut repair.buckets));
            let mut transfer = Transfer::new(repair.version, kind, false, now);
            transfer.groups = std::mem::take(&mut repair.groups).into();
            transfer.complete = true;
            record.repair = Some(Box::new(transfer));
            step.effects.transmit(&repair.to);
        });
        false
    }

    /// Adds some groups to the digests: first the claims, then the routing table. The final step schedules
    /// the heartbeats. Returns `true` if more steps remain.
    fn scan_step(&self, scan: &mut DigestScan, now: Time) -> bool {
        let limit = 4 * self.settings.work_step;
        if let Some(shard) = self.claims.get(scan.claims_cursor.shard) {
            let published = self.published.load();
            let claim_digests = &mut scan.claim_digests;
            let at = shard.with_fairly(|shard| {
                shard.visit_claimed(scan.claims_cursor.at, limit, |group| {
                    let router = published.router(group.as_bytes());
                    if *router != self.me {
                        claim_digests.entry(router.node.clone()).or_default().add(group);
                    }
                })
            });
            scan.claims_cursor.advance(at);
            return true;
        }
        if let Some(shard) = self.occupancy.get(scan.rows_cursor.shard) {
            let published = self.published.load();
            let table_digests = &mut scan.table_digests;
            let at = shard.with_fairly(|shard| {
                shard.visit(scan.rows_cursor.at, limit, |group, row| {
                    // Rows of groups that are routed elsewhere are left to the sweep.
                    if row.present() && *published.router(group.as_bytes()) == self.me {
                        table_digests.entry(row.slot).or_default().add(group);
                    }
                })
            });
            scan.rows_cursor.advance(at);
            return true;
        }
        self.step(now, |coordinator, step| {
            coordinator.schedule_heartbeats(&scan.claim_digests, &scan.table_digests, step)
        });
        false
    }
}
