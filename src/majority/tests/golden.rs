//! Golden bytes of the hash by which a vote names its members. See [`crate::tests::golden`].

use crate::majority::Term;
use crate::majority::message::Proposal;
use crate::tests::golden::{check_postcard, peer};

#[test]
fn a_proposal() {
    let term = Term::ALONE.after_vote().after_vote();
    check_postcard("ballot-proposal", &[Proposal::new(&[peer("a"), peer("b")].into(), term)]);
}
