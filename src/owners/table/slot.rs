//! One partition in the [table](super): this node's phase, the latest known grant, and the states that are on their way
//! to the next owner.

use bytes::Bytes;

use crate::owners::Inherited;
use crate::owners::branch::Branch;
use crate::owners::wire::{Answer, CHUNK_LEN, Grant, Kind, Receipt, Report};
use crate::types::Peer;

/// States that another node has taken from this one, and for which no owner has given a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Handed {
    since: u64,
    /// The [root](Grant::root) that the partition's grants keep unless they lose changes.
    root: u64,
    states: usize,
}

impl Handed {
    /// Returns the token of the ownership that has taken the first of these states.
    pub(crate) fn since(&self) -> u64 {
        self.since
    }

    /// Returns the number of these states that `receipt` shows to be lost, wholly or in part.
    pub(crate) fn lost_by(&self, receipt: Receipt) -> usize {
        if receipt.root != self.root {
            return self.states;
        }
        let dropped = usize::try_from(receipt.dropped).unwrap_or(usize::MAX);
        self.states.min(dropped)
    }
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Claiming,
    Owning {
        grant: Grant,
        must_yield: bool,
        /// True if another node has or has had a state of the partition too.
        is_contested: bool,
        /// The branch under which the state is parked. It differs from the grant's after a [fork](Slot::fork).
        branch: Branch,
    },
}

/// A state that this node has released, or has fetched and not yet acquired.
#[derive(Debug)]
struct Parked {
    grant: Grant,
    kind: Kind,
    bytes: Bytes,
}

/// The node that a report is for.
#[derive(Clone, Copy)]
pub(super) enum Recipient<'a> {
    Claimant,
    NewMember(&'a Peer),
}

/// This node's state of one partition; see the [module documentation](self). Methods are getters and inputs.
#[derive(Debug, Default)]
pub(super) struct Slot {
    phase: Phase,
    /// The grant with the highest token that this node knows of.
    latest: Option<Grant>,
    /// The best-ranked of several clusters' grants, until a claim has weighed it. Its owner may have gone, and then no
    /// state shows that it has existed.
    outranking: Option<Grant>,
    /// The latest grant from a claim that has had this node's report.
    announced: Option<Grant>,
    parked: Option<Parked>,
    /// The token of the last parked state that a claimant has fetched.
    fetched: Option<u64>,
    handed: Option<Handed>,
    /// True once this node has released the partition while every member drained.
    is_closed: bool,
}

// Getters.
impl Slot {
    pub(super) fn latest(&self) -> Option<&Grant> {
        self.latest.as_ref()
    }

    /// Returns the grant under which this node owns the partition.
    pub(super) fn owned_grant(&self) -> Option<&Grant> {
        match &self.phase {
            Phase::Owning { grant, .. } => Some(grant),
            Phase::Idle | Phase::Claiming => None,
        }
    }

    /// Returns `true` if this node owns the partition, and a release has been requested.
    pub(super) fn must_yield(&self) -> bool {
        matches!(self.phase, Phase::Owning { must_yield: true, .. })
    }

    pub(super) fn is_contested(&self) -> bool {
        matches!(self.phase, Phase::Owning { is_contested: true, .. })
    }

    /// Returns the latest grant, if its claim has weighed this node's state. Any other may belong to a line that loses.
    pub(super) fn announced(&self) -> Option<&Grant> {
        self.announced.as_ref().filter(|grant| self.latest() == Some(grant))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Returns what this node tells another about the partition: the state that it has, and the grant of the first row
    /// that applies.
    ///
    /// | situation | grant | reason |
    /// |---|---|---|
    /// | A new member is told, and the announced grant outranks the latest. | announced | A returning minority must learn this side's rank, also if its own later grant has arrived here first. |
    /// | A new member is told, and the outranking grant is its own. | latest | A node that has only been alone must learn of this side's grant, to rank its own behind that. |
    /// | Another cluster's grant outranks this side's. | outranking | Its owner may have gone, and then no state shows it. |
    /// | any other | latest | |
    ///
    /// A minority that has replaced the grant's owner then [lowers its rank](super::fork::Fork::rank) for a claimant.
    pub(super) fn report(&self, recipient: Recipient<'_>) -> Report {
        let grant = match (recipient, &self.latest, &self.announced, &self.outranking) {
            (Recipient::NewMember(_), Some(latest), Some(announced), _)
                if latest.branch.is_outranked_by(announced.branch) =>
            {
                Some(announced)
            }
            (Recipient::NewMember(member), latest, _, Some(outranking)) if outranking.owner == *member => {
                latest.as_ref()
            }
            (_, _, _, Some(outranking)) => Some(outranking),
            (_, latest, _, None) => latest.as_ref(),
        };
        let kept = match self.owned_grant() {
            Some(grant) => Some((grant.clone(), Kind::HandedOver)),
            None => self.parked.as_ref().map(|parked| (parked.grant.clone(), parked.kind)),
        };
        Report { grant: grant.cloned(), kept }
    }

    /// Returns the last grant whose claim has had this node's report, even if a later one is known.
    pub(super) fn last_announced(&self) -> Option<&Grant> {
        self.announced.as_ref()
    }

    /// Returns the grant under which this node owns the partition, or has parked its state.
    fn kept_grant(&self) -> Option<&Grant> {
        self.owned_grant().or(self.parked.as_ref().map(|parked| &parked.grant))
    }

    /// Returns the bytes of the parked state, whatever its token.
    pub(super) fn parked_bytes(&self) -> Option<&Bytes> {
        self.parked.as_ref().map(|parked| &parked.bytes)
    }

    /// Returns the bytes of the parked state, if it has this token.
    pub(super) fn parked_under(&self, token: u64) -> Option<Bytes> {
        let parked = self.parked.as_ref().filter(|parked| parked.grant.token == token)?;
        Some(parked.bytes.clone())
    }

    /// Returns the grant of the parked state, if the state is not empty and no claimant has fetched it.
    pub(super) fn unfetched(&self) -> Option<&Grant> {
        let parked = self.parked.as_ref()?;
        if parked.bytes.is_empty() || self.fetched == Some(parked.grant.token) {
            return None;
        }
        Some(&parked.grant)
    }

    /// Returns the states for which this node awaits a receipt.
    pub(super) fn handed(&self) -> Option<Handed> {
        self.handed
    }
}

// Inputs.
impl Slot {
    /// Keeps `grant` if it is later than the latest known one.
    fn learn(&mut self, grant: Option<Grant>) {
        self.latest = self.latest.take().max(grant);
    }

    /// Handles the report that a new member has sent. If that has a state too, or knows of an
    /// outranking one, only a new claim can choose between the two.
    pub(super) fn handle_introduction(&mut self, report: Report) {
        if let (Some(known), Some(reported)) = (&self.latest, &report.grant)
            && known.branch.is_unrelated_to(reported.branch)
        {
            let older = if known.branch < reported.branch { known } else { reported };
            let is_kept = self.kept_grant().is_some_and(|kept| kept.token == older.token);
            let is_best = self.outranking.as_ref().is_none_or(|best| older.branch <= best.branch);
            if is_best && !is_kept {
                self.outranking = Some(older.clone());
            }
        }
        self.learn(report.grant);
        if let Phase::Owning { grant, must_yield, is_contested, .. } = &mut self.phase
            && (self.outranking.is_some() || report.kept.is_some_and(|(kept, _)| kept != *grant))
        {
            *must_yield = true;
            *is_contested = true;
        }
    }

    /// Puts this node's state on a branch of its own, because another side may have continued without it. The state's
    /// grant is then no longer the latest, so its next owner gets it as `Partial`.
    pub(super) fn fork(&mut self) {
        if let Some(branch) = self.branch_mut() {
            *branch = branch.after_minority();
        }
    }

    /// If the branch `before` outranks this node's state, ranks that as a majority's takeover from it.
    /// Refuses until the lines that have met are merged by their former ranks.
    pub(super) fn promote(&mut self, before: Branch) -> Answer {
        let Phase::Owning { branch, must_yield, is_contested: false, .. } = &mut self.phase else {
            return Answer::Refused;
        };
        if branch.is_outranked_by(before) {
            *branch = before.after_empty_majority();
            // The next claim tells the members of the new branch.
            *must_yield = true;
        }
        Answer::Done
    }

    /// Ranks this node's state behind the line of `rival`, as that of a minority which has started empty, if its
    /// token is below `lone_tokens_end`.
    pub(super) fn rank_behind(&mut self, rival: &Grant, lone_tokens_end: u64) {
        if self.kept_grant().is_some_and(|grant| grant.token < lone_tokens_end)
            && let Some(branch) = self.branch_mut()
            && *branch < rival.branch
        {
            *branch = rival.branch.after_empty_minority();
            self.outranking = Some(rival.clone());
        }
    }

    fn branch_mut(&mut self) -> Option<&mut Branch> {
        match &mut self.phase {
            Phase::Owning { branch, .. } => Some(branch),
            Phase::Idle | Phase::Claiming => self.parked.as_mut().map(|parked| &mut parked.grant.branch),
        }
    }

    /// Makes the release due, if this node owns the partition.
    pub(super) fn request_release(&mut self) {
        if let Phase::Owning { must_yield, .. } = &mut self.phase {
            *must_yield = true;
        }
    }

    /// Answers a claim that this node supports. `clock` is this node's clock reading.
    pub(super) fn answer_claim(&self, clock: u64) -> Answer {
        match self.phase {
            Phase::Idle => Answer::Free { clock, report: self.report(Recipient::Claimant) },
            Phase::Claiming => Answer::Refused,
            Phase::Owning { .. } => Answer::Owned,
        }
    }

    /// Returns a chunk of the parked state with this token. The state counts as fetched after its last chunk.
    pub(super) fn handle_fetch(&mut self, token: u64, offset: u64) -> Option<Bytes> {
        let bytes = self.parked_under(token)?;
        let start = usize::try_from(offset).ok()?;
        if start > bytes.len() {
            return None;
        }
        let end = bytes.len().min(start + CHUNK_LEN);
        let chunk = bytes.slice(start..end);
        if chunk.len() < CHUNK_LEN {
            self.fetched = Some(token);
        }
        Some(chunk)
    }

    /// Handles the grant of a claimant. An older parked state is dropped: the claimant has fetched it or ruled it out.
    /// Returns the grant of that state, if it was not empty and has been fetched.
    pub(super) fn handle_announce(&mut self, grant: &Grant) -> Option<Grant> {
        let released = self.parked.take_if(|parked| parked.grant < *grant);
        self.learn_from_claim(grant.clone());
        let released = released?;
        let is_taken = !released.bytes.is_empty() && self.fetched == Some(released.grant.token);
        is_taken.then_some(released.grant)
    }

    fn learn_from_claim(&mut self, grant: Grant) {
        self.outranking = None;
        self.announced = self.announced.take().max(Some(grant.clone()));
        self.learn(Some(grant));
    }

    /// Ends the wait for the receipt for `handed`. States that this node has handed over since then still need one.
    pub(super) fn handle_receipt(&mut self, handed: Handed) {
        if self.handed == Some(handed) {
            self.handed = None;
        }
    }

    pub(super) fn begin_claim(&mut self) {
        self.phase = Phase::Claiming;
    }

    /// Keeps the state that this node's claim has chosen, under the claim's new grant. Returns the grant of the state
    /// that was parked before.
    pub(super) fn park(&mut self, grant: &Grant, state: Inherited) -> Option<Grant> {
        let (kind, bytes) = Kind::split(state);
        let before = self.parked.replace(Parked { grant: grant.clone(), kind, bytes });
        self.learn_from_claim(grant.clone());
        before.map(|parked| parked.grant)
    }

    /// Begins an ownership under the grant of the parked state, and returns that state. Returns `None` if no state is
    /// parked, or a later grant is known.
    pub(super) fn acquire(&mut self, must_yield: bool) -> Option<Inherited> {
        let parked = self.parked.take_if(|parked| self.latest.as_ref() == Some(&parked.grant))?;
        let branch = parked.grant.branch;
        self.phase = Phase::Owning { grant: parked.grant, must_yield, is_contested: false, branch };
        Some(parked.kind.with(parked.bytes))
    }

    /// Ends a claim, or an ownership that leaves `state` to the next owner. `is_last` is true if every member drains.
    pub(super) fn handle_end(&mut self, state: Inherited, is_last: bool) {
        let ended = std::mem::replace(&mut self.phase, Phase::Idle);
        if let Phase::Owning { grant, branch, .. } = ended {
            self.is_closed = is_last;
            let (kind, bytes) = Kind::split(state);
            self.parked = Some(Parked { grant: Grant { branch, ..grant }, kind, bytes });
        }
    }

    /// Counts a state that the ownership with the token `since` has taken from this node.
    pub(super) fn add_handed(&mut self, since: u64, root: u64) {
        let handed = self.handed.get_or_insert(Handed { since, root, states: 0 });
        handed.states += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    /// The branches of two clusters that have begun a second apart.
    const OLDER: u64 = 1_000_000;
    const YOUNGER: u64 = 2_000_000;

    fn grant(owner: &str, token: u64, branch: u64) -> Grant {
        let owner = Peer::new(NodeId::new(owner).unwrap(), Incarnation::MIN);
        Grant { token, branch: Branch::begun_at(branch), root: token, owner }
    }

    fn without_state(grant: &Grant) -> Report {
        Report { grant: Some(grant.clone()), kept: None }
    }

    // Catches: an older lone node that only gets its own grant back, and so wins over the cluster.
    #[test]
    fn a_member_learns_of_this_sides_grant_although_its_own_has_arrived_first() {
        let ours = grant("c", 4_000_000, YOUNGER);
        for theirs in [grant("lone", 3_000_000, OLDER), grant("lone", 5_000_000, YOUNGER + OLDER)] {
            let mut slot = Slot::default();
            slot.handle_introduction(without_state(&ours));
            slot.handle_introduction(without_state(&theirs));
            assert_eq!(slot.report(Recipient::NewMember(&theirs.owner)).grant.as_ref(), Some(&ours));
        }
    }

    // Catches: the grant of a third cluster that hides the oldest one's.
    #[test]
    fn the_oldest_of_three_clusters_is_reported_in_either_order() {
        let oldest = grant("a", 3_000_000, OLDER);
        let middle = grant("d", 4_000_000, YOUNGER);
        let youngest = grant("g", 5_000_000, YOUNGER + OLDER);
        for order in [[&youngest, &oldest, &middle], [&youngest, &middle, &oldest]] {
            let mut slot = Slot::default();
            for grant in order {
                slot.handle_introduction(without_state(grant));
            }
            assert_eq!(slot.report(Recipient::Claimant).grant.as_ref(), Some(&oldest));
        }
    }

    // Catches: an older lone node that keeps its partition as intact, because the cluster's owner has crashed.
    #[test]
    fn an_owner_that_is_ranked_behind_a_missing_one_yields_and_reports_it() {
        let own = grant("lone", 5_000_000, OLDER);
        let missing = grant("c", 4_000_000, YOUNGER);
        let mut slot = Slot::default();
        slot.park(&own, Inherited::First);
        slot.acquire(false).unwrap();
        slot.rank_behind(&missing, 6_000_000);
        slot.handle_introduction(without_state(&missing));
        assert!(slot.must_yield());
        assert_eq!(slot.report(Recipient::Claimant).grant, Some(missing));
    }
}
