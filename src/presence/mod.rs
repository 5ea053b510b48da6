//! Who is online in a group.
