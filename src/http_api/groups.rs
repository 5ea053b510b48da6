//! The route that lists the groups in use.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::data::Data;
use super::failure::Failure;
use super::query::Query;
use crate::{Group, Muster};

pub(super) async fn list(muster: &Muster, query: &Query) -> Result<Value, Failure> {
    let limit = query.limit()?;
    let prefix = query.optional("prefix")?.unwrap_or_default();
    if !prefix.is_empty() {
        Group::from(prefix).check(muster.max_group_len())?;
    }
    let after = query.optional("after")?.map(Group::from);
    let mut cursor = after.max(name_before(prefix, muster.max_group_len()));
    let mut groups = Vec::new();
    let mut missing = BTreeSet::new();
    // One group beyond the limit shows that there is another page.
    while groups.len() <= limit {
        let page = muster.groups(cursor).await?;
        missing.extend(page.missing);
        groups.extend(page.groups.into_iter().take_while(|group| group.as_bytes().starts_with(prefix)));
        cursor = page.next.filter(|next| next.as_bytes().starts_with(prefix));
        if cursor.is_none() {
            break;
        }
    }
    let names: Vec<Data<'_>> = groups.iter().take(limit).map(|group| Data(group.as_bytes().into())).collect();
    let mut answer = json!({ "groups": names, "missing": missing });
    if groups.len() > limit {
        answer["next"] = json!(names.last());
    }
    Ok(answer)
}

/// Returns the last name of up to `max_len` bytes that sorts before `prefix`, or `None` if there is none.
pub(super) fn name_before(prefix: &[u8], max_len: usize) -> Option<Group> {
    let (last, start) = prefix.split_last()?;
    let mut name = start.to_vec();
    if let Some(lower) = last.checked_sub(1) {
        name.push(lower);
        name.resize(max_len, u8::MAX);
    }
    if name.is_empty() { None } else { Some(name.into()) }
}
