//! Ordered groups that subscribers can resume.
