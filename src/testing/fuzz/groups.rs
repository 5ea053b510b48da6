//! The fuzz target for pages of group names.

use super::Input;
use crate::driver::groups::Names;

/// Fuzzes the decoder of a node's page of groups, and the merge of several pages.
///
/// The input is a list of pages. The merged page must have exactly the names up to the end of the first incomplete
/// page.
pub fn group_page(input: &[u8]) -> bool {
    let mut input = Input(input);
    let pages: Vec<Names> = std::iter::from_fn(|| Names::decode(input.bytes())).collect();
    let mut merged = Names::default();
    for page in &pages {
        merged.merge(page.clone());
    }
    let ends = || pages.iter().filter(|page| page.more).filter_map(|page| page.groups.last());
    let expected = pages.iter().flat_map(|page| &page.groups).filter(|group| ends().all(|end| *group <= end));
    assert_eq!(merged, Names { groups: expected.cloned().collect(), more: ends().next().is_some() });
    !pages.is_empty()
}
