//! Checks two counts: the replicas that have a `Sync` write when it is acknowledged, and the records that a
//! delete reports as removed.

use super::*;

/// The replication requirements for an acknowledged write.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct Requirement {
    /// From the cache's configuration, like `expected_nodes`.
    pub(in super::super) min_copies: usize,
    pub(in super::super) expected_nodes: Option<usize>,
    /// The number of owners and the size of the primary's view at the moment of the response. Known only if
    /// the primary answered a caller on its own node.
    pub(in super::super) here: Option<(usize, usize)>,
    /// The number of owners before the primary's last change of epoch, if the write is older than that. Late
    /// acknowledgements from all of them commit it too.
    pub(in super::super) former_owners: Option<usize>,
}

impl Oracle {
    /// Records that a primary has received an active replica's acknowledgement up to `end`.
    pub(in super::super) fn acked(&mut self, partition: u32, owner: &Peer, end: &Version) {
        let seqs = self.acked.entry((partition, end.epoch.clone())).or_default();
        let seq = seqs.entry(owner.clone()).or_default();
        *seq = end.seq.max(*seq);
    }

    /// Returns the number of nodes known to have had a write, including its primary.
    fn replicas_of(&self, partition: u32, version: &Version) -> usize {
        let from = (partition, version.epoch.clone());
        let later = self.acked.range(from..).take_while(|((of, _), _)| *of == partition);
        let mut owners = BTreeSet::from([&version.epoch.primary]);
        for ((_, epoch), seqs) in later {
            let has = |seq: u64| {
                let end = Version::new(epoch.clone(), seq);
                let told = self.histories.contains_key(&(partition, epoch.clone()));
                seq >= version.seq && (!told || self.holds(partition, &end, version))
            };
            owners.extend(seqs.iter().filter(|(_, seq)| has(**seq)).map(|(peer, _)| peer));
        }
        owners.len()
    }

    /// Checks that an acknowledged `Sync` write reached enough replicas, in a view with enough nodes.
    pub(in super::super) fn check_replica_count(
        &mut self,
        id: usize,
        requirement: Requirement,
    ) -> Result<(), Violation> {
        let op = &self.ops[id];
        if op.write_mode != WriteMode::Sync || op.state != OpState::Done || !op.kind.is_write() {
            return Ok(());
        }
        let Some(version) = &op.version else {
            return broken("version", format!("{} has no version", describe_op(op)));
        };
        let majority = requirement.here.map_or(0, |(owners, _)| owners / 2 + 1);
        let got = self.replicas_of(op.partition, version);
        let enough = majority.min(requirement.former_owners.unwrap_or(majority));
        let need = enough.max(requirement.min_copies);
        if got < need {
            let text = format!("{} was acknowledged with {got} replicas, expected {need}", describe_op(op));
            return broken("copies", text);
        }
        match (requirement.here, requirement.expected_nodes) {
            (Some((_, nodes)), Some(expected)) if nodes * 2 <= expected => {
                let text =
                    format!("{} was acknowledged with {nodes} of {expected} expected nodes", describe_op(op));
                broken("expected nodes", text)
            }
            _ => Ok(()),
        }
    }

    /// Checks the count that a delete returned: at least the records that were certainly present, and at most
    /// those that may have been.
    pub(in super::super) fn removed(&mut self, id: usize, count: u64) -> Result<(), Violation> {
        let op = &self.ops[id];
        // After a lost response the delete may have run twice, and the second run counts only the remainder.
        if self.kind != Kind::Whole || self.last_break > op.begun || self.last_crash > op.begun {
            return Ok(());
        }
        let (least, most) = self.removable(id);
        if count < least || count > most {
            let text = format!("{} removed {count} records, expected {least} to {most}", describe_op(op));
            return broken("count", text);
        }
        Ok(())
    }

    /// Returns the least and the most records that a delete can have removed.
    fn removable(&self, id: usize) -> (u64, u64) {
        let delete = &self.ops[id];
        let writes = &self.writes[delete.partition as usize];
        let mut certain: BTreeSet<(i64, i64)> = BTreeSet::new();
        let mut possible: BTreeSet<(i64, i64)> = BTreeSet::new();
        for put_id in writes {
            let put = &self.ops[*put_id];
            let OpKind::Put(records) = &put.kind else { continue };
            if put.state == OpState::Refused {
                continue;
            }
            for (key, number) in records.iter().filter(|(key, n)| self.deletes(delete, *key, Some(*n))) {
                // A set has one record per key.
                let place = if self.is_set { (*key, 0) } else { (*key, *number) };
                let others = || writes.iter().filter(|other| **other != id && **other != *put_id);
                let gone = others().any(|other| {
                    let done = &self.ops[*other];
                    let over =
                        done.state == OpState::Done && self.is_safe(done) && self.before(*other, delete);
                    let takes = match &done.kind {
                        OpKind::Put(by) => self.is_set && by.iter().any(|(k, _)| k == key),
                        _ => self.deletes(done, *key, Some(*number)),
                    };
                    over && takes && self.before(*put_id, done)
                });
                if !gone {
                    possible.insert(place);
                }
                let there = put.state == OpState::Done && self.is_safe(put) && self.before(*put_id, delete);
                let by_class = matches!(delete.kind, OpKind::DeleteMatch(_));
                let disturbed = || {
                    others().any(|other| {
                        let done = &self.ops[*other];
                        let takes = match &done.kind {
                            OpKind::Put(by) => self.is_set && by_class && by.iter().any(|(k, _)| k == key),
                            _ => self.deletes(done, *key, (!self.is_set).then_some(*number)),
                        };
                        takes && done.state != OpState::Refused && !self.before(*other, put)
                    })
                };
                if there && !disturbed() {
                    certain.insert(place);
                }
            }
        }
        (certain.len() as u64, possible.len() as u64)
    }
}
